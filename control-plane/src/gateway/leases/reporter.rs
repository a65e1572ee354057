//! Builds a server's lease reports as deltas against what the leader has acknowledged. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::NodeId;

use super::FRESH_WINDOW;
use super::wire::{LeaseReport, LeaseResponse, ReportContent, hash_of};

/// A node that this server hears from, or heard from recently. Times are on this server's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeContact {
    pub last_heard: Duration,
    /// The start of the node's session, or `None` if the session has ended.
    pub session_start: Option<Duration>,
}

/// The set of sessions that the leader has acknowledged.
#[derive(Debug, Clone)]
struct AckedSet {
    version: u64,
    nodes: BTreeMap<NodeId, Duration>,
    /// When the set was captured.
    at: Duration,
}

/// Builds reports. Only one is in flight at a time: call [`Reporter::report`], then [`Reporter::on_response`] or
/// [`Reporter::on_failure`].
#[derive(Debug)]
pub struct Reporter {
    server: u64,
    incarnation: u64,
    seq: u64,
    version: u64,
    acked: Option<AckedSet>,
    in_flight: Option<AckedSet>,
}

impl Reporter {
    /// `incarnation` must be random, so that a restarted server is not mistaken for its previous run.
    pub fn new(server: u64, incarnation: u64) -> Self {
        Reporter {
            server,
            incarnation,
            seq: 0,
            version: 0,
            acked: None,
            in_flight: None,
        }
    }

    /// Builds the next report. `contacts` lists every node that is connected or was heard recently. `serving_since` is
    /// when this server started accepting sessions; earlier contacts are omitted, because the server has not listened
    /// continuously since then.
    pub fn report(
        &mut self,
        now: Duration,
        serving_since: Duration,
        contacts: &BTreeMap<NodeId, NodeContact>,
    ) -> LeaseReport {
        let age =
            |at: Duration| u32::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u32::MAX);
        let mut nodes = BTreeMap::new();
        let mut silent = Vec::new();
        let mut within = 0;
        let mut hash = 0;
        for (&node, contact) in contacts {
            let Some(began) = contact.session_start else {
                continue;
            };
            nodes.insert(node, began);
            hash ^= hash_of(node);
            let age = age(contact.last_heard);
            if u128::from(age) > FRESH_WINDOW.as_millis() {
                silent.push((node, age));
            } else {
                within = age.max(within);
            }
        }
        let last_contact = |node: &NodeId| {
            let contact = contacts
                .get(node)
                .filter(|h| h.session_start.is_none() && h.last_heard >= serving_since)?;
            Some((*node, age(contact.last_heard)))
        };
        let content = match &self.acked {
            None => ReportContent::Full {
                nodes: nodes
                    .iter()
                    .map(|(&node, &began)| (node, age(began)))
                    .collect(),
                left: contacts.keys().filter_map(last_contact).collect(),
            },
            Some(acked) => {
                let joined = nodes
                    .iter()
                    .filter(|(node, began)| acked.nodes.get(*node) != Some(*began));
                // A node that was not heard recently is reported with the maximum age.
                let gone = acked.nodes.keys().filter(|node| !nodes.contains_key(*node));
                let gone = gone.map(|node| last_contact(node).unwrap_or((*node, u32::MAX)));
                // Nodes that connected and disconnected since the acknowledged report.
                let transient = contacts.iter().filter(|(node, h)| {
                    h.last_heard >= acked.at && !acked.nodes.contains_key(*node)
                });
                let transient = transient.filter_map(|(node, _)| last_contact(node));
                ReportContent::Changes {
                    base: acked.version,
                    joined: joined.map(|(&node, &began)| (node, age(began))).collect(),
                    left: gone.chain(transient).collect(),
                }
            }
        };
        let changed = match &content {
            ReportContent::Full { .. } => true,
            ReportContent::Changes { joined, left, .. } => !joined.is_empty() || !left.is_empty(),
        };
        if changed {
            self.version += 1; // even if the report is lost, so that a version never identifies two sets
        }
        let version = if changed {
            self.version
        } else {
            self.acked
                .as_ref()
                .map_or(self.version, |acked| acked.version)
        };
        self.seq += 1;
        let count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
        self.in_flight = Some(AckedSet {
            version,
            nodes,
            at: now,
        });
        LeaseReport {
            server: self.server,
            incarnation: self.incarnation,
            seq: self.seq,
            serving: u64::try_from(now.saturating_sub(serving_since).as_millis())
                .unwrap_or(u64::MAX),
            version,
            count,
            hash,
            within,
            silent,
            content,
        }
    }

    /// Processes the leader's response. Returns true if the next report is due immediately.
    pub fn on_response(&mut self, response: &LeaseResponse) -> bool {
        let sent = self.in_flight.take();
        match response {
            LeaseResponse::Accepted { version, .. } => {
                self.acked = sent.filter(|sent| sent.version == *version);
                self.acked.is_none()
            }
            LeaseResponse::SendFull => {
                self.acked = None;
                true
            }
            LeaseResponse::NotLeading => {
                self.acked = None;
                false
            }
        }
    }

    /// Records that no response arrived. The leader may or may not have the report, and detects which from the version.
    pub fn on_failure(&mut self) {
        self.in_flight = None;
    }

    /// Makes the next report a full one, because the leader may have changed.
    pub fn reset(&mut self) {
        self.acked = None;
    }
}
