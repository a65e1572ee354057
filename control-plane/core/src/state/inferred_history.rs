//! Reads the history of a backup row that was last written below cluster version 9, and so stores no epochs.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::Name;
use optimus_common::backup::Finding;

use super::{
    BackupPhase, BackupRow, BackupTask, Epoch, EpochCause, FailedRead, RecoveryPoint, Rewind,
};

/// Derives the history of a row that does not store it.
pub(crate) fn epochs(row: &BackupRow) -> Vec<Epoch> {
    let restores = row.rewinds.iter().map(|rewind| infer_epoch(row, *rewind));
    let removals = (row.removed_volumes.iter())
        .map(|(volume, at)| Epoch::new(*at, vec![volume.clone()], EpochCause::Removed));
    let undone = (row.runs.iter().filter(|run| run.undo.is_some())).map(|run| {
        let until = run.created_at;
        Epoch::new(until, vec![], EpochCause::Undone { until })
    });
    let mut epochs: Vec<Epoch> = removals.chain(restores).chain(undone).collect();
    epochs.sort_by_key(|epoch| epoch.began);
    epochs
}

/// A rewind has only the time of the restored data, by the clock of its node.
pub(crate) fn infer_epoch(row: &BackupRow, Rewind { to, at }: Rewind) -> Epoch {
    let source = (row.points.iter())
        .filter(|point| point.at <= to && point.reported_at <= at)
        .max_by_key(|point| point.at);
    let backup = match source {
        Some(point) if point.at == to => point.reported_at,
        _ => source.map_or(to, |point| point.reported_at.max(to)),
    };
    Epoch {
        is_inferred: true,
        ..Epoch::new(at, vec![], EpochCause::Restored { backup, until: to })
    }
}

pub(crate) fn failed_reads(row: &BackupRow) -> BTreeMap<String, FailedRead> {
    let mut reads = BTreeMap::new();
    for run in &row.runs {
        let (BackupTask::Restore { snapshot, .. } | BackupTask::Drill { snapshot }) = &run.task
        else {
            continue;
        };
        if run.phase == BackupPhase::Succeeded {
            reads.remove(snapshot);
        } else if run.phase == BackupPhase::Failed {
            let findings = Finding::of_result(&run.findings, &run.message);
            reads.insert(
                snapshot.clone(),
                FailedRead {
                    run: run.number,
                    findings,
                },
            );
        }
    }
    reads
}

pub(super) fn wal_base<'a>(
    row: &'a BackupRow,
    newest: &'a Arc<RecoveryPoint>,
) -> &'a Arc<RecoveryPoint> {
    let is_current = |point: &RecoveryPoint| {
        (row.rewinds.iter()).all(|rewind| point.at <= rewind.to || point.reported_at > rewind.at)
    };
    if !newest.continuous || is_current(newest) {
        return newest;
    }
    (row.points.iter())
        .rfind(|point| point.continuous && point.same_repository(newest) && is_current(point))
        .unwrap_or(newest)
}

/// Returns whether the current volumes have a base backup of their WAL.
pub(crate) fn has_base_backup(row: &BackupRow) -> bool {
    let covers = |point: &RecoveryPoint, volume: &Name| {
        let Some(&removed) = row.removed_volumes.get(volume) else {
            return true;
        };
        let since = (row.rewinds.iter()).fold(removed, |since, rewind| {
            match rewind.to <= since && since <= rewind.at {
                true => rewind.at,
                false => since,
            }
        });
        point.taken_at() > since || row.is_unrestored(point)
    };
    row.points.iter().any(|point| {
        point.continuous
            && row.is_selectable(point)
            && point.volumes.iter().all(|volume| covers(point, volume))
    })
}
