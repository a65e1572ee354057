//! Finds the copies that can replace a backup whose destination is damaged.

use std::sync::Arc;

use optimus_common::WorkloadKey;

use super::planner::{Backup, Condition};
use super::{corruption, destination_of, node_for_repository, open_failures};
use crate::state::{BackupRow, PlannedRestore, RecoveryPoint, State};

/// Returns the same backup in the other destinations whose node is up.
pub fn copies<'a>(
    state: &'a State,
    row: &'a BackupRow,
    point: &'a RecoveryPoint,
) -> impl Iterator<Item = &'a Arc<RecoveryPoint>> {
    let is_same = |other: &RecoveryPoint| {
        other.original() == point.original() && other.snapshot != point.snapshot
    };
    (row.points.iter()).filter(move |other| is_same(other) && is_reachable(state, other))
}

/// Returns whether the node that reads a backup is up.
pub fn is_reachable(state: &State, point: &RecoveryPoint) -> bool {
    node_for_repository(state, point).is_ok_and(|node| state.is_node_up(node))
}

/// Returns the ID of an undamaged copy if the backup is damaged, and otherwise the backup's own.
fn intact_id<'a>(state: &'a State, key: &WorkloadKey, snapshot: &'a str) -> &'a str {
    let copy = state.backups.get(key).and_then(|row| {
        let is_damaged =
            |point| Backup::new(state, key, row, point).condition() != Condition::Sound;
        let point = (row.known_point(snapshot)).filter(|point| is_damaged(point))?;
        copies(state, row, point).find(|copy| !is_damaged(copy))
    });
    copy.map_or(snapshot, |copy| &copy.snapshot)
}

/// Returns why the copies in a secondary destination cannot be trusted.
pub fn damage_in(state: &State, key: &WorkloadKey, row: &BackupRow, to: &str) -> Option<String> {
    let mut failures = open_failures(state, key, row).into_iter();
    match failures.find(|run| destination_of(row, run) == Some(to)) {
        Some(run) => Some(run.message.clone()),
        None => corruption::find(state, key, row.newest_in(Some(to))?)
            .map(|_| corruption::SUMMARY.to_owned()),
    }
}

/// Returns the command that carries out one step of a stack restore.
pub fn planned_command(state: &State, key: &WorkloadKey, plan: &PlannedRestore) -> String {
    match plan.until {
        Some(until) => format!("optimus backup restore {key} --at {until}"),
        None => format!(
            "optimus backup restore {key} --backup {:.8}",
            intact_id(state, key, &plan.snapshot)
        ),
    }
}
