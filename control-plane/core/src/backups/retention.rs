//! Retention policy: selects the backups that have expired.
//!
//! Age is based on when the control plane learned of a backup, never on a node's clock. A clock that jumps ahead must
//! not make all other backups look old.
//!
//! A backup expires only when neither the current policy nor the one it was taken under keeps it. The permission to
//! deploy therefore does not include deleting backups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::spec::backup::month_of;
use optimus_common::spec::{BackupPolicy, CronSchedule, RetentionPolicy};
use optimus_common::{Span, Timestamp};

use super::destinations::can_forget_now;
use super::pass::Pass;
use super::{attached, pairs, partial_data, planner, wal_retention};
use crate::future_timestamps::zero_if_future;
use crate::state::{BackupTask, POINTS_MAX, RecoveryPoint, RetentionTerm, Trigger};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
/// A backup this far in the future was recorded by a leader with a wrong clock. It is kept, but does not count toward
/// the policy.
const MAX_CLOCK_SKEW: Span = Span::secs(300);

/// Number of scheduled times over which the interval of an irregular schedule is averaged.
const INTERVAL_SAMPLES: u64 = 30;

/// Maximum number of snapshots removed by one run. The request lists them, and its size is limited.
pub(super) const MAX_FORGET_PER_RUN: usize = 500;

/// Minimum interval between removals of old backups, because a removal blocks all other writers.
pub(super) const FORGET_INTERVAL: Span = Span::secs(20 * 3600);
/// Above this many recovery points across all destinations, the densest are removed regardless of the policy and at a
/// shorter interval. The state cannot hold many more, and a point dropped from the state would stay in its repository
/// forever.
const POINTS_HIGH_WATER_MARK: usize = POINTS_MAX - 500;
const URGENT_FORGET_INTERVAL: Span = Span::secs(3600);

impl Pass<'_> {
    /// Returns the removal that is due. Each destination counts alone, so one that lags keeps as many backups as the others.
    pub(super) fn due_retention(self, policy: &BackupPolicy) -> Option<BackupTask> {
        let copies = (self.row.points.iter()).filter_map(|point| point.copy_destination());
        let mut destinations =
            std::iter::once(None).chain(BTreeSet::from_iter(copies).into_iter().map(Some));
        destinations.find_map(|copies_in| self.due_removal(policy, copies_in))
    }

    /// Returns the removal among the originals, or among the copies in `copies_in`. One task covers a single repository.
    fn due_removal(self, policy: &BackupPolicy, copies_in: Option<&str>) -> Option<BackupTask> {
        let (state, key, row, now) = (self.state, self.key, self.row, self.now);
        let secondary_destination = copies_in.map(str::to_owned);
        let excess = row.points.len().saturating_sub(POINTS_HIGH_WATER_MARK);
        let every = if excess > 0 {
            URGENT_FORGET_INTERVAL
        } else {
            FORGET_INTERVAL
        };
        // A manual removal does not postpone a scheduled one.
        let last = row.runs.iter().rfind(|run| {
            run.trigger == Trigger::Schedule
                && matches!(&run.task, BackupTask::Forget { secondary_destination: to, .. } if *to == secondary_destination)
        });
        if last.is_some_and(|run| now.since(zero_if_future(run.created_at, now)) < every) {
            return None;
        }
        let mut points = row.points.clone();
        points.retain(|point| {
            point.copy_destination() == copies_in && !row.unusable.contains(point.original())
        });
        let mut protected = row.last_backups_of_removed_volumes(now);
        protected.extend(partial_data::awaited_backups(state, key, row, now));
        let mut candidates = pairs::retention_candidates(row, &points);
        candidates.retain(|point| !protected.contains(&point.original()));
        candidates.retain(|point| !attached::is_protected(state, key, row, point, now));
        let drilled = (row.last_successful_drill.as_ref()).map(|drill| drill.snapshot.as_str());
        let terms = &row.retention_terms;
        let mut snapshots = expired_snapshots(&candidates, &policy.keep, terms, drilled, now);
        if snapshots.is_empty() {
            snapshots = densest_snapshots(&row.points, excess);
            snapshots.retain(|id| Some(id.as_str()) != drilled);
        }
        if !snapshots.is_empty() {
            let needed = planner::backups_to_keep(state, key, row, copies_in);
            snapshots.retain(|id| !needed.contains(&id.as_str()));
        }
        let newest = row.newest_in(copies_in)?;
        let has_old_wal =
            wal_retention::keep_oldest_base(state, key, row, newest, &mut snapshots, now);
        let find_point = |id: &String| points.iter().find(|point| point.snapshot == *id);
        // A run that waits for a node would block the next backups. One without snapshots only trims the WAL.
        let first = (snapshots.iter().filter_map(find_point))
            .chain(has_old_wal.then_some(newest))
            .find(|point| can_forget_now(state, point))?;
        snapshots.retain(|id| find_point(id).is_some_and(|point| point.same_repository(first)));
        Some(BackupTask::Forget {
            snapshots,
            secondary_destination,
        })
    }
}

