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

mod aim;
mod daemons;
mod desired;
mod job_copies;
mod moves;
mod rest;
mod rollout;
mod silent;
mod slot;

pub(crate) use aim::{keeps_before, wanted_now};
pub use daemons::{moves_at_a_time, nodes_wanted};
pub use desired::{OpenSecret, desired_allocs, desired_for};
pub use job_copies::JOB_ENDED_KEPT;
pub use rest::Restless;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::protocol::RELEASE_SLOT;
use optimus_common::spec::Kind;
use optimus_common::{AllocId, Reason, Span, Timestamp, WorkloadKey};

use crate::ahead::is_ahead;
use crate::deployments::{self, Fetch, Fetching, Findings, Gate, ROUTERS_MAX_WAIT, Verdict, fetching, gate, is_shut, preflight};
use crate::drain;
use crate::endpoints;
use crate::scheduler::{self, Ask, Room, View};
use crate::state::{Alloc, Command, Deployment, DeploymentStep, Placement, Plan, Release, SlotFailures, State, Workload};
use aim::Aim;
use moves::Move;
use rollout::Rollout;
use slot::{Slot, Stage};

/// Maximum number of placements in one batch. The rest follow in the next batch.
pub const PLACEMENTS_MAX: usize = 500;
/// Maximum total number of changes in one batch.
pub const CHANGES_MAX: usize = 2000;
/// Number of ended allocations kept per slot for users to inspect.
pub const ENDED_KEPT: usize = 2;
/// Delay before rescheduling a slot whose allocations keep failing. The first replacement is immediate, and the delay
/// doubles after the second.
const RETRY_DELAY: Span = Span::secs(1);
const RETRY_DELAY_MAX: Span = Span::secs(60);
/// A stored timestamp further ahead than this comes from a leader whose clock was wrong.
const AHEAD_MAX: Span = Span::secs(30);

/// The changes to propose now, and when to reconcile again if the state does not change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcome {
    pub plan: Plan,
    /// Other commands to propose before the plan.
    pub commands: Vec<Command>,
    pub wake_at: Option<Timestamp>,
    /// Prefetch requests for nodes. Each is repeated until [`LeaderObservations`] has its result.
    pub fetch: Vec<Fetch>,
}

/// Computes the next batch of changes.
pub fn reconcile(state: &State, now: Timestamp, new_id: &mut dyn FnMut() -> AllocId) -> Outcome {
    reconcile_with(state, &Findings::default(), now, new_id)
}

/// Like [`reconcile`], but also uses the leader's in-memory observations.
pub fn reconcile_with(state: &State, findings: &Findings, now: Timestamp, new_id: &mut dyn FnMut() -> AllocId) -> Outcome {
    let restless = state.workloads.values().filter(|w| !rest::is_at_rest(state, w));
    reconcile_those(state, restless, findings, now, new_id, None)
}

/// Incremental form of [`reconcile_with`] for the leader's loop. `tracker` carries over from the previous pass and
/// starts as `Default`.
pub fn reconcile_next(
    restless: &mut Restless,
    state: &Arc<State>,
    findings: &Findings,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> AllocId,
) -> Outcome {
    let looked_at = restless.look(state, now);
    #[cfg(test)]
    for workload in restless.waiting().filter_map(|key| state.workload(key)) {
        let mut nobody = || AllocId(uuid::Uuid::nil());
        let mut pass = Pass { state, findings, now, new_id: &mut nobody, view: None, wide: false, outcome: Outcome::default() };
        assert!(pass.look_at(workload).is_some(), "{} was left alone and had something to do: {:?}", workload.key, pass.outcome);
    }
    let mut outcome = reconcile_those(state, looked_at.into_iter(), findings, now, new_id, Some(&mut *restless));
    outcome.wake_at = outcome.wake_at.into_iter().chain(restless.wake_at()).min();
    outcome
}

