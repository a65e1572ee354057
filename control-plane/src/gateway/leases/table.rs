//! The leader's table of all leases, which decides which nodes are down. Performs no I/O.
//!
//! For each server, the table holds the connected nodes and one lower bound on when they were last heard. For
//! disconnected nodes, it holds the time of their last contact. A report without changes costs the same for one node as
//! for ten thousand.
//!
//! Expiry rules:
//! - A node is down when no server has heard from it for [`LEASE`].
//! - A new leader starts with an empty table. Once every server has reported, leases run from the true last contact, as
//!   if the leader had not changed. A server that has not reported (it died, or has just started, as this one may have)
//!   may have heard nodes until the end. So while one is missing, leases run from the start of the leadership at the
//!   earliest.
//! - A node that no server has heard gets a lease from the start of the leadership, or [`GRACE`] after the whole
//!   cluster starts.
//! - The nodes of a server that goes silent get an extra [`RECONNECT_GRACE`] to connect elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use optimus_common::NodeId;
use optimus_common::injected_bugs::is_injected;

use super::super::{GRACE, LEASE};
use super::wire::{LeaseReport, LeaseResponse, ReportContent, hash_of};
use super::{RECENT_WINDOW, RECONNECT_GRACE, SERVER_SILENCE_THRESHOLD};

/// Returns when this server itself last heard a node, for [`LeaseTable::find_expired`].
pub type LocalLastHeard<'a> = &'a dyn Fn(NodeId) -> Option<Duration>;

/// The reported state of one other server. Times are on the leader's monotonic clock.
#[derive(Debug)]
struct ServerReport {
    incarnation: u64,
    seq: u64,
    version: u64,
    hash: u64,
    /// Connected nodes and when their sessions began.
    nodes: BTreeMap<NodeId, Duration>,
    /// Connected nodes that were not heard recently, with the time of their last contact.
    silent: BTreeMap<NodeId, Duration>,
    /// All other connected nodes were heard at this time or later.
    all_heard: Duration,
    last_report: Duration,
    serving_since: Duration,
    /// Nodes that have a newer session elsewhere, with its start time. Sent in the next response.
    replaced: BTreeMap<NodeId, Duration>,
}

impl ServerReport {
    fn last_heard(&self, node: NodeId) -> Option<Duration> {
        self.nodes.get(&node)?;
        Some(self.silent.get(&node).copied().unwrap_or(self.all_heard))
    }
}

/// The leases tracked during one period of leadership.
#[derive(Debug)]
pub struct LeaseTable {
    /// When this server became the leader or resumed after a suspension.
    since: Duration,
    /// Since when this server itself has been accepting sessions.
    own_serving_since: Duration,
    servers: BTreeMap<u64, ServerReport>,
    /// Last contact with nodes that disconnected from a server or recently came up.
    last_contact: BTreeMap<NodeId, Duration>,
}

/// The result of an expiry check.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpiryCheck {
    pub down: Vec<NodeId>,
    /// No other lease can expire before this time.
    pub next_check: Duration,
}

impl LeaseTable {
    pub fn new(since: Duration, own_serving_since: Duration) -> Self {
        LeaseTable {
            since,
            own_serving_since: own_serving_since.min(since),
            servers: BTreeMap::new(),
            last_contact: BTreeMap::new(),
        }
    }

