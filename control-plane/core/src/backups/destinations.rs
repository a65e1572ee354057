//! Locates backup repositories and selects the node for a backup task.
//!
//! A repository in a directory belongs to that directory's node. A repository hosted by another node is accessible to
//! nodes with a run that needs it, but only the hosting node removes data from it. A bucket is accessible to every
//! node.

use optimus_common::protocol::Phase;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Name, NodeId, RunId, WorkloadKey};

use super::drift::{self, DriftError};
use super::node_error::NodeError;
use super::{backup_sources, point_of, policy, uses_dump_command, volumes_of, wal_archive_config};
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupTask, Node, RecoveryPoint, SecretScope, State,
    VolumeKey,
};

fn is_named(node: &Node, name_or_id: &str) -> bool {
    node.facts.name == name_or_id || name_or_id.parse::<NodeId>().is_ok_and(|id| id == node.id)
}

/// Returns the node with this name or ID. Fails unless there is exactly one.
pub fn node_named(state: &State, name: &str) -> Result<NodeId, NodeError> {
    let mut found = state
        .nodes
        .iter()
        .filter(|(_, node)| is_named(node, name))
        .map(|(id, _)| *id);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => Err(NodeError::UnknownName(name.to_owned())),
        _ => Err(NodeError::AmbiguousName(name.to_owned())),
    }
}

/// Returns the node that hosts the repository, if the destination `to` is a node.
pub fn repository_host(state: &State, to: Option<&str>) -> Option<Result<NodeId, NodeError>> {
    match BackupDestination::parse(to?) {
        Ok(BackupDestination::Node(name)) => Some(node_named(state, &name)),
        _ => None,
    }
}

/// Selects a node to work on the repository of a recovery point, for tasks that do not need a particular node.
pub fn node_for_repository(state: &State, point: &RecoveryPoint) -> Result<NodeId, NodeError> {
    node_for_destination(state, point.to.as_deref(), point.node)
}

/// Selects the node that previews a WAL replay on the database's node. That node does so itself if it can read the
/// repository, because only it knows of the changes that have not been shipped or archived.
pub fn node_for_replay_preview(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Result<NodeId, NodeError> {
    let reader = node_for_repository(state, point)?;
    let is_up = |node: NodeId| state.nodes.get(&node).is_some_and(|node| node.up);
    let archive = (state.backups.get(key)).and_then(|row| wal_archive_config(state, key, row));
    let database_node = archive.filter(|archive| {
        let mut shipped_to = archive.destinations.iter().chain(&archive.handover);
        !BackupDestination::is_local(point.to.as_deref())
            && shipped_to.any(|(to, _)| Some(to) == point.to.as_ref())
            && is_up(archive.node)
            && is_up(reader)
    });
    Ok(database_node.map_or(reader, |archive| archive.node))
}

/// Selects a node to work on the repository to which `writer` backs up.
pub(super) fn node_for_destination(
    state: &State,
    to: Option<&str>,
    writer: NodeId,
) -> Result<NodeId, NodeError> {
    if let Some(host) = repository_host(state, to) {
        return host;
    }
    let up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.up);
    if BackupDestination::is_local(to) || up(&writer) {
        return Ok(writer);
    }
    Ok(state
        .nodes
        .keys()
        .find(|node| up(node))
        .copied()
        .unwrap_or(writer))
}

/// Returns whether the node with the point's repository was removed from the cluster, and the repository with it.
pub fn is_lost(state: &State, point: &RecoveryPoint) -> bool {
    is_lost_repository(state, point.to.as_deref(), point.node)
}

/// Returns whether the repository to which `writer` backs up was removed from the cluster with its node.
pub(super) fn is_lost_repository(state: &State, to: Option<&str>, writer: NodeId) -> bool {
    match to.map(BackupDestination::parse) {
        Some(Ok(BackupDestination::Node(name))) => {
            state.nodes.values().all(|node| !is_named(node, &name))
        }
        None | Some(Ok(BackupDestination::Directory(_))) => !state.nodes.contains_key(&writer),
        _ => false,
    }
}

/// Returns whether a removal can run now: the point's repository is either reachable or lost.
pub(super) fn can_forget_now(state: &State, point: &RecoveryPoint) -> bool {
    let is_up = |node: NodeId| state.nodes.get(&node).is_some_and(|node| node.up);
    is_lost(state, point) || node_for_repository(state, point).is_ok_and(is_up)
}

fn locate_volume(state: &State, key: &WorkloadKey, name: &Name) -> (Option<NodeId>, VolumeKey) {
    let volume = VolumeKey {
        project: key.project.clone(),
        environment: key.environment.clone(),
        name: name.clone(),
    };
    (state.volumes.get(&volume).map(|row| row.node), volume)
}

/// Returns the node that has the workload's volumes.
pub(super) fn volume_node(state: &State, key: &WorkloadKey) -> Option<NodeId> {
    volumes_of(state, key)
        .iter()
        .find_map(|name| locate_volume(state, key, name).0)
}

