//! The reasons why no node can run a backup task, or access a repository.

use optimus_common::WorkloadKey;

use crate::state::{RunFailure, VolumeKey};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    #[error("backup destination node {0} not found")]
    UnknownName(String),
    #[error("several nodes are named {0}; remove the old node, or use an ID from `optimus nodes`")]
    AmbiguousName(String),
    #[error("node {0} was removed")]
    Removed(String),
    #[error("the node that has the data was removed; see `optimus diagnose {0}`")]
    SourceRemoved(WorkloadKey),
    #[error("node {0}, which has the data, is not responding")]
    Silent(String),
    #[error("the data moved to node {0} while the backup was being fetched; run the restore again")]
    MovedDuringFetch(String),
    #[error("{0} is not a destination on another node")]
    NotOnNode(String),
    #[error("cannot locate the directories of {0}: no replica is running")]
    DirectoriesWithoutReplica(WorkloadKey),
    #[error(
        "replicas of {0} run on several nodes, each with its own directories; pin the workload to one node: constraints = \
         [\"node.name = host-1\"]"
    )]
    DirectoriesOnSeveralNodes(WorkloadKey),
    #[error("the backup's directories belong to another node; restore with `--to-new-volume`")]
    DirectoriesElsewhere,
    #[error("the dump command of {0} needs a running replica, and none is running")]
    DumpWithoutReplica(WorkloadKey),
    #[error(
        "the restore command of {0} needs a running replica, and none is running; if it cannot start on its data, stop it, move the \
         files aside with `optimus run {0} -- COMMAND`, restart it and retry"
    )]
    LoadWithoutReplica(WorkloadKey),
    #[error(
        "no replica of {0} is running on the node that has the backup; restore with `--to-new-volume`"
    )]
    ReplicaElsewhere(WorkloadKey),
    #[error("{0} has no volumes to back up")]
    NoVolumes(WorkloadKey),
    #[error("there is no volume {0}")]
    NoSource(VolumeKey),
    #[error("volume {0} is on another node")]
    SourceElsewhere(VolumeKey),
    #[error("volume {0} does not exist; create it, or restore with `--to-new-volume`")]
    NoTarget(VolumeKey),
    #[error("database {key} was deleted; {commands}")]
    DeletedDatabase { key: WorkloadKey, commands: String },
    #[error(
        "volume {volume} is not on the node that has its backups; run `optimus volume move {volume} --to {node}` first, or restore \
         with `--to-new-volume`"
    )]
    TargetElsewhere { volume: VolumeKey, node: String },
    #[error("volume {volume} is also in use by {user}; stop it first")]
    TargetInUse { volume: VolumeKey, user: String },
    #[error("no matching backups of {0} found")]
    NoBackup(WorkloadKey),
    #[error(
        "the backup exists only on the node that created it; set `backup.to` to a destination that other nodes can reach"
    )]
    LocalBackup,
    #[error(
        "the backup is on node {0}, which is cordoned; uncordon it, or restore with `--to-new-volume`"
    )]
    Cordoned(String),
    #[error("the backup run of {key} does not use destination {to}")]
    UnusedDestination { key: WorkloadKey, to: String },
    #[error("this node is not currently allowed to access the backups of {0}")]
    NoAccess(WorkloadKey),
    #[error(transparent)]
    PrimaryChange(#[from] super::pairs::PrimaryChangeError),
    #[error(transparent)]
    Drift(#[from] super::drift::DriftError),
}

impl From<NodeError> for RunFailure {
    fn from(error: NodeError) -> RunFailure {
        error.to_string().into()
    }
}

/// API errors and the leader's requests carry a message.
impl From<NodeError> for String {
    fn from(error: NodeError) -> String {
        error.to_string()
    }
}
