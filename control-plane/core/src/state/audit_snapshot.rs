//! Snapshots of objects for the audit log.
//!
//! Snapshots are stored as values and formatted when read, so that all versions store and hash the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use optimus_common::environment::{EnvironmentRules, ResourceDefaults, ResourceMaximum};
use optimus_common::join_token::Role;
use optimus_common::model::hazard::{HazardName, HazardNames};
use optimus_common::model::notifications::ReceiverSettings;
use optimus_common::model::webhooks::WebhookFormat;
use optimus_common::{
    Bytes, Cidr, InvitationId, KeyId, Millicores, Name, NodeId, Span, Timestamp, UserName,
    WorkloadKey,
};
use serde::{Deserialize, Serialize};

use super::{AcmeSettings, Binding, IngressSettings, PlacementStrategy, Quota};
use crate::access::Scope;

/// The subject of a request whose path does not identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditSubject {
    Workloads(Vec<WorkloadKey>),
    User(UserName),
    Binding(Binding),
    Issuer(String),
    Key {
        id: KeyId,
        user: UserName,
    },
    Invitation {
        id: InvitationId,
        role: Name,
        scope: Scope,
    },
    AcceptedInvitation(InvitationId),
    /// The hazards that the request has accepted, and its other subject.
    Accepting(HazardNames, Option<Box<AuditSubject>>),
    /// The privileges that were granted to a workload, or revoked.
    Grant(WorkloadKey, Vec<optimus_common::privilege::Privilege>),
}

