//! Moves the slots of one service toward their [`RolloutTarget`] by placing, updating and stopping allocations.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::injected_bugs::is_injected;
use optimus_common::protocol::Phase;
use optimus_common::spec::Strategy;
use optimus_common::{AllocId, NodeId, Reason, Span};
use uuid::Uuid;

use super::disconnected::is_unknown;
use super::slot::{Slot, SlotStage};
use super::target::RolloutTarget;
use super::{ReconcilePass, retry_at};
use crate::endpoints;
use crate::scheduler::volume_seeds::has_handed_over;
use crate::scheduler::{self, PlacementRequest};
use crate::state::{Alloc, Placement, Release, Workload, can_update_in_place, is_node_reachable};

/// Interval for checking whether an exclusive allocation on an unreachable node has been fenced.
const FENCE_POLL_INTERVAL: Span = Span::millis(500);

/// Working state for reconciling the slots of one service in one pass.
pub(super) struct SlotReconciler<'p, 'a> {
    pub pass: &'p mut ReconcilePass<'a>,
    pub workload: &'a Workload,
    pub goal: &'p RolloutTarget<'a>,
    /// Whether capacity may remain for the target and for the previous release. Cleared when a placement fails, because
    /// later placements of the same spec would fail too.
    pub has_capacity: [bool; 2],
    /// Number of slots in transition.
    pub moving: u32,
    /// Replicas of the target placed in this pass.
    pub placed: u32,
    /// Number of the plan's stops already scanned for `stopped`. Starts at the number added by earlier workloads.
    pub stops_scanned: usize,
    /// Allocations that this pass stops. This is a set because several rules may stop the same allocation.
    pub stopped: BTreeSet<AllocId>,
    /// Allocations that should run on reachable nodes, plus those placed in this pass.
    pub running: u32,
    /// Slots with no such allocation, except those filled in this pass. Their share of the replica limit is reserved.
    pub vacant: u32,
    /// Surplus allocations, ordered so that the last one is stopped first.
    pub duplicates: Vec<Duplicate>,
    /// Slots with no serving replica, including those whose serving replica was just stopped.
    pub unavailable: u32,
}

/// An allocation that shares its slot with another one.
pub(super) struct Duplicate {
    alloc: Arc<Alloc>,
    /// This allocation replaces the other one, which is waiting to migrate. While an update is held, both must be of
    /// the same release.
    is_successor: bool,
}

