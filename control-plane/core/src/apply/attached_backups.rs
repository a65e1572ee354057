//! Records the repositories and backups that are attached from another cluster, or found by a rescan.

use optimus_common::spec::backup::destination::BackupDestination;

use super::*;
use crate::backups::replaces_data;
use crate::state::{
    AttachedBackups, AttachedRepository, BackupImport, BackupPhase, BackupRow, BackupRun,
    BackupTask, EpochCause, POINTS_MAX, REPOSITORIES_MAX, RecoveryPoint, RescanStep, Rewind,
    SecretScope, WrappedDataKey, inferred_history,
};

impl Applier<'_> {
    pub(super) fn attach_repository(
        &mut self,
        environment: SecretScope,
        repository: AttachedRepository,
        data_key: WrappedDataKey,
    ) -> ApplyResult {
        if let Err(refused) = self.ensure_data_key(&environment, data_key) {
            return refused;
        }
        // The proposer creates the environment's password first.
        let Some(key) = self.state.backup_keys.get_mut(&environment) else {
            return ApplyResult::Refused(CommandError::DataKeyChanged(environment));
        };
        let attached = &mut Arc::make_mut(key).attached;
        attached.retain(|old| !BackupDestination::is_same_repository(&old.to, &repository.to));
        if attached.len() >= REPOSITORIES_MAX {
            return too_many("attached destinations", REPOSITORIES_MAX as u64);
        }
        attached.push(repository);
        self.done()
    }

    /// Adds the unknown backups to the row. If they are the newest in their repository, the workload's own backups pause
    /// until it is restored. Returns `None` if all are known.
    pub(super) fn import_backups(
        &self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        import: BackupImport,
    ) -> Result<Option<()>, CommandError> {
        let BackupImport {
            to,
            mut points,
            rewinds,
            last_number,
            wal_until,
            suspect,
        } = import;
        let is_outdated = has_outdated_rehearsal(row, wal_until);
        points.retain(|point| is_outdated || row.known_point(&point.snapshot).is_none());
        let Some(newest) = points.iter().map(|point| point.at).max() else {
            return Ok(None);
        };
        points.retain(|point| row.known_point(&point.snapshot).is_none());
        let is_newer = |point: &Arc<RecoveryPoint>| {
            point.at >= newest && (row.is_attached(point) || point.is_in(&to))
        };
        let pauses = is_outdated || !row.points.iter().any(is_newer);
        if pauses {
            let is_needed =
                |run: &&Arc<BackupRun>| run.node.is_some() || run.trigger != Trigger::Schedule;
            if let Some(run) = row.live().find(is_needed) {
                return Err(CommandError::BackupInProgress {
                    key: key.clone(),
                    run: run.number,
                });
            }
            // A backup removes the snapshots of failed runs by their IDs, which the other cluster may have used too.
            row.runs.retain(|run| run.phase == BackupPhase::Succeeded);
            row.removed_volumes.clear();
            if let Some(epochs) = &mut row.epochs {
                epochs.retain(|epoch| epoch.cause != EpochCause::Removed);
            }
            // An incomplete stack restore has selected older backups.
            row.planned_restore = None;
        }
        let attached = row.attached.get_or_insert_with(|| AttachedBackups {
            destinations: Default::default(),
            newest,
            at: self.at,
            resumed_at: Some(self.at),
        });
        attached.destinations.insert(to);
        attached.newest = attached.newest.max(newest);
        if pauses {
            attached.at = self.at;
            attached.resumed_at = None;
        }
        row.suspect.extend(suspect);
        self.add_history(row, points, rewinds, last_number);
        Ok(Some(()))
    }

    fn add_history(
        &self,
        row: &mut BackupRow,
        points: Vec<RecoveryPoint>,
        rewinds: Vec<Rewind>,
        last_number: u64,
    ) {
        for mut point in points {
            point.reported_at = point.at.min(self.at);
            let order = |point: &RecoveryPoint| (point.reported_at, point.copy_of.is_none());
            let position = row
                .points
                .partition_point(|other| order(other) < order(&point));
            row.points.insert(position, Arc::new(point));
        }
        row.points
            .drain(..row.points.len().saturating_sub(POINTS_MAX));
        if row.epochs.is_none() {
            super::replay::backups::import_rewinds(row, rewinds);
        } else {
            for rewind in rewinds {
                if row.restores().all(|known| known != rewind) {
                    row.begin_epoch(inferred_history::infer_epoch(row, rewind));
                }
            }
        }
        row.newest = row.newest.max(last_number);
    }

    /// Applies a step of a rescan. The backups are the cluster's own, so nothing is paused.
    pub(super) fn rescan_step(&self, row: &mut BackupRow, step: RescanStep) -> Option<()> {
        match step {
            RescanStep::Found(mut found) => {
                found
                    .points
                    .retain(|point| row.known_point(&point.snapshot).is_none());
                // The archive has slightly earlier times for the restores that the state has recorded.
                found
                    .rewinds
                    .retain(|new| row.restores().all(|known| known.at < new.at));
                row.suspect.extend(found.suspect);
                let known_until = row.points.iter().map(|point| point.at).max();
                self.add_history(row, found.points, found.rewinds, found.last_number);
                crate::backups::follow_found_backup(row, known_until);
            }
            RescanStep::Attempted(attempt) => {
                let attempts = row.rescan.as_mut()?;
                attempts.retain(|earlier| earlier.repository != attempt.repository);
                attempts.push(attempt);
            }
            RescanStep::Finished => row.rescan = None,
            RescanStep::Missing { to, snapshots } => {
                let is_missing =
                    |point: &RecoveryPoint| point.is_in(&to) && snapshots.contains(&point.snapshot);
                row.points.retain(|point| !is_missing(point));
                row.deleted.retain(|deleted| !is_missing(&deleted.point));
                row.last_successful_drill
                    .take_if(|drill| snapshots.contains(&drill.snapshot));
            }
            RescanStep::ReplacementRead { to, error: None } => {
                row.unconfirmed.remove(&to)?;
            }
            RescanStep::ReplacementRead { to, error } => *row.unconfirmed.get_mut(&to)? = error,
        }
        Some(())
    }

    /// Resumes the backups of a workload once it has been restored, or a user has requested a backup of its current data.
    pub(super) fn resume_attached(&self, row: &mut BackupRow) {
        let Some(attached) = row.attached.as_mut() else {
            return;
        };
        let resumes = |run: &Arc<BackupRun>| {
            let is_restored = replaces_data(&run.task) && run.phase == BackupPhase::Succeeded;
            run.created_at >= attached.at && (is_restored || run.task == BackupTask::Backup)
        };
        if attached.resumed_at.is_none() && row.runs.iter().any(resumes) {
            attached.resumed_at = Some(self.at);
        }
    }
}

/// Returns whether a workload was restored from attached backups and never backed up, and its data is now gone or lacks
/// the other cluster's WAL. `wal_until` is the time of the newest WAL in the destination.
fn has_outdated_rehearsal(row: &BackupRow, wal_until: Option<Timestamp>) -> bool {
    let Some(attached) = row.attached.as_ref().filter(|_| !row.awaits_restore()) else {
        return false;
    };
    let has_own_backup =
        (row.points.iter()).any(|point| !row.is_attached(point) && point.reported_at > attached.at);
    let mut restores = row.runs.iter().rev().filter_map(|run| match &run.task {
        BackupTask::Restore { until, .. }
            if replaces_data(&run.task) && run.phase == BackupPhase::Succeeded =>
        {
            Some(*until)
        }
        _ => None,
    });
    let restored_until = restores.next().flatten();
    !has_own_backup && (!row.removed_volumes.is_empty() || wal_until > restored_until)
}
