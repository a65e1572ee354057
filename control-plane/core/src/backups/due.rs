//! Decides when a workload needs a backup that its schedule does not provide: because no backup leads to the present
//! data, or because the last one has failed. Each cause counts its own attempts, which [`after_attempts`] spaces out.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::backoff::Backoff;
use optimus_common::backup::WalBacklog;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{BackupPolicy, Consistency, MissedRunPolicy};
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::pass::Pass;
use super::wal::{base_backup, has_wal_gap, unbroken_since};
use super::{defaults, destinations, partial_data, point_of, policy, schedule};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, Release, SecretKey, State, Trigger,
};

/// For interruptions that occur in normal use: a new primary, or a new SQLite chain.
const ROUTINE: Backoff = backoff(10, 5 * 60);
/// For a first backup, and for lost WAL.
const STEADY: Backoff = backoff(5 * 60, 5 * 60);
/// For a scheduled backup that has failed.
const AFTER_FAILURE: Backoff = backoff(60, 4 * 3600);
/// The automatic backups of this period lengthen the delay after a new SQLite chain.
const REPEATED_GAP_PERIOD: Span = Span::secs(3600);

const fn backoff(first: u64, max: u64) -> Backoff {
    Backoff::new(Duration::from_secs(first), Duration::from_secs(max))
}

/// Returns when the next backup may start after `attempts`, which come oldest first.
fn after_attempts<'a>(
    attempts: impl Iterator<Item = &'a Arc<BackupRun>>,
    delay: Backoff,
    now: Timestamp,
) -> Timestamp {
    (0..).zip(attempts).last().map_or(now, |(retries, last)| {
        zero_if_future(last.since, now) + Span::from(delay.delay(retries))
    })
}

