//! Selects the backup for a restore that names neither a backup nor a time.

use std::sync::Arc;

use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::databases;
use crate::state::{BackupRow, BackupRun, BackupTask, RecoveryPoint, State, Trigger};

/// A first backup within this time after a deploy has only what the workload wrote when it started.
const STARTUP_PERIOD: Span = Span::secs(5 * 60);

/// Both a removed volume and its replacement have backups, and the user could mean either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a volume was removed and created again, so the restore needs `--backup` or `--at`")]
pub struct AmbiguousRestore;

/// Returns the backup to restore by default. That is `newest`, unless it may hide the data of a removed volume.
pub fn default_point<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    newest: &'a Arc<RecoveryPoint>,
    now: Timestamp,
) -> Result<&'a Arc<RecoveryPoint>, AmbiguousRestore> {
    let Some((removed_at, removed)) = row.unrestored_removal(newest, now) else {
        return Ok(newest);
    };
    // A change of the version is recorded as a removal, but it carries the data over.
    let upgrade = state.databases.upgrades.get(key);
    let is_upgrade = upgrade
        .and_then(|upgrade| upgrade.former.last())
        .is_some_and(|former| former.until >= removed_at);
    let is_requested = run_of(row, newest)
        .is_some_and(|run| run.trigger == Trigger::Request && !row.is_automatic(key, run));
    if is_upgrade || is_requested {
        return Ok(newest);
    }

    let is_first_backup = |point| run_of(row, point).is_some_and(|run| row.is_automatic(key, run));
    // After two removals, the last removed volume may itself have had none of the data.
    if is_first_backup(removed) && row.points.iter().any(|point| point.at < removed.at) {
        return Err(AmbiguousRestore);
    }
    if row.current_points().next().is_none() {
        return Ok(newest);
    }

    let follows_deploy = state
        .releases_of(key)
        .find(|release| release.created_at >= removed_at)
        .is_some_and(|release| newest.reported_at.since(release.created_at) < STARTUP_PERIOD);
    let is_only = row
        .current_points()
        .all(|point| point.original() == newest.original());
    let all_recreated = newest.directories.is_empty()
        && (newest.volumes.iter()).all(|volume| !row.covers_volume(removed, volume, now));
    let has_no_data = is_first_backup(newest) && follows_deploy && is_only && all_recreated;
    // A database is replaced only on an explicit request, and a continuous backup needs a time.
    let is_plain = databases::release(state, key).is_none() && !removed.continuous;
    if has_no_data && is_plain && row.is_selectable(removed) {
        Ok(removed)
    } else {
        Err(AmbiguousRestore)
    }
}

/// Returns the run that took a backup or its original, if it is still recorded.
fn run_of<'a>(row: &'a BackupRow, point: &RecoveryPoint) -> Option<&'a Arc<BackupRun>> {
    let original = row
        .originals()
        .find(|original| original.snapshot == point.original())?;
    row.runs
        .iter()
        .find(|run| run.task == BackupTask::Backup && run.ended_at == Some(original.reported_at))
}
