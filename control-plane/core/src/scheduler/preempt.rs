//! Preemption: selects the allocations to stop for a higher-priority workload that does not fit.
//!
//! The search prefers the fewest victims, then the lowest priorities. A victim's priority must be at least
//! [`PREEMPTION_DISTANCE`] lower. Capacity is freed only when the victims have ended. Until then it is reserved, so
//! that no further allocations are preempted for the same request and no others are placed in it.

use optimus_common::reason::InfeasibleReason;
use optimus_common::{AllocId, NodeId, Timestamp, WorkloadKey};

use super::view::{PlacementRequest, SchedulerView};
use super::{device, fit};
use crate::state::{Alloc, AllocatedResources, Node, Release, State};

/// An allocation can be preempted only by a workload whose priority is at least this much higher.
pub const PREEMPTION_DISTANCE: u8 = 10;
/// Maximum number of nodes with preemptible allocations that are examined per request. The same limit applies to the
/// other nodes, where allocations may be stopping. Eligible nodes are taken in ID order.
const MAX_NODES_EXAMINED: usize = 500;
/// Every pair of candidates is tried on nodes with at most this many candidates.
const MAX_CANDIDATES_FOR_PAIRS: usize = 64;

/// The result of a preemption search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreemptionDecision {
    /// No allocation has a low enough priority, or no node is eligible.
    None,
    /// Allocations that are already stopping will free enough capacity.
    Pending,
    /// These allocations must be stopped.
    Preempt(Vec<AllocId>),
}

/// An allocation that could be preempted.
struct Candidate<'s> {
    alloc: &'s Alloc,
    priority: u8,
    spec: &'s optimus_common::spec::WorkloadSpec,
}

/// One way to free capacity on a node.
struct PreemptionOption {
    /// The number of victims, their highest priority and the sum of their priorities.
    cost: (usize, u8, u32),
    victims: Vec<AllocId>,
    /// The node's totals after the victims have ended.
    remaining: AllocatedResources,
}

impl SchedulerView<'_> {
    /// Searches for victims for a replica that does not fit. The freed capacity is reserved for the replica in this
    /// view.
    pub fn plan_preemption(&mut self, request: PlacementRequest<'_>) -> PreemptionDecision {
        self.plan_preemption_among(request, None)
    }

    /// Like [`plan_preemption`](Self::plan_preemption), but on one node. Used for daemons.
    pub fn plan_preemption_on(
        &mut self,
        node: NodeId,
        request: PlacementRequest<'_>,
    ) -> PreemptionDecision {
        self.plan_preemption_among(request, Some(node))
    }

    /// Returns whether a replica would fit on the node of `old` once `old` and any preemptible allocations have
    /// stopped.
    pub fn fits_instead_with_preemption(
        &self,
        old: &Alloc,
        old_release: &Release,
        request: PlacementRequest<'_>,
    ) -> bool {
        let Some(row) = self.replacement_node(old, old_release, request.spec) else {
            return false;
        };
        let totals = row
            .after_preemption
            .as_deref()
            .unwrap_or(&row.allocated)
            .without(old, &old_release.spec);
        self.fits_instead(old, old_release, request.spec)
            || cheapest_option(
                self.state,
                self.now,
                row.node,
                &totals,
                row.after_preemption.is_some(),
                &request,
            )
            .is_some()
    }

    fn plan_preemption_among(
        &mut self,
        request: PlacementRequest<'_>,
        only: Option<NodeId>,
    ) -> PreemptionDecision {
        let state = self.state;
        let now = self.now;
        if state.lowest_priority().is_none_or(|low| {
            low.saturating_add(PREEMPTION_DISTANCE) > request.spec.placement.priority
        }) {
            return PreemptionDecision::None; // The common case: no priority in the cluster is low enough.
        }
        if self
            .check_quota_and_volumes(request.key, request.spec)
            .is_err()
        {
            return PreemptionDecision::None; // Preemption does not free quota.
        }
        self.batch(request.key, request.spec);
        let mut best: Option<(usize, PreemptionOption)> = None;
        let mut examined = [0; 2];
        for (at, row) in self.rows.iter().enumerate() {
            if only.is_some_and(|node| node != row.id)
                || fit::check_schedulable(row.node).is_err()
                || super::check_conditions(self.state, row.node, request.spec).is_err()
                || !self
                    .current_batch()
                    .is_some_and(|batch| batch.is_eligible(row, at))
            {
                continue;
            }
            let lowest = row
                .allocated
                .priorities
                .first_key_value()
                .map(|(priority, _)| priority.saturating_add(PREEMPTION_DISTANCE));
            let examined = &mut examined
                [usize::from(lowest.is_some_and(|low| low <= request.spec.placement.priority))];
            if *examined >= MAX_NODES_EXAMINED {
                continue;
            }
            *examined += 1;
            let totals = row.after_preemption.as_deref().unwrap_or(&row.allocated);
            let has_reservation = row.after_preemption.is_some();
            let Some(option) =
                cheapest_option(state, now, row.node, totals, has_reservation, &request)
            else {
                continue;
            };
            if best
                .as_ref()
                .is_none_or(|(_, cheapest)| option.cost < cheapest.cost)
            {
                let has_no_victims = option.victims.is_empty();
                best = Some((at, option));
                if has_no_victims {
                    break;
                }
            }
        }
        let Some((
            at,
            PreemptionOption {
                cost: _,
                victims,
                remaining: mut freed_totals,
            },
        )) = best
        else {
            return PreemptionDecision::None;
        };
        // Reserve for the replica itself. Its dynamic ports are chosen later.
        let node = self.rows[at].node;
        let ports: Vec<(String, u16)> = request
            .spec
            .ports
            .iter()
            .filter_map(|p| Some((p.name.to_string(), p.fixed?)))
            .collect();
        let devices =
            device::select_devices(node, &freed_totals.devices, &request.spec.placement.devices)
                .unwrap_or_default();
        freed_totals.add(&ports, &devices, request.spec);
        self.reserve_after_preemption(at, freed_totals);
        self.reserve(&request);
        if victims.is_empty() {
            PreemptionDecision::Pending
        } else {
            PreemptionDecision::Preempt(victims)
        }
    }
}

