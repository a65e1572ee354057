//! Probes the tunnel ports of other nodes, so that a blocked port is reported even without traffic.
//!
//! The cost does not grow with the cluster. Each round probes the nodes that are failing, and the next few in the order
//! of their IDs. Every proxy starts after its own ID, so all nodes are probed about equally often.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use optimus_common::NodeId;
use optimus_common::protocol::ProxyFacts;
use tokio::task::JoinSet;

use super::{refused, tunnel};
use crate::shared::Shared;
use crate::table::peer::Node;

/// The time between the starts of two rounds, and the timeout of a probe. A database's failover can wait for three rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// Number of nodes that each round probes in turn.
const ROUTINE_PROBES: usize = 3;
/// Number of consecutive failed probes after which a node is reported.
const FAILURES_MIN: u32 = 3;
/// Maximum number of failing nodes that are tracked. Further ones are ignored until one of these recovers.
const TRACKED_MAX: usize = ProxyFacts::UNREACHABLE_NODES_MAX;

/// Keeps [`Shared::unreachable_nodes`] current. Never returns.
pub async fn monitor(shared: &Arc<Shared>) {
    let mut schedule = Schedule::default();
    let mut began = tokio::time::Instant::now();
    loop {
        tokio::time::sleep_until(began + ROUND_INTERVAL).await;
        began = tokio::time::Instant::now();
        let Some(identity) = shared
            .identity
            .load_full()
            .filter(|_| !shared.replaced.is_cancelled())
        else {
            continue;
        };
        let mut probes = JoinSet::new();
        for node in next_targets(shared, identity.node, &mut schedule) {
            let shared = Arc::clone(shared);
            probes.spawn(async move { (probe(&shared, &node).await, node) });
        }
        while let Some(Ok((result, node))) = probes.join_next().await {
            let peer = &node.peer;
            let failures = schedule.record(peer.id, result.is_ok());
            if let (Err(error), FAILURES_MIN) = (result, failures) {
                tracing::warn!(node = %peer.id, address = %peer.address, port = peer.tunnel_port, %error, "cannot reach a node's tunnel port");
            }
        }
        shared
            .unreachable_nodes
            .store(Arc::new(schedule.unreachable()));
    }
}

fn next_targets(shared: &Shared, own: NodeId, schedule: &mut Schedule) -> Vec<Arc<Node>> {
    let table = shared.table.load();
    let mut peers = BTreeSet::new();
    let mut suspects = Vec::new();
    for (id, node) in &table.nodes {
        let has_failed = node.has_failed.swap(false, Ordering::Relaxed);
        if *id != own && !node.peer.down && node.peer.tunnel_port.is_some() {
            peers.insert(*id);
            suspects.extend(has_failed.then_some(*id));
        }
    }
    let round = schedule.next_round(own, &peers, &suspects);
    round
        .iter()
        .filter_map(|id| table.nodes.get(id).cloned())
        .collect()
}

async fn probe(shared: &Shared, node: &Node) -> io::Result<()> {
    let port = node.peer.tunnel_port.ok_or_else(refused)?;
    tokio::time::timeout(ROUND_INTERVAL, tunnel::handshake(shared, node, port))
        .await?
        .map(drop)
}

/// Chooses the nodes to probe, and counts their consecutive failures. Pure.
#[derive(Default)]
struct Schedule {
    last_routine: Option<NodeId>,
    failures: BTreeMap<NodeId, u32>,
}

impl Schedule {
    /// Returns the peers to probe now. `suspects` are those to which real traffic has failed.
    fn next_round(
        &mut self,
        own: NodeId,
        peers: &BTreeSet<NodeId>,
        suspects: &[NodeId],
    ) -> BTreeSet<NodeId> {
        self.failures.retain(|id, _| peers.contains(id));
        let new_suspects = suspects
            .iter()
            .filter(|id| !self.failures.contains_key(*id));
        let mut round: BTreeSet<NodeId> = self
            .failures
            .keys()
            .chain(new_suspects)
            .take(TRACKED_MAX)
            .copied()
            .collect();
        let last = self.last_routine.unwrap_or(own);
        let in_turn = peers
            .range((Excluded(last), Unbounded))
            .chain(peers.range(..=last));
        for id in in_turn.take(ROUTINE_PROBES) {
            round.insert(*id);
            self.last_routine = Some(*id);
        }
        round
    }

    /// Records the result of a probe, and returns the node's number of consecutive failures.
    fn record(&mut self, id: NodeId, is_reachable: bool) -> u32 {
        let earlier = self.failures.remove(&id).unwrap_or(0);
        if is_reachable || self.failures.len() >= TRACKED_MAX {
            return 0;
        }
        let failures = earlier.saturating_add(1);
        self.failures.insert(id, failures);
        failures
    }

    fn unreachable(&self) -> Vec<NodeId> {
        self.failures
            .iter()
            .filter(|(_, failures)| **failures >= FAILURES_MIN)
            .map(|(id, _)| *id)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u128) -> NodeId {
        NodeId(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn probes_cover_1000_failing_nodes_in_bounded_rounds() {
        let peers: BTreeSet<NodeId> = (1..=1000).map(node).collect();
        let suspects: Vec<NodeId> = peers.iter().copied().collect();
        let mut schedule = Schedule::default();
        let mut probed = BTreeSet::new();
        let mut reports = BTreeSet::new();
        for _ in 0..peers.len().div_ceil(ROUTINE_PROBES) {
            let round = schedule.next_round(node(0), &peers, &suspects);
            assert!(round.len() <= TRACKED_MAX + ROUTINE_PROBES);
            for id in round {
                schedule.record(id, false);
                probed.insert(id);
            }
            reports.insert(schedule.unreachable());
        }
        assert_eq!(probed, peers);
        let lengths: Vec<usize> = reports.iter().map(Vec::len).collect();
        assert_eq!(
            lengths,
            [0, TRACKED_MAX],
            "each new report is a write to the Raft log"
        );
    }

    #[test]
    fn suspect_is_probed_out_of_turn_and_reported_after_consecutive_failures() {
        let mut peers: BTreeSet<NodeId> = (1..=1000).map(node).collect();
        let suspect = node(900);
        let mut schedule = Schedule::default();
        assert!(
            schedule
                .next_round(node(0), &peers, &[suspect])
                .contains(&suspect)
        );
        for is_reachable in [false, false, true, false, false] {
            schedule.record(suspect, is_reachable);
            assert!(schedule.unreachable().is_empty());
        }
        schedule.record(suspect, false);
        assert_eq!(schedule.unreachable(), [suspect]);
        peers.remove(&suspect);
        schedule.next_round(node(0), &peers, &[]);
        assert!(schedule.unreachable().is_empty());
    }
}
