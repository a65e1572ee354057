//! The reconciler computes the next batch of changes from the whole state. It is level-triggered: any call returns the
//! remaining work, or nothing if there is none.
//!
//! A workload has one slot per replica, `0..copies`. Each slot owns at most one **current** allocation (of the previous
//! or any other release) and one **next** allocation (of the target release):
//!
//! ```text
//!   Empty ── place ──► Starting ── ready for min_ready ──► Settled (the slot's other allocations are stopped)
//!   Old ── place next beside it ──► Starting
//!   Old ── no capacity beside it, or a fixed port: stop it first ──► Empty
//!   any ── its node is lost ──► Empty (the lost allocation stays until another one has settled)
//! ```
//!
//! At most `update.parallel` slots are in transition at a time.

mod daemons;
mod desired;
mod disconnected;
mod event_repeats;
mod full_nodes;
mod gate;
mod job_allocs;
mod pairs;
mod relocation;
mod rollout;
mod slot;
mod slot_transitions;
mod steady_state;
mod target;
mod volume_seeds;

pub use daemons::daemon_parallelism;
pub use desired::{OpenSecret, agent_spec, desired_allocs, encode_desired};
pub(crate) use full_nodes::memory_missing_for_overlap;
pub use job_allocs::JOB_ENDED_ALLOCS_KEPT;
pub use steady_state::WorkloadTracker;
pub use target::replicas_for_step;
pub use target::stops_before_moving;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::backoff::Backoff;
use optimus_common::protocol::RELEASE_SLOT;
use optimus_common::spec::Kind;
use optimus_common::{AllocId, Reason, Span, Timestamp, WorkloadKey};

use self::rollout::Rollout;
use self::slot::{Slot, SlotStage};
use self::slot_transitions::SlotReconciler;
use self::target::RolloutTarget;
use crate::deployments::startup::StartupCheck;
use crate::deployments::{
    self, LeaderObservations, PrefetchStatus, PrefetchTask, ROUTERS_MAX_WAIT, ReleaseCommandGate,
    StepDecision, awaits_release_command, prefetch_status, preflight, release_command_gate,
};
use crate::future_timestamps::{is_far_future, wait_ends_at};
use crate::scheduler::{self, PlacementRequest, PreemptionDecision, SchedulerView};
use crate::state::{
    Alloc, Command, Deployment, DeploymentStep, Placement, Plan, Release, SlotFailures, State,
    Workload, is_node_reachable,
};
use crate::{drain, endpoints};

/// Maximum number of placements in one batch. The rest follow in the next batch.
pub const PLACEMENTS_MAX: usize = 500;
/// Maximum total number of changes in one batch.
pub const CHANGES_MAX: usize = 2000;
/// Number of ended allocations kept per slot for users to inspect.
pub const ENDED_ALLOCS_KEPT: usize = 2;
/// Delay before rescheduling a slot whose allocations keep failing. The first replacement is immediate, and the delay
/// doubles after the second.
const RETRY_DELAY: Backoff =
    Backoff::new(Span::secs(1).as_duration(), Span::secs(60).as_duration());

/// The changes to propose now, and when to reconcile again if the state does not change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReconcileOutcome {
    pub plan: Plan,
    /// Other commands to propose before the plan.
    pub commands: Vec<Command>,
    pub wake_at: Option<Timestamp>,
    /// Prefetch requests for nodes. Each is repeated until [`LeaderObservations`] has its result.
    pub fetch: Vec<PrefetchTask>,
}

/// Computes the next batch of changes.
pub fn reconcile(
    state: &State,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> AllocId,
) -> ReconcileOutcome {
    reconcile_with(state, &LeaderObservations::default(), now, new_id)
}