/// Returns expired snapshots, oldest first. At most a third of all points expire at once, so that a mistake in the
/// policy can be noticed. The last drilled snapshot (`drilled`) is kept, because it is the only one known to be
/// restorable.
fn expired_snapshots(
    points: &[Arc<RecoveryPoint>],
    keep: &RetentionPolicy,
    terms: &[RetentionTerm],
    drilled: Option<&str>,
    now: Timestamp,
) -> Vec<String> {
    let candidates: Vec<&Arc<RecoveryPoint>> = points
        .iter()
        .filter(|point| point.reported_at <= now + MAX_CLOCK_SKEW)
        .collect();
    let mut kept = select(&candidates, keep, now);
    if let Some(newest) = kept.last_mut() {
        *newest = true;
    }
    let term_of = |point: &RecoveryPoint| RetentionTerm::index_of(terms, point);
    let mut start = 0;
    for group in candidates.chunk_by(|one, other| term_of(one) == term_of(other)) {
        let kept = &mut kept[start..start + group.len()];
        start += group.len();
        let index = term_of(group[0]);
        if let Some(term) = terms.get(index).filter(|_| kept.contains(&false)) {
            let ended_at = terms.get(index + 1).map_or(now, |next| next.since);
            let remaining = remaining_retention(term, now.since(ended_at));
            for (kept, is_protected) in kept.iter_mut().zip(select(group, &remaining, now)) {
                *kept |= is_protected;
            }
        }
    }
    let limit = (points.len() / 3).clamp(1, MAX_FORGET_PER_RUN);
    kept.iter()
        .zip(&candidates)
        .filter(|(kept, point)| !**kept && drilled != Some(point.snapshot.as_str()))
        .map(|(_, point)| point.snapshot.clone())
        .take(limit)
        .collect()
}

/// Returns the policy for the backups of a term that ended `elapsed` ago. Its counts fall as if its schedule, or else a
/// daily one, had continued.
fn remaining_retention(term: &RetentionTerm, elapsed: Span) -> RetentionPolicy {
    let keep = term.keep;
    let interval = mean_interval(term);
    let remaining = |count: u32, period: u64| {
        let used = elapsed.0 / interval.unwrap_or(DAY).max(period);
        count.saturating_sub(u32::try_from(used).unwrap_or(u32::MAX))
    };
    // Extra backups must not use up `last` sooner than the schedule would.
    let span_of_last = interval.map(|interval| {
        Span(
            interval
                .saturating_mul(u64::from(keep.last))
                .saturating_sub(1),
        )
    });
    RetentionPolicy {
        last: remaining(keep.last, 1),
        hourly: remaining(keep.hourly, HOUR),
        daily: remaining(keep.daily, DAY),
        weekly: remaining(keep.weekly, 7 * DAY),
        monthly: remaining(keep.monthly, 31 * DAY),
        yearly: remaining(keep.yearly, 366 * DAY),
        within: keep.within.max(span_of_last),
    }
}

/// Returns the mean time between a term's scheduled backups, in milliseconds.
fn mean_interval(term: &RetentionTerm) -> Option<u64> {
    let cron = CronSchedule::parse(term.schedule.as_ref()?).ok()?;
    let first = cron.after(term.since)?.at;
    let mut last = first;
    for _ in 0..INTERVAL_SAMPLES {
        last = cron.after(last)?.at;
    }
    Some(last.since(first).0 / INTERVAL_SAMPLES)
}

/// Returns for each candidate whether a rule of the policy keeps it.
fn select(candidates: &[&Arc<RecoveryPoint>], keep: &RetentionPolicy, now: Timestamp) -> Vec<bool> {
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
    let mut kept = vec![false; candidates.len()];
    kept[candidates.len().saturating_sub(last as usize)..].fill(true);
    if let Some(within) = within {
        kept.iter_mut()
            .zip(candidates)
            .for_each(|(kept, point)| *kept |= now.since(point.reported_at) <= within);
    }
    for (limit, bucket) in rules {
        let mut remaining = limit;
        let mut previous_bucket = None;
        for (kept, point) in kept.iter_mut().zip(candidates).rev() {
            let bucket = Some(bucket(point.reported_at));
            if remaining > 0 && bucket != previous_bucket {
                *kept = true;
                remaining -= 1;
                previous_bucket = bucket;
            }
        }
    }
    kept
}

/// Returns the `count` snapshots that are followed most closely by another in their destination. Among similar gaps, the
/// oldest come first. A flood of backups thus displaces its own, and not the history before it.
pub(crate) fn densest_snapshots(points: &[Arc<RecoveryPoint>], count: usize) -> Vec<String> {
    if count == 0 {
        return vec![];
    }
    let mut following = BTreeMap::<Option<&str>, Timestamp>::new();
    let mut gaps = vec![];
    for (index, point) in points.iter().enumerate().rev() {
        if let Some(next) = following.insert(point.copy_destination(), point.reported_at) {
            gaps.push((next.since(point.reported_at).0.checked_ilog2(), index));
        }
    }
    gaps.sort_unstable();
    gaps.into_iter()
        .take(count)
        .map(|(_, index)| points[index].snapshot.clone())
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
            let expired = expired_snapshots(&points, &keep, &[], None, now);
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
    fn flood_at_the_limit_displaces_its_own_backups() {
        let all = points([0, 24, 48, 72, 73, 74, 75].into_iter());
        assert_eq!(densest_snapshots(&all, 2), ["72", "73"]);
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
                &[],
                Some("1"),
                Timestamp(DAY)
            ),
            ["2"],
            "the drilled backup is always kept"
        );
    }
}
