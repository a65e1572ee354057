//! Preemption: selects the allocations to stop for a higher-priority workload that does not fit.
//!
//! The search prefers the fewest victims, then the lowest priorities. A victim's priority must be at least
//! [`PREEMPTION_DISTANCE`] lower. Capacity is freed only when the victims have ended. Until then it is reserved, so
//! that no further allocations are preempted for the same request and no others are placed in it.

use optimus_common::reason::Refusal;
use optimus_common::{AllocId, NodeId, Timestamp};

use super::device;
use super::fit::{self, Taken};
use super::view::{Ask, View};
use crate::state::{Alloc, Node, Release, State};

/// An allocation can be preempted only by a workload whose priority is at least this much higher.
pub const PREEMPTION_DISTANCE: u8 = 10;
/// Maximum number of nodes with preemptible allocations that are examined per request. The same limit applies to the
/// other nodes, where allocations may be stopping. Eligible nodes are taken in ID order.
const NODES_LOOKED_AT: usize = 500;
/// Every pair of candidates is tried on nodes with at most this many candidates.
const PAIRS_TRIED: usize = 64;

/// The result of a preemption search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Room {
    /// No allocation has a low enough priority, or no node is eligible.
    None,
    /// Allocations that are already stopping will free enough capacity.
    Coming,
    /// These allocations must be stopped.
    Displace(Vec<AllocId>),
}

/// An allocation that could be preempted.
struct Candidate<'s> {
    alloc: &'s Alloc,
    priority: u8,
    spec: &'s optimus_common::spec::WorkloadSpec,
}

/// One way to free capacity on a node.
struct Way {
    /// The number of victims, their highest priority and the sum of their priorities.
    cost: (usize, u8, u32),
    victims: Vec<AllocId>,
    /// The node's totals after the victims have ended.
    left: Taken,
}

impl View<'_> {
    /// Searches for victims for a replica that does not fit. The freed capacity is reserved for the replica in this
    /// view.
    pub fn make_room(&mut self, ask: Ask<'_>) -> Room {
        self.make_room_among(ask, None)
    }

    /// Like [`plan_preemption`](Self::plan_preemption), but on one node. Used for daemons.
    pub fn make_room_on(&mut self, node: NodeId, ask: Ask<'_>) -> Room {
        self.make_room_among(ask, Some(node))
    }

    /// Returns whether a replica would fit on the node of `old` once `old` and any preemptible allocations have
    /// stopped.
    pub fn could_follow(&self, old: &Alloc, old_release: &Release, ask: Ask<'_>) -> bool {
        let Some(row) = self.instead(old, old_release, ask.spec) else { return false };
        let left = row.promised.as_deref().unwrap_or(&row.taken).without(old, &old_release.spec);
        self.fits_instead(old, old_release, ask.spec)
            || on_node(self.state, self.now, row.node, &left, row.promised.is_some(), &ask).is_some()
    }

    fn make_room_among(&mut self, ask: Ask<'_>, only: Option<NodeId>) -> Room {
        let (state, now) = (self.state, self.now);
        if state.lowest_priority().is_none_or(|low| low.saturating_add(PREEMPTION_DISTANCE) > ask.spec.placement.priority) {
            return Room::None; // The common case: no priority in the cluster is low enough.
        }
        if self.allowed(ask.key, ask.spec).is_err() {
            return Room::None; // Preemption does not free quota.
        }
        self.batch(ask.key, ask.spec);
        let mut best: Option<(usize, Way)> = None;
        let mut looked_at = [0; 2];
        for (at, row) in self.rows.iter().enumerate() {
            if only.is_some_and(|node| node != row.id)
                || fit::is_open(row.node).is_err()
                || !self.current().is_some_and(|batch| batch.suits(row, at))
            {
                continue;
            }
            let lowest = row.taken.priorities.first_key_value().map(|(priority, _)| priority.saturating_add(PREEMPTION_DISTANCE));
            let looked_at = &mut looked_at[usize::from(lowest.is_some_and(|low| low <= ask.spec.placement.priority))];
            if *looked_at >= NODES_LOOKED_AT {
                continue;
            }
            *looked_at += 1;
            let (taken, promised) = (row.promised.as_deref().unwrap_or(&row.taken), row.promised.is_some());
            let Some(way) = on_node(state, now, row.node, taken, promised, &ask) else { continue };
            if best.as_ref().is_none_or(|(_, least)| way.cost < least.cost) {
                let nobody = way.victims.is_empty();
                best = Some((at, way));
                if nobody {
                    break;
                }
            }
        }
        let Some((at, Way { cost: _, victims, mut left })) = best else { return Room::None };
        // Reserve for the replica itself. Its dynamic ports are chosen later.
        let node = self.rows[at].node;
        let ports: Vec<(String, u16)> = ask.spec.ports.iter().filter_map(|p| Some((p.name.to_string(), p.fixed?))).collect();
        let devices = device::allot(node, &left.devices, &ask.spec.placement.devices).unwrap_or_default();
        left.add(&ports, &devices, ask.spec);
        self.promise(at, left);
        self.reserve(&ask);
        if victims.is_empty() { Room::Coming } else { Room::Displace(victims) }
    }
}

