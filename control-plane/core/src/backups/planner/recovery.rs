//! Finds the backup from which the volume of a lost node is restored, and estimates how recent its data is.

use std::cmp::Reverse;
use std::sync::Arc;

use optimus_common::backup::Finding;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use crate::backups;
use crate::backups::alternatives::{failed_read, last_read_found};
use crate::backups::pairs::is_up;
use crate::state::{BackupRow, RecoveryPoint, State, VolumeKey};

/// Destinations whose recovery points differ by no more than this are equally good.
const SAME_DATA_MARGIN: Span = Span::secs(60);

/// The loss of a node.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub node: NodeId,
    pub at: Timestamp,
}

/// A backup that restores a volume.
pub struct Candidate<'a> {
    pub owner: &'a WorkloadKey,
    pub point: Arc<RecoveryPoint>,
    /// The backup and its WAL have all changes up to this time.
    pub complete_until: Timestamp,
    /// The time up to which the WAL may be replayed. `None` restores the backup alone.
    pub replay_until: Option<Timestamp>,
    /// The last attempt to read the backup failed.
    pub has_failed: bool,
}

/// Returns whether any node can read a backup without the node `lost`.
fn is_reachable(state: &State, point: &RecoveryPoint, lost: NodeId) -> bool {
    match backups::repository_host(state, point.to.as_deref()) {
        Some(host) => host.is_ok_and(|host| host != lost && is_up(state, host)),
        None => !BackupDestination::is_local(point.to.as_deref()),
    }
}

/// Returns the backup with the most recent data of a volume after an outage, among those that `target` can read. Without a
/// target, any node must be able to.
pub fn plan_recovery<'a>(
    state: &'a State,
    volume: &VolumeKey,
    outage: Outage,
    target: Option<NodeId>,
) -> Option<Candidate<'a>> {
    let is_local = |point: &RecoveryPoint| BackupDestination::is_local(point.to.as_deref());
    let is_readable = |point: &RecoveryPoint| {
        is_reachable(state, point, outage.node) || (is_local(point) && Some(point.node) == target)
    };
    // A directory of the lost node is the last resort. It works if the target has mounted the same disk or share.
    let is_in_directory = |point: &RecoveryPoint| point.to.is_some() && is_local(point);
    latest_backup(state, volume, outage, &is_readable)
        .or_else(|| target.and_then(|_| latest_backup(state, volume, outage, &is_in_directory)))
}

/// Returns the usable backup with the most recent data of a volume.
fn latest_backup<'a>(
    state: &'a State,
    volume: &VolumeKey,
    outage: Outage,
    is_usable: &dyn Fn(&RecoveryPoint) -> bool,
) -> Option<Candidate<'a>> {
    let rows = state
        .backups
        .iter()
        .filter(|(key, _)| key.project == volume.project && key.environment == volume.environment);
    let candidates = rows.filter_map(|(owner, row)| {
        let has_volume = |point: &RecoveryPoint| {
            point.volumes.contains(&volume.name)
                && row.covers_volume(point, &volume.name, Timestamp(u64::MAX))
        };
        let backups = newest_per_repository(row, has_volume, is_usable)
            .into_iter()
            .map(|point| Candidate {
                owner,
                complete_until: complete_until(state, owner, row, &point, outage),
                replay_until: replay_until(state, owner, &point, Timestamp(u64::MAX)),
                has_failed: failed_read(row, &point).is_some(),
                point,
            });
        select_destination(row, backups.collect())
    });
    // A WAL that is still being archived continues past any other backup.
    candidates.max_by_key(|backup| {
        (
            backup.point.continuous && is_archiving(state, backup.owner),
            backup.point.at,
        )
    })
}

/// Selects the backup with the most recent data. After a failed restore, it tries another destination that has about the
/// same data, or any other if the backup is known to be unusable.
fn select_destination<'a>(
    row: &BackupRow,
    mut backups: Vec<Candidate<'a>>,
) -> Option<Candidate<'a>> {
    let is_unusable = |backup: &Candidate<'_>| {
        last_read_found(
            row,
            &backup.point,
            &[
                Finding::CorruptData,
                Finding::Unreadable,
                Finding::NoRepository,
            ],
        )
    };
    if !backups.iter().all(is_unusable) {
        backups.retain(|backup| !is_unusable(backup));
    }
    let latest = backups.iter().map(|backup| backup.complete_until).max()?;
    backups.retain(|backup| backup.complete_until + SAME_DATA_MARGIN >= latest);
    backups.into_iter().max_by_key(|backup| {
        (
            !last_read_found(row, &backup.point, &[Finding::CorruptWal]),
            Reverse(failed_read(row, &backup.point).map(|run| run.number)),
            backup.complete_until,
            backup.point.at,
            backup.point.copy_of.is_none(),
        )
    })
}

fn is_archiving(state: &State, key: &WorkloadKey) -> bool {
    backups::policy(state, key).is_some_and(|(_, policy)| policy.continuous.is_some())
}

/// Returns the newest point of each usable repository that is in the history of the current data.
fn newest_per_repository(
    row: &BackupRow,
    has_volume: impl Fn(&RecoveryPoint) -> bool,
    is_usable: &dyn Fn(&RecoveryPoint) -> bool,
) -> Vec<Arc<RecoveryPoint>> {
    let mut newest: Vec<Arc<RecoveryPoint>> = vec![];
    let points = row
        .points
        .iter()
        .filter(|point| has_volume(point) && !row.is_rewound(point, Timestamp(u64::MAX)));
    for point in points {
        match newest.iter_mut().find(|other| other.same_repository(point)) {
            Some(other) if other.at <= point.at => *other = point.clone(),
            Some(_) => {}
            None => newest.push(point.clone()),
        }
    }
    newest.retain(|point| is_usable(point));
    newest
}

pub(crate) fn complete_until(
    state: &State,
    owner: &WorkloadKey,
    row: &BackupRow,
    point: &RecoveryPoint,
    outage: Outage,
) -> Timestamp {
    // A backup cannot be newer than the time it was reported, regardless of its node's clock.
    let backup_at = point.at.min(point.reported_at);
    // The status of a directory describes the lost node's own.
    let is_other_directory =
        BackupDestination::is_local(point.to.as_deref()) && point.node != outage.node;
    let is_broken = row.broken_wal.contains(&point.snapshot);
    if !point.continuous || !is_archiving(state, owner) || is_other_directory || is_broken {
        return backup_at;
    }
    let archived_until = backups::wal_complete_until(row, point.to.as_deref(), outage.at);
    backups::replay_limit(state, owner, point)
        .map_or(archived_until, |restore| restore.at.min(archived_until))
        .max(backup_at)
}

/// Returns the time to which a move replays the WAL of `point`. `None` restores the backup alone.
fn replay_until(
    state: &State,
    owner: &WorkloadKey,
    point: &RecoveryPoint,
    now: Timestamp,
) -> Option<Timestamp> {
    let row = state.backups.get(owner).filter(|_| point.continuous)?;
    // Unlike a gap, a corrupt file fails the whole replay.
    if last_read_found(row, point, &[Finding::CorruptWal]) {
        return None;
    }
    Some(backups::replay_limit(state, owner, point).map_or(now, |restore| restore.to))
}
