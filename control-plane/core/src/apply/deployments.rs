//! Applies the steps of a deployment's lifecycle. [`crate::deployments`] describes the phases.
//!
//! - The state machine does not evaluate cron expressions, so it holds every deployment to which a rule could apply. The leader
//!   then admits the deployment or records why it is held.
//! - The environment sets the approval timeout, which counts from the end of the last freeze. A deployment that times out is
//!   cancelled. It has not failed, and nothing is rolled back.

use optimus_common::DeploymentId;
use optimus_common::spec::Strategy;
use optimus_common::spec::overrides::Cause;

use super::*;
use crate::deployments::restore::Kept;
use crate::deployments::{RELAPSES_MAX, needs_release_command, rollback, strategy_of};
use crate::future_timestamps::is_far_future;
use crate::state::{Departure, Pause};

/// Parameters of a new deployment.
pub(super) struct DeploymentParams {
    pub id: DeploymentId,
    pub release: u64,
    /// The release to roll back to.
    pub from: Option<u64>,
    /// The replica count before the deployment.
    pub from_copies: u32,
    pub trigger: DeploymentTrigger,
    /// The kind of change that the deployment belongs to, unless it is no user's request or has been recorded already.
    pub change: Option<ChangeKind>,
}

impl Applier<'_> {
    /// Builds a deployment row in `phase`. A plain scale has nothing to prepare and starts in `Placing`.
    pub(super) fn new_deployment(
        &self,
        workload: &Workload,
        params: DeploymentParams,
        phase: DeploymentPhase,
    ) -> Deployment {
        let DeploymentParams {
            id,
            release,
            from,
            from_copies,
            trigger,
            change: _,
        } = params;
        let from_release = from.filter(|&from| from != release);
        let row = self.state.release(&workload.key, release).cloned();
        let old = from_release
            .and_then(|from| self.state.release(&workload.key, from))
            .map(|r| r.spec.clone());
        // A retry after promotion continues from there, because no complete old set is left to keep.
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        let resumed = newest.filter(|d| {
            trigger == DeploymentTrigger::Retry
                && d.phase == DeploymentPhase::Failed
                && workload.release == release
                && !d.keeps_old()
        });
        let strategy = match (&row, trigger) {
            (Some(row), DeploymentTrigger::Deploy | DeploymentTrigger::Retry)
                if resumed.is_none() =>
            {
                strategy_of(old.as_deref(), &row.spec, row.force_restart)
            }
            _ => Strategy::Rolling,
        };
        // Replicas of the release exist only if its release command has succeeded.
        let has_replicas = || {
            self.state
                .allocs_of(&workload.key)
                .any(|a| a.release == release && !a.is_release_step())
        };
        let awaits_release_command = row
            .as_ref()
            .is_some_and(|row| needs_release_command(workload, row, trigger))
            && !has_replicas();
        let scale = trigger == DeploymentTrigger::Scale && !awaits_release_command;
        let mut deployment = Deployment {
            id,
            key: workload.key.clone(),
            release,
            from_release,
            trigger,
            phase: if scale {
                DeploymentPhase::Placing
            } else {
                phase
            },
            created_at: self.at,
            ended_at: None,
            deadline: row.map_or(Span::secs(120), |r| r.spec.update.deadline),
            progress: 0,
            progress_at: self.at,
            reason: None,
            since: Some(self.at),
            strategy,
            step: 0,
            weight: (strategy != Strategy::Rolling).then_some(0),
            paused: None,
            promoted: false,
            aborted: false,
            from_replicas: from_release.map(|_| from_copies),
            relapses: 0,
            prepared: scale,
            prefetch_reason: None,
            release_step: None,
            approval: None,
            host_owners: vec![],
            triggered_by: self
                .deploying_run(&workload.key)
                .and_then(|run| run.requester())
                .or_else(|| self.actor.clone()),
            build: None,
            traffic: Default::default(),
            phase_history: vec![],
            crashes: Default::default(),
            rehearsal: None,
            backup: None,
            visit: None,
            replaces: Some(workload.release)
                .filter(|old| *old != release && self.state.had(Feature::Overrides)),
        };
        if self.records_phase_history() {
            deployment.record_phase(self.at);
        }
        deployment
    }

    pub(super) fn start_deployment(
        &mut self,
        workload: &mut Workload,
        mut params: DeploymentParams,
    ) {
        self.end_hold(workload);
        params.from_copies = self.wake_for_deployment(workload, params.release, params.from_copies);
        let id = params.id;
        let release = params.release;
        let trigger = params.trigger;
        let change = params.change;
        let paused = self.inherited_pause(workload, release, trigger);
        self.end_running(
            workload,
            DeploymentPhase::Superseded,
            Some(Reason::Superseded { by: release }),
        );
        self.record_replacement(workload, release);
        if trigger == DeploymentTrigger::Rollback {
            self.record_departure(&workload.key, workload.release, release, Departure::Manual);
        }
        self.set_resumes_on_deploy(&workload.key, false);
        let deployment = Deployment {
            paused,
            ..self.new_deployment(workload, params, DeploymentPhase::Preparing)
        };
        self.record_change(&deployment, change);
        self.state.insert_deployment(deployment);
        workload.release = release;
        workload.newest = workload.newest.max(release);
        workload.stopped = false;
        workload.updated_at = self.at;
        workload.revision = self.index;
        workload.deployment = Some(id);
        let detail = EventDetail::DeploymentStarted {
            trigger: trigger.to_string(),
            release,
        };
        self.event(
            EventKind::DeploymentStarted,
            &workload.key.to_string(),
            detail,
            None,
        );
        self.trim_history(&workload.key, release, workload.stable);
    }

    /// Returns the pause of the running deployment, if `release` would otherwise finish delivering its changes. Only a
    /// deploy or a rollback replaces those; a restart, a rotation or an edit builds on them.
    fn inherited_pause(
        &self,
        workload: &Workload,
        release: u64,
        trigger: DeploymentTrigger,
    ) -> Option<Pause> {
        let running = self.running_deployment(workload)?;
        let pause = running.paused.clone()?;
        let next = self.state.release(&workload.key, release)?;
        let paused = self.state.release(&workload.key, running.release)?;
        let is_edit = next.force_restart || next.spec == paused.spec || next.cause() != Cause::File;
        let inherits = self.state.had(Feature::Verdicts)
            && trigger != DeploymentTrigger::Rollback
            && is_edit
            && paused.has_same_code(next);
        inherits.then_some(Pause {
            since: self.at,
            ..pause
        })
    }

    pub(super) fn end_running(
        &mut self,
        workload: &Workload,
        phase: DeploymentPhase,
        reason: Option<Reason>,
    ) {
        if let Some(running) = self.running_deployment(workload) {
            self.end_deployment(running.id, phase, reason);
        }
    }

    fn records_phase_history(&self) -> bool {
        self.state.had(Feature::PhaseHistory)
    }

    pub(super) fn end_deployment(
        &mut self,
        id: DeploymentId,
        phase: DeploymentPhase,
        reason: Option<Reason>,
    ) {
        let at = self.at;
        let records_history = self.records_phase_history();
        let Some(row) = self.deployment_mut(id) else {
            return;
        };
        if row.is_overdue() {
            row.reason = None;
        }
        row.phase = phase;
        row.since = Some(at);
        row.paused = None;
        if phase.is_final() {
            row.ended_at = Some(at);
            row.weight = None;
        }
        if reason.is_some() {
            row.reason = reason.clone();
        }
        if records_history {
            row.record_phase(at);
        }
        let key = row.key.clone();
        let release = row.release;
        let subject = key.to_string();
        let row = row.clone();
        self.record_outcome(&row);
        self.bump_endpoints(&key);
        if !phase.is_forward() {
            self.event(
                EventKind::DeploymentEnded,
                &subject,
                EventDetail::DeploymentEnded { phase, release },
                reason,
            );
        }
    }

    pub(super) fn deployment_mut(&mut self, id: DeploymentId) -> Option<&mut Deployment> {
        self.state.deployments.get_mut(&id).map(Arc::make_mut)
    }

    /// Returns the releases of a workload that run, wait to run, or are the target of an automatic rollback.
    pub(super) fn releases_in_use(
        &self,
        key: &WorkloadKey,
        current: u64,
        stable: Option<u64>,
    ) -> Vec<u64> {
        let allocs = self.state.all_allocs_of(key).filter(|a| !a.has_ended());
        let mut used: Vec<u64> = allocs.map(|a| a.release).collect();
        used.push(current);
        used.extend(stable);
        let newest = self
            .state
            .workloads
            .get(key)
            .and_then(|w| w.deployment)
            .and_then(|id| self.state.deployments.get(&id));
        used.extend(newest.and_then(|d| d.from_release));
        used.extend(self.state.baseline_for(key, current));
        used.extend(
            self.state
                .verdicts
                .get(key)
                .and_then(|row| row.watch?.baseline),
        );
        used.extend(
            self.state
                .workloads
                .get(key)
                .and_then(|w| self.state.held_deployment(w))
                .map(|d| d.release),
        );
        used
    }

    pub(super) fn drop_release(&mut self, key: &WorkloadKey, number: u64) {
        self.state.releases.remove(&(key.clone(), number));
        if let Some(row) = self.state.verdicts.get_mut(key) {
            Arc::make_mut(row).releases.remove(&number);
        }
    }

    /// Drops old releases and deployments, except those in use.
    pub(super) fn trim_history(&mut self, key: &WorkloadKey, current: u64, stable: Option<u64>) {
        let mut used = self.releases_in_use(key, current, stable);
        used.extend(self.state.all_allocs_of(key).map(|a| a.release));
        used.extend(self.releases_of_changes(key, current));
        let numbers: Vec<u64> = self
            .state
            .releases
            .range((key.clone(), 0)..=(key.clone(), u64::MAX))
            .map(|((_, n), _)| *n)
            .collect();
        for &number in numbers.iter().rev().skip(RELEASES_KEPT) {
            if !used.contains(&number) {
                self.drop_release(key, number);
            }
        }
        let ended: Vec<_> = self
            .state
            .deployments_of(key)
            .filter(|d| d.phase.is_final())
            .map(|d| d.id)
            .collect();
        for &id in ended.iter().rev().skip(DEPLOYMENTS_KEPT) {
            self.state.remove_deployment(id);
        }
        self.trim_changes(key);
    }

    pub(super) fn deployment_step(&mut self, step: DeploymentStep) -> bool {
        let has_changed = self.apply_deployment_step(step);
        if has_changed {
            self.start_pending_rollbacks();
        }
        has_changed
    }

    fn apply_deployment_step(&mut self, step: DeploymentStep) -> bool {
        let id = match &step {
            DeploymentStep::Judge {
                key,
                release,
                finding,
            } => {
                return self.judge(key, *release, finding.clone()).is_some();
            }
            DeploymentStep::Rehearsed { id, report } => {
                return self.record_rehearsal(*id, Arc::clone(report));
            }
            DeploymentStep::BackUp { id } => return self.back_up_before(*id),
            DeploymentStep::Visited { id, visit } => {
                let unvisited = self.deployment_mut(*id).filter(|row| row.visit.is_none());
                return unvisited.map(|row| row.visit = Some(*visit)).is_some();
            }
            DeploymentStep::Hold { .. }
            | DeploymentStep::Admit { .. }
            | DeploymentStep::Expire { .. }
            | DeploymentStep::Build { .. } => {
                return self.held_step(step);
            }
            DeploymentStep::Progress { id, .. }
            | DeploymentStep::Succeed { id }
            | DeploymentStep::Fail { id, .. }
            | DeploymentStep::RolledBack { id }
            | DeploymentStep::EnterPhase { id, .. }
            | DeploymentStep::AwaitPrefetch { id, .. }
            | DeploymentStep::Promote { id } => *id,
        };
        let Some(deployment) = self.state.deployments.get(&id).cloned() else {
            return false;
        };
        let Some(workload) = self
            .state
            .workloads
            .get(&deployment.key)
            .map(|w| Workload::clone(w))
        else {
            return false;
        };
        if deployment.phase == DeploymentPhase::Succeeded
            && let DeploymentStep::Fail { reason, .. } = step
        {
            return self.fail_watched(&deployment, workload, reason);
        }
        if deployment.phase.is_final() || workload.deployment != Some(id) {
            return false;
        }
        let at = self.at;
        match step {
            DeploymentStep::Hold { .. }
            | DeploymentStep::Admit { .. }
            | DeploymentStep::Expire { .. }
            | DeploymentStep::Build { .. }
            | DeploymentStep::Rehearsed { .. }
            | DeploymentStep::BackUp { .. }
            | DeploymentStep::Visited { .. }
            | DeploymentStep::Judge { .. } => {
                return false;
            }
            DeploymentStep::AwaitPrefetch { reason, .. } => {
                if deployment.prepared {
                    return false;
                }
                if deployment.prefetch_reason.as_ref() == Some(&reason) {
                    return self.extend_deadlines_for_pull(&deployment.key, deployment.release);
                }
                let Some(row) = self.deployment_mut(id) else {
                    return false;
                };
                row.prefetch_reason = Some(reason);
            }
            DeploymentStep::Progress { ready, .. } => {
                // If a clock far ahead set the deadline, restart it from now.
                if ready <= deployment.progress && !is_far_future(deployment.progress_at, at) {
                    return false;
                }
                let Some(row) = self.deployment_mut(id) else {
                    return false;
                };
                row.progress = row.progress.max(ready);
                if row.is_overdue() {
                    row.reason = None;
                }
                row.progress_at = at;
            }
            DeploymentStep::EnterPhase {
                from,
                to,
                step,
                weight,
                excused,
                ..
            } => {
                if deployment.phase != from
                    || !to.is_forward()
                    || (to == from && step == deployment.step && weight == deployment.weight)
                {
                    return false;
                }
                self.enter_phase(&deployment, to, step, weight, excused);
            }
            DeploymentStep::Promote { .. } => {
                if deployment.promoted || !deployment.phase.is_forward() {
                    return false;
                }
                self.promote(&deployment);
            }
            DeploymentStep::Succeed { .. } => {
                // The deployments that have waited for a slow start get their whole deadline.
                if rollback::may_be_migrating(self.state, &deployment) {
                    self.extend_deadlines_for_pull(&deployment.key, deployment.release);
                }
                self.watch_succeeded(&deployment, &workload);
                self.put_workload(Workload {
                    stable: Some(deployment.release),
                    updated_at: at,
                    revision: self.index,
                    ..workload
                });
                self.end_deployment(id, DeploymentPhase::Succeeded, None);
                self.stop_dropped();
            }
            DeploymentStep::Fail { reason, .. } => {
                if matches!(reason, Reason::DeadlinePassed { .. })
                    && rollback::may_be_migrating(self.state, &deployment)
                {
                    let Some(row) = self.deployment_mut(id).filter(|row| !row.is_overdue()) else {
                        return false;
                    };
                    row.reason = Some(reason);
                    return true;
                }
                // During a rollback only the rollback's own deadline counts, because the plan that started it may be
                // proposed twice.
                if deployment.phase == DeploymentPhase::RollingBack
                    && at < deployment.progress_at + deployment.deadline
                {
                    return false;
                }
                self.fail(&deployment, workload, reason);
            }
            DeploymentStep::RolledBack { .. } => {
                if deployment.phase != DeploymentPhase::RollingBack {
                    return false;
                }
                // The crashes before the rollback belong to the release that was left.
                if let Some(row) = self.deployment_mut(id) {
                    row.crashes.clear();
                }
                // Keep the original failure reason.
                let phase = if deployment.aborted {
                    DeploymentPhase::Cancelled
                } else {
                    DeploymentPhase::RolledBack
                };
                self.end_deployment(id, phase, deployment.reason.clone());
            }
        }
        true
    }

    fn enter_phase(
        &mut self,
        old: &Deployment,
        to: DeploymentPhase,
        step: u32,
        weight: Option<u32>,
        excused: bool,
    ) {
        let at = self.at;
        let records_history = self.records_phase_history();
        let Some(row) = self.deployment_mut(old.id) else {
            return;
        };
        // The next canary step enters `Shifting` again, which is not a relapse.
        let is_relapse = to <= DeploymentPhase::Health
            && matches!(
                old.phase,
                DeploymentPhase::Shifting | DeploymentPhase::Baking | DeploymentPhase::Promoting
            );
        // Time spent waiting does not count against the deadline of the following phase.
        let resets_deadline = to > DeploymentPhase::Health
            || old.phase == DeploymentPhase::Preparing
            || step != old.step
            || is_relapse;
        row.phase = to;
        row.since = Some(at);
        if step != row.step || weight != row.weight {
            row.finish_traffic_sample(); // Only traffic from the same period and weight is comparable.
        }
        row.weight = weight;
        row.step = step;
        row.prepared = true;
        row.prefetch_reason = None;
        row.relapses += u32::from(is_relapse && !excused);
        if resets_deadline && row.relapses <= RELAPSES_MAX {
            row.progress_at = at;
        }
        if records_history {
            row.record_phase(at);
        }
        let subject = row.key.to_string();
        let release = row.release;
        if weight != old.weight {
            self.bump_endpoints(&old.key);
        }
        if weight != old.weight
            && let Some(weight) = weight
        {
            self.event(
                EventKind::DeploymentShifted,
                &subject,
                EventDetail::DeploymentShifted { release, weight },
                None,
            );
        }
    }

    fn promote(&mut self, old: &Deployment) {
        let at = self.at;
        let records_history = self.records_phase_history();
        let Some(row) = self.deployment_mut(old.id) else {
            return;
        };
        row.promoted = true;
        row.progress_at = at;
        if row.strategy == Strategy::Canary || row.weight == Some(100) {
            row.phase = DeploymentPhase::Promoting;
            row.since = Some(at);
            row.step = if row.strategy == Strategy::BlueGreen {
                1
            } else {
                row.step
            };
        }
        row.weight = row.weight.filter(|_| row.strategy == Strategy::BlueGreen);
        if records_history {
            row.record_phase(at);
        }
        let subject = row.key.to_string();
        let release = row.release;
        self.bump_endpoints(&old.key);
        self.event(
            EventKind::DeploymentPromoted,
            &subject,
            EventDetail::DeploymentPromoted(release),
            None,
        );
    }

    /// Fails a deployment. It rolls back if there is a different previous release and automatic rollback is enabled.
    fn fail(&mut self, deployment: &Deployment, workload: Workload, reason: Reason) {
        let key = &deployment.key;
        let id = deployment.id;
        let release = self.state.release(key, deployment.release).cloned();
        let previous = deployment
            .from_release
            .and_then(|n| self.state.release(key, n))
            .cloned();
        let auto = release.as_ref().is_none_or(|r| r.spec.update.auto_rollback);
        let is_new = previous.as_ref().is_none_or(|previous| {
            !self
                .state
                .are_equivalent(key, previous.number, deployment.release)
        });
        // The release command runs before the deployment is prepared. For the stable release it has passed before.
        let has_failed_command = self.state.had(Feature::Verdicts)
            && matches!(reason, Reason::ReleaseCommand { .. })
            && workload
                .stable
                .is_none_or(|stable| !self.state.are_equivalent(key, stable, deployment.release));
        if is_new
            && (deployment.prepared || has_failed_command)
            && deployment.phase.is_forward()
            && deployment.trigger != DeploymentTrigger::Scale
            && !self.state.tests_restored_data(deployment)
            && is_fault_of_release(&reason)
        {
            self.reject(key, deployment.release, &reason);
        }
        match previous {
            _ if deployment.phase == DeploymentPhase::RollingBack => {
                self.end_deployment(id, DeploymentPhase::Failed, Some(reason))
            }
            Some(previous) if release.is_some_and(|r| r.is_equivalent_to(&previous)) => {
                let reason = Reason::NoRollbackTarget {
                    release: previous.number,
                    last: Box::new(reason),
                };
                self.end_deployment(id, DeploymentPhase::Failed, Some(reason));
            }
            Some(previous)
                if auto && rollback::data_obstacle(self.state, key, previous.number).is_none() =>
            {
                let rest = self.plan_rest(&workload, deployment.release, Some(previous.number));
                self.roll_back(deployment, workload, previous.number, reason);
                self.roll_back_rest(rest, false);
            }
            _ => self.end_deployment(id, DeploymentPhase::Failed, Some(reason)),
        }
    }

    /// Starts a rollback as a phase of the same deployment. It uses no canary and keeps the old replicas that still
    /// run.
    pub(super) fn roll_back(
        &mut self,
        deployment: &Deployment,
        mut workload: Workload,
        previous: u64,
        reason: Reason,
    ) {
        let key = &deployment.key;
        let restored = self
            .restore_release(&mut workload, previous, Kept::Protection)
            .unwrap_or(previous);
        if restored != previous {
            workload.stable = workload.stable.map(|_| restored);
            if let Some(row) = self.deployment_mut(deployment.id) {
                row.from_release = Some(restored);
            }
            let watch = self.verdicts_mut(key).and_then(|row| row.watch.as_mut());
            if let Some(watch) = watch.filter(|watch| watch.release == previous) {
                watch.release = restored;
            }
        }
        let previous = restored;
        self.record_departure(key, workload.release, previous, Departure::Automatic);
        // Since the deployment ended, the autoscaler may have changed the count.
        let keeps_count = workload.autoscaling.is_some() && deployment.phase.is_final();
        let replicas = deployment
            .from_replicas
            .filter(|_| !keeps_count)
            .unwrap_or(workload.replicas);
        self.put_workload(Workload {
            release: previous,
            replicas,
            updated_at: self.at,
            revision: self.index,
            ..workload
        });
        let at = self.at;
        if let Some(row) = self.deployment_mut(deployment.id) {
            row.progress = 0;
            row.progress_at = at;
            row.weight = row.weight.map(|_| 0);
        }
        if deployment.phase != DeploymentPhase::RollingBack
            || deployment.reason.as_ref() != Some(&reason)
        {
            self.end_deployment(deployment.id, DeploymentPhase::RollingBack, Some(reason));
        }
        self.fail_outdated_runs(&key.project);
    }
}

/// Returns whether a failure says something about the release, and not only about what it waited for.
fn is_fault_of_release(reason: &Reason) -> bool {
    !matches!(
        reason.root_cause(),
        Reason::NoNodes
            | Reason::NoNodeFits { .. }
            | Reason::OverQuota { .. }
            | Reason::Missing { .. }
            | Reason::WaitsFor { .. }
    )
}
