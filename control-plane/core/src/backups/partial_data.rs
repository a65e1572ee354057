//! Tracks the data that an incomplete restore leaves, the backups of that data, and those that are needed to finish it.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::{Timestamp, WorkloadKey};

use super::{START_TIMEOUT, incomplete_load, point_of};
use crate::future_timestamps::zero_if_future;
use crate::state::{BackupRow, BackupRun, RESTORE_ABANDONED_AFTER, RecoveryPoint, State};

pub(super) fn recent_incomplete_load(row: &BackupRow, now: Timestamp) -> Option<&Arc<BackupRun>> {
    let is_recent = |at: Timestamp| now.since(at) < RESTORE_ABANDONED_AFTER;
    incomplete_load(row, |_| true).filter(|run| run.ended_at.is_some_and(is_recent))
}

/// Returns the time of a suspect backup that a restored cluster state did not know, unless that has been resolved.
pub fn found_incomplete_restore(row: &BackupRow, now: Timestamp) -> Option<Timestamp> {
    (row.partial_at).filter(|at| now.since(*at) < RESTORE_ABANDONED_AFTER)
}

/// Returns whether a restore of this workload is incomplete.
pub fn has_incomplete_restore(state: &State, key: &WorkloadKey, now: Timestamp) -> bool {
    state.planned_restore(key, now).is_some()
        || (state.backups.get(key)).is_some_and(|row| is_partly_loaded(row, now))
}

fn is_partly_loaded(row: &BackupRow, now: Timestamp) -> bool {
    incomplete_load(row, |_| true).is_some() || found_incomplete_restore(row, now).is_some()
}

/// Returns whether the workload's data may be the partial result of a restore. In a stack, the workloads that have been
/// restored no longer match the others, so this applies to all of them.
pub fn has_partial_data(state: &State, key: &WorkloadKey, row: &BackupRow, now: Timestamp) -> bool {
    let is_mixed = |key| (state.planned_restore(key, now)).is_some_and(|plan| plan.is_mixed);
    let mut stack = state.workloads_in(&key.project, &key.environment);
    is_mixed(key) || stack.any(|workload| is_mixed(&workload.key)) || is_partly_loaded(row, now)
}

/// Returns until when a first backup waits for a stack restore in its environment. The backup would be suspect, and
/// could hold up the remaining steps.
pub(super) fn stack_restore_until(state: &State, key: &WorkloadKey, now: Timestamp) -> Timestamp {
    let stack = state.workloads_in(&key.project, &key.environment);
    let plans = stack.filter_map(|workload| state.planned_restore(&workload.key, now));
    let ends = (plans.filter(|plan| plan.is_mixed))
        .map(|plan| zero_if_future(plan.planned_at, now) + START_TIMEOUT);
    ends.max().unwrap_or_default()
}

/// Records that the data was complete at `at`, which ends the restores that were incomplete before.
pub(crate) fn record_complete_data(row: &mut BackupRow, at: Timestamp) {
    row.complete_at = Some(at);
    row.partial_at = None;
    row.planned_restore.take_if(|plan| plan.planned_at <= at);
}

/// Takes the condition of the data from the newest backup, if a rescan has just found it. The restored cluster state
/// lacks the restores that broke off or were finished after it was saved.
pub(crate) fn follow_found_backup(row: &mut BackupRow, known_until: Option<Timestamp>) {
    let Some(newest) = (row.points.last()).filter(|point| Some(point.at) > known_until) else {
        return;
    };
    let at = newest.reported_at;
    if !row.is_suspect(newest) {
        record_complete_data(row, at);
    } else if row.restores().all(|restore| restore.at < at) {
        row.partial_at = Some(at);
    }
}

/// Marks the newest backup if it may have the partial result of a restore.
pub(crate) fn mark_suspect(state: &State, key: &WorkloadKey, row: &mut BackupRow, now: Timestamp) {
    if has_partial_data(state, key, row, now) {
        let newest = row.points.last().map(|point| point.snapshot.clone());
        row.suspect.extend(newest);
    }
    if !row.suspect.is_empty() {
        let listed: BTreeSet<&str> = row.points.iter().map(|point| point.original()).collect();
        row.suspect.retain(|id| listed.contains(id.as_str()));
    }
}

/// Returns the newest backup that is not suspect, if the one that a restore would select is.
pub fn last_sound_backup(row: &BackupRow) -> Option<&Arc<RecoveryPoint>> {
    let newest = row.current_points().next_back().or(row.points.last());
    newest.filter(|point| row.is_suspect(point))?;
    row.current_points().rfind(|point| !row.is_suspect(point))
}

/// Returns the IDs of the originals that an incomplete restore needs. Later backups may have its partial result, and must not
/// displace them.
pub(super) fn awaited_backups<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    now: Timestamp,
) -> impl Iterator<Item = &'a str> {
    let planned =
        (state.planned_restore(key, now)).and_then(|plan| row.known_point(&plan.snapshot));
    let loaded = recent_incomplete_load(row, now).and_then(|run| point_of(row, &run.task));
    let awaited = [planned, loaded, last_sound_backup(row)];
    awaited.into_iter().flatten().map(|point| point.original())
}