impl SlotReconciler<'_, '_> {
    /// Reconciles all slots. Returns the number of target replicas placed.
    pub fn reconcile_slots(mut self, slots: &[(Slot, SlotStage)], beyond: &[Arc<Alloc>]) -> u32 {
        let halted = self.goal.updating
            && slots
                .iter()
                .any(|(slot, _)| slot.next.iter().any(|a| is_crashing(a)));
        let starting = slots
            .iter()
            .filter(|(_, stage)| matches!(stage, SlotStage::Starting { .. }))
            .count() as u32;
        // During an update, new replicas count as in transition until they have settled.
        self.moving = if self.goal.updating { starting } else { 0 };
        let all = slots
            .iter()
            .flat_map(|(slot, _)| slot.should_run())
            .chain(beyond);
        self.running = all
            .filter(|a| a.run && is_node_reachable(self.pass.state, a))
            .count() as u32;
        self.unavailable = slots
            .iter()
            .filter(|(slot, _)| !slot.is_serving(self.pass.state))
            .count() as u32;
        self.vacant = slots
            .iter()
            .filter(|(slot, _)| self.is_vacant(slot))
            .count() as u32;
        if self.running + self.vacant >= self.goal.max_running {
            self.duplicates = self.find_duplicates(slots);
        }
        // Whether a replica of the previous release could be updated in place.
        let updates_in_place = self.goal.previous.is_some_and(|previous_release| {
            can_update_in_place(self.pass.state, previous_release, self.goal.target)
        });
        let mut old: Vec<(bool, &Slot)> = Vec::new();
        for (slot, stage) in slots {
            if self.pass.is_full() {
                self.pass.wake(self.pass.now);
                return self.placed;
            }
            self.stop_broken_and_draining(slot);
            if matches!(stage, SlotStage::Starting { .. }) {
                self.relocate_failed_starts(slot);
            }
            if self.goal.keep_previous {
                self.reconcile_both_releases(slot, stage);
                continue;
            }
            match stage {
                SlotStage::Settled { keep } => {
                    for alloc in slot
                        .next
                        .iter()
                        .chain(&slot.current)
                        .filter(|a| a.id != keep.id)
                    {
                        self.stop_settled(alloc);
                    }
                }
                SlotStage::Starting {
                    settles_at: wake_at,
                } => {
                    self.stop_surplus(&slot.current);
                    if is_injected("successor-not-awaited") {
                        slot.current
                            .iter()
                            .for_each(|alloc| self.stop_replaced(alloc));
                    }
                    self.moving += u32::from(!self.goal.updating);
                    if let Some(at) = wake_at {
                        self.pass.wake(*at);
                    }
                }
                SlotStage::Empty { .. } => {
                    // An allocation that must stop first keeps running until routers acknowledge its removal.
                    if slot
                        .draining
                        .iter()
                        .any(|a| is_node_reachable(self.pass.state, a))
                    {
                        self.moving += 1;
                        continue;
                    }
                    // At most `parallel` new replicas are unproven at once. Further gaps are filled with the previous
                    // release.
                    let unproven = self.goal.updating
                        && !updates_in_place
                        && (halted || self.moving >= self.goal.budget.parallel);
                    if unproven {
                        self.place_previous(slot);
                        continue;
                    }
                    let placed = self.place_target(slot);
                    // A slot that waits for capacity blocks an update, which cannot succeed without it, but does not
                    // block a rollback.
                    self.moving += u32::from(placed || !self.goal.rolling_back);
                }
                SlotStage::Old { serving } => {
                    if !self.adopt(slot) {
                        self.stop_surplus(&slot.current);
                        old.push((*serving, slot));
                    }
                }
            }
        }
        if !self.goal.keep_previous && !halted {
            self.replace_old_replicas(old, slots, beyond);
        }
        self.placed
    }

    /// Replaces old replicas one by one, as far as the budget allows.
    fn replace_old_replicas(
        &mut self,
        mut old: Vec<(bool, &Slot)>,
        slots: &[(Slot, SlotStage)],
        beyond: &[Arc<Alloc>],
    ) {
        // Replicas that are not serving go first, then the rest in slot order.
        old.sort_by_key(|(serving, slot)| (*serving, slot.index));
        let budget = self.goal.budget;
        let mut expects_capacity = self.capacity_pending(slots, beyond);
        let mut extra = self.count_draining(slots, beyond);
        for (slot, _) in slots
            .iter()
            .filter(|(_, stage)| !matches!(stage, SlotStage::Settled { .. }))
        {
            // These were just asked to stop. Routed ones keep running for a moment.
            let surplus = self.surplus(&slot.current);
            let stopping = surplus
                .iter()
                .filter(|a| !endpoints::is_routed(self.pass.state, a, self.pass.now))
                .count() as u32;
            let slot_extra = slot.extra(self.pass.state).saturating_sub(stopping);
            // A replacement needs two allocations. After a node returns, a slot may have more until it settles.
            expects_capacity |= !surplus.is_empty() || slot_extra > 1;
            extra += slot_extra;
        }
        // If one replica does not fit beside the old ones, later ones will not either.
        let mut surge_fits = true;
        for (serving, slot) in old {
            if self.pass.is_full() {
                return self.pass.wake(self.pass.now);
            }
            // During a rollback, a replica that is not serving can be replaced outside the budget.
            let within_budget_only =
                (serving || !self.goal.rolling_back) && !self.blocks_sharing(slot);
            if self.moving >= budget.parallel && within_budget_only {
                break;
            }
            if !self.may_place(slot, self.goal.target) {
                continue;
            }
            let try_surge = surge_fits && extra < budget.surge;
            if try_surge && self.place_one(slot, self.goal.target, 0, false) {
                self.placed += 1;
                extra += 1;
                self.moving += 1;
                continue;
            }
            surge_fits &= !try_surge;
            let allowed = match budget.unavailable {
                _ if !within_budget_only => true,
                // With an explicit limit, that many serving replicas may be unavailable, regardless of capacity.
                Some(max_unavailable) => !serving || self.unavailable < max_unavailable,
                // Without one, replace `parallel` at a time, or one at a time if that many are already unavailable, so
                // that the rollout can finish.
                None => {
                    !expects_capacity
                        && (!serving || self.unavailable < budget.parallel || self.moving == 0)
                }
            };
            if allowed && self.stop_first(slot, !within_budget_only || budget.unavailable.is_some())
            {
                self.unavailable += u32::from(serving);
                self.moving += 1;
            } else if try_surge
                && !expects_capacity
                && (budget.unavailable == Some(0) || !self.fits_after_stop(slot))
            {
                self.place_target(slot); // Preempt other workloads, unless stopping the slot's own old replica will free enough capacity.
            }
        }
    }

