//! Counts the crashes of a watched release and starts its rollback. [`crate::deployments::watch`] has the rules.

use super::deployments::DeploymentParams;
use super::*;
use crate::deployments::lapses::has_lapsed;
use crate::deployments::restore::{Kept, restored};
use crate::deployments::rollback::{Symptom, earlier_baseline};
use crate::deployments::watch::{self, CRASH_LOOP_CRASHES};
use crate::state::{Departure, Watch};

impl Applier<'_> {
    /// Handles a replica's change of status from `old` to `new`.
    pub(super) fn watch_release(&mut self, old: Option<&AllocStatus>, new: &AllocStatus) {
        let Some(cause) =
            watch::new_crash(old, new).filter(|_| self.state.had(Feature::ReleaseWatch))
        else {
            return;
        };
        let Some(alloc) = self
            .state
            .allocs
            .get(&new.id)
            .filter(|a| a.run && !a.is_release_step())
            .cloned()
        else {
            return;
        };
        let Some(workload) = self.state.workload(&alloc.key).map(|w| Workload::clone(w)) else {
            return;
        };
        let watched = watch::watched_deployment(self.state, &workload, self.at).filter(|_| {
            self.state
                .are_equivalent(&alloc.key, alloc.release, workload.release)
        });
        let Some(id) = watched.map(|d| d.id) else {
            return;
        };
        for number in self.equivalents(&alloc.key, workload.release) {
            if let Some(record) = self.record_mut(&alloc.key, number) {
                record.has_crashed = true;
            }
        }
        let Some(row) = self.deployment_mut(id) else {
            return;
        };
        let crashes = row.crashes.entry(alloc.index).or_default();
        *crashes += 1;
        let crashes = *crashes;
        let deployment = row.clone();
        // A release must not pass its watch between two crashes. Among many replicas, a single crash says little.
        let is_looping = crashes >= CRASH_LOOP_CRASHES;
        let at = self.at;
        if (is_looping || deployment.crashes.len() * 2 >= workload.replicas as usize)
            && let Some(watch) = self
                .verdicts_mut(&alloc.key)
                .and_then(|row| row.watch.as_mut())
        {
            watch.reset_clock(at);
        }
        if !is_looping {
            return;
        }
        let reason = watch::crash_loop(crashes, cause);
        if let Some(exit) = &new.last_exit {
            self.move_baseline(&workload, Symptom::After(exit.ran_for));
        }
        let Some(previous) = watch::rollback_target(self.state, &deployment, self.at) else {
            return;
        };
        self.return_to_baseline(workload, previous, reason);
    }

    /// Moves the watch of a failing release past a baseline that a secret rotation replaced before it could fail too.
    pub(super) fn skip_rotated_baseline(&mut self, workload: &Workload) -> Option<()> {
        let key = &workload.key;
        let watch = self.state.verdicts.get(key)?.watch?;
        let baseline = watch.baseline?;
        if self.state.release(key, baseline)?.spec
            != self.state.release(key, workload.release)?.spec
        {
            return None;
        }
        if !has_lapsed(self.state, key) {
            return self.move_baseline(workload, Symptom::FailingRequests);
        }
        // This includes the time that it took to confirm the lapse.
        let newest = self.state.deployments.get(&workload.deployment?)?;
        self.move_baseline(workload, Symptom::After(self.at.since(newest.ended_at?)))
    }

    fn move_baseline(&mut self, workload: &Workload, symptom: Symptom) -> Option<()> {
        let failing = self.state.release(&workload.key, workload.release)?;
        let earlier = earlier_baseline(self.state, failing, symptom)?;
        self.verdicts_mut(&workload.key)?.watch.as_mut()?.baseline = Some(earlier);
        Some(())
    }

    /// Rolls back a watched release whose requests fail. Returns whether it did.
    pub(super) fn fail_watched(
        &mut self,
        deployment: &Deployment,
        workload: Workload,
        reason: Reason,
    ) -> bool {
        let applies = self.state.had(Feature::ErrorWatch)
            && matches!(reason, Reason::AnalysisFailed { .. })
            && watch::watched_deployment(self.state, &workload, self.at)
                .is_some_and(|d| d.id == deployment.id);
        let previous = match self.state.had(Feature::Verdicts) {
            true => watch::restorable_release(self.state, deployment, self.at),
            false => deployment.from_release,
        };
        let Some(previous) = previous.filter(|_| applies) else {
            return false;
        };
        self.return_to_baseline(workload, previous, reason);
        true
    }

    /// Rejects a watched release, and leaves it together with the releases that ran between it and its baseline.
    pub(super) fn return_to_baseline(&mut self, workload: Workload, baseline: u64, reason: Reason) {
        let key = workload.key.clone();
        let mut rest = self.plan_rest(&workload, workload.release, Some(baseline));
        rest.left = self.leave_releases_since(&workload, baseline);
        self.reject(&key, workload.release, &reason);
        self.undo_release(workload, baseline, Kept::LiveSettings, reason);
        self.roll_back_rest(rest, false);
        self.start_pending_rollbacks();
    }

    /// Records that an automatic rollback leaves the releases that ran after `baseline`, and returns them.
    pub(super) fn leave_releases_since(&mut self, workload: &Workload, baseline: u64) -> Vec<u64> {
        let key = &workload.key;
        let row = self.state.verdicts_of(key);
        let since = row.releases.get(&baseline).and_then(|record| record.ran_at);
        let between = row.releases.iter().filter(|(_, record)| {
            since.is_some() && record.ran_at > since && record.left.is_none()
        });
        let mut left: Vec<u64> = between.map(|(number, _)| *number).collect();
        left.push(workload.release);
        for &number in &left {
            if let Some(record) = self.record_mut(key, number) {
                record.left = Some(Departure::Automatic);
            }
        }
        left
    }

    /// Rolls back a release whose own deployment has succeeded.
    pub(super) fn undo_release(
        &mut self,
        mut workload: Workload,
        previous: u64,
        kept: Kept,
        reason: Reason,
    ) -> Option<()> {
        let newest = self.state.deployments.get(&workload.deployment?)?.clone();
        let previous = self.restore_release(&mut workload, previous, kept)?;
        let mut id = newest.id;
        // The newest deployment may be the record of another release's failure, which must stay.
        if newest.release != workload.release {
            id =
                optimus_common::DeploymentId(uuid::Uuid::from_u128(id.0.as_u128().wrapping_add(1)));
            let params = DeploymentParams {
                id,
                release: workload.release,
                from: Some(previous),
                from_copies: workload.replicas,
                trigger: DeploymentTrigger::Restart,
                change: None,
            };
            let row = self.new_deployment(&workload, params, DeploymentPhase::Succeeded);
            self.state.insert_deployment(Deployment {
                trigger: DeploymentTrigger::Deploy,
                prepared: true,
                ..row
            });
            workload.deployment = Some(id);
        }
        self.reverse_deployment(id, workload, previous, reason)
    }

    /// Makes a deployment roll back to `previous`, which becomes the stable release again.
    pub(super) fn reverse_deployment(
        &mut self,
        id: optimus_common::DeploymentId,
        mut workload: Workload,
        previous: u64,
        reason: Reason,
    ) -> Option<()> {
        let key = workload.key.clone();
        let at = self.at;
        let row = self.deployment_mut(id)?;
        row.ended_at = None;
        row.crashes.clear();
        row.from_release = Some(previous);
        let deployment = row.clone();
        let is_job = self.state.job(&key).is_some();
        // A workload that only follows its deploy has not failed, so the release that returns can still be rolled back.
        let state = &*self.state;
        let is_proven = |row: &Release| {
            let record = state.release_record(&key, row.number);
            row.number != workload.release && record.is_some_and(|record| record.is_working())
        };
        let baseline = matches!(reason, Reason::Aborted { .. })
            .then(|| state.baseline_among(&key, previous, is_proven))
            .flatten();
        if let Some(row) = self.verdicts_mut(&key) {
            let record = row.releases.entry(previous).or_default();
            record.ran_at = Some(at);
            let needs_watch = !is_job && record.verdict == crate::state::Verdict::Unverified;
            row.watch = needs_watch.then(|| Watch::new(previous, baseline, at));
        }
        workload.stable = Some(previous);
        self.roll_back(&deployment, workload, previous, reason);
        Some(())
    }

    /// Returns the release that a rollback to `old` runs. That is a new one if it must keep settings of the current one.
    pub(super) fn restore_release(
        &mut self,
        workload: &mut Workload,
        old: u64,
        kept: Kept,
    ) -> Option<u64> {
        let key = workload.key.clone();
        let current = self.state.release(&key, workload.release)?;
        let stored = self.state.release(&key, old)?.clone();
        let release = restored(self.state, current, &stored, kept);
        // The next deploy merges with the file, so a value that is an override by now must stay one.
        let has_same_file =
            !self.state.had(Feature::FieldKinds) || release.file_spec() == stored.file_spec();
        if release.is_equivalent_to(&stored)
            && has_same_file
            && !self.has_replicas_with_old_password(&stored)
        {
            // A release that overtook a held one has the higher number, but must not run when it returns.
            if self.state.runs_count_from(&stored) < old {
                self.skip_deploy_run(&key, old);
            }
            return Some(old);
        }
        let number = workload.newest + 1;
        workload.newest = number;
        let release = Release {
            number,
            created_at: self.at,
            force_restart: false,
            ..release
        };
        self.state
            .releases
            .insert((key.clone(), number), Arc::new(release));
        self.copy_record(&key, old, number);
        self.record_mut(&key, number)?.restored_from = Some(old);
        if kept == Kept::Settings {
            // This code has never run with these settings.
            let record = self.record_mut(&key, number)?;
            record.verdict = crate::state::Verdict::Unverified;
            record.is_failing = false;
            record.served = None;
        }
        if self.state.job(&key).is_some() {
            let first = self.state.runs_count_from(&stored);
            self.record_mut(&key, number)?.runs_from = Some(first);
            self.skip_deploy_run(&key, number);
        }
        Some(number)
    }
}
