//! Limits the WAL to `backup.wal_retention`, or without that setting to a share of its disk.
//!
//! Older backups stay, and restore only the moment at which they were taken.

use optimus_common::spec::BackupPolicy;
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::pass::Pass;
use super::{policy, repository_host};
use crate::state::{BackupRow, BackupStep, Feature, RecoveryPoint, State, WalHorizon};

/// Without `backup.wal_retention`, the WAL of this period is always kept.
const KEPT_BY_DEFAULT: Span = Span::secs(14 * 24 * 3600);
/// Older WAL expires once the archive takes this fraction of its disk.
const DISK_DIVISOR: u64 = 10;
/// A size that was measured sooner after an expiry may include the expired WAL, because removals run once a day.
const REMOVAL_DELAY: Span = Span::secs(24 * 3600);

/// Returns the backup from which the WAL is kept in the repository of `point`: the one that a restore to the start of the
/// retention period needs. `None` if all of the WAL is kept.
pub fn oldest_wal_base<'a>(
    state: &State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    point: &RecoveryPoint,
    now: Timestamp,
) -> Option<&'a RecoveryPoint> {
    let retention = policy(state, key)?.1.wal_retention;
    let expired = horizon_of(row, point).map(|horizon| horizon.since);
    let start = retention.map(|retention| now - retention).max(expired)?;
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

impl Pass<'_> {
    /// Returns the step that expires the oldest WAL of a repository in which it has grown too large.
    pub(super) fn due_wal_expiry(self, policy: &BackupPolicy) -> Option<BackupStep> {
        let is_automatic = policy.continuous.is_some() && policy.wal_retention.is_none();
        if !is_automatic || !self.state.supports(Feature::HostPathsAndWalHorizons) {
            return None;
        }
        let copies = (policy.secondary_destinations.iter()).map(|to| Some(to.as_str()));
        let mut destinations = std::iter::once(None).chain(copies);
        let horizon = destinations.find_map(|to| self.next_horizon(self.row.newest_in(to)?))?;
        Some(BackupStep::ExpireWal(horizon))
    }

    fn next_horizon(self, newest: &RecoveryPoint) -> Option<WalHorizon> {
        let (state, row, now) = (self.state, self.row, self.now);
        // The capacity of a bucket, or of a directory on another disk, is unknown.
        let host = match newest.to.as_deref() {
            None => newest.node,
            to => repository_host(state, to)?.ok()?,
        };
        let limit = state.nodes.get(&host)?.facts.disk.0 / DISK_DIVISOR;
        let mut records = row.repositories.iter();
        let record =
            records.rfind(|record| record.to == newest.to && record.node == newest.node)?;
        let size = record.usage.wal_bytes;
        let previous = horizon_of(row, newest);
        let is_outdated = previous.is_some_and(|old| record.at < old.decided_at + REMOVAL_DELAY);
        if limit == 0 || size < limit || is_outdated {
            return None;
        }
        let bases: Vec<Timestamp> = (row.points.iter())
            .filter(|base| base.continuous && base.same_repository(newest))
            .map(|base| base.reported_at)
            .filter(|at| {
                previous.is_none_or(|old| old.since <= *at) && *at <= now - KEPT_BY_DEFAULT
            })
            .collect();
        let (oldest, later) = bases.split_first()?;
        // The WAL is assumed to grow evenly. If too much remains, the next measurement expires more.
        let fits = |at: &&Timestamp| {
            let (kept, all) = (now.since(**at).0, now.since(*oldest).0);
            u128::from(size) * u128::from(kept) < u128::from(limit) * u128::from(all)
        };
        Some(WalHorizon {
            repository: newest.repository(),
            since: *later.iter().find(fits).or(later.last())?,
            decided_at: now,
        })
    }
}

fn horizon_of<'a>(row: &'a BackupRow, point: &RecoveryPoint) -> Option<&'a WalHorizon> {
    (row.wal_horizons.iter()).find(|horizon| horizon.repository == point.repository())
}