    /// Returns whether a slot's old replica has the sole use of a volume that the target shares. No new replica can start
    /// until it stops, so the empty slots that wait for it must not use up the budget.
    fn blocks_sharing(&self, slot: &Slot) -> bool {
        let shared = &self.goal.target.spec.placement.shared;
        let mut specs = slot
            .current
            .iter()
            .filter_map(|old| self.pass.state.spec_of(old));
        specs.any(|spec| {
            let held = &spec.placement;
            shared
                .iter()
                .any(|name| held.volumes.contains(name) && !held.shared.contains(name))
        })
    }

    /// Counts allocations that keep running until routers acknowledge their removal. They count toward the surge.
    fn count_draining(&self, slots: &[(Slot, SlotStage)], beyond: &[Arc<Alloc>]) -> u32 {
        let state = self.pass.state;
        let now = self.pass.now;
        let drains = slots
            .iter()
            .flat_map(|(slot, _)| &slot.draining)
            .filter(|a| is_node_reachable(state, a))
            .count();
        let next = slots.iter().map(|(slot, stage)| match stage {
            SlotStage::Settled { keep } => {
                let others = slot
                    .next
                    .iter()
                    .chain(&slot.current)
                    .filter(|a| a.id != keep.id);
                others
                    .filter(|a| endpoints::is_routed(state, a, now))
                    .count()
            }
            _ => 0,
        });
        let beyond = beyond
            .iter()
            .filter(|a| a.run && is_node_reachable(state, a) && endpoints::is_routed(state, a, now))
            .count();
        (drains + next.sum::<usize>() + beyond) as u32
    }

    /// Stops the slot's failed and draining allocations.
    fn stop_broken_and_draining(&mut self, slot: &Slot) {
        for alloc in &slot.broken {
            let reason = alloc
                .status
                .as_ref()
                .and_then(|s| s.reason.clone())
                .unwrap_or(Reason::StopRequested);
            self.pass.stop(alloc, reason);
        }
        for alloc in &slot.draining {
            self.stop_replaced(alloc);
        }
    }

