//! Records the restores and moves that replace a workload's data, and the reads of its backups that fail.

use optimus_common::backup::{Finding, Findings};
use optimus_common::model::volumes::VolumeSource;

use super::*;
use crate::backups::{corruption, drift, point_of, read_only_pause};
use crate::state::{BackupPhase, BackupRow, BackupRun, BackupTask, Epoch, EpochCause, FailedRead};

impl Applier<'_> {
    /// Records that the workload has had the data of an in-place restore since `at`.
    pub(super) fn record_restore(
        &self,
        key: &WorkloadKey,
        row: &mut BackupRow,
        task: &BackupTask,
        at: Timestamp,
    ) {
        let BackupTask::Restore {
            snapshot,
            paths,
            until,
            in_place: true,
            ..
        } = task
        else {
            return;
        };
        let point = (row.points.iter().find(|point| point.snapshot == *snapshot)).cloned();
        // A rehearsal does not change the history of the other cluster's backups.
        let Some(point) = point.filter(|_| read_only_pause(self.state, key).is_none()) else {
            return;
        };
        let until = until.filter(|_| point.continuous).unwrap_or(point.at);
        if row.epochs.is_none() {
            return super::replay::backups::record_rewind(self.state, row, &point, until, at);
        }
        let backup = match task.is_adoption() {
            true => until,
            false => point.reported_at,
        };
        let volumes = match is_injected("restore-abandons-all-volumes") {
            true => vec![],
            false => drift::replaced_volumes(&point, paths),
        };
        let cause = EpochCause::Restored { backup, until };
        row.begin_epoch(Epoch::new(at, volumes, cause));
    }

    /// Records where the data of a move comes from, once its volumes are assigned to the target.
    pub(super) fn record_move(&mut self, key: &VolumeKey, moved: &VolumeMove) {
        if !self.state.had(Feature::RetentionTerms) {
            return; // Each restore was recorded when it ended.
        }
        // A copy from a running node continues the same data, so even a backup from during the move is an ancestor.
        if moved.source == VolumeSource::Node && self.state.had(Feature::DataHistory) {
            return;
        }
        let mut adopted = moved.volumes.clone();
        for (owner, id) in moved.runs() {
            let Some(stored) = self.state.backups.get(owner).cloned() else {
                continue;
            };
            let run = (stored.runs.iter())
                .find(|run| run.id == *id && !run.has_found(Finding::NothingToAdopt));
            if let Some(task @ BackupTask::Restore { snapshot, .. }) = run.map(|run| &run.task) {
                let restored = drift::volumes_replaced_by(&stored, task);
                adopted.retain(|name| !restored.contains(name));
                let mut row = BackupRow::clone(&stored);
                self.record_restore(owner, &mut row, task, self.at);
                self.end_planned_restore(owner, &mut row, snapshot);
                self.state.backups.insert(owner.clone(), Arc::new(row));
            }
        }
        if adopted.is_empty() || !self.state.had(Feature::DataHistory) {
            return;
        }
        let rows: Vec<_> = (self.state.backups_beside(key))
            .filter(|(_, row)| adopted.iter().any(|name| row.has_backup_of(name)))
            .map(|(owner, row)| (owner.clone(), BackupRow::clone(row)))
            .collect();
        for (owner, mut row) in rows {
            super::replay::backups::upgrade(self.state, &mut row);
            row.begin_epoch(Epoch::new(self.at, adopted.clone(), EpochCause::Adopted));
            self.state.backups.insert(owner, Arc::new(row));
        }
    }
}

/// Records that the agent has been asked to put back the data that a restore has replaced.
pub(super) fn record_undo(row: &mut BackupRow, run: &BackupRun) {
    let until = run.created_at;
    let mut epochs = row.epochs.iter_mut().flatten();
    let restored = epochs
        .rfind(|epoch| epoch.began >= until && matches!(epoch.cause, EpochCause::Restored { .. }));
    if let Some(epoch) = restored {
        epoch.cause = EpochCause::Undone { until };
    }
}

/// Records whether a run that has ended in `phase` could read its backup.
pub(super) fn record_read(
    row: &mut BackupRow,
    run: &BackupRun,
    phase: BackupPhase,
    findings: &Findings,
) {
    let (Some(point), Some(_)) = (point_of(row, &run.task).cloned(), &row.epochs) else {
        return;
    };
    match (&run.task, phase) {
        (BackupTask::Restore { .. } | BackupTask::Drill { .. }, BackupPhase::Failed) => {
            let (run, findings) = (run.number, findings.clone());
            row.failed_reads
                .insert(point.snapshot.clone(), FailedRead { run, findings });
        }
        (BackupTask::Restore { .. } | BackupTask::Drill { .. }, BackupPhase::Succeeded) => {
            row.failed_reads.remove(&point.snapshot);
        }
        (BackupTask::Check { part, .. }, BackupPhase::Succeeded)
            if *part == corruption::ALL_DATA =>
        {
            for read in (row.points.iter()).filter(|other| other.same_repository(&point)) {
                row.failed_reads.remove(&read.snapshot);
            }
        }
        _ => {}
    }
    let points = &row.points;
    (row.failed_reads).retain(|id, _| points.iter().any(|point| point.snapshot == *id));
}
