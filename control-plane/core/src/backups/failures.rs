//! Finds the failed runs that are still open, and the backups that are needed to finish a restore.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::{Timestamp, WorkloadKey};

use super::{incomplete_load, point_of, policy};
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupTask, RESTORE_ABANDONED_AFTER, RecoveryPoint, State,
};

/// What a run proves. Only a later run with the same subject ends a failure.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Subject<'a> {
    Backup,
    Drill,
    Check(Option<&'a String>),
}

/// Returns the failed backups, drills and checks that have not succeeded since, newest first. A cancelled run proves
/// nothing, and a removed destination no longer counts.
pub fn open_failures<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
) -> Vec<&'a Arc<BackupRun>> {
    let is_in_use = |to: &String| {
        policy(state, key).is_some_and(|(_, policy)| policy.secondary_destinations.contains(to))
    };
    let subject = |run: &'a BackupRun| match &run.task {
        BackupTask::Backup => Some(Subject::Backup),
        BackupTask::Drill { .. } => Some(Subject::Drill),
        BackupTask::Check {
            secondary_destination: to,
            ..
        } if to.as_ref().is_none_or(is_in_use) => Some(Subject::Check(to.as_ref())),
        _ => None,
    };
    let mut seen = BTreeSet::new();
    (row.runs.iter().rev())
        .filter(|run| matches!(run.phase, BackupPhase::Succeeded | BackupPhase::Failed))
        .filter(|run| subject(run).is_some_and(|subject| seen.insert(subject)))
        .filter(|run| run.phase == BackupPhase::Failed)
        .collect()
}

/// Returns the newest open failure of a kind of task.
pub(crate) fn open_failure<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    is_kind: impl Fn(&BackupTask) -> bool,
) -> Option<&'a Arc<BackupRun>> {
    let mut failures = open_failures(state, key, row).into_iter();
    failures.find(|run| is_kind(&run.task))
}

fn recent_incomplete_load(row: &BackupRow, now: Timestamp) -> Option<&Arc<BackupRun>> {
    let is_recent = |at: Timestamp| now.since(at) < RESTORE_ABANDONED_AFTER;
    incomplete_load(row, |_| true).filter(|run| run.ended_at.is_some_and(is_recent))
}

/// Returns the numbers of the runs that must stay in the history, because they are the only record of a problem.
pub(crate) fn open_run_numbers(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Vec<u64> {
    let failures = open_failures(state, key, row).into_iter();
    let open = failures.chain(recent_incomplete_load(row, now));
    open.map(|run| run.number).collect()
}

/// Returns the backups that an incomplete restore needs. Later backups may have its partial result, and must not
/// displace them.
pub(super) fn awaited_backups<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    now: Timestamp,
) -> impl Iterator<Item = &'a Arc<RecoveryPoint>> {
    let planned =
        (state.planned_restore(key, now)).and_then(|plan| row.known_point(&plan.snapshot));
    let loaded = recent_incomplete_load(row, now).and_then(|run| point_of(row, &run.task));
    planned.into_iter().chain(loaded)
}