    /// Reconciles a slot while both releases are kept. Each release replaces its own missing replica.
    fn reconcile_both_releases(&mut self, slot: &Slot, stage: &SlotStage) {
        let state = self.pass.state;
        let rollout = self.goal;
        if let SlotStage::Starting {
            settles_at: Some(at),
        } = stage
        {
            self.pass.wake(*at);
        }
        // A migrating replica of the target is in `current`, but belongs to neither side.
        let (migrating, old_allocs): (Vec<_>, Vec<_>) = slot
            .current
            .iter()
            .cloned()
            .partition(|a| a.release == rollout.target.number);
        let any_reachable = |list: &[Arc<Alloc>]| list.iter().any(|a| is_node_reachable(state, a));
        let unproven = rollout.drop_unproven && any_reachable(&old_allocs);
        // A migration proceeds even while the update is held. The replacement has the same release, or the previous
        // release if the target failed or no surge is allowed.
        let has_fallback = rollout.previous.is_some() && slot.index < rollout.previous_slots;
        let may_migrate = match (rollout.budget.surge, rollout.drop_unproven) {
            (0, _) => has_fallback,
            (_, true) => !has_fallback,
            _ => true,
        };
        let migrates = may_migrate && any_reachable(&migrating) && !rollout.awaits_release_command;
        if slot.index >= rollout.target_slots || unproven {
            // A slot's only serving replica stays until one of the previous release is serving.
            let is_only_replica = slot.index < self.workload.replicas
                && !old_allocs
                    .iter()
                    .any(|a| a.is_ready() && is_node_reachable(state, a));
            for alloc in slot
                .next
                .iter()
                .chain(&migrating)
                .filter(|a| !(is_only_replica && a.is_ready()))
            {
                self.stop_replaced(alloc);
            }
        } else {
            match stage {
                SlotStage::Settled { keep } => {
                    for alloc in slot
                        .next
                        .iter()
                        .chain(&migrating)
                        .filter(|a| a.id != keep.id)
                    {
                        self.stop_settled(alloc);
                    }
                }
                SlotStage::Starting { .. } => {}
                // A lost replica is replaced even while the update is held: with the previous release, or with the
                // target if there is none.
                SlotStage::Empty { lost: true }
                    if (rollout.previous.is_none() || slot.index >= rollout.previous_slots)
                        && !rollout.awaits_release_command =>
                {
                    self.place_target(slot);
                }
                _ if rollout.hold && !migrates
                    || self.stop_before_migrating(slot, &migrating, Some(rollout.target)) => {}
                _ => drop(self.place_target(slot)),
            }
        }
        if slot.index >= rollout.previous_slots {
            // A replica left by an interrupted deployment keeps serving until the target has settled in the slot.
            if slot.index >= self.workload.replicas || matches!(stage, SlotStage::Settled { .. }) {
                for alloc in &old_allocs {
                    self.pass.stop(alloc, Reason::StopRequested);
                }
            } else {
                self.stop_surplus(&old_allocs);
            }
            return;
        }
        let (leaving, staying): (Vec<_>, Vec<_>) = old_allocs.into_iter().partition(|a| a.migrate);
        let settled = matches!(stage, SlotStage::Settled { .. });
        let needed = rollout.side_by_side
            || !settled && any_reachable(&leaving)
            || matches!(stage, SlotStage::Old { .. } | SlotStage::Empty { .. }) && !migrates;
        if needed
            && !any_reachable(&staying)
            && !self.stop_before_migrating(slot, &leaving, rollout.previous)
        {
            self.place_previous(slot);
        }
        self.stop_surplus(&staying);
        let has_successor = settled && !rollout.side_by_side && !rollout.drop_unproven;
        if has_successor
            || staying
                .iter()
                .any(|a| a.is_ready() && is_node_reachable(state, a))
        {
            let lost = staying
                .iter()
                .filter(|a| !is_node_reachable(state, a) && !is_unknown(state, a));
            for alloc in leaving.iter().chain(lost) {
                self.stop_replaced(alloc);
            }
        }
    }

