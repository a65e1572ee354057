//! Snapshots of objects for the audit log.
//!
//! Snapshots are stored as values and formatted when read. Servers of different versions may word them differently, but
//! must store and hash the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use optimus_common::api::webhooks::WebhookFormat;
use optimus_common::environment::{EnvironmentRules, ResourceDefaults, ResourceMaximum};
use optimus_common::join_token::Role;
use optimus_common::{Bytes, Cidr, KeyId, Millicores, Name, NodeId, Span, Timestamp, UserName, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Binding, PlacementStrategy, Quota};
use crate::access::Scope;

/// The subject of a request whose path does not identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditSubject {
    Workloads(Vec<WorkloadKey>),
    User(UserName),
    Binding(Binding),
    Issuer(String),
    Key { id: KeyId, user: UserName },
}

impl fmt::Display for AuditSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuditSubject::Workloads(keys) => f.write_str(&joined(keys.iter().map(|key| Some(key.to_string())))),
            AuditSubject::User(name) => write!(f, "{name}"),
            AuditSubject::Binding(binding) => write!(f, "{binding}"),
            AuditSubject::Issuer(url) => f.write_str(url),
            AuditSubject::Key { id, user } => write!(f, "{id} of {user}"),
        }
    }
}

/// The state of an object at one moment. It contains no secrets, only the version or time at which a secret was set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditSnapshot {
    Absent,
    Workloads(Vec<(WorkloadKey, Option<AuditedWorkload>)>),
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
    Key(Box<AuditedApiKey>),
    Session {
        user: UserName,
        address: String,
    },
    Provider(Box<AuditedProvider>),
    /// The issuer of workload identity tokens.
    Issuer(String),
    Environment(Box<EnvironmentRules>),
    Pool(PlacementStrategy),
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
        form: WebhookFormat,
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
pub struct AuditedWorkload {
    pub release: u64,
    pub copies: u32,
    pub stopped: bool,
    pub cpu: Millicores,
    pub memory: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedApiKey {
    pub user: UserName,
    pub label: String,
    pub permissions: Option<BTreeSet<String>>,
    pub places: Vec<Scope>,
    pub networks: Vec<Cidr>,
    pub expires_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedProvider {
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

impl fmt::Display for AuditSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuditSnapshot::Absent => f.write_str("does not exist"),
            AuditSnapshot::Workloads(rows) => f.write_str(&joined(rows.iter().map(|(key, row)| Some(format_workload(key, row.as_ref()))))),
            AuditSnapshot::SecretVersion(version) => write!(f, "version {version}"),
            AuditSnapshot::Quota(Quota { cpu, memory, disk, copies, devices }) => f.write_str(&joined([
                labelled("cpu", cpu),
                labelled("memory", memory.map(Bytes::human)),
                labelled("disk", disk.map(Bytes::human)),
                labelled("copies", copies),
                labelled("devices", devices),
            ])),
            AuditSnapshot::Node { cordoned, drained, pool, labels } => {
                let word = match (drained, cordoned) {
                    (true, _) => "drained",
                    (false, true) => "cordoned",
                    (false, false) => "open",
                };
                let labels = labels.iter().map(|(name, value)| Some(format!("{name}={value}")));
                f.write_str(&joined(labels.chain([labelled("pool", pool), Some(word.to_owned())])))
            }
            AuditSnapshot::User { disabled, roles } => {
                let word = if *disabled { "disabled" } else { "enabled" };
                let roles = roles.iter().map(|(role, scope)| Some(format!("{role} in {scope}")));
                f.write_str(&joined([Some(word.to_owned())].into_iter().chain(roles)))
            }
            AuditSnapshot::Role(permissions) => f.write_str(&joined(permissions.iter().cloned().map(Some))),
            AuditSnapshot::Has { role, scope } => write!(f, "has {role} in {scope}"),
            AuditSnapshot::Key(key) => f.write_str(&format_api_key(key)),
            AuditSnapshot::Session { user, address } => write!(f, "session of {user} from {address}"),
            AuditSnapshot::Provider(row) => f.write_str(&format_provider(row)),
            AuditSnapshot::Issuer(url) => f.write_str(url),
            AuditSnapshot::Environment(row) => f.write_str(&format_rules(row)),
            AuditSnapshot::Pool(PlacementStrategy::Spread) => f.write_str("spread replicas across nodes"),
            AuditSnapshot::Pool(PlacementStrategy::BinPack) => f.write_str("bin-pack replicas onto nodes"),
            AuditSnapshot::Volume { node, name: None } => write!(f, "on {node}"),
            AuditSnapshot::Volume { node: _, name: Some(name) } => write!(f, "on {name}"),
            AuditSnapshot::Rebalance { automatic, moves, every } => {
                write!(f, "{}, {moves} replicas every {every}", if *automatic { "automatic" } else { "manual" })
            }
            AuditSnapshot::Webhook { host, form, filter, address_set_at } => {
                let form = match form {
                    WebhookFormat::Json => "JSON",
                    WebhookFormat::Text => "text",
                };
                let filter = labelled("if", Some(filter).filter(|filter| !filter.is_empty()));
                f.write_str(&joined([Some(format!("{form} to {host}, URL set at {address_set_at}")), filter]))
            }
            AuditSnapshot::JoinToken { role, uses_left, expires_at } => {
                write!(f, "{uses_left} uses left, role {role}, expires at {expires_at}")
            }
            AuditSnapshot::Server { name, leaving } => write!(f, "{name}{}", if *leaving { ", leaving" } else { "" }),
            AuditSnapshot::BackupKey(created_at) => write!(f, "created at {created_at}"),
        }
    }
}