fn reconcile_those<'a>(
    state: &'a State,
    restless: impl Iterator<Item = &'a Arc<Workload>>,
    findings: &'a Findings,
    now: Timestamp,
    new_id: &'a mut dyn FnMut() -> AllocId,
    mut memory: Option<&mut Restless>,
) -> Outcome {
    let mut pass = Pass { state, findings, now, new_id, view: None, wide: false, outcome: Outcome::default() };
    for workload in in_order(state, restless) {
        if pass.is_full() {
            pass.wake(now);
            break;
        }
        if let Some(memory) = &mut memory {
            memory.begins(&workload.key);
        }
        let waits = pass.look_at(workload);
        if let Some(memory) = &mut memory {
            memory.ended(waits, now);
        }
    }
    if memory.is_none_or(|memory| !memory.nodes_faulty) {
        pass.nodes();
    }
    if let Some(cluster) = &state.cluster {
        pass.outcome.plan.cut_to(cluster.version);
    }
    pass.outcome
}

/// Sorts workloads by descending priority, so that higher priorities are placed first.
fn in_order<'a>(state: &State, workloads: impl Iterator<Item = &'a Arc<Workload>>) -> Vec<&'a Arc<Workload>> {
    let priority = |w: &Workload| state.release(&w.key, w.release).map_or(0, |r| r.spec.placement.priority);
    let mut workloads: Vec<_> = workloads.map(|w| (std::cmp::Reverse(priority(w)), w)).collect();
    workloads.sort_by_key(|(priority, _)| *priority); // The sort is stable, so equal priorities stay in key order.
    workloads.into_iter().map(|(_, workload)| workload).collect()
}

/// Like [`reconcile`], but only for the given workloads. Used for dry runs.
pub fn reconcile_some(state: &State, keys: &[WorkloadKey], now: Timestamp, new_id: &mut dyn FnMut() -> AllocId) -> Outcome {
    let findings = Findings::default();
    let mut pass = Pass { state, findings: &findings, now, new_id, view: None, wide: false, outcome: Outcome::default() };
    for workload in keys.iter().filter_map(|key| state.workload(key)) {
        if pass.is_full() {
            break;
        }
        pass.any(workload);
    }
    pass.outcome
}

/// Computes on demand why a slot has no allocation. Returns `None` if it has one or should have none.
pub fn unplaced(state: &State, workload: &Workload, index: u32, now: Timestamp) -> Option<Reason> {
    if workload.stopped || index >= workload.copies || state.allocs_in(&workload.key, index).any(|a| a.run) {
        return None;
    }
    let release = state.release(&workload.key, workload.release)?;
    let newest = workload.deployment.and_then(|id| state.deployments.get(&id));
    let begins = newest.filter(|d| !d.prepared && d.phase.is_forward() && d.release_step.is_none());
    if let Some(lacks) = begins.and_then(|_| preflight(state, workload, release, now)) {
        return Some(lacks);
    }
    if let Some(shut) = newest.filter(|d| is_shut(state, workload, d) && d.reason.is_some()) {
        return shut.reason.clone();
    }
    let failures = state.failures.get(&(workload.key.clone(), index)).and_then(|f| f.of(release.number));
    if failures.is_some_and(|f| now < retry_at(f, now)) {
        let last = state.allocs_in(&workload.key, index).filter(|a| a.has_ended()).last();
        return Some(last.and_then(|a| a.status.as_ref()?.reason.clone()).unwrap_or(Reason::Starting));
    }
    Some(scheduler::why_nowhere(state, &workload.key, &release.spec, now).unwrap_or(Reason::Starting))
}

/// Lists up to `limit` unplaced slots of a workload in order, each with its reason.
pub fn unplaced_slots(state: &State, workload: &Workload, now: Timestamp, most: usize) -> Vec<(u32, Reason)> {
    match state.release(&workload.key, workload.release).map(|r| r.spec.kind) {
        _ if workload.stopped => return vec![],
        Some(Kind::Daemon) => return daemons::unplaced(state, workload, now, most),
        Some(Kind::Job) => return job_copies::unplaced(state, workload, now, most),
        _ => {}
    }
    let held: BTreeSet<u32> = state.allocs_of(&workload.key).filter(|a| a.run).map(|a| a.index).collect();
    let open = (0..workload.copies).filter(|index| !held.contains(index));
    open.filter_map(|index| Some((index, unplaced(state, workload, index, now)?))).take(most).collect()
}

/// Returns when a wait that began at `since` ends. A start time from a wrong clock may be hours ahead; such a wait ends
/// now.
pub(crate) fn over_at(since: Timestamp, wait: Span, now: Timestamp) -> Timestamp {
    if since > now + AHEAD_MAX { now } else { since + wait }
}

