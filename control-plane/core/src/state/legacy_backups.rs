//! How `apply` decides about backups below cluster version 9, and how the rows from then are converted. Older servers
//! replay the same log, so this must not change.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::backup::{Finding, Findings};
use optimus_common::{Name, Span, Timestamp};

use super::{
    BackupPhase, BackupRow, BackupTask, Epoch, EpochCause, FailedRead, Feature, RecoveryPoint,
    Rewind, State,
};

/// Number of in-place restores remembered per workload.
const REWINDS_MAX: usize = 50;

/// Returns what the message of a run shows. Some phrases count only at its start.
pub(crate) fn findings(message: &str) -> Findings {
    use Finding::{CorruptWal, NoDatabase, NoWalKey, WalGap};
    let counts = |(finding, offset): &(Finding, usize)| {
        *offset == 0 || ![NoDatabase, WalGap, NoWalKey, CorruptWal].contains(finding)
    };
    let found = Finding::in_message(message).filter(counts);
    found.map(|(finding, _)| finding).collect()
}

/// Stores the history of a row, once every server can read it.
pub(crate) fn upgrade(state: &State, row: &mut BackupRow) {
    if row.epochs.is_none() && state.supports(Feature::DataHistory) {
        row.epochs = Some(epochs(row));
        row.failed_reads = failed_reads(row);
        row.rewinds.clear();
    }
}

/// Derives the history of a row that does not store it.
pub(super) fn epochs(row: &BackupRow) -> Vec<Epoch> {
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

pub(super) fn failed_reads(row: &BackupRow) -> BTreeMap<String, FailedRead> {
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

/// Records that the workload has had the data of `point`, replayed to `until`, since `at`.
pub(crate) fn record_rewind(
    state: &State,
    row: &mut BackupRow,
    point: &RecoveryPoint,
    until: Timestamp,
    at: Timestamp,
) {
    // Recovery stops at the last commit, which may precede a backup that was reported after the request.
    let skipped = (row.points.iter().map(|later| later.at))
        .filter(|later| state.supports(Feature::FetchFirst) && point.at < *later);
    let to = skipped.fold(until, |to, later| to.min(later - Span(1)));
    row.rewinds.push(Rewind { to, at });
    row.rewinds
        .drain(..row.rewinds.len().saturating_sub(REWINDS_MAX));
}

pub(crate) fn import_rewinds(row: &mut BackupRow, rewinds: Vec<Rewind>) {
    row.rewinds.extend(rewinds);
    row.rewinds.sort_by_key(|rewind| rewind.at);
    row.rewinds.dedup();
    row.rewinds
        .drain(..row.rewinds.len().saturating_sub(REWINDS_MAX));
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
