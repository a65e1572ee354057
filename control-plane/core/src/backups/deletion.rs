//! Manual deletion of backups: what the user would lose, and when the removal runs.
//!
//! Deleted backups are removed from each destination like expired ones. Their data is retained for a grace period and
//! is only freed by a later removal. Since no other removal may ever run in that repository, a second one is scheduled.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::{Span, Timestamp, WorkloadKey};

use super::destinations::can_forget_now;
use super::point_of;
use super::retention::{FORGET_INTERVAL, MAX_FORGET_PER_RUN};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    BackupPhase, BackupRow, BackupStep, BackupTask, DeletedBackup, RecoveryPoint, State,
};

/// Grace period for which unreferenced data stays in the repository.
pub const PRUNE_GRACE_PERIOD: Span = Span::secs(7 * 24 * 3600);
/// Extra delay before the second removal, to allow for clock skew between nodes.
const CLOCK_SKEW_MARGIN: Span = Span::secs(24 * 3600);

/// The backups that a user deletes.
#[derive(Debug, Clone, Default)]
pub struct Deletion {
    /// The IDs of the originals or, with `keeps_copies`, of the snapshots.
    pub ids: BTreeSet<String>,
    /// The same backups stay in the other destinations.
    pub keeps_copies: bool,
}

impl Deletion {
    pub fn includes(&self, point: &RecoveryPoint) -> bool {
        match self.keeps_copies {
            true => self.ids.contains(&point.snapshot),
            false => self.ids.contains(point.original()),
        }
    }

    pub fn step(&self) -> BackupStep {
        let snapshots = self.ids.iter().cloned().collect();
        match self.keeps_copies {
            true => BackupStep::DeleteSnapshots { snapshots },
            false => BackupStep::Delete { snapshots },
        }
    }
}

/// Returns the removal that is due in one reachable repository. The second removal is an automatic task, so it waits
/// while `outside_window` is set.
pub(super) fn due(
    state: &State,
    row: &BackupRow,
    now: Timestamp,
    outside_window: bool,
) -> Option<BackupTask> {
    if row.deleted.is_empty() || !row.is_idle() {
        return None;
    }
    // A failed removal is not retried immediately and does not block other destinations.
    let has_failed = |point: &RecoveryPoint| {
        row.runs.iter().any(|run| {
            matches!(&run.task, BackupTask::Forget { snapshots, .. } if !snapshots.is_empty())
                && run.phase != BackupPhase::Succeeded
                && now.since(zero_if_future(run.created_at, now)) < FORGET_INTERVAL
                && point_of(row, &run.task).is_some_and(|other| other.same_repository(point))
        })
    };
    let is_due = |deleted: &&DeletedBackup| {
        deleted.removed_at.is_none_or(|at| {
            !outside_window
                && zero_if_future(at, now) + PRUNE_GRACE_PERIOD + CLOCK_SKEW_MARGIN <= now
        })
    };
    let due = || row.deleted.iter().filter(is_due).map(|found| &found.point);
    let first = due().find(|point| !has_failed(point) && can_forget_now(state, point))?;
    let snapshots = (due().filter(|point| point.same_repository(first)))
        .map(|point| point.snapshot.clone())
        .take(MAX_FORGET_PER_RUN)
        .collect();
    Some(BackupTask::Forget {
        snapshots,
        secondary_destination: first.copy_destination().map(str::to_owned),
    })
}

/// Returns human-readable warnings about what deleting these backups would lose.
pub fn deletion_warnings(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    deletion: &Deletion,
) -> Vec<String> {
    if state.workload(key).is_none_or(|workload| workload.removing) {
        return vec![]; // Only the backups are left, and the user means to delete them.
    }
    let (deleted, remaining): (Vec<_>, Vec<_>) =
        (row.points.iter()).partition(|point| deletion.includes(point));
    if remaining.is_empty() && !deleted.is_empty() {
        return vec![format!("{key} cannot be restored until its next backup")];
    }
    let history = row.history();
    let wal_start = |points: &[&Arc<RecoveryPoint>]| {
        points
            .iter()
            .filter(|point| point.continuous && !history.is_abandoned(point, Timestamp::MAX))
            .map(|point| point.at)
            .min()
    };
    let mut warnings = vec![];
    match (wal_start(&deleted), wal_start(&remaining)) {
        (Some(_), None) => {
            warnings.push(format!(
                "no remaining backup is a base for the WAL: point-in-time recovery of {key} will be unavailable until its next backup"
            ));
        }
        (Some(from), Some(until)) if from < until => {
            warnings.push(format!(
                "the WAL starts at this backup: point-in-time recovery of {key} between {from} and {until} will no longer be possible"
            ));
        }
        _ => {}
    }
    let drilled = row.last_successful_drill.as_ref();
    if drilled.is_some_and(|drill| deleted.iter().any(|point| point.snapshot == drill.snapshot)) {
        warnings.push("this backup was used in the last restore test".to_owned());
    }
    warnings
}