/// Returns when to repeat a scheduled backup that has failed. Only the schedule or a user may stop a workload, and a
/// schedule that skips missed backups allows no other times.
pub fn retry_due(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Timestamp> {
    let (_, policy) = policy(state, key)?;
    let skips_missed = policy.schedule.as_ref()?.missed == MissedRunPolicy::Skip;
    if policy.consistency == Consistency::Stopped || skips_missed {
        return None;
    }
    let backups = row.backup_runs().rev();
    let failures = Vec::from_iter(backups.take_while(|run| run.phase == BackupPhase::Failed));
    let last = failures.first()?;
    let scheduled = (failures.iter()).filter(|run| run.trigger == Trigger::Schedule);
    let retries = u32::try_from(scheduled.count()).ok()?.checked_sub(1)?;
    if has_new_credentials(state, key, policy.to.as_deref(), last, now) {
        return Some(now);
    }
    Some(zero_if_future(last.since, now) + Span::from(AFTER_FAILURE.delay(retries)))
}

/// Returns whether a credential of the bucket `to` was set after `run` was requested.
pub(super) fn has_new_credentials(
    state: &State,
    key: &WorkloadKey,
    to: Option<&str>,
    run: &BackupRun,
    now: Timestamp,
) -> bool {
    let Some(Ok(BackupDestination::S3(bucket))) = to.map(BackupDestination::parse) else {
        return false;
    };
    bucket.secret_names().iter().any(|name| {
        let secret = state.secrets.get(&SecretKey::for_workload(key, name));
        let newest = secret.and_then(|secret| secret.versions.last());
        newest.is_some_and(|new| new.created_at > run.created_at && new.created_at <= now)
    })
}

/// Requests the backup that closes a gap in the WAL, after a report of the database's node. `wal_start` is the time since
/// which its archive has none.
pub fn backup_after_gap(
    key: &WorkloadKey,
    row: &BackupRow,
    wal_start: Option<Timestamp>,
    backlog: &WalBacklog,
    now: Timestamp,
) -> Option<BackupStep> {
    let restored_at = row.last_restore().map(|restore| restore.at);
    let attempts = || (row.backup_runs()).filter(|run| Some(run.created_at) >= restored_at);
    let has_gap = |start: Option<Timestamp>| start.is_some_and(|at| has_wal_gap(row, at));
    // The automatic first backup may have run before the application created its database.
    let later = attempts().filter(|run| run.number > 1 || run.trigger != Trigger::Schedule);
    let repeated = attempts()
        .filter(|run| run.trigger == Trigger::Schedule)
        .filter(|run| zero_if_future(run.since, now) + REPEATED_GAP_PERIOD > now);
    let is_due = (has_gap(wal_start) && after_attempts(later, STEADY, now) <= now)
        || (has_gap(backlog.chain_start) && after_attempts(repeated, ROUTINE, now) <= now)
        || (row.is_idle() && has_move_found_damage(row));
    (is_due && row.backup_runs().all(|run| run.phase.is_final()))
        .then(|| row.request(key, BackupTask::Backup, Trigger::Schedule))
}

/// Until the next backup, a WAL that a failed move has found damaged does not count for a failover.
fn has_move_found_damage(row: &BackupRow) -> bool {
    (row.runs.iter().rev())
        .take_while(|run| run.task != BackupTask::Backup)
        .filter(|run| run.task.is_restore_for_move() && run.phase == BackupPhase::Failed)
        .filter_map(|run| point_of(row, &run.task))
        .any(|point| row.broken_wal.contains(&point.snapshot))
}

impl Pass<'_> {
    /// Returns when to start a first backup, or to repeat a failed one. Only the schedule or a user may stop a workload.
    pub(super) fn extra_backup_due(self) -> Option<Timestamp> {
        let (state, key, row, now) = (self.state, self.key, self.row, self.now);
        let (release, policy) = policy(state, key)?;
        if policy.consistency == Consistency::Stopped {
            return None;
        }
        let first = self
            .is_unproven(release, policy)
            .then(|| defaults::first_daily_backup(state, key, now).unwrap_or(now));
        let base = self.base_backup_due(release, policy);
        let due = [first, base, retry_due(state, key, row, now)];
        let earliest = due.into_iter().flatten().min()?;
        Some(earliest.max(partial_data::stack_restore_until(state, key, now)))
    }

    /// Returns whether no backup has been attempted since the workload got its schedule, destination or volumes, or since
    /// it was restored from another cluster's backups. That attempt shows whether this cluster can write them.
    fn is_unproven(self, release: &Release, policy: &BackupPolicy) -> bool {
        let (state, key, row) = (self.state, self.key, self.row);
        let is_untried = |since: Timestamp| row.backup_runs().all(|run| run.created_at < since);
        let newest = row.points.iter().map(|point| point.reported_at).max();
        let is_running = (state.allocs_of(key)).any(|alloc| alloc.run && alloc.is_ready());
        let resumed_at = row.attached.as_ref().and_then(|found| found.resumed_at);
        if is_running
            && newest.is_some()
            && newest <= resumed_at
            && resumed_at.is_some_and(is_untried)
        {
            return true;
        }
        // A job between runs, or a service at zero replicas, can be backed up unless the policy runs commands in it.
        let is_at_rest = || {
            state.allocs_of(key).all(|alloc| alloc.has_ended())
                && policy.pre.is_none()
                && policy.post.is_none()
                && destinations::volume_node(state, key).is_some()
        };
        let workload = state.workload(key);
        workload.is_some_and(|row| !row.stopped && row.stable == Some(release.number))
            && (is_running || is_at_rest())
            && schedule::scheduled_since(state, release, self.now)
                .is_some_and(|since| newest < Some(since) && is_untried(since))
    }

    /// Returns when to start the backup that a database, or a service with a failover, cannot be without.
    fn base_backup_due(self, release: &Release, policy: &BackupPolicy) -> Option<Timestamp> {
        let (row, now) = (self.row, self.now);
        let is_needed = policy.continuous.is_some()
            || policy.failover_after.is_some()
            || release.spec.database.is_some();
        let unbroken_since = zero_if_future(unbroken_since(row, policy), now);
        let mut replicas = crate::standby::serving_allocs(self.state, self.key);
        if !is_needed
            || base_backup(row, policy, &policy.to, unbroken_since).is_some()
            || !replicas.any(|alloc| alloc.release == release.number && alloc.is_ready())
        {
            return None;
        }
        let since = zero_if_future(release.created_at, now).max(unbroken_since);
        // After a restore across the removal of a volume, an earlier backup was of other data.
        let restore = (row.last_restore()).filter(|_| !row.removed_volumes.is_empty());
        let attempts = (row.backup_runs().filter(|run| run.created_at >= since))
            .filter(|run| restore.is_none_or(|last| run.since > last.at));
        Some(after_attempts(attempts, STEADY, now))
    }

    /// Returns when to start the first backup of a new primary. Its destination may still be recovering from the same failure.
    pub(super) fn new_primary_backup_due(self, policy: &BackupPolicy) -> Option<Timestamp> {
        let change = self.row.change_without_backup(policy.to.as_deref())?;
        crate::databases::ready_replica(self.state, self.key)?;
        let is_queued =
            |run: &Arc<BackupRun>| run.trigger == Trigger::Schedule && run.node.is_none();
        let attempts = (self.row.backup_runs())
            .filter(|run| run.node == Some(change.to) && run.since > change.at);
        (change.at < self.now && self.row.live().all(is_queued))
            .then(|| after_attempts(attempts, ROUTINE, self.now))
    }
}