/// Returns whether the environments allow the preemption. Anyone who can deploy can choose a priority, so only a release
/// that needed approval may displace another that did.
fn may_preempt(state: &State, by: &WorkloadKey, victim: &WorkloadKey) -> bool {
    !state.is_protected(victim) || state.is_protected(by)
}

/// Finds the cheapest way to free capacity on a node. If the requested allocation is already there, it is changing its
/// release.
fn cheapest_option(
    state: &State,
    now: Timestamp,
    node: &Node,
    allocated: &AllocatedResources,
    has_reservation: bool,
    request: &PlacementRequest<'_>,
) -> Option<PreemptionOption> {
    fit::check_volumes(
        state,
        node.id,
        request.key,
        request.spec,
        Some(request.alloc),
    )
    .ok()?;
    let is_other_replica =
        |a: &Alloc| a.id != request.alloc && a.run && a.holds_resources() && a.key == *request.key;
    if request.spec.placement.distinct_hosts
        && state.replicas_on(node.id).any(|a| is_other_replica(a))
    {
        return None;
    }
    let enough = |allocated: &AllocatedResources| {
        fit::check_resources(node, allocated, request.spec, None, now).is_ok()
    };
    let mut totals = allocated.clone();
    let mut candidates = Vec::new();
    for alloc in state.allocs_on(node.id).filter(|a| a.holds_resources()) {
        let Some(release) = state.release(&alloc.key, alloc.release) else {
            continue;
        };
        let priority = release.spec.placement.priority;
        let is_lower =
            priority.saturating_add(PREEMPTION_DISTANCE) <= request.spec.placement.priority;
        if !alloc.run {
            if !has_reservation {
                totals.remove_alloc(alloc, state.spec_of(alloc).as_deref()); // Already stopping. An existing reservation has accounted for that.
            }
        } else if is_lower
            && alloc.key != *request.key
            && !alloc.is_command()
            && may_preempt(state, request.key, &alloc.key)
        {
            // A command is never rerun, so it must not be interrupted.
            candidates.push(Candidate {
                alloc,
                priority,
                spec: &release.spec,
            });
        }
    }
    if enough(&totals) {
        return Some(PreemptionOption {
            cost: (0, 0, 0),
            victims: vec![],
            remaining: totals,
        });
    }
    if has_reservation {
        return None; // Only one preemption per node at a time.
    }
    candidates.sort_by_key(|c| (c.priority, c.alloc.id));
    let victims = select_victims(&totals, &candidates, &enough, node, request, now)?;
    for &n in &victims {
        totals.remove_alloc(candidates[n].alloc, Some(candidates[n].spec));
    }
    let highest = victims
        .iter()
        .map(|&n| candidates[n].priority)
        .max()
        .unwrap_or(0);
    let sum = victims
        .iter()
        .map(|&n| u32::from(candidates[n].priority))
        .sum();
    let cost = (victims.len(), highest, sum);
    Some(PreemptionOption {
        cost,
        victims: victims.iter().map(|&n| candidates[n].alloc.id).collect(),
        remaining: totals,
    })
}

