//! Decides which addresses the managed DNS names have, and finds other names that point to dead nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use optimus_common::model::acme::AcmeChallengeType;
use optimus_common::{NodeId, Timestamp, codec};

use super::default_hosts::is_default_host;
use super::{hosts, is_ingress_node, is_localhost, is_out_of_service};
use crate::state::{DnsDrift, DnsRecord, IngressSettings, Node, State};

/// The node label with the addresses to publish, separated by commas.
pub const PUBLIC_ADDRESS_LABEL: &str = "public-address";
/// A new leader changes nothing for this long. It exceeds a node's lease, so each node has reconnected or is down.
pub const SETTLE_PERIOD: Duration = Duration::from_secs(8);
/// A node must be healthy for this long before it is added.
pub const STABLE_PERIOD: Duration = Duration::from_secs(30);
/// A published node keeps its records for this long while its proxy fails, so that a restart changes nothing.
pub const PROXY_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of nodes in one name's records. Further nodes replace those that fail.
const PUBLISHED_NODES_MAX: usize = 16;
/// Maximum number of addresses in a node's label.
const NODE_ADDRESSES_MAX: usize = 2;
/// Maximum number of unmanaged names that are resolved while a node is down.
pub const WATCHED_NAMES_MAX: usize = 100;

/// Returns the names whose records the leader manages.
pub fn managed_names(settings: &IngressSettings) -> BTreeSet<String> {
    let records = &settings.dns_records;
    if !records.enabled {
        return BTreeSet::new();
    }
    let base = settings.base_domain.iter();
    base.flat_map(|domain| [domain.clone(), format!("*.{domain}")])
        .chain(settings.api_domain.clone())
        .chain(records.names.iter().cloned())
        .filter(|name| !records.excluded.contains(name) && !is_localhost(name))
        .collect()
}

/// Returns the addresses in a node's label, or else its own address if that is public. An invalid label yields none.
pub fn public_addresses(node: &Node) -> BTreeSet<IpAddr> {
    let label = node.labels.get(PUBLIC_ADDRESS_LABEL);
    let Some(label) = label.or_else(|| node.facts.labels.get(PUBLIC_ADDRESS_LABEL)) else {
        let own = parse_address(&node.facts.address);
        return own.into_iter().filter(is_public).collect();
    };
    let addresses: Option<BTreeSet<IpAddr>> = label.split(',').map(parse_address).collect();
    addresses
        .filter(|addresses| addresses.len() <= NODE_ADDRESSES_MAX)
        .unwrap_or_default()
}

/// Parses an address that another host could connect to.
fn parse_address(text: &str) -> Option<IpAddr> {
    let address = text.trim().parse::<IpAddr>().ok()?.to_canonical();
    let is_local = address.is_unspecified() || address.is_loopback() || address.is_multicast();
    (!is_local).then_some(address)
}

pub(super) fn is_public(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            // Carrier-grade NAT (RFC 6598), benchmarking (RFC 2544) and reserved addresses.
            let is_special = matches!(
                v4.octets(),
                [100, 64..=127, ..] | [198, 18 | 19, ..] | [0 | 240..=255, ..]
            );
            !(v4.is_private() || v4.is_link_local() || is_special)
        }
        // Global unicast addresses are in 2000::/3.
        IpAddr::V6(v6) => v6.segments()[0] >> 13 == 1,
    }
}

fn ingress_nodes(state: &State) -> impl Iterator<Item = &Node> {
    let nodes = state.nodes.values().map(|node| &**node);
    nodes.filter(move |node| is_ingress_node(state, node))
}

fn is_in_service(state: &State, node: &Node) -> bool {
    node.up && !is_out_of_service(state, node)
}

/// Returns whether an ingress node can serve visitors. Its ports may be closed because the cluster has no route yet.
pub fn is_healthy(state: &State, node: &Node) -> bool {
    let has_working_proxy = node.facts.proxy.as_ref().is_some_and(|proxy| {
        proxy.problems.is_empty() || (proxy.http_port.is_some() && proxy.https_port.is_some())
    });
    has_working_proxy && is_in_service(state, node)
}