/// Like [`reconcile`], but also uses the leader's in-memory observations.
pub fn reconcile_with(
    state: &State,
    leader_observations: &LeaderObservations,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> AllocId,
) -> ReconcileOutcome {
    let unsteady = state
        .workloads
        .values()
        .filter(|w| !steady_state::is_steady(state, w));
    reconcile_workloads(state, unsteady, leader_observations, now, new_id, None)
}

/// Incremental form of [`reconcile_with`] for the leader's loop. `tracker` carries over from the previous pass and
/// starts as `Default`.
pub fn reconcile_incremental(
    tracker: &mut WorkloadTracker,
    state: &Arc<State>,
    leader_observations: &LeaderObservations,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> AllocId,
) -> ReconcileOutcome {
    let due = tracker.due_workloads(state, now);
    let to_check = tracker.waiting().take_while(|_| tracker.checks_itself);
    for workload in to_check.filter_map(|key| state.workload(key)) {
        let mut nil_id = || AllocId(uuid::Uuid::nil());
        let mut pass = ReconcilePass {
            state,
            observations: leader_observations,
            now,
            new_id: &mut nil_id,
            view: None,
            uncacheable: false,
            outcome: ReconcileOutcome::default(),
        };
        assert!(
            pass.reconcile_and_check_idle(workload).is_some(),
            "{} was skipped but had pending work: {:?}",
            workload.key,
            pass.outcome
        );
    }
    let mut outcome = reconcile_workloads(
        state,
        due.into_iter(),
        leader_observations,
        now,
        new_id,
        Some(&mut *tracker),
    );
    outcome.wake_at = outcome.wake_at.into_iter().chain(tracker.wake_at()).min();
    outcome
}

fn reconcile_workloads<'a>(
    state: &'a State,
    workloads: impl Iterator<Item = &'a Arc<Workload>>,
    leader_observations: &'a LeaderObservations,
    now: Timestamp,
    new_id: &'a mut dyn FnMut() -> AllocId,
    mut tracker: Option<&mut WorkloadTracker>,
) -> ReconcileOutcome {
    let mut pass = ReconcilePass {
        state,
        observations: leader_observations,
        now,
        new_id,
        view: None,
        uncacheable: false,
        outcome: ReconcileOutcome::default(),
    };
    for workload in by_priority(state, workloads) {
        if pass.is_full() {
            pass.wake(now);
            break;
        }
        if let Some(tracker) = &mut tracker {
            tracker.begin_workload(&workload.key);
        }
        let idle_until = pass.reconcile_and_check_idle(workload);
        if let Some(tracker) = &mut tracker {
            tracker.end_workload(idle_until, now);
        }
    }
    pass.flush_due_events();
    if tracker.is_none_or(|tracker| !tracker.nodes_faulty) {
        pass.reconcile_nodes();
    }
    if let Some(cluster) = &state.cluster {
        pass.outcome.plan.downgrade_to(cluster.version);
    }
    pass.outcome
}

/// Sorts workloads by descending priority, so that higher priorities are placed first. Within a priority, restarts come
/// before pending replicas.
fn by_priority<'a>(
    state: &State,
    workloads: impl Iterator<Item = &'a Arc<Workload>>,
) -> Vec<&'a Arc<Workload>> {
    let priority = |w: &Workload| {
        state
            .release(&w.key, w.release)
            .map_or(0, |r| r.spec.placement.priority)
    };
    let mut workloads: Vec<_> = workloads
        .map(|w| {
            (
                std::cmp::Reverse((priority(w), full_nodes::has_vacated_slot(state, w))),
                w,
            )
        })
        .collect();
    workloads.sort_by_key(|(priority, _)| *priority); // The sort is stable, so equal priorities stay in key order.
    workloads
        .into_iter()
        .map(|(_, workload)| workload)
        .collect()
}

/// Like [`reconcile`], but only for the given workloads. Used for dry runs.
pub fn reconcile_some(
    state: &State,
    keys: &[WorkloadKey],
    now: Timestamp,
    new_id: &mut dyn FnMut() -> AllocId,
) -> ReconcileOutcome {
    let leader_observations = LeaderObservations::default();
    let workloads = keys.iter().filter_map(|key| state.workload(key)).collect();
    reconcile_in_order(state, workloads, &leader_observations, now, new_id)
}

