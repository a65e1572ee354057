//! Answers "can this data be restored after the loss of its host?", from the backup that a recovery would select.

use std::sync::Arc;

use optimus_api_types::v1::{Protection, ProtectionState};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};

use super::{Backup, Condition, Outage, plan_recovery};
use crate::backups::destinations::{is_lost, volume_node};
use crate::backups::host_paths::{self, Coverage};
use crate::backups::schedule::{BackupSchedule, next_start};
use crate::backups::{policy, repository_host, volumes_of};
use crate::state::{DataSource, History, RecoveryPoint, State, VolumeKey};

/// The protection of some data, and the backup that it rests on.
#[derive(Debug, Clone, Copy)]
pub struct Assessment<'a> {
    pub protection: Protection,
    /// The backup that a recovery would select. If new backups stay on the host, it is the newest ancestor there.
    pub point: Option<&'a Arc<RecoveryPoint>>,
}

/// Returns the worst protection among all of a workload's data.
pub fn protection<'a>(state: &'a State, key: &WorkloadKey, now: Timestamp) -> Assessment<'a> {
    let mut worst = protection_of_backups(state, key, now);
    let sources = host_paths::written(state, key);
    let has_other_data = !volumes_of(state, key).is_empty()
        || (worst.point.is_some() && policy(state, key).is_some());
    let has_only_host_paths = !sources.is_empty() && !has_other_data;
    let of_paths = (sources.iter()).map(|source| host_path_protection(state, key, source, now));
    let rank = |protection: &Protection| (protection.state, protection.possible_loss);
    match of_paths
        .filter(|found| found.state != ProtectionState::TurnedOff)
        .max_by_key(rank)
    {
        Some(found) if has_only_host_paths || rank(&found) > rank(&worst.protection) => {
            worst.protection = found
        }
        None if has_only_host_paths => worst = verdict(ProtectionState::TurnedOff, None),
        Some(_) | None => {}
    }
    worst
}

/// Returns the protection of a host path or an engine volume that a workload writes.
pub fn host_path_protection(
    state: &State,
    key: &WorkloadKey,
    source: &DataSource,
    at: Timestamp,
) -> Protection {
    let mut backups = backups_of(state, key);
    backups.retain(|Backup { point, .. }| {
        let is_dump = point.volumes.is_empty() && point.directories.is_empty();
        is_dump || host_paths::is_in(&point.directories, source)
    });
    let assessed = match (host_paths::coverage(state, key, source), backups.last()) {
        (Coverage::Missing, _) => verdict(ProtectionState::HostPath, None),
        (Coverage::Exempt, _) => verdict(ProtectionState::TurnedOff, None),
        (Coverage::Included, None) => verdict(ProtectionState::NoBackup, None),
        (Coverage::Included, Some(newest)) => {
            let node = volume_node(state, key).unwrap_or(newest.point.node);
            assess(state, None, &backups, Outage { node, at })
        }
    };
    assessed.protection
}

/// Returns whether the backup destination `to` outlives the host of a workload's volumes.
pub fn survives_host(state: &State, key: &WorkloadKey, to: Option<&str>) -> bool {
    let is_same_node =
        repository_host(state, to).is_some_and(|host| host.ok() == volume_node(state, key));
    !BackupDestination::is_local(to) && !is_same_node
}

/// Returns the worst protection among the volumes that a workload backs up, or that of its dumps or host directories.
fn protection_of_backups<'a>(
    state: &'a State,
    key: &WorkloadKey,
    now: Timestamp,
) -> Assessment<'a> {
    let assessed = volumes_of(state, key).into_iter().filter_map(|name| {
        let volume = state.volumes.get(&VolumeKey::of(key, &name))?;
        let (node, at) = (volume.node, now);
        Some(volume_protection(state, &volume.key, Outage { node, at }))
    });
    let worst =
        assessed.max_by_key(|found| (found.protection.state, found.protection.possible_loss));
    worst.unwrap_or_else(|| {
        let backups = backups_of(state, key);
        let newest = backups.last().map(|newest| newest.point.node);
        match volume_node(state, key).or(newest) {
            Some(node) => assess(state, None, &backups, Outage { node, at: now }),
            None => verdict(ProtectionState::NoBackup, None),
        }
    })
}

/// Returns the protection of a volume against an outage of its node.
pub fn volume_protection<'a>(
    state: &'a State,
    volume: &VolumeKey,
    outage: Outage,
) -> Assessment<'a> {
    let mut backups = vec![];
    for (owner, row) in state.backups_beside(volume) {
        if row.has_backup_of(&volume.name) {
            let history = History::of_volume(state, row, volume);
            let points = history.current_points().rev();
            backups.extend(points.map(|point| Backup::new(state, owner, row, point)));
        }
    }
    let planned = plan_recovery(state, volume, outage, None).and_then(|candidate| {
        let mut backups = backups.iter().copied();
        backups.find(|backup| Arc::ptr_eq(backup.point, candidate.point))
    });
    // A dump lists no volumes. It has the data of those that its workload mounts.
    for user in state.volume_workloads(volume) {
        let own = backups_of(state, &user.key).into_iter();
        backups.extend(own.filter(|backup| {
            backup.point.volumes.is_empty() && backup.point.directories.is_empty()
        }));
    }
    if backups.is_empty() && state.is_exempt_volume(volume) {
        return verdict(ProtectionState::TurnedOff, None);
    }
    backups.sort_by_key(|backup| backup.point.reported_at);
    assess(state, planned, &backups, outage)
}