/// What one leader has seen of the ingress nodes' health. Times are measured from its election.
#[derive(Debug, Default)]
pub struct NodeHistory {
    now: Duration,
    nodes: BTreeMap<NodeId, Streak>,
}

#[derive(Debug, Clone, Copy)]
struct Streak {
    is_healthy: bool,
    since: Duration,
}

impl NodeHistory {
    /// Records the health of every ingress node.
    pub fn observe(&mut self, state: &State, since_election: Duration) {
        let streak = |node: &Node| {
            let current = Streak {
                is_healthy: is_healthy(state, node),
                since: since_election,
            };
            let previous = self.nodes.get(&node.id).copied();
            let unbroken = previous.filter(|previous| previous.is_healthy == current.is_healthy);
            (node.id, unbroken.unwrap_or(current))
        };
        self.nodes = ingress_nodes(state).map(streak).collect();
        self.now = since_election;
    }

    /// Returns the addresses that a name should have, or `None` if its records must stay as they are.
    fn addresses(&self, state: &State, published: &BTreeSet<IpAddr>) -> Option<BTreeSet<IpAddr>> {
        let mut kept = vec![];
        let mut stable = vec![];
        let mut recent = vec![];
        let mut has_healthy_choice = false;
        for node in ingress_nodes(state) {
            let addresses = public_addresses(node);
            let Some(streak) = self.nodes.get(&node.id).filter(|_| !addresses.is_empty()) else {
                continue;
            };
            let age = self.now.saturating_sub(streak.since);
            let is_published = !addresses.is_disjoint(published);
            if !streak.is_healthy {
                if is_published && age < PROXY_GRACE && is_in_service(state, node) {
                    kept.push(addresses);
                }
            } else if is_published {
                has_healthy_choice = true;
                kept.push(addresses);
            } else if age >= STABLE_PERIOD {
                has_healthy_choice = true;
                stable.push(addresses);
            } else {
                recent.push(addresses);
            }
        }
        // A node that has just returned is better than none.
        let added = if has_healthy_choice { stable } else { recent };
        let nodes = kept.into_iter().chain(added).take(PUBLISHED_NODES_MAX);
        let addresses: BTreeSet<IpAddr> = nodes.flatten().collect();
        (!addresses.is_empty()).then_some(addresses)
    }
}

/// The records that one name should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub name: String,
    /// Never empty.
    pub addresses: BTreeSet<IpAddr>,
    pub ttl: u32,
    pub may_adopt: bool,
    /// A digest of the solver and the TTL. A new one causes a write, which proves that the credential may write.
    pub version: String,
}

/// Returns the target of each managed name whose records may be changed now.
pub fn targets(state: &State, history: &NodeHistory) -> Vec<Target> {
    // A restored cluster may be a rehearsal, while the original still serves the visitors.
    if history.now < SETTLE_PERIOD || state.is_in_recovery_hold() {
        return vec![];
    }
    let settings = &state.ingress.settings;
    let ttl = settings.dns_records.ttl();
    let digest = blake3::hash(&codec::to_msgpack(&(&settings.acme.dns, ttl))).to_hex();
    let unpublished = BTreeSet::new();
    let target = |name: String| {
        let stored = state.ingress.dns_records.get(&name);
        let published = stored.map_or(&unpublished, |record| &record.addresses);
        Some(Target {
            addresses: history.addresses(state, published)?,
            ttl,
            may_adopt: settings.dns_records.adopted.contains(&name),
            version: digest[..16].to_owned(),
            name,
        })
    };
    managed_names(settings)
        .into_iter()
        .filter_map(target)
        .collect()
}

/// The A, AAAA and CNAME records that a provider has for exactly one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordSet {
    pub addresses: BTreeSet<IpAddr>,
    pub cname: Option<String>,
}

impl RecordSet {
    fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.cname.is_none()
    }

    /// Returns whether the name has exactly these addresses.
    pub fn equals(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        self.addresses == *addresses && self.cname.is_none()
    }
}

