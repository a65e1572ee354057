//! The routing table that servers send to each node's proxy, and the reports that come back.
//!
//! The table is a set of [`Entry`] values, changed by [`TableUpdate`]s. Everything is encoded as MessagePack with field
//! names, so a new field needs a default.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cidr::Cidr;
use crate::gate::{Gate, LoginSettings};
use crate::ids::{AllocId, Name, NodeId, WorkloadKey};
pub use crate::secret::SecretBytes;
pub use crate::spec::network::ServicePort;
use crate::spec::network::{AccessGrant, IngressPolicy, Route};

/// The header in which a proxy presents [`ApiRoute::token`] to the API.
pub const PROXY_TOKEN_HEADER: &str = "x-optimus-proxy";
/// The number of latency buckets in [`RequestCounts`].
pub const LATENCY_BUCKETS: usize = 20;

/// A complete routing table.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RoutingTable {
    /// The state index that the table reflects.
    pub generation: u64,
    pub entries: BTreeMap<EntryKey, Entry>,
}

impl RoutingTable {
    pub fn apply(&mut self, update: TableUpdate) {
        let TableUpdate {
            generation,
            replace,
            put,
            remove,
        } = update;
        self.generation = generation;
        if replace {
            self.entries.clear();
        }
        for key in &remove {
            self.entries.remove(key);
        }
        self.entries
            .extend(put.into_iter().map(|entry| (entry.key(), entry)));
    }

    /// Returns the update that turns any table into this one.
    pub fn to_update(&self) -> TableUpdate {
        TableUpdate {
            generation: self.generation,
            replace: true,
            put: self.entries.values().cloned().collect(),
            remove: vec![],
        }
    }

    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.entries.values().filter_map(|entry| match entry {
            Entry::Service(service) => Some(service),
            _ => None,
        })
    }
}

/// A change to a routing table.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TableUpdate {
    pub generation: u64,
    /// Whether all existing entries are removed first.
    pub replace: bool,
    pub put: Vec<Entry>,
    pub remove: Vec<EntryKey>,
}

/// The identity of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EntryKey {
    Settings,
    Node(NodeId),
    Service(WorkloadKey),
    Certificate(String),
    Challenge(String),
}

/// One row of a routing table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::large_enum_variant,
    reason = "most entries are services, the largest variant"
)]
pub enum Entry {
    Settings(Settings),
    Node(#[serde(serialize_with = "Peer::serialize_compact")] Peer),
    Service(Service),
    Certificate(Certificate),
    Challenge(Challenge),
}

impl Entry {
    pub fn key(&self) -> EntryKey {
        match self {
            Entry::Settings(_) => EntryKey::Settings,
            Entry::Node(peer) => EntryKey::Node(peer.id),
            Entry::Service(service) => EntryKey::Service(service.key.clone()),
            Entry::Certificate(certificate) => EntryKey::Certificate(certificate.name.clone()),
            Entry::Challenge(challenge) => EntryKey::Challenge(challenge.host.clone()),
        }
    }
}

/// Ingress settings of the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Load balancers and CDNs whose forwarding headers are believed.
    pub trusted_proxies: Vec<Cidr>,
    /// Further forwarding headers that are accepted from trusted proxies, in lowercase.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_headers: Vec<String>,
    /// Whether connections from `trusted_proxies` start with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Only ingress nodes receive this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub login: Option<LoginSettings>,
    /// If unset, a TLS handshake without a known server name fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback_certificate: Option<FallbackCertificate>,
    pub api: Option<ApiRoute>,
}

/// The certificate for TLS connections without a known server name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FallbackCertificate {
    /// Each proxy generates its own.
    #[default]
    SelfSigned,
    /// The handshake fails.
    Off,
    Supplied(Name),
}

impl FallbackCertificate {
    pub fn is_default(&self) -> bool {
        *self == Self::SelfSigned
    }

    pub fn supplied(&self) -> Option<&Name> {
        match self {
            Self::Supplied(name) => Some(name),
            Self::SelfSigned | Self::Off => None,
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::SelfSigned => "self-signed",
            Self::Off => "off",
            Self::Supplied(name) => name.as_str(),
        }
    }
}