/// Returns the earliest time at which the slot may get another allocation.
fn retry_at(failures: &SlotFailures, now: Timestamp) -> Timestamp {
    let doublings = failures.count.saturating_sub(2).min(16);
    let delay = if failures.count < 2 { Span(0) } else { Span((RETRY_DELAY.0 << doublings).min(RETRY_DELAY_MAX.0)) };
    over_at(failures.last_at, delay, now)
}

/// Returns whether the allocation's node is up.
pub(crate) fn answers(state: &State, alloc: &Alloc) -> bool {
    slot::answers(state, alloc)
}

/// Working state of one reconcile pass.
struct Pass<'a> {
    state: &'a State,
    findings: &'a Findings,
    now: Timestamp,
    new_id: &'a mut dyn FnMut() -> AllocId,
    /// Built at the first placement, because most passes place nothing.
    view: Option<View<'a>>,
    /// The decision depended on more than the workload's own rows, the nodes and the routers, so it cannot be cached.
    wide: bool,
    outcome: Outcome,
}

impl<'a> Pass<'a> {
    /// Reconciles one workload. Returns `Some(until)` if nothing is to be done before `until`, unless the workload's
    /// rows, the nodes or the routers change.
    fn look_at(&mut self, workload: &'a Workload) -> Option<Option<Timestamp>> {
        let (before, others) = (self.told(), self.outcome.wake_at.take());
        self.wide = false;
        self.any(workload);
        let wake_at = self.outcome.wake_at;
        others.into_iter().for_each(|at| self.wake(at));
        (!self.wide && self.told() == before).then_some(wake_at)
    }