impl fmt::Display for AuditSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuditSubject::Workloads(keys) => {
                f.write_str(&joined(keys.iter().map(|key| Some(key.to_string()))))
            }
            AuditSubject::User(name) => write!(f, "{name}"),
            AuditSubject::Binding(binding) => write!(f, "{binding}"),
            AuditSubject::Invitation { id, role, scope } => {
                write!(f, "invitation {id} for role {role} in {scope}")
            }
            AuditSubject::AcceptedInvitation(id) => write!(f, "invitation {id}"),
            AuditSubject::Accepting(names, subject) => {
                let subject = subject
                    .as_ref()
                    .map_or_default(|subject| format!("{subject}, "));
                write!(f, "{subject}accepting {}", HazardName::join(names))
            }
            AuditSubject::Grant(key, privileges) => {
                let names = joined(
                    privileges
                        .iter()
                        .map(|privilege| Some(privilege.to_string())),
                );
                write!(f, "{names} for {key}")
            }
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
    #[serde(rename = "Has")]
    Binding {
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
        #[serde(rename = "form")]
        format: WebhookFormat,
        filter: String,
        address_set_at: Timestamp,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        include_logs: bool,
    },
    Receiver {
        host: String,
        settings: Box<ReceiverSettings>,
        url_set_at: Timestamp,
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
    HealingPolicy(optimus_common::model::council::HealingPolicy),
    /// The ingress settings, with a hash in place of the extra CA certificates.
    Ingress(Box<IngressSettings>),
    Otlp {
        export: Box<optimus_common::otlp::OtlpExport>,
        headers_set_at: Option<Timestamp>,
    },
    /// A supplied certificate, with its first few hosts.
    Certificate {
        fingerprint: String,
        hosts: Vec<String>,
        not_after: Timestamp,
    },
    AlertRule(
        Box<(
            optimus_common::model::alerts::AlertScope,
            optimus_common::alert::AlertRuleSpec,
        )>,
    ),
    Silence(Box<optimus_common::model::alerts::Silence>),
    Repository(Box<optimus_common::model::pipelines::RepositorySettings>),
    SecurityPolicy(optimus_common::security_policy::SecurityPolicy),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedWorkload {
    pub release: u64,
    #[serde(rename = "copies")]
    pub replicas: u32,
    pub stopped: bool,
    pub cpu: Millicores,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Millicores>,
    pub memory: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedApiKey {
    pub user: UserName,
    pub label: String,
    pub permissions: Option<BTreeSet<String>>,
    #[serde(rename = "places")]
    pub scopes: Vec<Scope>,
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

/// The purpose for which an audit record is formatted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wording {
    /// The export format. Verification compares this text with the hashed bytes, so it must never change.
    Export,
    /// Text for users, which may change.
    Display,
}

impl Wording {
    fn pick<T>(self, export: T, display: T) -> T {
        if self == Wording::Export {
            export
        } else {
            display
        }
    }
}

impl AuditSnapshot {
    pub fn describe(&self, wording: Wording) -> String {
        match self {
            AuditSnapshot::Absent => wording.pick("not there", "does not exist").into(),
            AuditSnapshot::Workloads(rows) => joined(
                rows.iter()
                    .map(|(key, row)| Some(format_workload(key, row.as_ref(), wording))),
            ),
            AuditSnapshot::HealingPolicy(policy) => {
                let modes = policy
                    .modes
                    .iter()
                    .map(|(action, mode)| Some(format!("{action} {mode}")));
                joined(modes.chain([Some(format!("watch {}", policy.watch))]))
            }
            AuditSnapshot::SecurityPolicy(policy) => {
                joined(policy.rules().map(|(name, is_forbidden)| {
                    let verdict = if is_forbidden { "forbidden" } else { "allowed" };
                    Some(format!("{name} {verdict}"))
                }))
            }
            AuditSnapshot::SecretVersion(version) => format!("version {version}"),
            AuditSnapshot::Quota(Quota {
                cpu,
                memory,
                disk,
                replicas,
                devices,
            }) => joined([
                labelled("cpu", cpu),
                labelled("memory", memory.map(Bytes::human)),
                labelled("disk", disk.map(Bytes::human)),
                labelled(wording.pick("copies", "replicas"), replicas),
                labelled("devices", devices),
            ]),
            AuditSnapshot::Node {
                cordoned,
                drained,
                pool,
                labels,
            } => {
                let status = match (drained, cordoned) {
                    (true, _) => "drained",
                    (false, true) => "cordoned",
                    (false, false) => "open",
                };
                let labels = labels
                    .iter()
                    .map(|(name, value)| Some(format!("{name}={value}")));
                joined(labels.chain([labelled("pool", pool), Some(status.to_owned())]))
            }
            AuditSnapshot::User { disabled, roles } => {
                let status = if *disabled { "disabled" } else { "enabled" };
                let roles = roles
                    .iter()
                    .map(|(role, scope)| Some(format!("{role} in {scope}")));
                joined([Some(status.to_owned())].into_iter().chain(roles))
            }
            AuditSnapshot::Role(permissions) => joined(permissions.iter().cloned().map(Some)),
            AuditSnapshot::Binding { role, scope } => format!("has {role} in {scope}"),
            AuditSnapshot::Key(key) => format_api_key(key, wording),
            AuditSnapshot::Session { user, address } => {
                format!("{} {user} from {address}", wording.pick("of", "session of"))
            }
            AuditSnapshot::Provider(row) => format_provider(row, wording),
            AuditSnapshot::Issuer(url) => url.clone(),
            AuditSnapshot::Environment(row) => format_rules(row, wording),
            AuditSnapshot::Pool(PlacementStrategy::Spread) => wording
                .pick(
                    "copies spread over its nodes",
                    "spread replicas across nodes",
                )
                .into(),
            AuditSnapshot::Pool(PlacementStrategy::BinPack) => wording
                .pick(
                    "one node filled after the other",
                    "bin-pack replicas onto nodes",
                )
                .into(),
            AuditSnapshot::Volume { node, name: None } => format!("on {node}"),
            AuditSnapshot::Volume {
                node: _,
                name: Some(name),
            } => format!("on {name}"),
            AuditSnapshot::Rebalance {
                automatic,
                moves,
                every,
            } => {
                let mode = if *automatic {
                    wording.pick("by itself", "automatic")
                } else {
                    wording.pick("when asked", "manual")
                };
                format!(
                    "{mode}, {moves} {} {every}",
                    wording.pick("copies each", "replicas every")
                )
            }
            AuditSnapshot::AlertRule(rule) => {
                format!(
                    "{}: {} ({})",
                    rule.0,
                    optimus_common::model::alerts::describe_rule(&rule.1),
                    rule.1.severity
                )
            }
            AuditSnapshot::Silence(silence) => {
                format!("{} until {}", silence.describe(), silence.ends_at)
            }
            AuditSnapshot::Webhook {
                host,
                format: form,
                filter,
                address_set_at,
                include_logs,
            } => {
                let form = match form {
                    WebhookFormat::Json => "JSON",
                    WebhookFormat::Text => "text",
                };
                let filter = labelled("if", Some(filter).filter(|filter| !filter.is_empty()));
                joined([
                    Some(format!(
                        "{form} to {host}, {} {address_set_at}",
                        wording.pick("address of", "URL set at")
                    )),
                    filter,
                    include_logs.then(|| "with log text".to_owned()),
                ])
            }
            AuditSnapshot::Receiver {
                host,
                settings,
                url_set_at,
            } => joined([
                Some(format!(
                    "{} at {host}, URL set at {url_set_at}, receives {}",
                    settings.kind,
                    settings.describe_traffic()
                )),
                labelled("group wait", settings.group_wait),
                labelled("from", &settings.from),
                labelled("to", &settings.to),
                labelled("console", &settings.console_url),
            ]),
            AuditSnapshot::JoinToken {
                role,
                uses_left,
                expires_at,
            } => wording.pick(
                format!("lets in {uses_left} more, role {role}, until {expires_at}"),
                format!("role {role}, uses left {uses_left}, expires at {expires_at}"),
            ),
            AuditSnapshot::Server { name, leaving } => {
                format!("{name}{}", if *leaving { ", leaving" } else { "" })
            }
            AuditSnapshot::BackupKey(created_at) => {
                format!("{} at {created_at}", wording.pick("made", "created"))
            }
            AuditSnapshot::Otlp {
                export,
                headers_set_at,
            } => joined([
                Some(format!("{} to {}", export.signals(), export.url)),
                labelled("only", &export.only),
                export.delta.then(|| "delta temporality".to_owned()),
                labelled("headers", &export.header_names),
                labelled("headers set at", headers_set_at),
            ]),
            AuditSnapshot::Repository(settings) => joined([
                Some(format!(
                    "{}, role {}, default environment {}",
                    settings.url, settings.role, settings.environment
                )),
                labelled("directory", &settings.directory),
                labelled("only", &settings.environments),
                settings
                    .previews
                    .enabled
                    .then(|| format!("up to {} previews", settings.previews.max)),
                (settings.previews.require_login == Some(false))
                    .then(|| "public previews".to_owned()),
            ]),
            AuditSnapshot::Ingress(settings) => format_ingress(settings),
            AuditSnapshot::Certificate {
                fingerprint,
                hosts,
                not_after,
            } => joined([
                labelled("certificate", [fingerprint]),
                labelled("for", hosts),
                labelled("valid until", [not_after]),
            ]),
        }
    }
}

/// Formats labelled values, such as `from a and b`. Returns `None` if there are no values.
fn labelled<T: ToString>(label: &str, values: impl IntoIterator<Item = T>) -> Option<String> {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    (!values.is_empty()).then(|| format!("{label} {}", values.join(" and ")))
}

fn joined(parts: impl IntoIterator<Item = Option<String>>) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn format_workload(key: &WorkloadKey, row: Option<&AuditedWorkload>, wording: Wording) -> String {
    match row {
        None => format!("{key} {}", AuditSnapshot::Absent.describe(wording)),
        Some(row) if row.stopped => format!("{key} stopped at release {}", row.release),
        Some(AuditedWorkload {
            release,
            replicas,
            stopped: _,
            cpu,
            cpu_request,
            memory,
        }) => {
            let cpu = optimus_common::CpuRange::new(*cpu_request, *cpu);
            let memory = memory.human();
            wording.pick(
                format!("{key} release {release} with {replicas} copies of cpu {cpu} and {memory}"),
                format!("{key} release {release}, replicas {replicas}, cpu {cpu}, memory {memory}"),
            )
        }
    }
}

fn format_api_key(
    AuditedApiKey {
        user,
        label,
        permissions,
        scopes,
        networks,
        expires_at,
    }: &AuditedApiKey,
    wording: Wording,
) -> String {
    joined([
        Some(format!("{label} of {user}")),
        permissions.as_ref().map(|names| {
            labelled("may", names)
                .unwrap_or_else(|| wording.pick("may nothing", "no permissions").into())
        }),
        labelled("in", scopes),
        labelled("from", networks),
        labelled("until", expires_at),
    ])
}

fn format_provider(row: &AuditedProvider, wording: Wording) -> String {
    let AuditedProvider {
        label,
        issuer,
        client_id,
        secret_set_at,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca,
        acts_as,
    } = row;
    joined([
        Some(format!("{label} at {issuer}")),
        labelled(wording.pick("as client", "client ID"), [client_id]),
        labelled(
            wording.pick("with the secret of", "secret set at"),
            secret_set_at,
        ),
        labelled("scopes", scopes),
        labelled(wording.pick("names from", "name claim"), [name_claim]),
        labelled(wording.pick("groups from", "groups claim"), [groups_claim]),
        labelled(
            wording.pick("only if", "required claims"),
            require
                .iter()
                .map(|(claim, value)| format!("{claim}={value}")),
        ),
        labelled("CA", ca),
        labelled("acting as", acts_as),
    ])
}

/// Formats ingress settings. The text is part of the export format.
fn format_ingress(settings: &IngressSettings) -> String {
    let IngressSettings {
        base_domain,
        flat_urls,
        certificate_budget,
        fallback_certificate,
        api_domain,
        trusted_proxies,
        trusted_headers,
        reserved_ports,
        proxy_protocol,
        ingress_label,
        acme,
        dns_records,
    } = settings;
    let AcmeSettings {
        enabled,
        directory,
        email,
        ca_pem,
        challenge,
        dns,
        external_account,
        dns_timeout,
    } = acme;
    let dns = dns.as_deref();
    let digest = |bytes: &Vec<u8>| blake3::hash(bytes).to_hex()[..8].to_owned();
    joined([
        labelled("base domain", base_domain),
        flat_urls.then(|| "flat URLs".to_owned()),
        labelled("certificate budget", certificate_budget),
        labelled(
            "fallback certificate",
            (!fallback_certificate.is_default()).then_some(fallback_certificate.as_str()),
        ),
        labelled("API domain", api_domain),
        labelled("trusted proxies", trusted_proxies),
        labelled("trusted headers", trusted_headers),
        reserved_ports.as_ref().map(|ports| {
            labelled("reserved ports", ports).unwrap_or_else(|| "no reserved ports".to_owned())
        }),
        proxy_protocol.then(|| "PROXY protocol".to_owned()),
        labelled(
            "ingress label",
            ingress_label
                .iter()
                .map(|(key, value)| format!("{key}={value}")),
        ),
        dns_records
            .enabled
            .then(|| "managed DNS records".to_owned()),
        labelled("DNS names", &dns_records.names),
        labelled("excluded DNS names", &dns_records.excluded),
        labelled("adopted DNS names", &dns_records.adopted),
        labelled("DNS TTL", dns_records.custom_ttl),
        labelled("ACME", [if *enabled { "on" } else { "off" }]),
        labelled("directory", [directory]),
        labelled("e-mail", email),
        labelled("CA", ca_pem),
        labelled("challenge", [challenge.as_str()]),
        labelled("DNS solver", dns.map(|dns| dns.provider.as_str())),
        labelled("DNS endpoint", dns.and_then(|dns| dns.endpoint.as_ref())),
        labelled("DNS user", dns.and_then(|dns| dns.user.as_ref())),
        labelled("DNS algorithm", dns.and_then(|dns| dns.algorithm.as_ref())),
        labelled("DNS resolver", dns.and_then(|dns| dns.resolver.as_ref())),
        labelled("DNS timeout", dns_timeout),
        labelled(
            "DNS secret version",
            dns.and_then(|dns| dns.secret_sealed.as_ref()).map(digest),
        ),
        labelled(
            "EAB key ID",
            external_account.iter().map(|account| &account.key_id),
        ),
        labelled(
            "EAB key version",
            external_account
                .iter()
                .map(|account| digest(&account.key_sealed)),
        ),
    ])
}

fn format_rules(rules: &EnvironmentRules, wording: Wording) -> String {
    let EnvironmentRules {
        description,
        defaults,
        maximum,
        protected,
        approve_within,
        windows,
        frozen,
        require_login,
        login_exempt,
        initial_variables,
        initial_build_variables,
    } = rules;
    let ResourceDefaults {
        cpu,
        cpu_request,
        memory_request,
        memory_limit,
    } = defaults;
    let ResourceMaximum {
        cpu: max_cpu,
        memory,
        replicas,
    } = maximum;
    let with_reason = |subject: String, why: &Option<String>| match why {
        Some(why) => format!("{subject} ({why})"),
        None => subject,
    };
    joined([
        labelled(
            wording.pick("described as", "description"),
            Some(description).filter(|text| !text.is_empty()),
        ),
        labelled("default cpu request", cpu_request),
        labelled("default cpu", cpu),
        labelled("default memory request", memory_request.map(Bytes::human)),
        labelled("default memory limit", memory_limit.map(Bytes::human)),
        labelled(wording.pick("at most cpu", "max cpu"), max_cpu),
        labelled(
            wording.pick("at most memory", "max memory"),
            memory.map(Bytes::human),
        ),
        labelled(wording.pick("at most copies", "max replicas"), replicas),
        Some(if *protected { "protected" } else { "open" }.to_owned()),
        require_login.then(|| "login required".to_owned()),
        labelled("exempt from login", login_exempt),
        labelled("initial variables", initial_variables.keys()),
        labelled("initial build variables", initial_build_variables),
        labelled(
            wording.pick("approved within", "approval timeout"),
            [approve_within],
        ),
        labelled(
            wording.pick("frozen at", "freeze windows"),
            windows
                .iter()
                .map(|window| with_reason(window.to_string(), &window.why)),
        ),
        labelled(
            "frozen until",
            frozen
                .as_ref()
                .map(|frozen| with_reason(frozen.until.to_string(), &frozen.why)),
        ),
    ])
}
