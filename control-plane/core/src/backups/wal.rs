//! Continuous backups: which workloads archive a write-ahead log (WAL), and to which destinations.

use optimus_common::backoff::Backoff;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{BackupPolicy, ContinuousDatabase};
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::{destinations, point_of, policy, zero_if_future};
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupStep, BackupTask, Feature, State, Trigger,
};

/// Maximum age of the oldest unarchived change if the policy sets no `rpo`.
pub const DEFAULT_RPO: Span = Span::secs(15 * 60);
/// Minimum interval between automatic base backups, after repeated WAL gaps or failures.
const MIN_BASE_BACKUP_INTERVAL: Span = Span::secs(5 * 60);
/// The automatic backups of this period lengthen the delay after a new SQLite chain.
const REPEATED_GAP_PERIOD: Span = Span::secs(3600);
/// Delay after a backup that has failed, or was followed by a new SQLite chain. It doubles with each attempt.
const RETRY_DELAY: Backoff = Backoff::new(
    Span::secs(10).as_duration(),
    MIN_BASE_BACKUP_INTERVAL.as_duration(),
);

/// WAL archiving settings of one workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalArchiveConfig {
    /// The node that hosts the database.
    pub node: NodeId,
    /// Destinations other than the node's own directory, each with the time of its oldest base backup.
    pub destinations: Vec<(String, Timestamp)>,
    /// The destinations, in the same form, whose backups a new primary continues until they have one of its own.
    pub handover: Vec<(String, Timestamp)>,
    /// Maximum acceptable data loss.
    pub rpo: Span,
}

/// Returns the WAL archiving settings of a workload. They exist even before the first base backup, but no WAL is kept
/// until then.
pub fn wal_archive_config(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
) -> Option<WalArchiveConfig> {
    let (_, policy) = policy(state, key).filter(|(_, policy)| policy.continuous.is_some())?;
    let base_backups = || row.points.iter().filter(|point| point.continuous);
    let remote = policy
        .to
        .iter()
        .filter(|to| !BackupDestination::is_local(Some(to)))
        .chain(&policy.secondary_destinations);
    let from = |to: &String| {
        base_backups()
            .filter(|point| point.to.as_ref() == Some(to))
            .map(|point| point.at)
            .min()
    };
    // Each node's own repository has its own WAL key, which reaches a secondary destination with a backup.
    let has_key = |to: &str| {
        !BackupDestination::is_local(policy.to.as_deref())
            || row.change_without_backup(Some(to)).is_none()
    };
    // A forced promotion may have discarded changes that the earlier backups have.
    let is_handover = |to: &str| {
        let mut changes = row.primary_changes.iter();
        state.supports(Feature::WalHandover)
            && row.change_without_backup(Some(to)).is_some()
            && changes.all(|change| !change.forced || row.has_backup_after(change, Some(to)))
    };
    let with_backups = remote
        .filter(|_| super::pause(state, key).is_none())
        .filter_map(|to| Some((to.clone(), from(to)?)));
    Some(WalArchiveConfig {
        node: destinations::volume_node(state, key)?,
        destinations: with_backups.clone().filter(|(to, _)| has_key(to)).collect(),
        handover: with_backups.filter(|(to, _)| is_handover(to)).collect(),
        rpo: policy.rpo.unwrap_or(DEFAULT_RPO),
    })
}

/// Returns whether the workload archives SQLite databases on another node than `node`.
pub fn is_sqlite_elsewhere(state: &State, key: &WorkloadKey, node: NodeId) -> bool {
    policy(state, key)
        .is_some_and(|(_, policy)| policy.continuous == Some(ContinuousDatabase::Sqlite))
        && destinations::volume_node(state, key).is_some_and(|host| host != node)
}

/// Returns whether the WAL has a gap before `begins` and no base backup has been made since, so that no backup can be
/// replayed to the present.
pub fn has_wal_gap(row: &BackupRow, begins: Timestamp) -> bool {
    let history = row.history();
    let bases = || row.points.iter().filter(|point| point.continuous);
    let current = bases().filter(|point| !history.is_abandoned(point, Timestamp::MAX));
    let newest =
        (current.map(|point| point.at).max()).or_else(|| bases().map(|point| point.at).max());
    newest.is_some_and(|newest| newest < begins)
}

/// Requests a new base backup after a WAL gap.
pub fn request_base_backup(
    key: &WorkloadKey,
    row: &BackupRow,
    begins: Timestamp,
    now: Timestamp,
) -> Option<BackupStep> {
    let last = row
        .runs
        .iter()
        .rev()
        .find(|run| run.task == BackupTask::Backup);
    let may_begin = last.is_none_or(|run| {
        // The automatic first backup may have run before the application created its database.
        let was_first = run.number == 1 && run.trigger == Trigger::Schedule;
        // A restore or a move always leaves a gap in a SQLite archive, so its first automatic backup is not delayed.
        let is_first_since_restore = row.last_restore().is_some_and(|restore| {
            let mut backups = row.runs.iter().filter(|run| run.task == BackupTask::Backup);
            backups.all(|run| run.trigger != Trigger::Schedule || run.created_at < restore.at)
        });
        run.phase.is_final()
            && (was_first
                || is_first_since_restore
                || now.since(zero_if_future(run.created_at, now)) >= MIN_BASE_BACKUP_INTERVAL)
    });
    (may_begin && has_wal_gap(row, begins)).then(|| base_backup_step(key, row))
}