/// Returns a node on which a replica of the workload is running.
fn running_replica_node(state: &State, key: &WorkloadKey) -> Option<NodeId> {
    crate::standby::serving_allocs(state, key)
        .find(|alloc| alloc.phase() == Phase::Running)
        .map(|alloc| alloc.node)
}

/// Returns the node that has the host directories of a workload without volumes.
fn directory_node(state: &State, key: &WorkloadKey) -> Result<NodeId, NodeError> {
    let mut nodes = state
        .allocs_of(key)
        .filter(|alloc| alloc.run && alloc.phase() == Phase::Running)
        .map(|alloc| alloc.node);
    let first = nodes
        .next()
        .ok_or_else(|| NodeError::DirectoriesWithoutReplica(key.clone()))?;
    if nodes.any(|node| node != first) {
        return Err(NodeError::DirectoriesOnSeveralNodes(key.clone()));
    }
    Ok(first)
}

/// Selects the node that runs a task.
pub(super) fn select_node(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    task: &BackupTask,
) -> Result<NodeId, NodeError> {
    if let BackupTask::BackupDirectories { node, .. } | BackupTask::Transfer { node, .. } = task {
        return Ok(*node);
    }
    if *task == BackupTask::Backup {
        if uses_dump_command(state, key) {
            return running_replica_node(state, key)
                .ok_or_else(|| NodeError::DumpWithoutReplica(key.clone()));
        }
        let mut node = None;
        let (volumes, directories) = backup_sources(state, key, task);
        for name in volumes {
            match (locate_volume(state, key, &name), node) {
                ((None, volume), _) => return Err(NodeError::NoSource(volume)),
                ((Some(volume_host), volume), Some(first_host)) if volume_host != first_host => {
                    return Err(NodeError::SourceElsewhere(volume));
                }
                ((Some(volume_host), _), _) => node = Some(volume_host),
            }
        }
        return match node {
            Some(node) => Ok(node),
            None if directories.is_empty() => Err(NodeError::NoVolumes(key.clone())),
            None => directory_node(state, key),
        };
    }
    let point = point_of(row, task).ok_or_else(|| NodeError::NoBackup(key.clone()))?;
    let is_local = BackupDestination::is_local(point.to.as_deref());
    if let BackupTask::Restore { until, .. } = task
        && !task.is_restore_for_move()
    {
        super::check_restore(state, row, point, *until)?;
    }
    match task {
        BackupTask::Restore { on: Some(node), .. } if *node == point.node || point.to.is_some() => {
            Ok(*node)
        }
        BackupTask::Restore { on: Some(_), .. } => Err(NodeError::LocalBackup),
        BackupTask::Restore { in_place: true, .. } if uses_dump_command(state, key) => {
            match running_replica_node(state, key) {
                Some(node) if !is_local || node == point.node => Ok(node),
                Some(_) => Err(NodeError::ReplicaElsewhere(key.clone())),
                None => Err(NodeError::LoadWithoutReplica(key.clone())),
            }
        }
        BackupTask::Restore {
            in_place: true,
            paths,
            ..
        } => in_place_node(state, key, point, paths),
        BackupTask::Restore { .. } => restore_node(state, key, point, &point.volumes, false),
        // A drill's check runs like a replica, so prefer a node that already has one.
        BackupTask::Drill { .. } if !is_local => running_replica_node(state, key).map_or_else(
            || restore_node(state, key, point, &point.volumes, false),
            Ok,
        ),
        BackupTask::Copy { to } if !is_local && BackupDestination::is_local(Some(to)) => {
            Ok(directory_copy_node(state, key, row, point, to))
        }
        _ => node_for_repository(state, point),
    }
}

/// Selects the node that copies a remote backup to the directory `to`. That is the workload's node, which also ships the
/// WAL there. Without WAL, copies that began on the storage node continue there, because only it may have the directory.
/// For the same reason, the storage node takes over if the workload's node has never had it.
fn directory_copy_node(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    point: &RecoveryPoint,
    to: &str,
) -> NodeId {
    let host = repository_host(state, point.to.as_deref()).and_then(Result::ok);
    let earlier = row.newest_in(Some(to)).map(|copy| copy.node);
    let is_up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.up);
    host.filter(|host| earlier == Some(*host) && !point.continuous)
        .or_else(|| super::replication::fallback_node(state, row, to))
        .or(Some(point.node).filter(is_up))
        .or_else(|| volume_node(state, key))
        .unwrap_or(point.node)
}

/// Returns the destination of the repository that a task uses.
fn destination_of<'a>(
    state: &'a State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    task: &'a BackupTask,
) -> Option<&'a String> {
    match task {
        BackupTask::Transfer { to, .. } => Some(to),
        BackupTask::Backup | BackupTask::BackupDirectories { .. } => {
            policy(state, key).and_then(|(_, policy)| policy.to.as_ref())
        }
        task => point_of(row, task).and_then(|point| point.to.as_ref()),
    }
}