    /// Returns the scheduler's view of the nodes, including this pass's placements.
    fn view(&mut self) -> &mut View<'a> {
        self.wide = true;
        let (state, now) = (self.state, self.now);
        self.view.get_or_insert_with(|| View::of(state, now))
    }

    fn any(&mut self, workload: &'a Workload) {
        if let Some(held) = self.state.held_deployment(workload) {
            self.wide = true; // The deployment depends on a build or on the environment's rules.
            let (step, again) = deployments::held::look(self.state, held, self.now);
            self.outcome.plan.deployments.extend(step);
            again.into_iter().for_each(|at| self.wake(at));
        }
        let newest = workload.deployment.and_then(|id| self.state.deployments.get(&id)).filter(|d| !d.phase.is_final());
        if let Some(deployment) = newest.filter(|d| is_ahead(d.progress_at, self.now)) {
            let (id, ready) = (deployment.id, deployment.progress);
            self.outcome.plan.deployments.push(DeploymentStep::Progress { id, ready }); // Reset the progress time, or the deadline would never be reached.
        }
        match self.state.release(&workload.key, workload.release).map(|r| (r, r.spec.kind)) {
            Some((release, Kind::Daemon)) => {
                self.wide = true;
                self.daemon(workload, release);
            }
            Some((_, Kind::Job)) => {
                self.wide = true;
                self.job(workload);
            }
            _ => self.service(workload),
        }
    }

    fn service(&mut self, workload: &'a Workload) {
        self.forget(workload);
        if workload.stopped {
            self.stop_all(workload);
            return;
        }
        let newest = workload.deployment.and_then(|id| self.state.deployments.get(&id));
        let deployment = newest.filter(|d| !d.phase.is_final());
        let begins = deployment.filter(|d| !d.prepared && d.phase.is_forward());
        let target = self.state.release(&workload.key, workload.release);
        // A deployment has started once its release command is placed.
        let (lacks, unfetchable) = match begins.zip(target).filter(|(d, _)| d.release_step.is_none()) {
            Some((deployment, release)) => self.look_ahead(workload, release, deployment),
            None => (None, false),
        };
        let gate = deployment.filter(|_| lacks.is_none()).map_or(Gate::Open, |d| gate(self.state, workload, d, self.now));
        let Some(aim) = Aim::of(self.state, workload, newest.map(|d| &**d), lacks.is_some() || gate != Gate::Open) else { return };
        let (slots, beyond) = slot::slots(self.state, workload, workload.copies.max(aim.before_slots));
        let min_ready = aim.target.spec.update.min_ready;
        let slots: Vec<(Slot, Stage)> = slots
            .into_iter()
            .map(|slot| {
                let stage = slot.stage(self.state, self.now, min_ready);
                (slot, stage)
            })
            .collect();
        let told = self.outcome.plan.stop.len();
        for alloc in beyond.iter().filter(|a| a.run) {
            self.stop(alloc, Reason::StopRequested); // The workload was scaled down.
        }
        for (slot, _) in &slots {
            self.give_up_unknown(slot);
        }
        self.release_step(workload, deployment.map(|d| &**d), &gate);
        let moves = Move {
            pass: self,
            workload,
            aim: &aim,
            room: [true, true],
            moving: 0,
            placed: 0,
            told,
            gone: BTreeSet::new(),
            running: 0,
            bare: 0,
            doubles: vec![],
            missing: 0,
        };
        let placed = moves.slots(&slots, &beyond);
        let Some(deployment) = deployment else { return };
        let (state, now) = (self.state, self.now);
        let rollout = Rollout {
            state,
            workload,
            deployment,
            aim: &aim,
            slots: &slots,
            beyond: &beyond,
            placed,
            lacks,
            unfetchable,
            gate: &gate,
            now,
        };
        rollout.counts_at().into_iter().for_each(|at| self.wake(at));
        match rollout.judge() {
            Verdict::Steps(steps) => self.outcome.plan.deployments.extend(steps),
            Verdict::Wait(Some(until)) => self.wake(until),
            Verdict::Wait(None) => {}
        }
    }

    /// Runs the preflight checks and requests prefetches. Returns the unmet precondition, if any, and whether it has
    /// failed for good.
    fn look_ahead(&mut self, workload: &Workload, release: &Release, deployment: &Deployment) -> (Option<Reason>, bool) {
        self.wide = true;
        let Fetching { lacks, hopeless, ask } = fetching(self.state, deployment, release, self.findings);
        self.outcome.fetch.extend(ask);
        if let Some(reason) = lacks.clone().filter(|reason| deployment.lacks.as_ref() != Some(reason)) {
            self.outcome.plan.deployments.push(DeploymentStep::Lack { id: deployment.id, reason });
        }
        match hopeless {
            true => (lacks, true),
            false => (preflight(self.state, workload, release, self.now).or(lacks), false),
        }
    }

    /// Keeps a blocked deployment waiting, and fails it at its deadline.
    fn hold_back(&mut self, deployment: &Deployment, lacks: Reason, hopeless: bool) {
        let (id, deadline) = (deployment.id, deployment.deadline);
        match deployments::deadline_at(self.state, deployment) {
            _ if deployment.paused.is_some() => {}
            until if self.now < until && !hopeless => self.wake(until),
            _ => {
                let reason = if hopeless { lacks } else { Reason::DeadlinePassed { deadline, copy: None, last: Some(Box::new(lacks)) } };
                self.outcome.plan.deployments.push(DeploymentStep::Fail { id, reason });
            }
        }
    }

    /// Starts the release command, and stops release commands that no deployment waits for.
    fn release_step(&mut self, workload: &'a Workload, deployment: Option<&'a Deployment>, gate: &Gate) {
        let waited_for = deployment.filter(|d| d.phase.is_forward() && !d.prepared).and_then(|d| d.release_step);
        for alloc in self.state.allocs_in(&workload.key, RELEASE_SLOT).filter(|a| a.run && Some(a.id) != waited_for) {
            self.outcome.plan.stop.push((alloc.id, Reason::StopRequested));
        }
        let Some(deployment) = deployment.filter(|d| *gate == Gate::Place && d.paused.is_none()) else { return };
        let Some(spec) = self.state.release(&workload.key, deployment.release).and_then(|r| r.spec.release_step()) else { return };
        let alloc = (self.new_id)();
        let ask = Ask { key: &workload.key, spec: &spec, alloc, troubled: &[] };
        if let Some((node, ports)) = self.view().place(ask) {
            let (key, release) = (workload.key.clone(), deployment.release);
            self.outcome.plan.place.push(Placement { alloc, key, index: RELEASE_SLOT, release, node, ports });
        }
    }

    fn stop_all(&mut self, workload: &Workload) {
        let mut left = false;
        for alloc in self.state.allocs_of(&workload.key).filter(|a| !a.has_ended()) {
            // An unreachable node does not block the removal. It stops the allocation when it returns.
            left |= slot::answers(self.state, alloc) || self.lives_on(alloc);
            if alloc.run {
                self.stop(alloc, Reason::StopRequested);
            }
        }
        if workload.removing && !left {
            self.outcome.plan.remove.push(workload.key.clone());
        }
    }

    /// Returns whether an exclusive allocation on an unreachable node may still hold its lease. If its record were
    /// dropped earlier, it could run alongside a replica of a new workload with the same name.
    fn lives_on(&mut self, alloc: &Alloc) -> bool {
        let is_exclusive = self.state.release(&alloc.key, alloc.release).is_some_and(|r| r.spec.placement.exclusive);
        let lives = is_exclusive && !self.findings.fenced.contains(&alloc.node);
        self.wide |= lives; // Fencing a node does not change the state, so it would not invalidate the cache.
        lives
    }

    /// Drops the records of ended allocations, except for the newest few of each slot.
    fn forget(&mut self, workload: &Workload) {
        let mut ended: BTreeMap<u32, Vec<AllocId>> = BTreeMap::new();
        for alloc in self.state.allocs_of(&workload.key).filter(|a| a.has_ended()) {
            ended.entry(alloc.index).or_default().push(alloc.id);
        }
        for (index, oldest_first) in ended {
            let kept = if index < workload.copies || index == RELEASE_SLOT { ENDED_KEPT } else { 0 };
            self.outcome.plan.forget.extend(oldest_first.iter().rev().skip(kept));
        }
    }

    /// Advances drains, and automatic rebalancing if it is enabled.
    fn nodes(&mut self) {
        let drain::Outcome { migrate, stop, commands, wake_at } = drain::decide(self.state, self.now);
        self.outcome.plan.migrate.extend(migrate);
        // The first reason given is kept, so put the drain's stops before all others.
        let (state, others) = (self.state, std::mem::take(&mut self.outcome.plan.stop));
        for (id, reason) in stop {
            if let Some(alloc) = state.allocs.get(&id) {
                self.stop(alloc, reason);
            }
        }
        self.outcome.plan.stop.extend(others);
        self.outcome.commands.extend(commands);
        self.outcome.commands.extend(drain::by_itself(self.state, self.now));
        if let Some(at) = wake_at {
            self.wake(at);
        }
    }

    /// Stops the allocations that `workload` preempts. Returns `false` if no capacity will be freed.
    fn displace(&mut self, room: Room, workload: &Workload) -> bool {
        let victims = match room {
            Room::None => return false,
            Room::Coming => return true,
            Room::Displace(victims) => victims,
        };
        let reason = Reason::Preempted { by: workload.key.to_string() };
        for victim in victims.iter().filter_map(|id| self.state.allocs.get(id)) {
            self.stop(victim, reason.clone());
        }
        true
    }

    fn is_full(&self) -> bool {
        self.outcome.plan.place.len() >= PLACEMENTS_MAX || self.changes() >= CHANGES_MAX
    }

    fn changes(&self) -> usize {
        let Plan { place, stop, forget, deployments, remove, adopt, drain, migrate } = &self.outcome.plan;
        place.len() + stop.len() + forget.len() + deployments.len() + remove.len() + adopt.len() + drain.len() + migrate.len()
    }

    /// Counts the changes, commands and prefetch requests produced so far.
    fn told(&self) -> usize {
        self.changes() + self.outcome.commands.len() + self.outcome.fetch.len()
    }

    fn wake(&mut self, at: Timestamp) {
        self.outcome.wake_at = Some(self.outcome.wake_at.map_or(at, |before| before.min(at)));
    }

    /// Stops an allocation. A routed one is stopped only after routers have acknowledged its removal or timed out.
    fn stop(&mut self, alloc: &Alloc, reason: Reason) {
        match alloc.draining_since {
            None if endpoints::is_routed(self.state, alloc, self.now) => self.outcome.plan.drain.push(alloc.id),
            Some(since)
                if !endpoints::is_released(self.state, alloc, self.now) && self.now < over_at(since, ROUTERS_MAX_WAIT, self.now) =>
            {
                self.wake(since + ROUTERS_MAX_WAIT);
            }
            _ => self.outcome.plan.stop.push((alloc.id, reason)),
        }
    }
}
