//! Selects the backup from which the volume of a lost node is restored, and estimates how recent its data is.

use std::cmp::Reverse;
use std::sync::Arc;

use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::{Condition, Warning, history_warnings, replay_limit, replay_until};
use crate::backups::pairs::is_up;
use crate::backups::{policy, repository_host, wal_complete_until};
use crate::state::{BackupRow, History, RecoveryPoint, State, VolumeKey};

/// Destinations whose recovery points differ by no more than this are equally good.
const SAME_DATA_MARGIN: Span = Span::secs(60);

/// The loss of a node.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub node: NodeId,
    pub at: Timestamp,
}

/// A backup that restores a volume.
#[derive(Debug)]
pub struct Candidate<'a> {
    pub owner: &'a WorkloadKey,
    pub point: &'a Arc<RecoveryPoint>,
    /// The backup and its WAL have all changes up to this time.
    pub complete_until: Timestamp,
    /// The time up to which the WAL may be replayed. `None` restores the backup alone.
    pub replay_until: Option<Timestamp>,
    pub condition: Condition,
    /// The number of the run that last read the backup, if it failed.
    pub failed_run: Option<u64>,
    pub warnings: Vec<Warning>,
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
    let is_readable = |point: &RecoveryPoint| match repository_host(state, point.to.as_deref()) {
        Some(host) => host.is_ok_and(|host| host != outage.node && is_up(state, host)),
        None => !is_local(point) || Some(point.node) == target,
    };
    // A directory of the lost node is the last resort. It works if the target has mounted the same disk or share.
    let is_in_directory =
        |point: &RecoveryPoint| target.is_some() && point.to.is_some() && is_local(point);
    let best = |is_usable: &dyn Fn(&RecoveryPoint) -> bool| {
        let candidates = (state.backups_beside(volume)).filter_map(|(owner, row)| {
            select(candidates(state, owner, row, volume, outage, is_usable))
        });
        // A WAL that is still being archived continues past any other backup.
        candidates.max_by_key(|found| {
            (
                found.point.continuous && is_archiving(state, found.owner),
                found.point.at,
            )
        })
    };
    best(&is_readable).or_else(|| best(&is_in_directory))
}

/// Returns the backups that a volume's data descends from, newest first.
pub(super) fn ancestors<'a>(
    row: &'a BackupRow,
    history: &History<'_>,
    volume: &VolumeKey,
) -> impl Iterator<Item = &'a Arc<RecoveryPoint>> {
    row.points.iter().rev().filter(|point| {
        point.volumes.contains(&volume.name)
            && row.is_selectable(point)
            && history.is_current(point)
    })
}

/// Returns the newest ancestor in each usable repository of a workload. The status of the WAL describes only those.
fn candidates<'a>(
    state: &State,
    owner: &'a WorkloadKey,
    row: &'a BackupRow,
    volume: &VolumeKey,
    outage: Outage,
    is_usable: &dyn Fn(&RecoveryPoint) -> bool,
) -> Vec<Candidate<'a>> {
    let Some(newest) = (row.points.iter()).rfind(|point| point.volumes.contains(&volume.name))
    else {
        return vec![];
    };
    let history = History::of_volume(state, row, volume);
    let mut points: Vec<&Arc<RecoveryPoint>> = vec![];
    for point in ancestors(row, &history, volume) {
        if !points.iter().any(|other| other.same_repository(point)) {
            points.push(point);
        }
    }
    let candidate = |point: &'a Arc<RecoveryPoint>| {
        let condition = Condition::of(state, owner, row, point);
        let mut warnings = history_warnings(&history, point, Some(newest), Timestamp::MAX);
        warnings.extend(
            row.suspect
                .contains(point.original())
                .then_some(Warning::Suspect),
        );
        warnings.extend((condition != Condition::Sound).then_some(Warning::Damaged));
        // Unlike a gap, a corrupt file fails the whole replay.
        let replays = point.continuous && condition != Condition::CorruptWal;
        Candidate {
            owner,
            point,
            complete_until: complete_until(state, owner, row, point, outage),
            replay_until: replays.then(|| replay_until(state, owner, row, point, Timestamp::MAX)),
            condition,
            failed_run: row.failed_read(point).map(|read| read.run),
            warnings,
        }
    };
    points
        .into_iter()
        .filter(|point| is_usable(point))
        .map(candidate)
        .collect()
}

/// Selects the most recent data. Among destinations that have about the same, it prefers one that has not failed.
fn select(mut candidates: Vec<Candidate<'_>>) -> Option<Candidate<'_>> {
    let is_readable = |found: &Candidate<'_>| found.condition != Condition::Unreadable;
    if candidates.iter().any(is_readable) {
        candidates.retain(is_readable);
    }
    let latest = candidates.iter().map(|found| found.complete_until).max()?;
    candidates.retain(|found| found.complete_until + SAME_DATA_MARGIN >= latest);
    candidates.into_iter().max_by_key(|found| {
        (
            found.condition != Condition::CorruptWal,
            Reverse(found.failed_run),
            Reverse(found.condition),
            found.complete_until,
            found.point.at,
            found.point.copy_of.is_none(),
        )
    })
}

fn is_archiving(state: &State, key: &WorkloadKey) -> bool {
    policy(state, key).is_some_and(|(_, policy)| policy.continuous.is_some())
}

/// Returns the time up to which a backup and its WAL are known to have all changes.
pub fn complete_until(
    state: &State,
    owner: &WorkloadKey,
    row: &BackupRow,
    point: &RecoveryPoint,
    outage: Outage,
) -> Timestamp {
    // The status of a directory describes the lost node's own.
    let is_other_directory =
        BackupDestination::is_local(point.to.as_deref()) && point.node != outage.node;
    let is_broken = row.broken_wal.contains(&point.snapshot);
    if !point.continuous || !is_archiving(state, owner) || is_other_directory || is_broken {
        return point.taken_at();
    }
    let archived_until = wal_complete_until(row, point.to.as_deref(), outage.at);
    replay_limit(state, owner, row, point)
        .map_or(archived_until, |limit| limit.at.min(archived_until))
        .max(point.taken_at())
}