/// Selects a minimal set of victims from `candidates`, which are sorted by ascending priority.
fn select_victims(
    allocated: &AllocatedResources,
    candidates: &[Candidate<'_>],
    enough: &impl Fn(&AllocatedResources) -> bool,
    node: &Node,
    request: &PlacementRequest<'_>,
    now: Timestamp,
) -> Option<Vec<usize>> {
    let without = |victims: &[usize]| {
        let mut totals = allocated.clone();
        victims
            .iter()
            .for_each(|&n| totals.remove_alloc(candidates[n].alloc, Some(candidates[n].spec)));
        totals
    };
    let all: Vec<usize> = (0..candidates.len()).collect();
    if !enough(&without(&all)) {
        return None; // This includes a fixed port held by an allocation that stays.
    }
    if let Some(one) = all.iter().find(|&&n| enough(&without(&[n]))) {
        return Some(vec![*one]);
    }
    if candidates.len() <= MAX_CANDIDATES_FOR_PAIRS {
        let pairs = all
            .iter()
            .flat_map(|&a| all[a + 1..].iter().map(move |&b| vec![a, b]));
        let cost = |pair: &Vec<usize>| (candidates[pair[1]].priority, candidates[pair[0]].priority);
        if let Some(pair) = pairs.filter(|pair| enough(&without(pair))).min_by_key(cost) {
            return Some(pair);
        }
    }
    // Greedily take the candidates that free most of the scarce resource. Then spare any that are not needed, highest
    // priority first.
    let mut victims: Vec<usize> = Vec::new();
    while let Err(refusal) = fit::check_resources(node, &without(&victims), request.spec, None, now)
    {
        let staying = all.iter().filter(|n| !victims.contains(n));
        let next = staying
            .max_by_key(|&&n| (amount_freed(&candidates[n], &refusal), std::cmp::Reverse(n)))?;
        victims.push(*next);
    }
    victims.sort_unstable();
    for n in victims.clone().into_iter().rev() {
        let fewer: Vec<usize> = victims
            .iter()
            .copied()
            .filter(|&other| other != n)
            .collect();
        if enough(&without(&fewer)) {
            victims = fewer;
        }
    }
    Some(victims)
}

/// Returns how much of the scarce resource a candidate would free.
fn amount_freed(candidate: &Candidate<'_>, refusal: &InfeasibleReason) -> u64 {
    let Candidate { alloc, spec, .. } = candidate;
    match refusal {
        InfeasibleReason::Cpu { .. } => u64::from(spec.resources.reserved_cpu().0),
        InfeasibleReason::Memory { .. } => spec.resources.memory_request.0,
        InfeasibleReason::Disk { .. } => spec.placement.disk.0,
        InfeasibleReason::Devices { .. } => alloc.devices.len() as u64,
        InfeasibleReason::PortReserved { port } => {
            u64::from(alloc.ports.iter().any(|(_, held)| held == port))
        }
        InfeasibleReason::NoFreePort => alloc.ports.len() as u64,
        _ => 0,
    }
}