    /// Handles migration when no surge is allowed: the migrating replicas stop first, once there is a node to move to
    /// and enough replicas are serving. Returns `false` if there are none to handle.
    fn stop_before_migrating(
        &mut self,
        slot: &Slot,
        leaving: &[Arc<Alloc>],
        release: Option<&Arc<Release>>,
    ) -> bool {
        let state = self.pass.state;
        let Some(release) = release.filter(|_| self.goal.budget.surge == 0) else {
            return false;
        };
        let reachable: Vec<_> = leaving
            .iter()
            .filter(|a| is_node_reachable(state, a))
            .cloned()
            .collect();
        if reachable.is_empty() || !self.may_place(slot, release) {
            return false;
        }
        let request = PlacementRequest {
            key: &self.workload.key,
            spec: &release.spec,
            alloc: AllocId(Uuid::nil()),
            avoid_nodes: &[],
        };
        if !self.pass.view().could_place(request) {
            return true; // The replica stays until there is a node to move to.
        }
        let serves = reachable.iter().any(|a| a.is_ready());
        if serves
            && self
                .goal
                .budget
                .unavailable
                .is_some_and(|max_unavailable| self.unavailable >= max_unavailable)
        {
            return true;
        }
        self.unavailable += u32::from(serves);
        for alloc in &reachable {
            self.stop_replaced(alloc);
        }
        true
    }

    /// Stops an allocation after another has settled in its slot. A disconnected one of the same release is kept,
    /// because it may take the slot back.
    fn stop_settled(&mut self, alloc: &Alloc) {
        if alloc.release != self.goal.target.number || !is_unknown(self.pass.state, alloc) {
            self.stop_replaced(alloc);
        }
    }

    fn stop_replaced(&mut self, alloc: &Alloc) {
        self.pass.stop(
            alloc,
            Reason::Replaced {
                release: self.goal.target.number,
            },
        );
    }

