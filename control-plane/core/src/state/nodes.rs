//! Stored nodes.

use std::collections::BTreeMap;

use imbl::OrdMap;
use optimus_common::protocol::NodeFingerprint;
use optimus_common::{Name, NodeId, Span, Timestamp, codec};
use serde::{Deserialize, Serialize};

use super::{DEFAULT_POOL, Drain};
use crate::future_timestamps::zero_if_future;

/// Time for which a port is avoided after a foreign process held it.
pub const PORT_BLOCKED_FOR: Span = Span::secs(300);
/// Maximum number of operator labels per node.
pub const NODE_LABELS_MAX: usize = 100;
pub const NODES_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub facts: NodeFingerprint,
    pub joined_at: Timestamp,
    pub up: bool,
    /// Time at which `up` last changed.
    pub changed_at: Timestamp,
    pub certificate_expires_at: Timestamp,
    /// SHA-256 of the public key the node was certified with.
    pub key_fingerprint: Vec<u8>,
    #[serde(default)]
    pub cordoned: bool,
    /// Ports that a foreign process held when an allocation needed them, each with the time until which it is avoided.
    #[serde(default)]
    pub blocked_ports: OrdMap<u16, Timestamp>,
    /// Number of the newest CA that the node reports trusting. `ca_signer` is the CA that signed its certificate.
    #[serde(default)]
    pub ca_trusted: u32,
    #[serde(default)]
    pub ca_signer: u32,
    /// Milliseconds by which the node's clock is ahead of the servers'. Set only while the skew is significant.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
    /// Labels set by operators. They override the labels in `facts`.
    #[serde(default)]
    pub labels: OrdMap<String, String>,
    /// Pool set by an operator. It overrides the pool in `facts`; without either, the pool is [`DEFAULT_POOL`].
    #[serde(default)]
    pub pool: Option<Name>,
    /// The node's current or completed drain.
    #[serde(default)]
    pub drain: Option<Drain>,
}

impl Node {
    /// Returns the node's labels. Operator labels override those of the agent.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.facts.labels.clone();
        labels.extend(self.labels.iter().map(|(k, v)| (k.clone(), v.clone())));
        labels
    }
    pub fn pool(&self) -> &str {
        self.pool
            .as_ref()
            .or(self.facts.pool.as_ref())
            .map_or(DEFAULT_POOL, |pool| pool.as_str())
    }
    /// Returns whether the node has an unfinished drain.
    pub fn is_draining(&self) -> bool {
        self.drain.as_ref().is_some_and(|d| d.done_at.is_none())
    }
    /// Returns whether the node's drain has finished.
    pub fn is_drained(&self) -> bool {
        self.drain.as_ref().is_some_and(|d| d.done_at.is_some())
    }
    /// Returns whether the node is draining or drained for a reboot.
    pub fn is_rebooting(&self) -> bool {
        self.drain.as_ref().is_some_and(|d| d.reboot)
    }
    /// Returns the end of the node's planned maintenance, unless that time has passed.
    pub fn maintenance_until(&self, now: Timestamp) -> Option<Timestamp> {
        let absence = self.drain.as_ref()?.absence?;
        Some(zero_if_future(absence.since, now) + absence.duration).filter(|until| now < *until)
    }
    /// Returns whether the node is in planned maintenance whose announced time has not passed.
    pub fn is_in_maintenance(&self, now: Timestamp) -> bool {
        self.maintenance_until(now).is_some()
    }
    /// Returns whether the node may be down without an alert. A drain that announced no time sets no limit.
    pub fn may_be_down(&self, now: Timestamp) -> bool {
        let is_unlimited = self.drain.as_ref().is_some_and(|d| d.absence.is_none());
        self.is_in_maintenance(now) || (self.is_drained() && is_unlimited)
    }
    /// Returns whether the port is blocked because a foreign process recently held it.
    pub(crate) fn is_port_blocked(&self, port: u16, now: Timestamp) -> bool {
        self.blocked_ports
            .get(&port)
            .is_some_and(|until| zero_if_future(*until, now + PORT_BLOCKED_FOR) > now)
    }
}

/// Hashes a node's attributes into a class. Nodes of one class get the same results from placement constraints, except
/// for their unique attributes.
pub(crate) fn class_of(node: &Node) -> u128 {
    let NodeFingerprint {
        cpu,
        memory,
        arch,
        kernel,
        cgroup,
        drivers,
        attributes,
        disk,
        proxy,
        ..
    } = &node.facts;
    let attributes: BTreeMap<&String, &String> = attributes
        .iter()
        .filter(|(name, _)| *name != "hostname")
        .collect();
    let class_key = (
        cpu,
        memory,
        arch,
        kernel,
        cgroup,
        drivers,
        node.labels(),
        attributes,
        node.pool(),
        disk,
        proxy.is_some(),
    );
    let hash = blake3::hash(&codec::to_msgpack(&class_key));
    let mut first = [0; 16];
    first.copy_from_slice(&hash.as_bytes()[..16]);
    u128::from_be_bytes(first)
}