/// Like [`reconcile_with`], but only for the given workloads, and without drains and moves. Used for simulations.
pub fn reconcile_selected<'k>(
    state: &State,
    keys: impl Iterator<Item = &'k WorkloadKey>,
    leader_observations: &LeaderObservations,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> AllocId,
) -> ReconcileOutcome {
    let workloads = by_priority(state, keys.filter_map(|key| state.workload(key)));
    reconcile_in_order(state, workloads, leader_observations, now, new_id)
}

fn reconcile_in_order<'a>(
    state: &'a State,
    workloads: Vec<&'a Arc<Workload>>,
    leader_observations: &'a LeaderObservations,
    now: Timestamp,
    new_id: &'a mut dyn FnMut() -> AllocId,
) -> ReconcileOutcome {
    let mut pass = ReconcilePass {
        state,
        observations: leader_observations,
        now,
        new_id,
        view: None,
        uncacheable: false,
        outcome: ReconcileOutcome::default(),
    };
    for workload in workloads {
        if pass.is_full() {
            break;
        }
        pass.reconcile_workload(workload);
    }
    pass.outcome
}

/// Computes on demand why a slot has no allocation. Returns `None` if it has one or should have none.
pub fn unplaced_reason(
    state: &State,
    workload: &Workload,
    index: u32,
    now: Timestamp,
) -> Option<Reason> {
    if workload.stopped
        || index >= workload.replicas
        || state.allocs_in_slot(&workload.key, index).any(|a| a.run)
    {
        return None;
    }
    let release = state.release(&workload.key, workload.release)?;
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let preparing =
        newest.filter(|d| !d.prepared && d.phase.is_forward() && d.release_step.is_none());
    if let Some(blocked_by) = preparing.and_then(|_| preflight(state, workload, release, now)) {
        return Some(blocked_by);
    }
    if let Some(job) = newest.and_then(|d| deployments::awaited_dependency(state, d, release)) {
        return Some(job);
    }
    if let Some(gated) =
        newest.filter(|d| awaits_release_command(state, workload, d) && d.reason.is_some())
    {
        return gated.reason.clone();
    }
    if let Some(reason) = pairs::unplaced_reason(state, release, index) {
        return Some(reason);
    }
    let failures = state
        .failures
        .get(&(workload.key.clone(), index))
        .and_then(|f| f.for_release(release.number));
    if failures.is_some_and(|f| now < retry_at(f, now)) {
        let last = state
            .allocs_in_slot(&workload.key, index)
            .filter(|a| a.has_ended())
            .last();
        let reason = last.and_then(|a| {
            relocation::relocation_reason(state, a).or(a.status.as_ref()?.reason.as_ref())
        });
        return Some(reason.cloned().unwrap_or(Reason::Starting));
    }
    // The slot's previous replica holds its volumes until it has stopped, which is no obstacle to report.
    let is_stopping =
        |alloc: &Arc<Alloc>| !alloc.has_ended() && crate::state::is_node_reachable(state, alloc);
    let mut previous = state.allocs_in_slot(&workload.key, index);
    if !release.spec.placement.volumes.is_empty() && previous.any(is_stopping) {
        return Some(Reason::Starting);
    }
    Some(
        scheduler::unschedulable_reason(state, &workload.key, &release.spec, now)
            .unwrap_or(Reason::Starting),
    )
}

