//! Retention policy: selects the backups that have expired.
//!
//! Age is based on when the control plane learned of a backup, never on a node's clock. A clock that jumps ahead must
//! not make all other backups look old.

use std::sync::Arc;

use optimus_common::spec::RetentionPolicy;
use optimus_common::spec::backup::month_of;
use optimus_common::{Span, Timestamp};

use crate::state::RecoveryPoint;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
/// A backup this far in the future was recorded by a leader with a wrong clock. It is kept, but does not count toward
/// the policy.
const MAX_CLOCK_SKEW: Span = Span::secs(300);

/// Maximum number of snapshots removed by one run. The request lists them, and its size is limited.
pub(super) const MAX_FORGET_PER_RUN: usize = 500;

/// Returns expired snapshots, oldest first. At most a third of all points expire at once, so that a mistake in the
/// policy can be noticed. The last drilled snapshot (`drilled`) is kept, because it is the only one known to be
/// restorable.
pub fn expired_snapshots(
    points: &[Arc<RecoveryPoint>],
    keep: &RetentionPolicy,
    drilled: Option<&str>,
    now: Timestamp,
) -> Vec<String> {
    let RetentionPolicy {
        last,
        hourly,
        daily,
        weekly,
        monthly,
        yearly,
        within,
    } = *keep;
    let month = |at: Timestamp| {
        let (year, month) = month_of(at);
        i64::from(year) * 12 + i64::from(month)
    };
    // The first day of 1970 was a Thursday.
    let rules: [(u32, &dyn Fn(Timestamp) -> i64); 5] = [
        (hourly, &|at| (at.0 / HOUR) as i64),
        (daily, &|at| (at.0 / DAY) as i64),
        (weekly, &|at| ((at.0 / DAY + 3) / 7) as i64),
        (monthly, &month),
        (yearly, &|at| i64::from(month_of(at).0)),
    ];
    let candidates: Vec<&Arc<RecoveryPoint>> = points
        .iter()
        .filter(|point| point.reported_at <= now + MAX_CLOCK_SKEW)
        .collect();
    let mut kept = vec![false; candidates.len()];
    kept.iter_mut()
        .rev()
        .take(last.max(1) as usize)
        .for_each(|kept| *kept = true);
    kept.iter_mut()
        .zip(&candidates)
        .for_each(|(kept, point)| *kept |= drilled == Some(point.snapshot.as_str()));
    if let Some(within) = within {
        kept.iter_mut()
            .zip(&candidates)
            .for_each(|(kept, point)| *kept |= now.since(point.reported_at) <= within);
    }
    for (limit, bucket) in rules {
        let mut remaining = limit;
        let mut previous_bucket = None;
        for (kept, point) in kept.iter_mut().zip(&candidates).rev() {
            let bucket = Some(bucket(point.reported_at));
            if remaining > 0 && bucket != previous_bucket {
                *kept = true;
                remaining -= 1;
                previous_bucket = bucket;
            }
        }
    }
    let limit = (points.len() / 3).clamp(1, MAX_FORGET_PER_RUN);
    kept.iter()
        .zip(&candidates)
        .filter(|(kept, _)| !**kept)
        .map(|(_, point)| point.snapshot.clone())
        .take(limit)
        .collect()
}

#[cfg(test)]
mod tests {
    use optimus_common::NodeId;

    use super::*;

    fn points(at: impl Iterator<Item = u64>) -> Vec<Arc<RecoveryPoint>> {
        let point = |hour: u64| RecoveryPoint {
            snapshot: hour.to_string(),
            at: Timestamp(0), // Not used by retention.
            reported_at: Timestamp(hour * HOUR),
            node: NodeId(uuid::Uuid::nil()),
            to: None,
            volumes: vec![],
            directories: vec![],
            files: 1,
            bytes: 1,
            stored_bytes: 1,
            frozen: None,
            skipped_files: 0,
            copy_of: None,
            continuous: false,
        };
        at.map(|hour| Arc::new(point(hour))).collect()
    }

    /// Applies retention until nothing more expires, and returns the hours of the remaining points.
    fn remaining_after_retention(
        mut points: Vec<Arc<RecoveryPoint>>,
        keep: RetentionPolicy,
        now: Timestamp,
    ) -> Vec<u64> {
        loop {
            let expired = expired_snapshots(&points, &keep, None, now);
            assert!(expired.len() <= (points.len() / 3).max(1));
            if expired.is_empty() {
                return points.iter().map(|p| p.reported_at.0 / HOUR).collect();
            }
            points.retain(|p| !expired.contains(&p.snapshot));
        }
    }

    #[test]
    fn keeps_newest_backup_of_each_period() {
        let keep = RetentionPolicy {
            last: 2,
            hourly: 0,
            daily: 3,
            weekly: 2,
            monthly: 0,
            yearly: 0,
            within: None,
        };
        // Every six hours for 30 days; day 29 is a Friday.
        let remaining =
            remaining_after_retention(points((0..120).map(|n| n * 6)), keep, Timestamp(30 * DAY));
        assert_eq!(
            remaining,
            [
                24 * 24 + 18,
                27 * 24 + 18,
                28 * 24 + 18,
                29 * 24 + 12,
                29 * 24 + 18
            ]
        );
        let keep = RetentionPolicy {
            last: 1,
            daily: 0,
            weekly: 2,
            within: Some(Span(DAY)),
            ..keep
        };
        let remaining =
            remaining_after_retention(points((0..120).map(|n| n * 6)), keep, Timestamp(30 * DAY));
        assert_eq!(
            remaining,
            [
                24 * 24 + 18,
                29 * 24,
                29 * 24 + 6,
                29 * 24 + 12,
                29 * 24 + 18
            ],
            "`within` must keep every backup of the last day"
        );
    }

    #[test]
    fn clock_jump_does_not_expire_other_backups() {
        let keep = RetentionPolicy {
            last: 1,
            hourly: 0,
            daily: 2,
            weekly: 0,
            monthly: 0,
            yearly: 0,
            within: None,
        };
        let mut all = points([24, 48, 72].into_iter());
        all.extend(points([24 * 3650].into_iter()));
        assert_eq!(
            remaining_after_retention(all, keep, Timestamp(73 * HOUR)),
            [48, 72, 24 * 3650]
        );
        let nothing = RetentionPolicy {
            last: 0,
            hourly: 0,
            daily: 0,
            weekly: 0,
            monthly: 0,
            yearly: 0,
            within: None,
        };
        assert_eq!(
            remaining_after_retention(points([1, 2, 3].into_iter()), nothing, Timestamp(DAY)),
            [3],
            "the newest backup is always kept"
        );
        assert_eq!(
            expired_snapshots(
                &points([1, 2, 3].into_iter()),
                &nothing,
                Some("1"),
                Timestamp(DAY)
            ),
            ["2"],
            "the drilled backup is always kept"
        );
    }
}
