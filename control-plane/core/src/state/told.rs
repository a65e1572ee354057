//! Snapshots of objects for the audit log.
//!
//! Snapshots are stored as values and formatted when read. Servers of different versions may word them differently, but
//! must store and hash the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use optimus_common::api::webhooks::WebhookForm;
use optimus_common::environment::{Defaults, EnvironmentRules, Maximum};
use optimus_common::join_token::Role;
use optimus_common::{Bytes, KeyId, Millicores, Name, Network, NodeId, Span, Timestamp, UserName, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Binding, Layout, Quota};
use crate::access::Scope;

/// The subject of a request whose path does not identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Named {
    Workloads(Vec<WorkloadKey>),
    User(UserName),
    Binding(Binding),
    Issuer(String),
    Key { id: KeyId, user: UserName },
}

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Named::Workloads(keys) => f.write_str(&joined(keys.iter().map(|key| Some(key.to_string())))),
            Named::User(name) => write!(f, "{name}"),
            Named::Binding(binding) => write!(f, "{binding}"),
            Named::Issuer(url) => f.write_str(url),
            Named::Key { id, user } => write!(f, "{id} of {user}"),
        }
    }
}

/// The state of an object at one moment. It contains no secrets, only the version or time at which a secret was set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Told {
    Absent,
    Workloads(Vec<(WorkloadKey, Option<ToldWorkload>)>),
    SecretVersion(u64),
    Quota(Quota),
    Node {
        cordoned: bool,
        drained: bool,
        pool: Option<Name>,
        labels: BTreeMap<String, String>,
    },
    User {
        disabled: bool,
        roles: Vec<(Name, Scope)>,
    },
    Role(BTreeSet<String>),
    /// A role binding.
    Has {
        role: Name,
        scope: Scope,
    },
    Key(Box<ToldKey>),
    Session {
        user: UserName,
        address: String,
    },
    Provider(Box<ToldProvider>),
    /// The issuer of workload identity tokens.
    Issuer(String),
    Environment(Box<EnvironmentRules>),
    Pool(Layout),
    Volume {
        node: NodeId,
        /// The node's name, or `None` if the node is gone.
        name: Option<String>,
    },
    Rebalance {
        automatic: bool,
        moves: u32,
        every: Span,
    },
    Webhook {
        host: String,
        form: WebhookForm,
        filter: String,
        address_set_at: Timestamp,
    },
    JoinToken {
        role: Role,
        uses_left: u32,
        expires_at: Timestamp,
    },
    Server {
        name: String,
        leaving: bool,
    },
    /// A backup key, identified by its creation time.
    BackupKey(Timestamp),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToldWorkload {
    pub release: u64,
    pub copies: u32,
    pub stopped: bool,
    pub cpu: Millicores,
    pub memory: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToldKey {
    pub user: UserName,
    pub label: String,
    pub permissions: Option<BTreeSet<String>>,
    pub places: Vec<Scope>,
    pub networks: Vec<Network>,
    pub expires_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToldProvider {
    pub label: String,
    pub issuer: String,
    pub client_id: String,
    pub secret_set_at: Option<Timestamp>,
    pub scopes: BTreeSet<String>,
    pub name_claim: String,
    pub groups_claim: String,
    pub require: BTreeMap<String, String>,
    /// The first 16 hex digits of the hash of the CA certificates.
    pub ca: Option<String>,
    pub acts_as: Option<UserName>,
}

impl fmt::Display for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Told::Absent => f.write_str("not there"),
            Told::Workloads(rows) => f.write_str(&joined(rows.iter().map(|(key, row)| Some(workload(key, row.as_ref()))))),
            Told::SecretVersion(version) => write!(f, "version {version}"),
            Told::Quota(Quota { cpu, memory, disk, copies, devices }) => f.write_str(&joined([
                said("cpu", cpu),
                said("memory", memory.map(Bytes::human)),
                said("disk", disk.map(Bytes::human)),
                said("copies", copies),
                said("devices", devices),
            ])),
            Told::Node { cordoned, drained, pool, labels } => {
                let word = match (drained, cordoned) {
                    (true, _) => "drained",
                    (false, true) => "cordoned",
                    (false, false) => "open",
                };
                let labels = labels.iter().map(|(name, value)| Some(format!("{name}={value}")));
                f.write_str(&joined(labels.chain([said("pool", pool), Some(word.to_owned())])))
            }
            Told::User { disabled, roles } => {
                let word = if *disabled { "disabled" } else { "enabled" };
                let roles = roles.iter().map(|(role, scope)| Some(format!("{role} in {scope}")));
                f.write_str(&joined([Some(word.to_owned())].into_iter().chain(roles)))
            }
            Told::Role(permissions) => f.write_str(&joined(permissions.iter().cloned().map(Some))),
            Told::Has { role, scope } => write!(f, "has {role} in {scope}"),
            Told::Key(key) => f.write_str(&api_key(key)),
            Told::Session { user, address } => write!(f, "of {user} from {address}"),
            Told::Provider(row) => f.write_str(&provider(row)),
            Told::Issuer(url) => f.write_str(url),
            Told::Environment(row) => f.write_str(&rules(row)),
            Told::Pool(Layout::Spread) => f.write_str("copies spread over its nodes"),
            Told::Pool(Layout::BinPack) => f.write_str("one node filled after the other"),
            Told::Volume { node, name: None } => write!(f, "on {node}"),
            Told::Volume { node: _, name: Some(name) } => write!(f, "on {name}"),
            Told::Rebalance { automatic, moves, every } => {
                write!(f, "{}, {moves} copies each {every}", if *automatic { "by itself" } else { "when asked" })
            }
            Told::Webhook { host, form, filter, address_set_at } => {
                let form = match form {
                    WebhookForm::Json => "JSON",
                    WebhookForm::Text => "text",
                };
                let filter = said("if", Some(filter).filter(|filter| !filter.is_empty()));
                f.write_str(&joined([Some(format!("{form} to {host}, address of {address_set_at}")), filter]))
            }
            Told::JoinToken { role, uses_left, expires_at } => write!(f, "lets in {uses_left} more, role {role}, until {expires_at}"),
            Told::Server { name, leaving } => write!(f, "{name}{}", if *leaving { ", leaving" } else { "" }),
            Told::BackupKey(created_at) => write!(f, "made at {created_at}"),
        }
    }
}