    /// Returns all of a slot's reachable old allocations except the best one, preferring a ready one of the proven
    /// release.
    ///
    /// A slot has several after a node returns with a replaced allocation, or after a newer release supersedes a
    /// canary. The extra ones would hold capacity that other slots need while this slot waits for its turn.
    fn surplus<'s>(&self, old: &'s [Arc<Alloc>]) -> Vec<&'s Arc<Alloc>> {
        let mut reachable: Vec<_> = old
            .iter()
            .filter(|a| is_node_reachable(self.pass.state, a))
            .collect();
        let proven = if self.goal.rolling_back {
            Some(self.goal.target)
        } else {
            self.goal.previous
        }
        .map(|release| release.number);
        reachable.sort_by_key(|a| (a.is_ready(), Some(a.release) == proven, a.release, a.id));
        reachable.pop();
        reachable
    }

    /// Lists the allocations to stop when too many are running. The list is empty while one is draining, because that
    /// will soon make room.
    fn find_duplicates(&self, slots: &[(Slot, SlotStage)]) -> Vec<Duplicate> {
        if slots.iter().any(|(slot, _)| !slot.draining.is_empty()) {
            return vec![];
        }
        let candidates = slots.iter().flat_map(|(slot, stage)| {
            let all = slot.next.iter().chain(&slot.current).cloned();
            // While both releases are kept, each has its own replica in the slot.
            let (own, others): (Vec<_>, Vec<_>) =
                all.partition(|a| !self.goal.side_by_side || a.release == self.goal.target.number);
            let mut candidates: Vec<_> = match stage {
                SlotStage::Settled { keep } if !self.goal.drop_unproven => own
                    .iter()
                    .filter(|a| a.id != keep.id && is_node_reachable(self.pass.state, a))
                    .collect(),
                _ => self.surplus(&own),
            };
            candidates.extend(self.surplus(&others));
            let duplicate = |alloc: &Arc<Alloc>| {
                let waits =
                    |a: &Arc<Alloc>| a.migrate && (!self.goal.hold || a.release == alloc.release);
                Duplicate {
                    is_successor: !alloc.migrate && slot.current.iter().any(waits),
                    alloc: alloc.clone(),
                }
            };
            candidates.into_iter().map(duplicate).collect::<Vec<_>>()
        });
        let mut sorted: Vec<_> = candidates.collect();
        sorted.sort_by_key(|duplicate| {
            std::cmp::Reverse((
                duplicate.is_successor,
                duplicate.alloc.is_ready(),
                duplicate.alloc.index,
            ))
        });
        sorted
    }

    fn stop_surplus(&mut self, old: &[Arc<Alloc>]) {
        for alloc in self.surplus(old) {
            self.stop_replaced(alloc);
        }
    }

    /// Updates the slot's allocation to the target in place, if that needs no restart.
    fn adopt(&mut self, slot: &Slot) -> bool {
        let state = self.pass.state;
        let target = self.goal.target;
        self.pass.uncacheable = true; // Whether it fits depends on the other allocations on its node.
        let can_adopt = |a: &&Arc<Alloc>| {
            let release = state
                .release(&a.key, a.release)
                .filter(|r| can_update_in_place(state, r, target));
            is_node_reachable(state, a)
                && release.is_some_and(|r| scheduler::fits_resized(state, a, &r.spec, &target.spec))
        };
        let Some(alloc) = slot
            .current
            .iter()
            .filter(can_adopt)
            .max_by_key(|a| (a.is_ready(), a.id))
        else {
            return false;
        };
        self.pass.outcome.plan.adopt.push((alloc.id, target.number));
        true
    }

    /// Returns whether some of the workload's allocations are about to end. Waiting for their capacity is better than
    /// stopping a serving replica.
    fn capacity_pending(&self, slots: &[(Slot, SlotStage)], beyond: &[Arc<Alloc>]) -> bool {
        let leaving = slots.iter().flat_map(|(slot, stage)| {
            let replaced = match stage {
                SlotStage::Settled { keep } => Some(
                    slot.next
                        .iter()
                        .chain(&slot.current)
                        .filter(|a| a.id != keep.id),
                ),
                _ => None,
            };
            slot.stopping
                .iter()
                .chain(&slot.draining)
                .chain(&slot.broken)
                .chain(replaced.into_iter().flatten())
        });
        leaving
            .chain(beyond)
            .any(|a| is_node_reachable(self.pass.state, a))
    }

    /// Returns `false` while the slot is in backoff after failed allocations.
    fn may_place(&mut self, slot: &Slot, release: &Release) -> bool {
        if !slot.broken.is_empty() {
            return false; // Stop the failed allocation first, so that its failure is recorded before the next placement.
        }
        let failures = self
            .pass
            .state
            .failures
            .get(&(self.workload.key.clone(), slot.index));
        let now = self.pass.now;
        let Some(at) = failures
            .and_then(|f| f.for_release(release.number))
            .map(|f| retry_at(f, now))
        else {
            return true;
        };
        if at > self.pass.now {
            self.pass.wake(at);
        }
        at <= self.pass.now
    }

    /// Places a replica of the target. Returns `false` if there is no capacity or the slot is in backoff. The slot then
    /// stays unplaced, and [`super::unplaced_reason`] explains why.
    fn place_target(&mut self, slot: &Slot) -> bool {
        let placed = self.place_one(slot, self.goal.target, 0, true);
        self.placed += u32::from(placed);
        placed
    }

    /// Places a replica of the previous release, which is still needed.
    fn place_previous(&mut self, slot: &Slot) {
        let state = self.pass.state;
        let newest = state.allocs_in_slot(&self.workload.key, slot.index).last();
        if self.goal.updating
            && newest.is_some_and(|old| has_handed_over(state, old, self.goal.target))
        {
            return;
        }
        if let Some(previous_release) = self.goal.previous {
            self.place_one(slot, previous_release, 1, true);
        }
    }

    /// Places one replica of `release`. If `may_preempt` is set, lower-priority allocations are preempted when no node
    /// has capacity. Otherwise it is the extra replica of an update, which may use memory that is reserved but free.
    fn place_one(
        &mut self,
        slot: &Slot,
        release: &Arc<Release>,
        side: usize,
        may_preempt: bool,
    ) -> bool {
        if !self.has_capacity[side] || !self.may_place(slot, release) {
            return false;
        }
        if release.spec.placement.exclusive && self.may_still_run(slot) {
            // Fencing a node does not change the state, so poll for it.
            self.pass.wake(self.pass.now + FENCE_POLL_INTERVAL);
            self.pass.uncacheable = true;
            return false;
        }
        if self.awaits_exit(slot, release) || !self.admit_within_limit(slot, release) {
            return false;
        }
        let alloc = (self.pass.new_id)();
        let mut avoided = self.nodes_to_avoid(slot, release);
        self.allow_oldest_failures(slot, release, &mut avoided);
        let request = PlacementRequest {
            key: &self.workload.key,
            spec: &release.spec,
            alloc,
            avoid_nodes: &avoided,
        };
        let mut placed = self.pass.view().place(request);
        if placed.is_none() && !may_preempt {
            placed = self.pass.place_beyond_reservations(&slot.current, request);
        }
        let Some((node, ports)) = placed else {
            if !may_preempt {
                return false;
            }
            let preemption = self.pass.view().plan_preemption(request);
            self.has_capacity[side] = self.pass.preempt(preemption, self.workload);
            return false;
        };
        self.running += 1;
        self.vacant -= u32::from(self.is_vacant(slot));
        let placement = Placement {
            alloc,
            key: self.workload.key.clone(),
            index: slot.index,
            release: release.number,
            node,
            ports,
        };
        self.pass.outcome.plan.place.push(placement);
        true
    }

    /// Returns whether the replica limit allows one more allocation in this slot. A duplicate is stopped to make way if
    /// the slot is vacant, or if it has only migrating replicas while an update is held.
    fn admit_within_limit(&mut self, slot: &Slot, release: &Release) -> bool {
        let is_slot_vacant = self.is_vacant(slot);
        let reserved = if is_slot_vacant { 0 } else { self.vacant };
        if !self.is_at_limit(reserved) {
            return true;
        }
        if !is_slot_vacant {
            // A serving replica that may stay is not stopped just for a migration.
            let is_expendable = |duplicate: &Duplicate| {
                !duplicate.is_successor && (duplicate.alloc.migrate || !duplicate.alloc.is_ready())
            };
            let request = PlacementRequest {
                key: &self.workload.key,
                spec: &release.spec,
                alloc: AllocId(Uuid::nil()),
                avoid_nodes: &[],
            };
            if !self.replaces_migrating(slot, release)
                || !self.duplicates.last().is_some_and(is_expendable)
                || !self.pass.view().could_place(request)
            {
                return false;
            }
        }
        let Some(duplicate) = self.duplicates.pop() else {
            return false;
        };
        self.stop_replaced(&duplicate.alloc);
        !self.is_at_limit(reserved)
    }

    /// Returns whether a replica of `release` would replace migrating ones while an update is held. All of the slot's
    /// replicas of that release must be migrating or, if it has none, all of its replicas.
    fn replaces_migrating(&self, slot: &Slot, release: &Release) -> bool {
        let reachable: Vec<_> = slot
            .should_run()
            .filter(|a| is_node_reachable(self.pass.state, a))
            .collect();
        let has_own = reachable.iter().any(|a| a.release == release.number);
        let all_migrating = reachable
            .iter()
            .filter(|a| !has_own || a.release == release.number)
            .all(|a| a.migrate);
        self.goal.hold && all_migrating && !reachable.is_empty()
    }

    /// Returns whether the slot has no allocation on a reachable node and none was just placed.
    fn is_vacant(&self, slot: &Slot) -> bool {
        let fills =
            |placed: &Placement| placed.index == slot.index && placed.key == self.workload.key;
        !self.pass.outcome.plan.place.last().is_some_and(fills)
            && !slot
                .should_run()
                .any(|a| is_node_reachable(self.pass.state, a))
    }

    /// Returns whether the replica limit is reached, counting `reserved` places as used. A stopped allocation frees its
    /// place, unless it must first wait for routers.
    fn is_at_limit(&mut self, reserved: u32) -> bool {
        let running = self.running + reserved;
        if running < self.goal.max_running {
            return false;
        }
        let state = self.pass.state;
        let key = &self.workload.key;
        let is_own_replica =
            |a: &&Arc<Alloc>| a.key == *key && !a.is_release_step() && is_node_reachable(state, a);
        let stops = &self.pass.outcome.plan.stop;
        self.stopped.extend(
            stops[self.stops_scanned..]
                .iter()
                .filter_map(|(id, _)| state.allocs.get(id))
                .filter(is_own_replica)
                .map(|a| a.id),
        );
        self.stops_scanned = stops.len();
        running >= self.goal.max_running + self.stopped.len() as u32
    }

    /// Returns whether a replica that has not exited yet keeps another out of its slot. Without a surge, a replica that
    /// is shutting down must not share its data with its replacement.
    fn awaits_exit(&self, slot: &Slot, release: &Release) -> bool {
        let state = self.pass.state;
        self.goal.budget.surge == 0
            && !self.goal.side_by_side
            && release.spec.update.strategy == Strategy::Rolling
            && slot
                .should_run()
                .chain(&slot.stopping)
                .any(|a| is_node_reachable(state, a))
    }

    /// Returns whether an allocation of the slot may still be running on any node.
    fn may_still_run(&self, slot: &Slot) -> bool {
        let state = self.pass.state;
        let is_fenced = |a: &Alloc| {
            let exclusive = state
                .release(&a.key, a.release)
                .is_some_and(|r| r.spec.placement.exclusive);
            exclusive
                && !is_node_reachable(state, a)
                && self.pass.observations.fenced.contains(&a.node)
        };
        state
            .allocs_in_slot(&self.workload.key, slot.index)
            .any(|a| !a.has_ended() && !is_fenced(a))
    }

    /// Returns the nodes to avoid: those where the slot has failed since it was last ready, and those it is migrating
    /// from.
    fn nodes_to_avoid(&self, slot: &Slot, release: &Release) -> Vec<NodeId> {
        let state = self.pass.state;
        let key = &self.workload.key;
        let mut nodes: Vec<NodeId> = slot
            .current
            .iter()
            .filter(|a| a.migrate)
            .map(|a| a.node)
            .collect();
        let failures = state
            .failures
            .get(&(key.clone(), slot.index))
            .and_then(|f| f.for_release(release.number));
        nodes.extend(failures.iter().flat_map(|f| &f.nodes));
        nodes
    }

    /// Returns whether the new replica would fit once the old one has stopped.
    fn fits_after_stop(&mut self, slot: &Slot) -> bool {
        let state = self.pass.state;
        let release = self.goal.target;
        let view = self.pass.view();
        slot.current.iter().any(|old| {
            let old_release = state.release(&old.key, old.release);
            old_release.is_some_and(|previous| view.fits_instead(old, previous, &release.spec))
        })
    }

    /// Stops the slot's old replica if that frees enough capacity for the new one. With `force`, it is enough that the
    /// new one fits on any node.
    fn stop_first(&mut self, slot: &Slot, force: bool) -> bool {
        let request = PlacementRequest {
            key: &self.workload.key,
            spec: &self.goal.target.spec,
            alloc: AllocId(Uuid::nil()),
            avoid_nodes: &[],
        };
        let stops = self.fits_after_stop(slot) || force && self.pass.view().could_place(request);
        if stops {
            for alloc in &slot.current {
                self.stop_replaced(alloc);
            }
        }
        stops
    }
}

/// Returns whether a new replica has restarted and is not ready. The rollout halts until it is ready.
fn is_crashing(alloc: &Alloc) -> bool {
    !alloc.is_ready()
        && alloc
            .status
            .as_ref()
            .is_some_and(|s| s.restarts > 0 || s.phase == Phase::Backoff)
}