/// Lists up to `limit` unplaced slots of a workload in order, each with its reason.
pub fn unplaced_slots(
    state: &State,
    workload: &Workload,
    now: Timestamp,
    limit: usize,
) -> Vec<(u32, Reason)> {
    match state
        .release(&workload.key, workload.release)
        .map(|r| r.spec.kind)
    {
        _ if workload.stopped => return vec![],
        Some(Kind::Daemon) => return daemons::unplaced(state, workload, now, limit),
        Some(Kind::Job) => return job_allocs::unplaced(state, workload, now, limit),
        _ => {}
    }
    let occupied: BTreeSet<u32> = state
        .allocs_of(&workload.key)
        .filter(|a| a.run)
        .map(|a| a.index)
        .collect();
    let open = (0..workload.replicas).filter(|index| !occupied.contains(index));
    open.filter_map(|index| Some((index, unplaced_reason(state, workload, index, now)?)))
        .take(limit)
        .collect()
}

/// Returns the earliest time at which the slot may get another allocation.
fn retry_at(failures: &SlotFailures, now: Timestamp) -> Timestamp {
    let delay = match failures.count.checked_sub(2) {
        Some(retries) => Span::from(RETRY_DELAY.delay(retries)),
        None => Span(0),
    };
    wait_ends_at(failures.last_at, delay, now)
}

/// Working state of one reconcile pass.
struct ReconcilePass<'a> {
    state: &'a State,
    observations: &'a LeaderObservations,
    now: Timestamp,
    new_id: &'a mut dyn FnMut() -> AllocId,
    /// Built at the first placement, because most passes place nothing.
    view: Option<SchedulerView<'a>>,
    /// The decision depended on more than the workload's own rows, the nodes and the routers, so it cannot be cached.
    uncacheable: bool,
    outcome: ReconcileOutcome,
}

