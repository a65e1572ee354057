//! Rolls back the workloads that one deploy built from one upload together, because they were written for each other.

use std::collections::BTreeSet;

use optimus_common::spec::Kind;

use super::*;
use crate::deployments::restore::Kept;
use crate::state::{PendingRollback, RunPhase};

impl Applier<'_> {
    /// Records that the newest releases of `members` form a unit.
    pub(super) fn record_unit(&mut self, members: &[WorkloadKey]) {
        let index = self.index;
        for key in members.iter().filter(|_| members.len() > 1) {
            let newest = self.state.workload(key).map(|row| row.newest);
            if let Some(record) = newest.and_then(|newest| self.record_mut(key, newest)) {
                record.unit = Some(index);
            }
        }
    }

    /// Rolls back the other members of the units that `releases` of the workload `failed` belong to.
    pub(super) fn roll_back_units(&mut self, failed: &WorkloadKey, releases: &[u64]) {
        let unit_of = |release: &u64| self.state.release_record(failed, *release)?.unit;
        let units: BTreeSet<u64> = releases.iter().filter_map(unit_of).collect();
        if units.is_empty() {
            return;
        }
        let why = Some(format!(
            "{}, from the same deploy, was rolled back",
            failed.workload
        ));
        let reason = Reason::Aborted { why };
        let others = self
            .state
            .workloads_in(&failed.project, &failed.environment)
            .filter(|row| row.key != *failed);
        for row in others.cloned().collect::<Vec<_>>() {
            self.follow_unit(Workload::clone(&row), &units, &reason);
        }
    }

    fn follow_unit(&mut self, mut workload: Workload, units: &BTreeSet<u64>, reason: &Reason) {
        let key = workload.key.clone();
        let held = self.state.held_deployment(&workload).map(|row| row.release);
        if held.is_some_and(|held| self.is_in_units(&key, held, units)) {
            self.drop_held(&mut workload, DeploymentPhase::Cancelled, reason.clone());
            self.put_workload(workload.clone());
        }
        let Some(to) = self.release_before_units(&workload, units) else {
            return;
        };
        match self.running_deployment(&workload) {
            Some(running) if running.phase == DeploymentPhase::RollingBack => {}
            Some(running) if running.from_release == Some(to) => {
                self.roll_back(&running, workload, to, reason.clone());
            }
            _ => {
                let pending = PendingRollback {
                    from: workload.release,
                    to,
                    reason: reason.clone(),
                };
                self.state.pending_rollbacks.insert(key, Arc::new(pending));
            }
        }
    }

    fn is_in_units(&self, key: &WorkloadKey, release: u64, units: &BTreeSet<u64>) -> bool {
        let unit = self
            .state
            .release_record(key, release)
            .and_then(|record| record.unit);
        unit.is_some_and(|unit| units.contains(&unit))
    }

    /// Returns the release that a member ran before the units, or `None` if it is left alone.
    fn release_before_units(&self, workload: &Workload, units: &BTreeSet<u64>) -> Option<u64> {
        let key = &workload.key;
        let release = self.state.release(key, workload.release)?;
        // A job whose run failed stays, so that its failure can be seen and the run can be repeated.
        let has_failed_run =
            release.spec.kind == Kind::Job
                && self.state.runs_of(key).next_back().is_some_and(|run| {
                    run.release == release.number && run.phase == RunPhase::Failed
                });
        if workload.stopped
            || has_failed_run
            || !release.spec.update.auto_rollback
            || !self.is_in_units(key, release.number, units)
        {
            return None;
        }
        let members = self
            .state
            .deployments_of(key)
            .filter(|row| self.is_in_units(key, row.release, units));
        let mut replaced = members.filter_map(|row| row.from_release);
        let previous = replaced.find(|from| !self.is_in_units(key, *from, units))?;
        let is_rejected = self
            .state
            .release_record(key, previous)
            .is_some_and(|record| record.is_rejected());
        let can_return = self.state.release(key, previous).is_some()
            && self.state.enforced_host_owners(key, previous).is_empty();
        (can_return && !is_rejected).then_some(previous)
    }

    /// Starts the pending rollbacks that no longer wait for a workload that lists them in `after`.
    pub(super) fn start_pending_rollbacks(&mut self) {
        loop {
            let mut pending = self.state.pending_rollbacks.keys();
            let Some(key) = pending
                .find(|key| !self.has_dependent_rolling_back(key))
                .cloned()
            else {
                return;
            };
            let Some(pending) = self.state.pending_rollbacks.remove(&key) else {
                return;
            };
            let unchanged = self.state.workload(&key).filter(|row| {
                !row.stopped && self.state.are_equivalent(&key, row.release, pending.from)
            });
            if let Some(workload) = unchanged.map(|row| Workload::clone(row)) {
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
