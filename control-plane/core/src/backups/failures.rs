//! Finds the failed runs that are still open.

use std::collections::BTreeSet;
use std::mem::replace;
use std::sync::Arc;

use optimus_common::model::backups::BackupTask as TaskKind;
use optimus_common::{Timestamp, WorkloadKey};

use super::partial_data::recent_incomplete_load;
use super::{point_of, policy};
use crate::state::{BackupPhase, BackupRow, BackupRun, BackupTask, State, VerificationRecord};

/// Returns the secondary destination that a check has read, or that a drill has failed on.
pub fn destination_of<'a>(row: &'a BackupRow, run: &'a BackupRun) -> Option<&'a str> {
    match &run.task {
        BackupTask::Check {
            secondary_destination,
            ..
        } => secondary_destination.as_deref(),
        _ => match failed_drill(row, run) {
            Some(record) => record.secondary_destination.as_deref(),
            // Before cluster version 8, the destination was not recorded.
            None => point_of(row, &run.task)?.copy_destination(),
        },
    }
}

fn failed_drill<'a>(row: &'a BackupRow, run: &BackupRun) -> Option<&'a VerificationRecord> {
    let mut records = row.drilled.iter();
    records.find(|record| record.failed_run == Some(run.number))
}

/// Returns the failed backups, drills and checks that have not succeeded since in the same destination, newest first. A
/// cancelled run proves nothing, and a removed destination no longer counts.
pub fn open_failures<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
) -> Vec<&'a Arc<BackupRun>> {
    let copies = policy(state, key).map(|(_, policy)| &policy.secondary_destinations);
    let is_in_use = |to: &str| copies.is_some_and(|copies| copies.iter().any(|used| used == to));
    let (mut has_backup, mut has_drill, mut checked) = (false, false, BTreeSet::new());
    let mut is_last = |run: &'a BackupRun| match &run.task {
        BackupTask::Backup => !replace(&mut has_backup, true),
        BackupTask::Drill { .. } => {
            !replace(&mut has_drill, true) || failed_drill(row, run).is_some()
        }
        BackupTask::Check { .. } => checked.insert(destination_of(row, run)),
        _ => false,
    };
    (row.runs.iter().rev())
        .filter(|run| matches!(run.phase, BackupPhase::Succeeded | BackupPhase::Failed))
        .filter(|run| is_last(run) && run.phase == BackupPhase::Failed)
        .filter(|run| destination_of(row, run).is_none_or(is_in_use))
        .collect()
}

/// Returns the newest open failure of a kind of task.
pub fn open_failure<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    kind: TaskKind,
) -> Option<&'a Arc<BackupRun>> {
    let mut failures = open_failures(state, key, row).into_iter();
    failures.find(|run| run.task.kind() == kind)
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
