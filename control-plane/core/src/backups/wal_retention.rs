//! Limits the WAL to `backup.wal_retention`. Older backups stay, and restore only the moment at which they were taken.

use optimus_common::{Timestamp, WorkloadKey};

use super::policy;
use crate::state::{BackupRow, RecoveryPoint, State};

/// Returns the backup from which the WAL is kept in the repository of `point`: the one that a restore to the start of the
/// retention period needs. `None` if all of the WAL is kept.
pub fn oldest_wal_base<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    point: &RecoveryPoint,
    now: Timestamp,
) -> Option<&'a RecoveryPoint> {
    let start = now - policy(state, key)?.1.wal_retention?;
    let history = row.history();
    let base_for = |at: Timestamp| {
        row.points.iter().rfind(|base| {
            base.continuous
                && base.same_repository(point)
                && base.reported_at <= at
                && row.is_selectable(base)
                && !history.is_abandoned(base, at)
        })
    };
    // After a restore of an old backup, the present depends on that one.
    let needed = [base_for(start)?, base_for(Timestamp::MAX)?];
    let oldest = needed.into_iter().min_by_key(|base| base.at)?;
    Some(oldest)
}

/// Returns whether a backup that outlives its WAL stays in the repository of `point`. If so, the oldest base is taken
/// out of `expired`, because no earlier backup could replace it.
pub(super) fn keep_oldest_base(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    point: &RecoveryPoint,
    expired: &mut Vec<String>,
    now: Timestamp,
) -> bool {
    let Some(base) = oldest_wal_base(state, key, row, point, now) else {
        return false;
    };
    let has_older = row.points.iter().any(|older| {
        older.at < base.at && older.same_repository(base) && !expired.contains(&older.snapshot)
    });
    if has_older {
        expired.retain(|id| *id != base.snapshot);
    }
    has_older
}