/// The route to the API and the console.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiRoute {
    pub hosts: Vec<String>,
    /// The `host:port` of each server's API.
    pub servers: Vec<String>,
    /// The cluster's CA certificates, DER.
    pub roots: Vec<Vec<u8>>,
    /// Printable ASCII that proves to the API that a proxy wrote the forwarding headers.
    pub token: SecretBytes,
}

/// A node, as seen by other nodes' proxies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub id: NodeId,
    /// The node's IP address.
    pub address: String,
    /// The TCP port of the node's proxy. If unset, the node has none, and its host ports are dialled directly.
    pub tunnel_port: Option<u16>,
    /// SHA-256 of the node's public key. Proxies authenticate each other by it.
    #[serde(with = "serde_bytes")]
    pub key_fingerprint: Vec<u8>,
    /// Whether the node accepts outside traffic.
    pub ingress: bool,
    /// Whether the servers have lost contact with the node. Its tunnel port is then not probed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    /// Whether the node should leave outside traffic to the other ingress nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
}

impl Peer {
    /// Omits the field names where possible, because they are 40% of an entry and every node receives every entry.
    ///
    /// All releases decode a struct from an array of its first fields, so the order of these five must not change.
    fn serialize_compact<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Peer {
                id,
                address,
                tunnel_port,
                key_fingerprint,
                ingress,
                down: false,
                drained: false,
            } => {
                let key_fingerprint = serde_bytes::Bytes::new(key_fingerprint);
                (id, address, tunnel_port, key_fingerprint, ingress).serialize(serializer)
            }
            _ => self.serialize(serializer),
        }
    }
}

/// A workload that has ports, or sets `all_ports`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub key: WorkloadKey,
    /// The port numbers that clients use with the service's name. Several may lead to one named port. The first is the
    /// default.
    pub ports: Vec<ServicePort>,
    pub allow_from: Vec<AccessGrant>,
    /// The public HTTP routes, including the default URL. No two services have the same route.
    pub routes: Vec<Route>,
    /// Set if the service is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gate: Option<Box<Gate>>,
    /// The port that receives HTTP requests.
    pub http_port: Name,
    /// The TCP ports that ingress nodes listen on. No two services have the same number.
    pub published: Vec<ServicePort>,
    pub policy: IngressPolicy,
    /// Whether the workload should have replicas. If not, requests are refused instead of held.
    pub expected: bool,
    /// Whether the service stops when it is idle, so that proxies must list it in [`ProxyReport::in_use`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scales_to_zero: bool,
    /// Whether the only replica is a database's primary. Connections to a replica are reset when it leaves the list.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_over: bool,
    pub replicas: Vec<Replica>,
    /// The running replicas that the service's name leads to while `replicas` is empty. The ingress never uses them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unready: Vec<Replica>,
    /// The route that each redirected host leads to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub redirects: BTreeMap<String, Route>,
    /// Set in maintenance mode. The public routes are then here instead of in `routes`, so that an older proxy does not
    /// forward their requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Vec<Route>>,
    /// Whether callers may also use port numbers that are not in `ports`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_ports: bool,
    /// Further names in the service's own environment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The hosts whose responses tell search engines not to index them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub noindex_hosts: Vec<String>,
}

impl Service {
    /// Returns the HTTP routes, whether they are public or private.
    pub fn all_routes(&self) -> &[Route] {
        match &self.gate {
            Some(gate) => &gate.routes,
            None => self.maintenance.as_ref().unwrap_or(&self.routes),
        }
    }

    /// Whether search engines must not index a host, which a wildcard may match.
    pub fn is_noindex(&self, host: &str) -> bool {
        self.noindex_hosts
            .iter()
            .any(|own| match own.strip_prefix("*.") {
                Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
                None => own == host,
            })
    }

    /// Whether `caller` may connect by service name.
    pub fn admits(&self, caller: &WorkloadKey) -> bool {
        self.shares_environment_with(caller)
            || self.allow_from.iter().any(|grant| grant.admits(caller))
    }

    /// Returns the host names by which `caller` knows the service.
    pub fn names_for(&self, caller: &WorkloadKey) -> Vec<String> {
        let mut names = Vec::new();
        if self.shares_environment_with(caller) {
            names.push(self.key.workload.to_string());
            names.extend(self.aliases.iter().cloned());
        }
        names.push(internal_name(&self.key));
        names
    }

