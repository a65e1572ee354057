//! Opt-in rebalancing: selects a limited number of replicas to migrate so that nodes are used more evenly.
//!
//! First, replicas of a service that share a node move to eligible nodes with fewer of them. Then replicas move from
//! the most to the least utilized nodes, as long as that narrows the gap. Moves are simulated one by one, so each
//! choice accounts for the earlier ones, and migrations in progress count as done. No move goes against a workload's
//! placement preferences. Bin-packed pools are not evened out, because some of their nodes are meant to be full.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::spec::Kind;
use optimus_common::{AllocId, NodeId, Timestamp, WorkloadKey};

use super::kind_of;
use crate::scheduler::colocation::Colocation;
use crate::scheduler::{
    affinity_weight, allocated_resources, attribute_value, check_conditions, fits_with,
};
use crate::state::{Alloc, AllocatedResources, Node, PlacementStrategy, State, Workload};

/// Two nodes count as balanced if their utilization differs by at most this many thousandths.
const BALANCE_TOLERANCE: u64 = 200;
/// Number of a pool's fullest and emptiest nodes that are paired up, since not every replica fits on every node.
const NODES_TRIED: usize = 20;

/// One proposed migration and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposedMove {
    pub alloc: AllocId,
    /// The replica's full name, such as `shop/prod/web-0`.
    pub replica: String,
    pub from: NodeId,
    /// A node that has capacity now. The scheduler makes the final choice.
    pub to: NodeId,
    pub why: String,
}

/// Proposes at most `limit` moves, the most useful first.
pub fn rebalance(state: &State, now: Timestamp, limit: usize) -> Vec<ProposedMove> {
    let mut simulation = Simulation::new(state, state.workloads.values().map(Arc::as_ref), now);
    let mut moves = Vec::new();
    while moves.len() < limit {
        let Some(next) = simulation
            .find_colocated_move()
            .or_else(|| simulation.find_balancing_move())
        else {
            break;
        };
        simulation.apply_move(&next);
        moves.push(next);
    }
    moves
}

/// Returns the move with which rebalancing would separate replicas of `workload` that share a node.
pub fn spreading_move(state: &State, workload: &Workload, now: Timestamp) -> Option<ProposedMove> {
    Simulation::new(state, std::iter::once(workload), now).find_colocated_move()
}

