//! Plans the adoption of a database's files. Another node may have continued them, so they must not share its history
//! in the WAL archive.

use std::sync::Arc;

use optimus_common::{NodeId, Timestamp};

use super::plan::{MoveRefusal, Restores, refuse};
use super::users;
use crate::backups;
use crate::state::{BackupTask, RecoveryPoint, State, VolumeKey};

/// Returns a task for each user of the volumes that has a WAL archive. See [`BackupTask::is_adoption`].
pub(super) fn plan(
    state: &State,
    group: &[VolumeKey],
    to: NodeId,
) -> Result<Restores, MoveRefusal> {
    let has_outdated_files =
        (group.iter()).any(|key| state.nodes_with_outdated_files(key).contains(&to));
    let mut tasks = vec![];
    for user in users(state, group.iter().cloned()) {
        let key = &user.key;
        let Some((row, (_, policy))) = (state.backups.get(key)).zip(backups::policy(state, key))
        else {
            continue;
        };
        if policy.continuous.is_none() || backups::pause(state, key).is_some() {
            continue;
        }
        let host = |point: &RecoveryPoint| backups::repository_host(state, point.to.as_deref());
        let is_current = |point: &&Arc<RecoveryPoint>| {
            let is_secondary =
                (point.to.iter()).any(|to| policy.secondary_destinations.contains(to));
            point.continuous
                && (point.to == policy.to || is_secondary)
                && (point.to.is_some() || point.node == to)
                && host(point).is_none_or(|host| host.is_ok())
        };
        let is_down = |point: &RecoveryPoint| matches!(host(point), Some(Ok(host)) if !state.is_node_up(host));
        let best = row.points.iter().filter(is_current).max_by_key(|point| {
            (
                !is_down(point),
                !point.is_local(),
                point.to == policy.to,
                point.at,
            )
        });
        let Some(point) = best else {
            continue;
        };
        let is_return = has_outdated_files || row.points.iter().any(|point| point.node == to);
        if !is_down(point) {
            let task = BackupTask::restore_for_move(point, vec![], Some(Timestamp(0)), to);
            tasks.push((key.clone(), task));
        } else if is_return {
            return refuse(
                format!(
                    "the outdated files need a new history in the WAL archive of {key}, whose node is down"
                ),
                "start that node, or remove it if it will not return",
            );
        }
    }
    Ok(tasks)
}

/// Refuses to create a volume on the outdated files of a database, because only a move gives them a new history.
pub fn check_outdated_files(
    state: &State,
    key: &VolumeKey,
    node: NodeId,
) -> Result<(), MoveRefusal> {
    let is_assigned = state.volumes.get(key).is_some_and(|row| row.node == node);
    if is_assigned || !state.nodes_with_outdated_files(key).contains(&node) {
        return Ok(());
    }
    let has_wal = |point: &Arc<RecoveryPoint>| {
        point.continuous
            && point.node != node
            && point.to.is_some()
            && point.volumes.contains(&key.name)
    };
    let archived = (state.backups_beside(key)).find(|(_, row)| row.points.iter().any(has_wal));
    let name = state.volume_node_name(node);
    archived.map_or(Ok(()), |(owner, _)| {
        refuse(
            format!("{name} has outdated files of volume {key}, which would corrupt the WAL archive of {owner}"),
            "deploy on another node and then use `optimus volume move --adopt`, or delete the backups first",
        )
    })
}