/// Formats labelled values, such as `from a and b`. Returns `None` if there are no values.
fn labelled<T: ToString>(what: &str, values: impl IntoIterator<Item = T>) -> Option<String> {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    (!values.is_empty()).then(|| format!("{what} {}", values.join(" and ")))
}

fn joined(parts: impl IntoIterator<Item = Option<String>>) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn format_workload(key: &WorkloadKey, row: Option<&AuditedWorkload>) -> String {
    match row {
        None => format!("{key} does not exist"),
        Some(row) if row.stopped => format!("{key} stopped at release {}", row.release),
        Some(AuditedWorkload { release, copies, stopped: _, cpu, memory }) => {
            format!("{key} release {release} with {copies} replicas, cpu {cpu}, memory {}", memory.human())
        }
    }
}

fn format_api_key(AuditedApiKey { user, label, permissions, places, networks, expires_at }: &AuditedApiKey) -> String {
    joined([
        Some(format!("{label} of {user}")),
        permissions.as_ref().map(|names| labelled("may", names).unwrap_or_else(|| "no permissions".into())),
        labelled("in", places),
        labelled("from", networks),
        labelled("until", expires_at),
    ])
}

fn format_provider(row: &AuditedProvider) -> String {
    let AuditedProvider { label, issuer, client_id, secret_set_at, scopes, name_claim, groups_claim, require, ca, acts_as } = row;
    joined([
        Some(format!("{label} at {issuer}")),
        labelled("client ID", [client_id]),
        labelled("secret set at", secret_set_at),
        labelled("scopes", scopes),
        Some(format!("name claim {name_claim}, groups claim {groups_claim}")),
        labelled("required claims", require.iter().map(|(claim, value)| format!("{claim}={value}"))),
        labelled("CA", ca),
        labelled("acting as", acts_as),
    ])
}

fn format_rules(rules: &EnvironmentRules) -> String {
    let EnvironmentRules { description, defaults, maximum, protected, approve_within, windows, frozen } = rules;
    let ResourceDefaults { cpu, memory_request, memory_limit } = defaults;
    let ResourceMaximum { cpu: cpu_most, memory, copies } = maximum;
    let because = |what: String, why: &Option<String>| match why {
        Some(why) => format!("{what} ({why})"),
        None => what,
    };
    joined([
        labelled("description", Some(description).filter(|text| !text.is_empty())),
        labelled("default cpu", cpu),
        labelled("default memory request", memory_request.map(Bytes::human)),
        labelled("default memory limit", memory_limit.map(Bytes::human)),
        labelled("max cpu", cpu_most),
        labelled("max memory", memory.map(Bytes::human)),
        labelled("max replicas", copies),
        Some(if *protected { "protected" } else { "open" }.to_owned()),
        labelled("approval timeout", [approve_within]),
        labelled("freeze windows", windows.iter().map(|window| because(window.to_string(), &window.why))),
        labelled("frozen until", frozen.as_ref().map(|frozen| because(frozen.until.to_string(), &frozen.why))),
    ])
}