/// Returns the ancestors among a workload's backups, oldest first.
fn backups_of<'a>(state: &'a State, key: &WorkloadKey) -> Vec<Backup<'a>> {
    let Some((key, row)) = state.backups.get_key_value(key) else {
        return vec![];
    };
    Vec::from_iter((row.current_points()).map(|point| Backup::new(state, key, row, point)))
}

/// Judges the backup that a recovery has `planned`, or else the newest dump or directory among the ancestors, which
/// come oldest first.
fn assess<'a>(
    state: &State,
    planned: Option<Backup<'a>>,
    ancestors: &[Backup<'a>],
    outage: Outage,
) -> Assessment<'a> {
    let Some(newest) = ancestors.last() else {
        return verdict(ProtectionState::NoBackup, None);
    };
    let off_host = || {
        let all = ancestors.iter().copied();
        all.filter(|backup| is_off_host(state, backup.point, outage.node))
    };
    let selected = planned.or_else(|| off_host().rfind(|backup| is_reachable(state, backup.point)));
    let Some(backup @ Backup { row, point, .. }) = selected else {
        return match off_host().next_back() {
            Some(stored) => verdict(ProtectionState::Unreachable, Some(stored.point)),
            None => verdict(ProtectionState::LocalOnly, Some(newest.point)),
        };
    };
    let fault = match backup.condition() {
        _ if state.recovery_key.is_none() && has_all_servers(state, outage.node) => {
            Some(ProtectionState::NoRecoveryKey)
        }
        Condition::Unreadable | Condition::InCorruptRepository => Some(ProtectionState::Damaged),
        _ if row.is_suspect(point) => Some(ProtectionState::Suspect),
        Condition::Sound | Condition::CorruptWal => None,
    };
    if let Some(fault) = fault {
        return verdict(fault, Some(point));
    }
    let is_former = newest.point.reported_at > point.reported_at && !is_in_use(state, backup);
    let mut assessment = match is_former {
        true => verdict(ProtectionState::LocalOnly, Some(newest.point)),
        false => verdict(ProtectionState::Protected, Some(point)),
    };
    assessment.protection.possible_loss = Some(possible_loss(backup, outage));
    assessment
}

fn verdict(state: ProtectionState, point: Option<&Arc<RecoveryPoint>>) -> Assessment<'_> {
    let protection = Protection {
        state,
        possible_loss: None,
    };
    Assessment { protection, point }
}

/// Returns the changes that an outage loses at worst. Without a WAL, that is just before the next backup.
fn possible_loss(backup: Backup<'_>, outage: Outage) -> Span {
    let (state, owner, row) = (backup.state, backup.key, backup.row);
    let complete_until = backup.complete_until(outage);
    let without_wal = policy(state, owner).filter(|(_, policy)| policy.continuous.is_none());
    let scheduled = without_wal.and_then(|(_, policy)| {
        let next = row.next?;
        let following = BackupSchedule::new(policy, outage.at).next(next)?;
        let until_next = next_start(state, owner, row, outage.at)?.since(complete_until);
        Some(following.since(next).max(until_next))
    });
    let loss = (outage.at.since(complete_until)).max(scheduled.unwrap_or_default());
    Span::secs(loss.0.div_ceil(1000))
}

fn is_off_host(state: &State, point: &RecoveryPoint, host: NodeId) -> bool {
    let storage_node = repository_host(state, point.to.as_deref());
    !point.is_local() && !is_lost(state, point) && storage_node != Some(Ok(host))
}

fn is_reachable(state: &State, point: &RecoveryPoint) -> bool {
    let host = repository_host(state, point.to.as_deref());
    host.is_none_or(|host| host.is_ok_and(|host| state.is_node_up(host)))
}

/// Returns whether new backups still go to the destination of this one, or to another one off the host.
fn is_in_use(state: &State, backup: Backup<'_>) -> bool {
    policy(state, backup.key).is_some_and(|(_, policy)| {
        (policy.destinations()).any(|to| !BackupDestination::is_local(Some(to)))
    })
}

/// Returns whether the cluster's state, which has the passwords of the repositories, would be lost with a node's host.
fn has_all_servers(state: &State, node: NodeId) -> bool {
    let is_there = |server| (state.nodes_of_server(server).iter()).any(|own| own.id == node);
    !state.servers.is_empty() && state.servers.values().all(|server| is_there(server))
}