impl<'a> ReconcilePass<'a> {
    /// Reconciles one workload. Returns `Some(until)` if nothing is to be done before `until`, unless the workload's
    /// rows, the nodes or the routers change.
    fn reconcile_and_check_idle(&mut self, workload: &'a Workload) -> Option<Option<Timestamp>> {
        let before = self.output_len();
        let earlier_wake_at = self.outcome.wake_at.take();
        // A deployment that ended before it started may still wait for another workload.
        self.uncacheable = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id))
            .is_some_and(|deployment| deployment.phase.is_final() && !deployment.prepared);
        self.reconcile_workload(workload);
        let wake_at = self.outcome.wake_at;
        earlier_wake_at.into_iter().for_each(|at| self.wake(at));
        (!self.uncacheable && self.output_len() == before).then_some(wake_at)
    }

    /// Returns the scheduler's view of the nodes, including this pass's placements.
    fn view(&mut self) -> &mut SchedulerView<'a> {
        self.uncacheable = true;
        let state = self.state;
        let now = self.now;
        self.view
            .get_or_insert_with(|| SchedulerView::new(state, now))
    }

    fn reconcile_workload(&mut self, workload: &'a Workload) {
        self.reconcile_one_offs(workload);
        if let Some(held) = self.state.held_deployment(workload) {
            self.uncacheable = true; // The deployment depends on a build or on the environment's rules.
            let (step, recheck_at) = deployments::gates::evaluate(self.state, held, self.now);
            self.outcome.plan.deployments.extend(step);
            recheck_at.into_iter().for_each(|at| self.wake(at));
        }
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id))
            .filter(|d| !d.phase.is_final());
        if let Some(deployment) = newest.filter(|d| is_far_future(d.progress_at, self.now)) {
            let id = deployment.id;
            let ready = deployment.progress;
            self.outcome
                .plan
                .deployments
                .push(DeploymentStep::Progress { id, ready }); // Reset the progress time, or the deadline would never be reached.
        }
        let steps_before = self.outcome.plan.deployments.len();
        match self
            .state
            .release(&workload.key, workload.release)
            .map(|r| (r, r.spec.kind))
        {
            Some((release, Kind::Daemon)) => {
                self.uncacheable = true;
                self.reconcile_daemon(workload, release);
            }
            Some((release, Kind::Job)) => {
                self.uncacheable = true;
                let has_new_volume = (self
                    .state
                    .volumes_to_create(&workload.key, &release.spec)
                    .next())
                .is_some();
                if has_new_volume && !unplaced_slots(self.state, workload, self.now, 1).is_empty() {
                    self.stop_writers_for(release);
                }
                self.reconcile_job(workload);
            }
            Some((release, _)) if pairs::applies(self.state, workload, release) => {
                self.reconcile_pair(workload, release)
            }
            _ => self.reconcile_service(workload),
        }
        if let Some(waiting) =
            newest.filter(|_| self.outcome.plan.deployments.len() == steps_before)
        {
            self.fail_if_never_fits(workload, waiting);
        }
    }

    /// Fails a deployment ahead of its deadline if no amount of waiting would let its replicas fit.
    fn fail_if_never_fits(&mut self, workload: &Workload, deployment: &Deployment) {
        if !deployments::never_fits(self.state, workload, deployment, self.now) {
            return;
        }
        self.uncacheable = true; // Whether its next replica fits depends on the other workloads.
        let release = self.state.release(&workload.key, deployment.release);
        let Some(reason) = release.and_then(|release| {
            scheduler::unschedulable_reason(self.state, &workload.key, &release.spec, self.now)
        }) else {
            return;
        };
        let fails_at = deployment.progress_at + deployments::NEVER_FITS_GRACE;
        if self.now < fails_at {
            return self.wake(fails_at);
        }
        self.outcome.plan.deployments.push(DeploymentStep::Fail {
            id: deployment.id,
            reason,
        });
    }

    /// Evaluates a deployment's startup check, and schedules a pass for its end.
    fn check_startup(&mut self, deployment: &Deployment) -> StartupCheck {
        let check = StartupCheck::evaluate(self.state, deployment, self.observations, self.now);
        for until in check.pending_until.into_iter().chain(check.fails_at) {
            self.wake(until);
        }
        check
    }

    fn reconcile_service(&mut self, workload: &'a Workload) {
        self.prune_ended_allocs(workload);
        if workload.stopped {
            self.stop_all(workload);
            return;
        }
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        let deployment = newest.filter(|d| !d.phase.is_final());
        let preparing = deployment.filter(|d| !d.prepared && d.phase.is_forward());
        let target = self.state.release(&workload.key, workload.release);
        // A deployment has started once its release command is placed.
        let (blocker, unfetchable) = match preparing
            .zip(target)
            .filter(|(d, _)| d.release_step.is_none())
        {
            Some((deployment, release)) => self.check_preconditions(workload, release, deployment),
            None => (None, false),
        };
        let gate = deployment
            .filter(|_| blocker.is_none())
            .map_or(ReleaseCommandGate::Open, |d| {
                release_command_gate(self.state, workload, d, self.now)
            });
        let Some(rollout_target) = RolloutTarget::new(
            self.state,
            workload,
            newest.map(|d| &**d),
            blocker.is_some() || gate != ReleaseCommandGate::Open,
        ) else {
            return;
        };
        let (slots, beyond) = slot::group_by_slot(
            self.state,
            workload,
            workload.replicas.max(rollout_target.previous_slots),
        );
        let min_ready = rollout_target.target.spec.update.min_ready;
        let slots: Vec<(Slot, SlotStage)> = slots
            .into_iter()
            .map(|slot| {
                let stage = slot.stage(self.state, self.now, min_ready);
                (slot, stage)
            })
            .collect();
        let stops_before = self.outcome.plan.stop.len();
        for alloc in beyond.iter().filter(|a| a.run) {
            self.stop(alloc, Reason::StopRequested); // The workload was scaled down.
        }
        for (slot, _) in &slots {
            self.expire_unknown_allocs(slot);
        }
        if blocker.is_none()
            && deployment.is_some_and(|d| d.phase.is_forward() && d.paused.is_none())
        {
            self.stop_writers_for(rollout_target.target);
        }
        self.reconcile_release_command(workload, deployment.map(|d| &**d), &gate);
        let slot_reconciler = SlotReconciler {
            pass: self,
            workload,
            goal: &rollout_target,
            has_capacity: [true, true],
            moving: 0,
            placed: 0,
            stops_scanned: stops_before,
            stopped: BTreeSet::new(),
            running: 0,
            vacant: 0,
            duplicates: vec![],
            unavailable: 0,
        };
        let placed = slot_reconciler.reconcile_slots(&slots, &beyond);
        let Some(deployment) = deployment else { return };
        let state = self.state;
        let now = self.now;
        let rollout = Rollout {
            state,
            workload,
            deployment,
            goal: &rollout_target,
            slots: &slots,
            beyond: &beyond,
            placed,
            blocked_by: blocker,
            unfetchable,
            gate: &gate,
            startup: self.check_startup(deployment),
            now,
        };
        rollout
            .next_healthy_at()
            .into_iter()
            .for_each(|at| self.wake(at));
        match rollout.next_step() {
            StepDecision::Steps(steps) => self.outcome.plan.deployments.extend(steps),
            StepDecision::Wait(Some(until)) => self.wake(until),
            StepDecision::Wait(None) => {}
        }
    }

    /// Runs the preflight checks and requests prefetches. Returns the unmet precondition, if any, and whether it has
    /// failed for good.
    fn check_preconditions(
        &mut self,
        workload: &Workload,
        release: &Release,
        deployment: &Deployment,
    ) -> (Option<Reason>, bool) {
        self.uncacheable = true;
        if let Some(failure) = deployments::failed_precondition(self.state, release) {
            return (Some(failure), true);
        }
        let PrefetchStatus {
            blocked_by: blocker,
            failed: is_fatal,
            requests: prefetches,
        } = prefetch_status(self.state, deployment, release, self.observations);
        let renewal_at = deployments::prefetch_renewal_at(deployment, release)
            .filter(|_| !prefetches.is_empty());
        let is_renewal_due = renewal_at.is_some_and(|at| self.now >= at);
        if let Some(at) = renewal_at.filter(|_| !is_renewal_due) {
            self.wake(at);
        }
        self.outcome.fetch.extend(prefetches);
        if let Some(reason) = blocker
            .clone()
            .filter(|reason| is_renewal_due || deployment.prefetch_reason.as_ref() != Some(reason))
        {
            self.outcome
                .plan
                .deployments
                .push(DeploymentStep::AwaitPrefetch {
                    id: deployment.id,
                    reason,
                });
        }
        match is_fatal {
            true => (blocker, true),
            false => (
                preflight(self.state, workload, release, self.now).or(blocker),
                false,
            ),
        }
    }

    /// Keeps a blocked deployment waiting, and fails it at its deadline.
    fn wait_for_precondition(
        &mut self,
        deployment: &Deployment,
        blocked_by: Reason,
        is_fatal: bool,
    ) {
        let id = deployment.id;
        let deadline = deployment.deadline;
        match deployments::deadline_at(self.state, deployment) {
            _ if deployment.paused.is_some() => {}
            until if self.now < until && !is_fatal => self.wake(until),
            _ if !is_fatal && deployments::rollback::awaits_migration(self.state, deployment) => {}
            _ => {
                let reason = if is_fatal {
                    blocked_by
                } else {
                    Reason::DeadlinePassed {
                        deadline,
                        replica: None,
                        last: Some(Box::new(blocked_by)),
                    }
                };
                self.outcome
                    .plan
                    .deployments
                    .push(DeploymentStep::Fail { id, reason });
            }
        }
    }

    /// Starts the release command, and stops release commands that no deployment waits for.
    fn reconcile_release_command(
        &mut self,
        workload: &'a Workload,
        deployment: Option<&'a Deployment>,
        gate: &ReleaseCommandGate,
    ) {
        let waited_for = deployment
            .filter(|d| d.phase.is_forward() && !d.prepared)
            .and_then(|d| d.release_step);
        for alloc in self
            .state
            .allocs_in_slot(&workload.key, RELEASE_SLOT)
            .filter(|a| a.run && Some(a.id) != waited_for)
        {
            self.outcome
                .plan
                .stop
                .push((alloc.id, Reason::StopRequested));
        }
        let Some(deployment) =
            deployment.filter(|d| *gate == ReleaseCommandGate::Place && d.paused.is_none())
        else {
            return;
        };
        let Some(spec) = self
            .state
            .release(&workload.key, deployment.release)
            .and_then(|r| r.spec.release_step())
        else {
            return;
        };
        let alloc = (self.new_id)();
        let request = PlacementRequest {
            key: &workload.key,
            spec: &spec,
            alloc,
            avoid_nodes: &[],
        };
        if let Some((node, ports)) = self.view().place(request) {
            let key = workload.key.clone();
            let release = deployment.release;
            self.outcome.plan.place.push(Placement {
                alloc,
                key,
                index: RELEASE_SLOT,
                release,
                node,
                ports,
            });
        }
    }

    /// Cleans up the one-off replicas that have ended or lost their node, in case their session could not.
    fn reconcile_one_offs(&mut self, workload: &Workload) {
        for alloc in self.state.one_offs_of(&workload.key) {
            let is_over = workload.removing
                || alloc.phase().is_terminal()
                || !is_node_reachable(self.state, alloc);
            if alloc.run && is_over {
                self.outcome
                    .plan
                    .stop
                    .push((alloc.id, Reason::StopRequested));
            }
        }
        let ended: Vec<AllocId> = self
            .state
            .one_offs_of(&workload.key)
            .filter(|alloc| alloc.has_ended())
            .map(|alloc| alloc.id)
            .collect();
        self.outcome.plan.forget.extend(ended);
    }

    fn stop_all(&mut self, workload: &Workload) {
        let mut has_remaining = false;
        for alloc in self
            .state
            .allocs_of(&workload.key)
            .filter(|a| !a.has_ended())
        {
            // An unreachable node does not block the removal. It stops the allocation when it returns.
            has_remaining |= is_node_reachable(self.state, alloc) || self.may_hold_lease(alloc);
            if alloc.run {
                self.stop(alloc, Reason::StopRequested);
            }
        }
        has_remaining |= self
            .state
            .one_offs_of(&workload.key)
            .any(|alloc| !alloc.has_ended() && is_node_reachable(self.state, alloc));
        if workload.removing && !has_remaining {
            self.outcome.plan.remove.push(workload.key.clone());
        }
    }

    /// Returns whether an exclusive allocation on an unreachable node may still hold its lease. If its record were
    /// dropped earlier, it could run alongside a replica of a new workload with the same name.
    fn may_hold_lease(&mut self, alloc: &Alloc) -> bool {
        let is_exclusive = self
            .state
            .release(&alloc.key, alloc.release)
            .is_some_and(|r| r.spec.placement.exclusive);
        let may_hold = is_exclusive && !self.observations.fenced.contains(&alloc.node);
        self.uncacheable |= may_hold; // Fencing a node does not change the state, so it would not invalidate the cache.
        may_hold
    }

    /// Drops the records of ended allocations, except for the newest few of each slot.
    fn prune_ended_allocs(&mut self, workload: &Workload) {
        let mut ended: BTreeMap<u32, Vec<AllocId>> = BTreeMap::new();
        for alloc in self
            .state
            .allocs_of(&workload.key)
            .filter(|a| a.has_ended())
        {
            ended.entry(alloc.index).or_default().push(alloc.id);
        }
        for (index, oldest_first) in ended {
            let keep_count = if index < workload.replicas || index == RELEASE_SLOT {
                ENDED_ALLOCS_KEPT
            } else {
                0
            };
            self.outcome
                .plan
                .forget
                .extend(oldest_first.iter().rev().skip(keep_count));
        }
    }

    /// Advances drains, and automatic rebalancing if it is enabled.
    fn reconcile_nodes(&mut self) {
        let drain::DrainDecision {
            migrate,
            stop,
            commands,
            wake_at,
        } = drain::decide(self.state, self.now);
        self.outcome.plan.migrate.extend(migrate);
        // The first reason given is kept, so put the drain's stops before all others.
        let state = self.state;
        let other_stops = std::mem::take(&mut self.outcome.plan.stop);
        for (id, reason) in stop {
            if let Some(alloc) = state.allocs.get(&id) {
                self.stop(alloc, reason);
            }
        }
        self.outcome.plan.stop.extend(other_stops);
        self.outcome.commands.extend(commands);
        self.outcome
            .commands
            .extend(drain::auto_rebalance(self.state, self.now));
        let moves = crate::volume_moves::decide(state, self.now, &mut || (self.new_id)().0);
        for alloc in moves.stop.iter().filter_map(|id| state.allocs.get(id)) {
            self.stop(alloc, Reason::StopRequested);
        }
        self.outcome.commands.extend(moves.commands);
        let down_for = &self.observations.down_for;
        let failover = crate::volume_moves::begin_failover(state, down_for, self.now, &mut || {
            (self.new_id)().0
        });
        self.outcome.commands.extend(failover.commands);
        if let Some(at) = [wake_at, moves.wake_at, failover.wake_at]
            .into_iter()
            .flatten()
            .min()
        {
            self.wake(at);
        }
    }

    /// Stops the allocations that `workload` preempts. Returns `false` if no capacity will be freed.
    fn preempt(&mut self, preemption: PreemptionDecision, workload: &Workload) -> bool {
        let victims = match preemption {
            PreemptionDecision::None => return false,
            PreemptionDecision::Pending => return true,
            PreemptionDecision::Preempt(victims) => victims,
        };
        let reason = Reason::Preempted {
            by: workload.key.to_string(),
        };
        for victim in victims.iter().filter_map(|id| self.state.allocs.get(id)) {
            self.stop(victim, reason.clone());
        }
        true
    }

    fn is_full(&self) -> bool {
        self.outcome.plan.place.len() >= PLACEMENTS_MAX || self.changes() >= CHANGES_MAX
    }

    fn changes(&self) -> usize {
        let Plan {
            place,
            stop,
            forget,
            deployments,
            remove,
            adopt,
            drain,
            migrate,
            share: _,
        } = &self.outcome.plan;
        place.len()
            + stop.len()
            + forget.len()
            + deployments.len()
            + remove.len()
            + adopt.len()
            + drain.len()
            + migrate.len()
    }

    /// Counts the changes, commands and prefetch requests produced so far.
    fn output_len(&self) -> usize {
        self.changes() + self.outcome.commands.len() + self.outcome.fetch.len()
    }

    fn wake(&mut self, at: Timestamp) {
        self.outcome.wake_at = Some(self.outcome.wake_at.map_or(at, |current| current.min(at)));
    }

    /// Stops an allocation. A routed one is stopped only after routers have acknowledged its removal or timed out.
    fn stop(&mut self, alloc: &Alloc, reason: Reason) {
        match alloc.draining_since {
            None if endpoints::is_routed(self.state, alloc, self.now) => {
                self.outcome.plan.drain.push(alloc.id)
            }
            Some(since)
                if !endpoints::is_removal_acknowledged(self.state, alloc, self.now)
                    && self.now < wait_ends_at(since, ROUTERS_MAX_WAIT, self.now) =>
            {
                self.wake(since + ROUTERS_MAX_WAIT);
            }
            _ => self.outcome.plan.stop.push((alloc.id, reason)),
        }
    }
}