    /// Applies a report. No time derived from it can be in the future.
    pub fn apply_report(&mut self, now: Duration, report: LeaseReport) -> LeaseResponse {
        let LeaseReport {
            server,
            incarnation,
            seq,
            serving,
            version,
            count,
            hash,
            within,
            silent,
            content,
        } = report;
        let at = |age: u32| now.saturating_sub(Duration::from_millis(age.into()));
        let stored = self.servers.get_mut(&server);
        if stored
            .as_ref()
            .is_some_and(|k| k.incarnation == incarnation && seq <= k.seq)
        {
            return LeaseResponse::SendFull; // superseded by a later report; a sender that is still waiting starts over
        }
        let mut joined = Vec::new();
        match content {
            ReportContent::Full { nodes, left } => {
                if let Some(before) = self.servers.remove(&server) {
                    self.retire_report(before, now, |reported| reported.incarnation != incarnation);
                }
                for (node, age) in left {
                    record_contact(&mut self.last_contact, node, at(age));
                }
                let nodes: BTreeMap<NodeId, Duration> = nodes
                    .into_iter()
                    .map(|(node, age)| (node, at(age)))
                    .collect();
                joined.extend(nodes.iter().map(|(&node, &began)| (node, began)));
                let digest = nodes.keys().fold(0, |hash, &node| hash ^ hash_of(node));
                let serving_since = now.saturating_sub(Duration::from_millis(serving));
                let reported = ServerReport {
                    incarnation,
                    seq,
                    version,
                    hash: digest,
                    nodes,
                    silent: BTreeMap::new(),
                    all_heard: Duration::ZERO,
                    last_report: now,
                    serving_since,
                    replaced: BTreeMap::new(),
                };
                self.servers.insert(server, reported);
            }
            ReportContent::Changes {
                base,
                joined: new,
                left,
            } => {
                let Some(stored) =
                    stored.filter(|k| k.incarnation == incarnation && k.version == base)
                else {
                    return LeaseResponse::SendFull;
                };
                for (node, age) in new {
                    if stored.nodes.insert(node, at(age)).is_none() {
                        stored.hash ^= hash_of(node);
                    }
                    joined.push((node, at(age)));
                }
                for (node, age) in left {
                    let reported = stored.last_heard(node);
                    if stored.nodes.remove(&node).is_some() {
                        stored.hash ^= hash_of(node);
                    }
                    stored.replaced.remove(&node);
                    record_contact(
                        &mut self.last_contact,
                        node,
                        at(age).max(reported.unwrap_or_default()),
                    );
                }
            }
        }
        let Some(stored) = self.servers.get_mut(&server) else {
            return LeaseResponse::SendFull;
        };
        if stored.hash != hash || stored.nodes.len() != count as usize {
            // The stored set for this server is out of sync. Its nodes keep their last contact times.
            stored.version = u64::MAX;
            return LeaseResponse::SendFull;
        }
        stored.seq = seq;
        stored.version = version;
        stored.serving_since = now.saturating_sub(Duration::from_millis(serving));
        stored.silent = silent
            .into_iter()
            .map(|(node, age)| (node, at(age)))
            .collect();
        stored.all_heard = at(within);
        stored.last_report = now;
        let replaced = std::mem::take(&mut stored.replaced);
        for (node, began) in joined {
            self.session_began(Some(server), node, began);
        }
        let age = |began: Duration| {
            u32::try_from(now.saturating_sub(began).as_millis()).unwrap_or(u32::MAX)
        };
        LeaseResponse::Accepted {
            version,
            replaced: replaced
                .into_iter()
                .map(|(node, began)| (node, age(began)))
                .collect(),
        }
    }

    /// Records that a session began on server `at` (`None` for this server). If a node has two sessions, the older one
    /// must end, as it would on a single server; other servers are told in their next response. Returns the start of a
    /// newer session elsewhere, if there is one.
    pub fn session_began(
        &mut self,
        at: Option<u64>,
        node: NodeId,
        began: Duration,
    ) -> Option<Duration> {
        let mut newer = None;
        for (&server, reported) in &mut self.servers {
            let Some(&other_began) = reported.nodes.get(&node).filter(|_| Some(server) != at)
            else {
                continue;
            };
            if other_began < began {
                reported.replaced.insert(node, began);
            } else {
                newer = newer.max(Some(other_began));
            }
        }
        if let (Some(reported), Some(newer)) = (at.and_then(|at| self.servers.get_mut(&at)), newer)
        {
            reported.replaced.insert(node, newer);
        }
        newer
    }

    /// Returns the other server that reports a session with `node`.
    pub fn holder(&self, node: NodeId) -> Option<u64> {
        let holding = self
            .servers
            .iter()
            .filter_map(|(&id, s)| Some((*s.nodes.get(&node)?, id)));
        holding.max().map(|(_, id)| id)
    }