/// The nodes as they would be after the moves proposed so far.
struct Simulation<'a> {
    state: &'a State,
    now: Timestamp,
    nodes: BTreeMap<NodeId, (&'a Node, AllocatedResources)>,
    /// Replicas that may move, by node.
    movable: BTreeMap<NodeId, Vec<&'a Alloc>>,
    /// Number of replicas of each service on each node.
    replica_counts: BTreeMap<(&'a WorkloadKey, NodeId), u32>,
}

impl<'a> Simulation<'a> {
    fn new(
        state: &'a State,
        workloads: impl Iterator<Item = &'a Workload>,
        now: Timestamp,
    ) -> Self {
        let is_schedulable = |node: &&Arc<Node>| node.up && !node.cordoned;
        let nodes = state
            .nodes
            .values()
            .filter(is_schedulable)
            .map(|n| (n.id, (&**n, allocated_resources(state, n.id))))
            .collect();
        let mut simulation = Simulation {
            state,
            now,
            nodes,
            movable: BTreeMap::new(),
            replica_counts: BTreeMap::new(),
        };
        for workload in workloads.filter(|w| !w.stopped && !w.removing) {
            let is_deploying = workload
                .deployment
                .and_then(|id| state.deployments.get(&id))
                .is_some_and(|d| !d.phase.is_final());
            let is_healthy = state
                .allocs_of(&workload.key)
                .filter(|a| a.run)
                .all(|a| a.is_ready() && !a.migrate);
            for alloc in state
                .allocs_of(&workload.key)
                .filter(|a| a.run && kind_of(state, a) == Some(Kind::Service))
            {
                *simulation
                    .replica_counts
                    .entry((&workload.key, alloc.node))
                    .or_default() += 1;
                // Skip workloads that are being deployed or are degraded. Replicas with data cannot move, and
                // exclusive replicas would be unavailable while they move.
                let bound = state.release(&alloc.key, alloc.release).is_some_and(|r| {
                    r.spec.placement.exclusive
                        || !r.spec.placement.volumes.is_empty()
                        || Colocation::of(state, &r.key, &r.spec).node().is_some()
                });
                if !is_deploying
                    && is_healthy
                    && !bound
                    && simulation.nodes.contains_key(&alloc.node)
                {
                    simulation
                        .movable
                        .entry(alloc.node)
                        .or_default()
                        .push(alloc);
                }
            }
        }
        simulation
    }

    /// Returns a node's utilization in thousandths, after adding the `added` allocation and removing the `removed` one.
    /// The busier of CPU and memory counts.
    fn utilization(&self, node: NodeId, added: Option<&Alloc>, removed: Option<&Alloc>) -> u64 {
        let Some((row, allocated)) = self.nodes.get(&node) else {
            return 0;
        };
        let requested = |alloc: Option<&Alloc>| {
            let release = alloc.and_then(|a| self.state.release(&a.key, a.release));
            release.map_or((0, 0), |r| {
                (
                    u64::from(r.spec.resources.reserved_cpu().0),
                    r.spec.resources.memory_request.0,
                )
            })
        };
        let (added_cpu, added_memory) = requested(added);
        let (removed_cpu, removed_memory) = requested(removed);
        let share = |used: u64, capacity: u64| (used * 1000).checked_div(capacity).unwrap_or(1000);
        let cpu = share(
            (allocated.cpu + added_cpu).saturating_sub(removed_cpu),
            u64::from(row.facts.cpu.0),
        );
        cpu.max(share(
            (allocated.memory + added_memory).saturating_sub(removed_memory),
            row.facts.memory.0,
        ))
    }

    /// Returns whether `node` has capacity and satisfies the workload's placement preferences at least as well as the
    /// current node.
    fn fits(&self, alloc: &Alloc, node: NodeId) -> bool {
        let (Some((to, allocated)), Some((from, _))) =
            (self.nodes.get(&node), self.nodes.get(&alloc.node))
        else {
            return false;
        };
        let Some(release) = self.state.release(&alloc.key, alloc.release) else {
            return false;
        };
        let preferences = &release.spec.placement;
        let avoided = |node| {
            let same_environment = |a: &&Arc<Alloc>| {
                a.key.project == alloc.key.project && a.key.environment == alloc.key.environment
            };
            let neighbors = self
                .state
                .allocs_on(node)
                .filter(|a| a.holds_resources())
                .filter(same_environment);
            neighbors
                .filter(|a| preferences.anti_affinity.contains(&a.key.workload))
                .count()
        };
        fits_with(to, allocated, &release.spec, None, self.now).is_ok()
            && check_conditions(self.state, to, &release.spec).is_ok()
            && affinity_weight(to, &preferences.affinity)
                >= affinity_weight(from, &preferences.affinity)
            && preferences.spread.iter().all(|rule| {
                attribute_value(to, &rule.attribute) == attribute_value(from, &rule.attribute)
            })
            && (preferences.anti_affinity.is_empty() || avoided(node) <= avoided(alloc.node))
    }

    fn count(&self, alloc: &'a Alloc, node: NodeId) -> u32 {
        self.replica_counts
            .get(&(&alloc.key, node))
            .copied()
            .unwrap_or(0)
    }

    /// Finds a replica that shares a node with another of its service while some other node has at least two fewer.
    fn find_colocated_move(&self) -> Option<ProposedMove> {
        for (from, replicas) in &self.movable {
            for alloc in replicas.iter().filter(|a| self.count(a, *from) > 1) {
                let better = self.nodes.keys().filter(|to| {
                    self.count(alloc, **to) + 1 < self.count(alloc, *from) && self.fits(alloc, **to)
                });
                if let Some(to) = better.min_by_key(|to| {
                    (
                        self.count(alloc, **to),
                        self.utilization(**to, None, None),
                        **to,
                    )
                }) {
                    let why = format!(
                        "{} replicas of the workload share the node",
                        self.count(alloc, *from)
                    );
                    return Some(self.make_move(alloc, *to, why));
                }
            }
        }
        None
    }

    /// Finds a move from a busier to a less busy node of the same pool that narrows the gap.
    fn find_balancing_move(&self) -> Option<ProposedMove> {
        let mut pools: BTreeMap<&str, Vec<(u64, NodeId)>> = BTreeMap::new();
        for (id, (node, _)) in &self.nodes {
            pools
                .entry(node.pool())
                .or_default()
                .push((self.utilization(*id, None, None), *id));
        }
        let packed = self
            .state
            .pools
            .iter()
            .filter(|(_, pool)| pool.strategy == PlacementStrategy::BinPack);
        packed.for_each(|(name, _)| drop(pools.remove(name.as_str())));
        pools.into_values().find_map(|mut nodes| {
            nodes.sort_unstable();
            let mut fullest = nodes
                .iter()
                .rev()
                .filter(|(_, id)| self.movable.contains_key(id))
                .take(NODES_TRIED);
            fullest.find_map(|from| {
                nodes
                    .iter()
                    .take(NODES_TRIED)
                    .find_map(|to| self.best_move_between(*from, *to))
            })
        })
    }

    /// Returns the best move between two nodes, whose utilizations are `high` and `low`.
    fn best_move_between(
        &self,
        (high, from): (u64, NodeId),
        (low, to): (u64, NodeId),
    ) -> Option<ProposedMove> {
        if high.saturating_sub(low) <= BALANCE_TOLERANCE {
            return None;
        }
        let candidates = self
            .movable
            .get(&from)?
            .iter()
            .filter(|a| self.fits(a, to) && self.count(a, to) < self.count(a, from));
        // Pick the move that minimizes the utilization of the fuller node. It must be lower than before.
        let after = |a: &&&Alloc| {
            self.utilization(from, None, Some(a))
                .max(self.utilization(to, Some(a), None))
        };
        let best = candidates.min_by_key(|a| (after(a), a.id))?;
        (after(&best) < high).then(|| {
            self.make_move(
                best,
                to,
                format!(
                    "utilization is {}% on the source node and {}% on the target node",
                    high / 10,
                    low / 10
                ),
            )
        })
    }

    fn make_move(&self, alloc: &Alloc, to: NodeId, why: String) -> ProposedMove {
        ProposedMove {
            alloc: alloc.id,
            replica: alloc.subject(),
            from: alloc.node,
            to,
            why,
        }
    }

    fn apply_move(&mut self, proposed: &ProposedMove) {
        let Some(replicas) = self.movable.get_mut(&proposed.from) else {
            return;
        };
        let Some(at) = replicas.iter().position(|a| a.id == proposed.alloc) else {
            return;
        };
        let alloc = replicas.remove(at); // Each replica moves at most once.
        if replicas.is_empty() {
            self.movable.remove(&proposed.from);
        }
        let Some(release) = self.state.release(&alloc.key, alloc.release) else {
            return;
        };
        if let Some((_, allocated)) = self.nodes.get_mut(&proposed.from) {
            *allocated = allocated.without(alloc, &release.spec);
        }
        if let Some((_, allocated)) = self.nodes.get_mut(&proposed.to) {
            allocated.add(&[], &[], &release.spec);
        }
        *self
            .replica_counts
            .entry((&alloc.key, proposed.from))
            .or_default() -= 1;
        *self
            .replica_counts
            .entry((&alloc.key, proposed.to))
            .or_default() += 1;
    }
}
