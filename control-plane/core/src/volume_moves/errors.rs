//! The reasons why a volume stays on its node.

use optimus_common::reason::InfeasibleReason;
use optimus_common::units::Bytes;
use optimus_common::{NodeId, WorkloadKey};

use super::{CANCELLED, NODE_DOWN_MAX};

use crate::state::VolumeKey;

/// Why a node cannot be the target of a move.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnfitTarget {
    #[error("node {0} is down")]
    Down(String),
    #[error("node {0} is cordoned")]
    Cordoned(String),
    #[error("{0} cannot take the data: {1}")]
    Disk(String, InfeasibleReason),
    #[error("{0} cannot run on {1}: {2}")]
    User(WorkloadKey, String, Box<InfeasibleReason>),
    #[error("the data takes {}, but {node} has {} free", .used.human(), .free.human())]
    Space {
        node: String,
        used: Bytes,
        free: Bytes,
    },
}

/// Why a drain does not move a volume.
#[derive(Debug, thiserror::Error)]
pub(super) enum DrainRefusal {
    #[error("its move failed: {1}; to try again: optimus volume move {0} --to NODE")]
    Failed(VolumeKey, String),
    #[error("{}", .0.detail)]
    Source(super::MoveRefusal),
    #[error(
        "its users would leave {1} behind; copy those files, then run: optimus volume move {0} --to NODE"
    )]
    LocalData(VolumeKey, String),
    #[error("no node can take it: {}", .0.as_ref().map_or("there is no other node".to_owned(), ToString::to_string))]
    NoTarget(Option<Box<UnfitTarget>>),
}

/// Why a move that has begun fails.
#[derive(Debug, thiserror::Error)]
pub(super) enum MoveFailure {
    #[error("{CANCELLED}")]
    Cancelled,
    #[error("its deadline passed while {0}")]
    Deadline(String),
    #[error("its backup run no longer exists")]
    NoRun,
    #[error("{step} the data failed: {message}")]
    Run { step: &'static str, message: String },
    #[error(
        "restoring the data failed: {0}; another attempt tries a copy if there is one, and first states how much it would lose"
    )]
    Backup(String),
    #[error("its temporary backup was deleted")]
    NoTransfer,
    #[error("{0} of the files could not be read")]
    SkippedFiles(u64),
    #[error("node {0} was removed")]
    NodeRemoved(NodeId),
    #[error("node {0} has been down for {NODE_DOWN_MAX}")]
    NodeDown(String),
    #[error("{0} returned before the failover finished, so no data is lost")]
    NodeReturned(String),
    #[error("the restored data does not meet the RPO: {0}")]
    Rpo(String),
}