/// Returns the repositories that a task locks: the environment's repositories on `node`, and the remote ones that the
/// task uses.
pub(super) fn locked_repositories(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    task: &BackupTask,
    node: NodeId,
) -> Vec<(String, SecretScope)> {
    let copied_to = if let BackupTask::Copy { to } = task {
        Some(to)
    } else {
        None
    };
    let destinations = [destination_of(state, key, row, task), copied_to]
        .into_iter()
        .flatten();
    let remote = destinations
        .filter(|to| !BackupDestination::is_local(Some(to)))
        .cloned();
    std::iter::once(node.to_string())
        .chain(remote)
        .map(|location| (location, SecretScope::for_workload(key)))
        .collect()
}

/// Returns the repositories that a run is using now.
pub(super) fn held_repositories(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    run: &BackupRun,
) -> Vec<(String, SecretScope)> {
    let is_active = !matches!(run.phase, BackupPhase::Waiting | BackupPhase::Starting);
    match run.node {
        Some(node) if is_active => locked_repositories(state, key, row, &run.task, node),
        _ => vec![],
    }
}

/// Selects the node for a restore: the node with the volumes, if it can reach the repository.
pub(super) fn restore_node(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    volumes: &[Name],
    in_place: bool,
) -> Result<NodeId, NodeError> {
    let first = volumes
        .iter()
        .find_map(|name| locate_volume(state, key, name).0);
    let node = match first.or((in_place && !point.directories.is_empty()).then_some(point.node)) {
        Some(node) if !BackupDestination::is_local(point.to.as_deref()) => node,
        _ => node_for_repository(state, point)?,
    };
    if in_place && !point.directories.is_empty() && node != point.node {
        return Err(NodeError::DirectoriesElsewhere);
    }
    for name in volumes.iter().filter(|_| in_place) {
        let (host, volume) = locate_volume(state, key, name);
        match host {
            Some(host) if host == node => {}
            // The node with the backup becomes the primary.
            Some(_) if super::is_paired(state, key) => {
                if let Some(host) = state.nodes.get(&node).filter(|host| host.cordoned) {
                    return Err(NodeError::Cordoned(host.facts.name.to_string()));
                }
            }
            Some(_) => {
                let node = state.volume_node_name(node).to_string();
                return Err(NodeError::TargetElsewhere { volume, node });
            }
            None => {
                return Err(
                    match super::new_database::recovery_commands(state, key, point) {
                        Some(commands) => NodeError::DeletedDatabase {
                            key: key.clone(),
                            commands,
                        },
                        None => NodeError::NoTarget(volume),
                    },
                );
            }
        }
    }
    Ok(node)
}

/// Selects the node for an in-place restore of `paths`, unless it would replace the data of another workload.
fn in_place_node(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    paths: &[String],
) -> Result<NodeId, NodeError> {
    // A deploy may have changed the volumes or removed the dump commands since the request.
    if point.is_dump() {
        return Err(DriftError::Dump.into());
    }
    if paths.is_empty()
        && let Some(name) = drift::unmounted_volumes(state, key, point).pop()
    {
        return Err(DriftError::Unmounted(name).into());
    }
    let volumes = drift::replaced_volumes(point, paths);
    let node = restore_node(state, key, point, &volumes, true)?;
    for name in &volumes {
        let (_, volume) = locate_volume(state, key, name);
        if let Some(other) = state
            .volume_holders(&volume)
            .filter(|alloc| !state.is_abandoned(alloc))
            .filter(|alloc| !super::shared_volumes::is_stopped_by_restore(state, alloc, name))
            .find(|alloc| alloc.key != *key || (alloc.is_one_off() && alloc.node == node))
        {
            return Err(NodeError::TargetInUse {
                volume: volume.clone(),
                user: other.subject().to_string(),
            });
        }
    }
    Ok(node)
}

/// Authorizes `requester` to access the repository at `to`, and returns the node that hosts it. Access requires an
/// active run that needs the repository, or a WAL that is archived there.
pub fn authorize_repository_access(
    state: &State,
    key: &WorkloadKey,
    run: RunId,
    requester: NodeId,
    to: &str,
) -> Result<NodeId, NodeError> {
    let row = state.backups.get(key);
    let mut live = row
        .into_iter()
        .flat_map(|row| row.live().map(move |run| (row, run)));
    let run = live.find(|(_, live)| {
        live.id == run && live.node == Some(requester) && live.phase.is_on_agent()
    });
    if let Some((row, run)) = run {
        let copied_to =
            matches!(&run.task, BackupTask::Copy { to: destination } if destination == to);
        if destination_of(state, key, row, &run.task).is_none_or(|at| at != to) && !copied_to {
            return Err(NodeError::UnusedDestination {
                key: key.clone(),
                to: to.to_owned(),
            });
        }
    } else {
        let log = row
            .and_then(|row| wal_archive_config(state, key, row))
            .filter(|log| log.node == requester);
        if !log.is_some_and(|log| {
            log.destinations
                .iter()
                .chain(&log.handover)
                .any(|(destination, _)| destination == to)
        }) {
            return Err(NodeError::NoAccess(key.clone()));
        }
    }
    repository_host(state, Some(to)).ok_or_else(|| NodeError::NotOnNode(to.to_owned()))?
}