    /// Moves the last contact times of a server's nodes into `last_contact`. `vanished` means that the server stopped,
    /// so its nodes must find another.
    fn retire_report(
        &mut self,
        reported: ServerReport,
        now: Duration,
        vanished: impl Fn(&ServerReport) -> bool,
    ) {
        let extra = if vanished(&reported) {
            (reported.last_report + RECONNECT_GRACE).min(now)
        } else {
            Duration::ZERO
        };
        for &node in reported.nodes.keys() {
            let silent = reported.silent.get(&node).copied();
            record_contact(
                &mut self.last_contact,
                node,
                silent.unwrap_or_else(|| reported.all_heard.max(extra)),
            );
        }
    }

    /// Records that a node was just marked up, which implies that a server heard from it.
    pub fn record_up(&mut self, node: NodeId, now: Duration) {
        record_contact(&mut self.last_contact, node, now);
    }

    /// Forgets servers that left the cluster and nodes that were removed.
    pub fn prune(
        &mut self,
        now: Duration,
        members: &BTreeSet<u64>,
        is_node: impl Fn(NodeId) -> bool,
    ) {
        let gone: Vec<u64> = self
            .servers
            .keys()
            .filter(|id| !members.contains(id))
            .copied()
            .collect();
        for id in gone {
            if let Some(reported) = self.servers.remove(&id) {
                self.retire_report(reported, now, |_| true);
            }
        }
        self.last_contact.retain(|&node, _| is_node(node));
    }

    /// Finds the nodes to declare down. `up` lists the nodes that are up in the state, `others` the other servers, and
    /// `own` returns when this server last heard a node.
    pub fn find_expired(
        &self,
        now: Duration,
        up: impl Iterator<Item = NodeId>,
        others: &BTreeSet<u64>,
        own: LocalLastHeard<'_>,
    ) -> ExpiryCheck {
        // A server that started serving shortly before this leadership began may have held any node's session until it
        // stopped. That includes this server.
        let was_serving = |server: u64| {
            self.servers
                .get(&server)
                .is_some_and(|s| s.serving_since + LEASE <= self.since)
        };
        let complete = self.own_serving_since + LEASE <= self.since
            && others.iter().all(|&server| was_serving(server));
        let cluster_since = self
            .servers
            .values()
            .map(|s| s.serving_since)
            .fold(self.own_serving_since, Duration::min);
        let unheard_deadline = (self.since + LEASE).max(cluster_since + GRACE);
        let own_from = self
            .own_serving_since
            .max(self.since.saturating_sub(RECENT_WINDOW));
        let mut verdict = ExpiryCheck {
            down: Vec::new(),
            next_check: now + LEASE,
        };
        for node in up {
            let mut heard = self
                .last_contact
                .get(&node)
                .copied()
                .max(own(node).filter(|at| *at >= own_from));
            let mut reconnect_deadline = Duration::ZERO;
            for server in self
                .servers
                .values()
                .filter(|_| !is_injected("followers-unheard"))
            {
                let Some(at) = server.last_heard(node) else {
                    continue;
                };
                heard = heard.max(Some(at));
                if now.saturating_sub(server.last_report) > SERVER_SILENCE_THRESHOLD
                    && !server.silent.contains_key(&node)
                {
                    reconnect_deadline =
                        reconnect_deadline.max(server.last_report + LEASE + RECONNECT_GRACE);
                }
            }
            let deadline = match heard {
                Some(at) if at >= self.since || complete => at + LEASE,
                Some(_) => self.since + LEASE,
                None => unheard_deadline,
            };
            let deadline = deadline.max(reconnect_deadline);
            if now > deadline {
                verdict.down.push(node);
            } else {
                verdict.next_check = verdict.next_check.min(deadline);
            }
        }
        verdict
    }
}

fn record_contact(last: &mut BTreeMap<NodeId, Duration>, node: NodeId, at: Duration) {
    let latest = last.entry(node).or_default();
    *latest = at.max(*latest);
}
