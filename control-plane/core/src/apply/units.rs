//! Rolls back the workloads that one deploy built from one upload together, because they were written for each other.

use std::collections::BTreeSet;

use super::*;
use crate::backups::is_held_by_backup;
use crate::deployments::restore::Kept;
use crate::deployments::unit::{self, Initiator};
use crate::deployments::unit_report::follower_reason;
use crate::state::PendingRollback;

impl Applier<'_> {
    /// Records that the newest releases of `members` form a unit, or rejoin that of the `unchanged` workloads.
    pub(super) fn record_unit(&mut self, members: &[WorkloadKey], unchanged: &[WorkloadKey]) {
        let index = unit::repeated(self.state, members, unchanged).unwrap_or(self.index);
        for key in members {
            let newest = self.state.workload(key).map(|row| row.newest);
            if let Some(record) = newest.and_then(|newest| self.record_mut(key, newest)) {
                record.unit = Some(index);
            }
        }
    }

    /// Rolls back the other members of the units that `releases` of the workload `failed` belong to.
    pub(super) fn roll_back_units(&mut self, failed: &WorkloadKey, releases: &[u64]) {
        self.undo_units(failed, releases, false);
    }

    /// Aborts a rollout, and rolls back the rest of the deploy that it was delivering.
    pub(super) fn abort_with_unit(
        &mut self,
        deployment: &Deployment,
        workload: Workload,
        reason: Reason,
    ) {
        let delivers_unit = unit::delivers_unit(self.state, deployment);
        self.abort_deployment(deployment, workload, reason, true);
        if delivers_unit {
            self.undo_units(&deployment.key, &[deployment.release], true);
            self.start_pending_rollbacks();
        }
    }

    fn undo_units(&mut self, failed: &WorkloadKey, releases: &[u64], is_abort: bool) {
        let unit_of = |release: &u64| self.state.release_record(failed, *release)?.unit;
        let units: BTreeSet<u64> = releases.iter().filter_map(unit_of).collect();
        let mut all_units = units.clone();
        if let Some(row) = self.state.workload(failed) {
            all_units.extend(unit::superseded_units(
                self.state,
                failed,
                releases,
                row.release,
            ));
        }
        if all_units.is_empty() {
            return;
        }
        let unfinished =
            unit::unfinished_units(self.state, failed, None, &units, Initiator::Failure);
        all_units.extend(&unfinished);
        self.extend_rollback(failed, &(&unfinished - &units));
        let reason = follower_reason(failed, is_abort);
        let members = unit::followers(self.state, failed, &units, &all_units, Initiator::Failure);
        let members: Vec<_> = members
            .iter()
            .map(|member| (Workload::clone(member.workload), member.target))
            .collect();
        for (mut workload, target) in members {
            self.cancel_held_member(&mut workload, &all_units, &reason);
            if let Ok(to) = target {
                self.follow_unit(workload, to, &reason, is_abort);
            }
        }
    }

    /// Takes a rollback further back, if it restores a deploy that another member never finished.
    fn extend_rollback(&mut self, key: &WorkloadKey, unfinished: &BTreeSet<u64>) -> Option<()> {
        let mut workload = Workload::clone(self.state.workload(key)?);
        let running = (self.running_deployment(&workload))
            .filter(|row| row.phase == DeploymentPhase::RollingBack)?;
        let reason = running.reason.clone()?;
        let to = unit::target(self.state, &workload, unfinished, Initiator::Failure).ok()?;
        self.leave_releases_since(&workload, to);
        let to = self.restore_release(&mut workload, to, Kept::LiveSettings)?;
        self.reverse_deployment(running.id, workload, to, reason)
    }

    /// Cancels a member that still waits for its build or an approval.
    pub(super) fn cancel_held_member(
        &mut self,
        workload: &mut Workload,
        units: &BTreeSet<u64>,
        reason: &Reason,
    ) {
        let held = self.state.held_deployment(workload).map(|row| row.release);
        if held.is_some_and(|held| unit::is_in(self.state, &workload.key, held, units)) {
            self.drop_held(workload, DeploymentPhase::Cancelled, reason.clone());
            self.put_workload(workload.clone());
        }
    }

    /// Cancels the rest of a held deploy, which would otherwise start without the stopped workload's new release.
    pub(super) fn cancel_held_with(&mut self, stopped: &WorkloadKey) {
        for mut workload in unit::held_with(self.state, stopped) {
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

    fn follow_unit(&mut self, workload: Workload, to: u64, reason: &Reason, is_abort: bool) {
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
            let unit_of = |release: u64| unit::membership(self.state, &key, release);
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