/// Requests the backup that a new SQLite chain needs. Such gaps occur in normal use, and leave every later change
/// unprotected, so only their repetition delays the backup.
pub fn request_backup_for_chain(
    key: &WorkloadKey,
    row: &BackupRow,
    begins: Timestamp,
    now: Timestamp,
) -> Option<BackupStep> {
    let backups = || row.runs.iter().filter(|run| run.task == BackupTask::Backup);
    let age = |run: &BackupRun| now.since(zero_if_future(run.created_at, now));
    let restored_at = row.last_restore().map(|restore| restore.at);
    let mut recent = backups().filter(|run| {
        run.trigger == Trigger::Schedule
            && Some(run.created_at) >= restored_at
            && age(run) < REPEATED_GAP_PERIOD
    });
    let is_due = recent.next_back().is_none_or(|last| {
        let retries = u32::try_from(recent.count()).unwrap_or(u32::MAX);
        age(last) >= Span::from(RETRY_DELAY.delay(retries))
    });
    let may_begin = is_due && backups().all(|run| run.phase.is_final());
    (may_begin && has_wal_gap(row, begins)).then(|| base_backup_step(key, row))
}

/// Requests a backup if a failed move has found the WAL damaged, and the database's node reports again. Until then,
/// that WAL does not count for a failover.
pub fn request_backup_after_failed_move(key: &WorkloadKey, row: &BackupRow) -> Option<BackupStep> {
    let later_runs = row.runs.iter().rev();
    let mut since_backup = later_runs.take_while(|run| run.task != BackupTask::Backup);
    let has_found_damage = since_backup.any(|run| {
        run.task.is_restore_for_move()
            && run.phase == BackupPhase::Failed
            && point_of(row, &run.task)
                .is_some_and(|point| row.broken_wal.contains(&point.snapshot))
    });
    (has_found_damage && row.live().next().is_none()).then(|| base_backup_step(key, row))
}

/// Returns the earliest time of a backup in the primary destination whose WAL can reach the present.
///
/// A pause of archiving leaves a gap. The WAL is also encrypted for the destination of the last backup or restore, so
/// the older backups of a destination that a workload returns to cannot read it.
pub(super) fn unbroken_since(row: &BackupRow, policy: &BackupPolicy) -> Timestamp {
    let resumed_at = row.wal_pauses.last().and_then(|pause| pause.until);
    let elsewhere = row.originals().rfind(|point| point.to != policy.to);
    let restored_at = elsewhere
        .filter(|point| point.continuous)
        .and(row.last_restore().map(|rewind| rewind.at));
    let times = [
        resumed_at,
        elsewhere.map(|point| point.reported_at),
        restored_at,
    ];
    times.into_iter().flatten().max().unwrap_or_default()
}

/// Returns when to start the first backup of a workload that must not wait for its schedule: a database, or a service with
/// a failover. `None` if that backup exists or the workload is not ready.
pub(super) fn first_backup_due(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Timestamp> {
    let (release, policy) = policy(state, key)?;
    let is_continuous = policy.continuous.is_some();
    if !is_continuous && policy.failover_after.is_none() && release.spec.database.is_none() {
        return None;
    }
    // Only the schedule or a user may stop the workload.
    if policy.consistency == optimus_common::spec::Consistency::Stopped {
        return None;
    }
    let resumed_at = zero_if_future(unbroken_since(row, policy), now);
    let has_base = row
        .current_points()
        .filter(|point| point.reported_at >= resumed_at)
        .any(|point| (point.continuous || !is_continuous) && point.to == policy.to);
    let is_ready = crate::standby::serving_allocs(state, key)
        .any(|alloc| alloc.release == release.number && alloc.is_ready());
    if has_base || !is_ready {
        return None;
    }
    let attempt = row.runs.iter().rev().find(|run| {
        run.task == BackupTask::Backup
            && run.created_at >= zero_if_future(release.created_at, now).max(resumed_at)
    });
    // After a restore across the removal of a volume, an earlier backup was of other data.
    let replaced_at = row.last_restore().map(|rewind| rewind.at);
    let attempt =
        attempt.filter(|run| row.removed_volumes.is_empty() || Some(run.since) > replaced_at);
    Some(attempt.map_or(now, |run| {
        zero_if_future(run.since, now) + MIN_BASE_BACKUP_INTERVAL
    }))
}

/// Returns when to start the first backup of a new primary. `None` if it exists, or cannot start yet.
pub(super) fn new_primary_backup_due(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Timestamp> {
    let (_, policy) = policy(state, key)?;
    let change = row
        .change_without_backup(policy.to.as_deref())
        .filter(|change| change.at < now)?;
    crate::databases::ready_replica(state, key)?;
    if row
        .live()
        .any(|run| run.trigger != Trigger::Schedule || run.node.is_some())
    {
        return None;
    }
    let mut attempts = row.runs.iter().filter(|run| {
        run.task == BackupTask::Backup && run.node == Some(change.to) && run.since > change.at
    });
    let Some(last) = attempts.next_back() else {
        return Some(now);
    };
    // The destination may still be recovering from the same failure.
    let retries = u32::try_from(attempts.count()).unwrap_or(u32::MAX);
    Some(zero_if_future(last.since, now) + Span::from(RETRY_DELAY.delay(retries)))
}

pub(super) fn base_backup_step(key: &WorkloadKey, row: &BackupRow) -> BackupStep {
    BackupStep::Request {
        id: row.next_id(key),
        task: BackupTask::Backup,
        trigger: Trigger::Schedule,
    }
}