/// Formats labelled values, such as `from a and b`. Returns `None` if there are no values.
fn said<T: ToString>(what: &str, values: impl IntoIterator<Item = T>) -> Option<String> {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    (!values.is_empty()).then(|| format!("{what} {}", values.join(" and ")))
}

fn joined(parts: impl IntoIterator<Item = Option<String>>) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn workload(key: &WorkloadKey, row: Option<&ToldWorkload>) -> String {
    match row {
        None => format!("{key} not there"),
        Some(row) if row.stopped => format!("{key} stopped at release {}", row.release),
        Some(ToldWorkload { release, copies, stopped: _, cpu, memory }) => {
            format!("{key} release {release} with {copies} copies of cpu {cpu} and {}", memory.human())
        }
    }
}

fn api_key(ToldKey { user, label, permissions, places, networks, expires_at }: &ToldKey) -> String {
    joined([
        Some(format!("{label} of {user}")),
        permissions.as_ref().map(|names| said("may", names).unwrap_or_else(|| "may nothing".into())),
        said("in", places),
        said("from", networks),
        said("until", expires_at),
    ])
}

fn provider(row: &ToldProvider) -> String {
    let ToldProvider { label, issuer, client_id, secret_set_at, scopes, name_claim, groups_claim, require, ca, acts_as } = row;
    joined([
        Some(format!("{label} at {issuer}")),
        said("as client", [client_id]),
        said("with the secret of", secret_set_at),
        said("scopes", scopes),
        Some(format!("names from {name_claim}, groups from {groups_claim}")),
        said("only if", require.iter().map(|(claim, value)| format!("{claim}={value}"))),
        said("CA", ca),
        said("acting as", acts_as),
    ])
}

fn rules(rules: &EnvironmentRules) -> String {
    let EnvironmentRules { description, defaults, maximum, protected, approve_within, windows, frozen } = rules;
    let Defaults { cpu, memory_request, memory_limit } = defaults;
    let Maximum { cpu: cpu_most, memory, copies } = maximum;
    let because = |what: String, why: &Option<String>| match why {
        Some(why) => format!("{what} ({why})"),
        None => what,
    };
    joined([
        said("described as", Some(description).filter(|text| !text.is_empty())),
        said("default cpu", cpu),
        said("default memory request", memory_request.map(Bytes::human)),
        said("default memory limit", memory_limit.map(Bytes::human)),
        said("at most cpu", cpu_most),
        said("at most memory", memory.map(Bytes::human)),
        said("at most copies", copies),
        Some(if *protected { "protected" } else { "open" }.to_owned()),
        said("approved within", [approve_within]),
        said("frozen at", windows.iter().map(|window| because(window.to_string(), &window.why))),
        said("frozen until", frozen.as_ref().map(|frozen| because(frozen.until.to_string(), &frozen.why))),
    ])
}