/// Finds the cheapest way to free capacity on a node. If the requested allocation is already there, it is changing its
/// release.
fn on_node(state: &State, now: Timestamp, node: &Node, taken: &Taken, promised: bool, ask: &Ask<'_>) -> Option<Way> {
    fit::volumes(state, node.id, ask.key, ask.spec, Some(ask.alloc)).ok()?;
    let another = |a: &Alloc| a.id != ask.alloc && a.run && a.holds_room() && a.key == *ask.key;
    if ask.spec.placement.distinct_hosts && state.allocs_on(node.id).any(|a| another(a)) {
        return None;
    }
    let enough = |taken: &Taken| fit::has_room(node, taken, ask.spec, None, now).is_ok();
    let mut left = taken.clone();
    let mut candidates = Vec::new();
    for alloc in state.allocs_on(node.id).filter(|a| a.holds_room()) {
        let Some(release) = state.release(&alloc.key, alloc.release) else { continue };
        let priority = release.spec.placement.priority;
        let is_lower = priority.saturating_add(PREEMPTION_DISTANCE) <= ask.spec.placement.priority;
        if !alloc.run {
            if !promised {
                left.remove_copy(alloc, Some(&release.spec)); // Already stopping. An existing reservation has accounted for that.
            }
        } else if is_lower && alloc.key != *ask.key && !alloc.is_release_step() {
            // A release command is never rerun, so it must not be interrupted.
            candidates.push(Candidate { alloc, priority, spec: &release.spec });
        }
    }
    if enough(&left) {
        return Some(Way { cost: (0, 0, 0), victims: vec![], left });
    }
    if promised {
        return None; // Only one preemption per node at a time.
    }
    candidates.sort_by_key(|c| (c.priority, c.alloc.id));
    let victims = fewest(&left, &candidates, &enough, node, ask, now)?;
    for &n in &victims {
        left.remove_copy(candidates[n].alloc, Some(candidates[n].spec));
    }
    let highest = victims.iter().map(|&n| candidates[n].priority).max().unwrap_or(0);
    let sum = victims.iter().map(|&n| u32::from(candidates[n].priority)).sum();
    let cost = (victims.len(), highest, sum);
    Some(Way { cost, victims: victims.iter().map(|&n| candidates[n].alloc.id).collect(), left })
}

/// Selects a minimal set of victims from `candidates`, which are sorted by ascending priority.
fn fewest(
    taken: &Taken,
    candidates: &[Candidate<'_>],
    enough: &impl Fn(&Taken) -> bool,
    node: &Node,
    ask: &Ask<'_>,
    now: Timestamp,
) -> Option<Vec<usize>> {
    let without = |gone: &[usize]| {
        let mut left = taken.clone();
        gone.iter().for_each(|&n| left.remove_copy(candidates[n].alloc, Some(candidates[n].spec)));
        left
    };
    let all: Vec<usize> = (0..candidates.len()).collect();
    if !enough(&without(&all)) {
        return None; // This includes a fixed port held by an allocation that stays.
    }
    if let Some(one) = all.iter().find(|&&n| enough(&without(&[n]))) {
        return Some(vec![*one]);
    }
    if candidates.len() <= PAIRS_TRIED {
        let pairs = all.iter().flat_map(|&a| all[a + 1..].iter().map(move |&b| vec![a, b]));
        let cost = |pair: &Vec<usize>| (candidates[pair[1]].priority, candidates[pair[0]].priority);
        if let Some(pair) = pairs.filter(|pair| enough(&without(pair))).min_by_key(cost) {
            return Some(pair);
        }
    }
    // Greedily take the candidates that free most of the scarce resource. Then spare any that are not needed, highest
    // priority first.
    let mut gone: Vec<usize> = Vec::new();
    while let Err(refusal) = fit::has_room(node, &without(&gone), ask.spec, None, now) {
        let staying = all.iter().filter(|n| !gone.contains(n));
        let next = staying.max_by_key(|&&n| (gives(&candidates[n], &refusal), std::cmp::Reverse(n)))?;
        gone.push(*next);
    }
    gone.sort_unstable();
    for n in gone.clone().into_iter().rev() {
        let fewer: Vec<usize> = gone.iter().copied().filter(|&other| other != n).collect();
        if enough(&without(&fewer)) {
            gone = fewer;
        }
    }
    Some(gone)
}

/// Returns how much of the scarce resource a candidate would free.
fn gives(candidate: &Candidate<'_>, refusal: &Refusal) -> u64 {
    let Candidate { alloc, spec, .. } = candidate;
    match refusal {
        Refusal::Cpu { .. } => u64::from(spec.resources.cpu.0),
        Refusal::Memory { .. } => spec.resources.memory_request.0,
        Refusal::Disk { .. } => spec.placement.disk.0,
        Refusal::Devices { .. } => alloc.devices.len() as u64,
        Refusal::PortReserved { port } => u64::from(alloc.ports.iter().any(|(_, held)| held == port)),
        Refusal::NoFreePort => alloc.ports.len() as u64,
        _ => 0,
    }
}
