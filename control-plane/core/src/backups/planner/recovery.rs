//! Selects the backup from which the volume of a lost node is restored, and estimates how recent its data is.

use std::cmp::Reverse;
use std::sync::Arc;

use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::{Backup, Condition, Warning, history_warnings};
use crate::backups::repository_host;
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
    /// The workload still archives the WAL that continues the backup.
    is_archived: bool,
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
    let is_readable = |point: &RecoveryPoint| match repository_host(state, point.to.as_deref()) {
        Some(host) => host.is_ok_and(|host| host != outage.node && state.is_node_up(host)),
        None => !point.is_local() || Some(point.node) == target,
    };
    // A directory of the lost node is the last resort. It works if the target has mounted the same disk or share.
    let is_in_directory =
        |point: &RecoveryPoint| target.is_some() && point.to.is_some() && point.is_local();
    let best = |is_usable: &dyn Fn(&RecoveryPoint) -> bool| {
        let candidates = (state.backups_beside(volume)).filter_map(|(owner, row)| {
            select(candidates(state, owner, row, volume, outage, is_usable))
        });
        // A WAL that is still being archived continues past any other backup.
        candidates.max_by_key(|found| (found.is_archived, found.point.at))
    };
    best(&is_readable).or_else(|| best(&is_in_directory))
}

/// Returns the newest ancestor in each usable repository of a workload. The status of the WAL describes only those.
fn candidates<'a>(
    state: &'a State,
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
    for point in history.current_points().rev() {
        if !points.iter().any(|other| other.same_repository(point)) {
            points.push(point);
        }
    }
    let candidate = |point: &'a Arc<RecoveryPoint>| {
        let backup = Backup::new(state, owner, row, point);
        let condition = backup.condition();
        let mut warnings = history_warnings(&history, point, Some(newest), Timestamp::MAX);
        warnings.extend(row.is_suspect(point).then_some(Warning::Suspect));
        warnings.extend((condition != Condition::Sound).then_some(Warning::Damaged));
        // Unlike a gap, a corrupt file fails the whole replay.
        let replays = point.continuous && condition != Condition::CorruptWal;
        Candidate {
            owner,
            point,
            complete_until: backup.complete_until(outage),
            replay_until: replays.then(|| backup.replay_until(Timestamp::MAX)),
            is_archived: backup.archived_database().is_some(),
            condition,
            failed_run: row.failed_read(point).map(|read| read.run),
            warnings,
        }
    };
    points.retain(|point| is_usable(point));
    points.into_iter().map(candidate).collect()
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
