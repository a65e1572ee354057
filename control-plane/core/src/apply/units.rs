//! Takes the rest of a deploy along when one of its workloads is rolled back, because they were written for each other.

use super::*;
use crate::backups::is_held_by_backup;
use crate::deployments::restore::Kept;
use crate::deployments::rollback::{self, follower_reason};

/// The effect of a workload's rollback on its deploy. It is planned before the workload returns, and applied after that.
pub(super) struct Rest {
    key: WorkloadKey,
    release: u64,
    /// `None` below cluster version 9, which decides from the releases in `left`.
    plan: Option<rollback::Plan>,
    pub left: Vec<u64>,
}

impl Applier<'_> {
    pub(super) fn plan_rest(&self, workload: &Workload, release: u64, to: Option<u64>) -> Rest {
        Rest {
            key: workload.key.clone(),
            release,
            plan: (self.state.had(Feature::Changes))
                .then(|| rollback::plan_failure(self.state, workload, release, to)),
            left: vec![release],
        }
    }

    /// Rolls back the rest of a deploy, of which one workload's `release` will never start.
    pub(super) fn roll_back_without(&mut self, key: &WorkloadKey, release: u64) {
        if let Some(workload) = self.state.workload(key) {
            let rest = self.plan_rest(workload, release, None);
            self.roll_back_rest(rest, false);
        }
    }

    pub(super) fn roll_back_rest(&mut self, rest: Rest, is_abort: bool) {
        let Rest {
            key,
            release,
            plan,
            left,
        } = rest;
        let Some(plan) = plan else {
            return self.undo_units(&key, &left, is_abort);
        };
        let reason = follower_reason(&key, is_abort);
        let mut followers = std::collections::BTreeMap::new();
        for step in plan.others {
            let Some(workload) = self.prepare_step(&step, &reason) else {
                continue;
            };
            let follower = Follower {
                release: workload.release,
                left_alone: step.target.err(),
            };
            followers.insert(step.key.workload, follower);
            if let Ok(to) = step.target {
                self.follow_plan(workload, to, &reason, is_abort);
            }
        }
        // The workload itself goes further back, if its target is a deploy that another member never finished.
        if let Some((to, workload)) = plan.to.zip(self.state.workload(&key)) {
            self.follow_plan(Workload::clone(workload), to, &reason, is_abort);
        }
        let failed = (self.state.revisions_of(&key))
            .rfind(|(_, member)| self.state.are_equivalent(&key, member.after, release))
            .map(|(number, _)| number);
        if let Some(member) = failed.and_then(|number| self.state.member_mut(&key, number)) {
            member.followers = followers;
        }
    }

    /// Returns the workload of a step, after cancelling its part of the deploy if that is still held.
    pub(super) fn prepare_step(
        &mut self,
        step: &rollback::Step,
        reason: &Reason,
    ) -> Option<Workload> {
        let mut workload = Workload::clone(self.state.workload(&step.key)?);
        if step.cancels_held {
            self.drop_held(&mut workload, DeploymentPhase::Cancelled, reason.clone());
            self.put_workload(workload.clone());
        }
        Some(workload)
    }

    /// Aborts a rollout, and rolls back the rest of the deploy that it was delivering.
    pub(super) fn abort_with_unit(&mut self, row: &Deployment, workload: Workload, reason: Reason) {
        let delivers_unit = match self.state.had(Feature::Changes) {
            true => row.from_release.is_some() && row.trigger != DeploymentTrigger::Rollback,
            false => replay::units::delivers_unit(self.state, row),
        };
        let rest = self.plan_rest(&workload, row.release, row.from_release);
        self.abort_deployment(row, workload, reason, true);
        if delivers_unit {
            self.roll_back_rest(rest, true);
            self.start_pending_rollbacks();
        }
    }

    /// Returns the unit of a release, unless it was edited since its deploy.
    pub(super) fn membership(&self, key: &WorkloadKey, release: u64) -> Option<u64> {
        match self.state.had(Feature::Changes) {
            true => {
                (self.state.release_record(key, release))
                    .filter(|it| !it.is_edited)?
                    .unit
            }
            false => replay::units::membership(self.state, key, release),
        }
    }

    /// Like [`Self::follow_unit`], but also takes a rollback that is in progress further back.
    fn follow_plan(&mut self, mut workload: Workload, to: u64, reason: &Reason, is_abort: bool) {
        let returning = (self.running_deployment(&workload))
            .filter(|row| row.phase == DeploymentPhase::RollingBack);
        let Some(row) = returning else {
            return self.follow_unit(workload, to, reason, is_abort);
        };
        self.leave_releases_since(&workload, to);
        if let Some(to) = self.restore_release(&mut workload, to, Kept::LiveSettings) {
            let reason = row.reason.as_ref().unwrap_or(reason).clone();
            self.reverse_deployment(row.id, workload, to, reason);
        }
    }

    /// Cancels the rest of a held deploy, which would otherwise start without the stopped workload's new release.
    pub(super) fn cancel_held_with(&mut self, stopped: &WorkloadKey) {
        let held = match self.state.had(Feature::Changes) {
            true => (rollback::held_with(self.state, stopped).iter())
                .filter_map(|key| Some(Workload::clone(self.state.workload(key)?)))
                .collect(),
            false => replay::units::held_with(self.state, stopped),
        };
        for mut workload in held {
            let why = Some(format!(
                "{}, from the same deploy, was stopped",
                stopped.workload
            ));
            self.drop_held(
                &mut workload,
                DeploymentPhase::Cancelled,
                Reason::Aborted { why },
            );
            self.put_workload(workload);
        }
    }

    pub(super) fn follow_unit(
        &mut self,
        workload: Workload,
        to: u64,
        reason: &Reason,
        is_abort: bool,
    ) {
        match self.running_deployment(&workload) {
            Some(running) if running.phase == DeploymentPhase::RollingBack => {}
            Some(running) if running.from_release == Some(to) => {
                self.abort_deployment(&running, workload, reason.clone(), is_abort);
            }
            _ => {
                let pending = PendingRollback {
                    from: workload.release,
                    to,
                    reason: reason.clone(),
                };
                self.state
                    .pending_rollbacks
                    .insert(workload.key, Arc::new(pending));
            }
        }
    }

    /// Starts the pending rollbacks that no longer wait for a backup, or for a workload that lists them in `after`.
    pub(super) fn start_pending_rollbacks(&mut self) {
        loop {
            let mut pending = self.state.pending_rollbacks.keys();
            let Some(key) = pending
                .find(|key| {
                    !is_held_by_backup(self.state, key) && !self.has_dependent_rolling_back(key)
                })
                .cloned()
            else {
                return;
            };
            let Some(pending) = self.state.pending_rollbacks.remove(&key) else {
                return;
            };
            let unit_of = |release: u64| self.membership(&key, release);
            let unchanged = self.state.workload(&key).filter(|row| {
                let is_member =
                    unit_of(row.release).is_some_and(|unit| unit_of(pending.from) == Some(unit));
                !row.stopped
                    && (is_member || self.state.are_equivalent(&key, row.release, pending.from))
            });
            if let Some(workload) = unchanged.map(|row| Workload::clone(row)) {
                self.leave_releases_since(&workload, pending.to);
                self.undo_release(
                    workload,
                    pending.to,
                    Kept::LiveSettings,
                    pending.reason.clone(),
                );
            }
        }
    }

    fn has_dependent_rolling_back(&self, key: &WorkloadKey) -> bool {
        self.state
            .workloads_in(&key.project, &key.environment)
            .any(|other| {
                let newest = other
                    .deployment
                    .and_then(|id| self.state.deployments.get(&id));
                let is_returning = self.state.pending_rollbacks.contains_key(&other.key)
                    || newest.is_some_and(|row| row.phase == DeploymentPhase::RollingBack);
                let release = newest
                    .filter(|_| is_returning)
                    .and_then(|row| self.state.release(&other.key, row.release));
                release.is_some_and(|release| release.spec.update.after.contains(&key.workload))
            })
    }
}