impl fmt::Display for RecordSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("no address");
        }
        let cname = self.cname.iter().map(|name| format!("CNAME {name:.253}"));
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let listed = cname
            .chain(addresses)
            .take(PUBLISHED_NODES_MAX * NODE_ADDRESSES_MAX);
        f.write_str(&listed.collect::<Vec<_>>().join(", "))
    }
}

/// The result of comparing a name's records with its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// The status to store. It must be committed before a write.
    pub status: DnsRecord,
    pub needs_write: bool,
}

/// Decides whether the cluster owns a name, and whether its records must be written.
pub fn compare(
    stored: &DnsRecord,
    target: &Target,
    found: &RecordSet,
    now: Timestamp,
) -> Comparison {
    if !(stored.is_owned || target.may_adopt || found.is_empty()) {
        return Comparison {
            status: DnsRecord {
                foreign: Some(found.to_string()),
                ..DnsRecord::default()
            },
            needs_write: false,
        };
    }
    let mut status = DnsRecord {
        is_owned: true,
        foreign: None,
        ..stored.clone()
    };
    let is_same_version = stored.written_with == target.version;
    let is_correct = found.equals(&target.addresses);
    // A write that failed may still have changed the records.
    if is_same_version && !is_correct && !found.equals(&stored.addresses) && stored.error.is_none()
    {
        status.drift = Some(DnsDrift {
            at: now,
            found: found.to_string(),
        });
    }
    let needs_write = !(is_same_version && is_correct);
    if !needs_write {
        status = confirmed(status, target);
    }
    Comparison {
        status,
        needs_write,
    }
}

/// Returns the status of a name whose provider has confirmed the target's addresses.
pub fn confirmed(status: DnsRecord, target: &Target) -> DnsRecord {
    DnsRecord {
        addresses: target.addresses.clone(),
        written_with: target.version.clone(),
        error: None,
        ..status
    }
}

/// Returns the addresses that lead only to ingress nodes that are down. It is empty if no ingress node is up, because
/// a domain could then point nowhere else.
pub fn dead_addresses(state: &State) -> BTreeMap<IpAddr, NodeId> {
    let addresses = |node: &Node| {
        let own = parse_address(&node.facts.address);
        public_addresses(node).into_iter().chain(own)
    };
    let mut dead = BTreeMap::new();
    for node in ingress_nodes(state).filter(|node| !node.up && node.facts.proxy.is_some()) {
        dead.extend(addresses(node).map(|address| (address, node.id)));
    }
    if dead.is_empty() || !ingress_nodes(state).any(|node| node.up) {
        return BTreeMap::new();
    }
    let live = ingress_nodes(state).filter(|node| node.up);
    for address in live.flat_map(addresses) {
        dead.remove(&address);
    }
    dead
}

/// Returns whether the leader keeps a name's records current.
pub fn is_followed(state: &State, name: &str) -> bool {
    let record = state.ingress.dns_records.get(name);
    record.is_some_and(|record| record.is_owned && record.error.is_none())
}

/// Returns the served names that no managed record keeps current. The base domain's wildcard stands for default URLs.
pub fn watched_names(state: &State) -> Vec<String> {
    let settings = &state.ingress.settings;
    let wildcard = settings.base_domain.iter().map(|base| format!("*.{base}"));
    let explicit = hosts(state)
        .into_keys()
        .filter(|host| !is_default_host(settings, host));
    wildcard
        .chain(explicit)
        .filter(|name| !is_localhost(name) && !is_followed(state, name))
        .take(WATCHED_NAMES_MAX)
        .collect()
}

/// Returns whether challenge records are created below the base domain's wildcard. While one exists, the wildcard no
/// longer matches the other default URLs of its project (RFC 4592, section 2.2.2).
pub fn challenges_hide_default_urls(settings: &IngressSettings) -> bool {
    settings.acme.enabled
        && settings.acme.challenge == AcmeChallengeType::Dns01
        && settings.base_domain.is_some()
        && !settings.flat_urls
}