    pub fn shares_environment_with(&self, caller: &WorkloadKey) -> bool {
        self.key.project == caller.project && self.key.environment == caller.environment
    }
}

/// A replica that can receive connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub alloc: AllocId,
    /// The short name, such as `web-0`.
    pub name: String,
    pub node: NodeId,
    pub release: u64,
    /// Relative to the service's other replicas. A replica with weight 0 gets no traffic.
    pub weight: u32,
    /// The host port for each port name. Exposed ports have none.
    pub host_ports: BTreeMap<String, u16>,
}

/// A TLS certificate for the ingress. Only ingress nodes receive these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Unique among certificates.
    pub name: String,
    /// The hosts to serve it for, possibly wildcards. No two certificates have the same host.
    pub hosts: Vec<String>,
    /// DER certificates, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The private key: PKCS#8, PKCS#1 or SEC1 DER.
    pub key: SecretBytes,
}

/// A pending ACME challenge. Proxies answer it by both HTTP-01 and TLS-ALPN-01.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    pub host: String,
    pub token: String,
    pub key_authorization: String,
}

/// A node's acknowledgement of its table, with the requests that its ingress served since the previous report.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyReport {
    /// The generation that the proxy serves.
    pub generation: u64,
    pub traffic: Vec<Traffic>,
    /// The services that scale to zero and have had a held or served request, or an open connection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub in_use: Vec<WorkloadKey>,
}

/// The requests to one replica of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub service: WorkloadKey,
    /// `None` for requests that the proxy answered without reaching a replica.
    pub alloc: Option<AllocId>,
    pub counts: RequestCounts,
}

/// Request counts by status class and latency.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// Responses with status 1xx to 5xx. A successful response that the replica broke off counts as 5xx.
    pub statuses: [u64; 5],
    /// The 4xx responses that had status 404. Older proxies do not count them.
    #[serde(default)]
    pub not_found: u64,
    /// Time to the response headers: below 1 ms, 2 ms, 4 ms and so on. The last bucket has no upper bound.
    pub latency: [u64; LATENCY_BUCKETS],
    /// The sum of all latencies, in microseconds.
    pub latency_sum_us: u64,
}

impl RequestCounts {
    pub fn requests(&self) -> u64 {
        self.statuses
            .iter()
            .fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns the number of 5xx responses, including those that the proxy sent for a failed request.
    pub fn errors(&self) -> u64 {
        self.statuses[4]
    }

    pub fn record(&mut self, status: u16, latency: std::time::Duration) {
        self.statuses[usize::from(status / 100).clamp(1, 5) - 1] += 1;
        self.not_found += u64::from(status == 404);
        let bucket = latency
            .as_millis()
            .checked_ilog2()
            .map_or(0, |log| log as usize + 1);
        self.latency[bucket.min(LATENCY_BUCKETS - 1)] += 1;
        self.latency_sum_us = self
            .latency_sum_us
            .saturating_add(latency.as_micros() as u64);
    }

    /// Counts a 2xx response as failed, because the replica broke off its body. If the response was reported earlier,
    /// and no other success can take its place, the failure is an additional request.
    pub fn record_broken(&mut self) {
        if self.statuses[1] == 0 {
            return self.record(502, std::time::Duration::ZERO);
        }
        self.statuses[1] -= 1;
        self.statuses[4] += 1;
    }

    /// Adds the counts of `more`, saturating on overflow.
    pub fn add(&mut self, more: &RequestCounts) {
        self.not_found = self.not_found.saturating_add(more.not_found);
        let pairs = self
            .statuses
            .iter_mut()
            .zip(&more.statuses)
            .chain(self.latency.iter_mut().zip(&more.latency));
        for (sum, count) in pairs.chain([(&mut self.latency_sum_us, &more.latency_sum_us)]) {
            *sum = sum.saturating_add(*count);
        }
    }
}

/// Returns the long form of a service name, such as `db.prod.shop.internal`.
pub fn internal_name(key: &WorkloadKey) -> String {
    format!(
        "{}.{}.{}.internal",
        key.workload, key.environment, key.project
    )
}

/// Returns the ID under which nodes store a workload's access log, and serve it like the log of an allocation.
pub fn access_log_id(key: &WorkloadKey) -> AllocId {
    let hash = blake3::hash(format!("access log {key}").as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash.as_bytes()[..16]);
    AllocId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}
