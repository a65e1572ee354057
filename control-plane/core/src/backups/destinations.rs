//! Locates backup repositories and selects the node for a backup task.
//!
//! A repository in a directory belongs to that directory's node. A repository hosted by another node is accessible to
//! nodes with a run that needs it, but only the hosting node removes data from it. A bucket is accessible to every
//! node.

use optimus_common::protocol::Phase;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Name, NodeId, RunId, WorkloadKey};

use super::alternatives::is_reachable;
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
    let mut found = state.nodes.values().filter(|node| is_named(node, name));
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one.id),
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
    let archive = (state.backups.get(key)).and_then(|row| wal_archive_config(state, key, row));
    let database_node = archive.filter(|archive| {
        !point.is_local()
            && point.to.as_ref().is_some_and(|to| archive.ships_to(to))
            && state.is_node_up(archive.node)
            && state.is_node_up(reader)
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
    if BackupDestination::is_local(to) || state.is_node_up(writer) {
        return Ok(writer);
    }
    let other = state.nodes.values().find(|node| node.up);
    Ok(other.map_or(writer, |node| node.id))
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
    is_lost(state, point) || is_reachable(state, point)
}

/// Returns the node of the first of a workload's `volumes` that exists.
fn node_of_volumes(state: &State, key: &WorkloadKey, volumes: &[Name]) -> Option<NodeId> {
    (volumes.iter()).find_map(|name| Some(state.volumes.get(&VolumeKey::of(key, name))?.node))
}

/// Returns the node that has the workload's volumes.
pub(super) fn volume_node(state: &State, key: &WorkloadKey) -> Option<NodeId> {
    node_of_volumes(state, key, &volumes_of(state, key))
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
        for name in &volumes {
            let volume = VolumeKey::of(key, name);
            let Some(host) = state.volumes.get(&volume).map(|row| row.node) else {
                return Err(NodeError::NoSource(volume));
            };
            if *node.get_or_insert(host) != host {
                return Err(NodeError::SourceElsewhere(volume));
            }
        }
        return match node {
            Some(node) => Ok(node),
            None if directories.is_empty() => Err(NodeError::NoVolumes(key.clone())),
            None => directory_node(state, key),
        };
    }
    let point = point_of(row, task).ok_or_else(|| NodeError::NoBackup(key.clone()))?;
    let is_local = point.is_local();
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
        // A drill's check runs like a replica, so prefer a node that already has one.
        BackupTask::Drill { .. }
            if !is_local && let Some(node) = running_replica_node(state, key) =>
        {
            Ok(node)
        }
        BackupTask::Restore { .. } | BackupTask::Drill { .. } => {
            reader_node(state, key, point, &point.volumes, false)
        }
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
    host.filter(|host| earlier == Some(*host) && !point.continuous)
        .or_else(|| super::replication::fallback_node(state, row, to))
        .or(Some(point.node).filter(|node| state.is_node_up(*node)))
        .or_else(|| volume_node(state, key))
        .unwrap_or(point.node)
}

/// Returns the destinations of the repositories that a task uses.
fn destinations_of<'a>(
    state: &'a State,
    key: &WorkloadKey,
    row: &'a BackupRow,
    task: &'a BackupTask,
) -> Vec<&'a String> {
    let read = point_of(row, task).and_then(|point| point.to.as_ref());
    let written = match task {
        BackupTask::Transfer { to, .. } | BackupTask::Copy { to } => Some(to),
        BackupTask::Backup | BackupTask::BackupDirectories { .. } => {
            policy(state, key).and_then(|(_, policy)| policy.to.as_ref())
        }
        _ => None,
    };
    read.into_iter().chain(written).collect()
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
    let mut remote = destinations_of(state, key, row, task);
    remote.retain(|to| !BackupDestination::is_local(Some(to)));
    std::iter::once(node.to_string())
        .chain(remote.into_iter().cloned())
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

/// Selects the node that reads a backup: the one with the `volumes`, if it can reach the repository.
fn reader_node(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    volumes: &[Name],
    has_directories: bool,
) -> Result<NodeId, NodeError> {
    match node_of_volumes(state, key, volumes).or(has_directories.then_some(point.node)) {
        Some(node) if !point.is_local() => Ok(node),
        _ => node_for_repository(state, point),
    }
}

/// Selects the node on which a restore replaces `volumes`, and the directories of the backup.
pub(super) fn restore_node(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    volumes: &[Name],
) -> Result<NodeId, NodeError> {
    let has_directories = !point.directories.is_empty();
    let node = reader_node(state, key, point, volumes, has_directories)?;
    if has_directories && node != point.node {
        return Err(NodeError::DirectoriesElsewhere);
    }
    for volume in volumes.iter().map(|name| VolumeKey::of(key, name)) {
        let Some(host) = state.volumes.get(&volume).map(|row| row.node) else {
            let key = key.clone();
            return Err(
                match super::new_database::recovery_commands(state, &key, point) {
                    Some(commands) => NodeError::DeletedDatabase { key, commands },
                    None => NodeError::NoTarget(volume),
                },
            );
        };
        if host != node && !super::is_paired(state, key) {
            let node = state.volume_node_name(node);
            return Err(NodeError::TargetElsewhere { volume, node });
        }
        // The node with the backup becomes the primary.
        if host != node && state.nodes.get(&node).is_some_and(|row| row.cordoned) {
            return Err(NodeError::Cordoned(state.volume_node_name(node)));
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
    let node = restore_node(state, key, point, &volumes)?;
    for name in &volumes {
        let volume = VolumeKey::of(key, name);
        if let Some(other) = state
            .volume_holders(&volume)
            .filter(|alloc| !state.is_abandoned(alloc))
            .filter(|alloc| !super::shared_volumes::is_stopped_by_restore(state, alloc, name))
            .find(|alloc| alloc.key != *key || (alloc.is_one_off() && alloc.node == node))
        {
            let (volume, user) = (volume.clone(), other.subject().to_string());
            return Err(NodeError::TargetInUse { volume, user });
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
    let denied = || NodeError::NoAccess(key.clone());
    let row = state.backups.get(key).ok_or_else(denied)?;
    let run = (row.live())
        .find(|live| live.id == run && live.node == Some(requester) && live.phase.is_on_agent());
    if let Some(run) = run {
        if !destinations_of(state, key, row, &run.task)
            .iter()
            .any(|used| *used == to)
        {
            let (key, to) = (key.clone(), to.to_owned());
            return Err(NodeError::UnusedDestination { key, to });
        }
    } else {
        let archive = wal_archive_config(state, key, row);
        archive
            .filter(|archive| archive.node == requester && archive.ships_to(to))
            .ok_or_else(denied)?;
    }
    repository_host(state, Some(to)).ok_or_else(|| NodeError::NotOnNode(to.to_owned()))?
}
