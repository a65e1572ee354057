//! Frames for backup operations and for repositories hosted by another node. The requests and events that they carry
//! are defined in [`crate::backup`].

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::ids::{Name, RunId, WorkloadKey};

/// Asks an agent to start a backup operation or report its progress. Requests with the same ID refer to the same
/// operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupRequestFrame {
    /// An encoded [`crate::backup::BackupRequest`].
    #[serde(rename = "order")]
    pub request: Blob,
}

/// A progress update for a backup operation. The last one is the result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupEventFrame {
    /// An encoded [`crate::backup::BackupEvent`].
    #[serde(rename = "line")]
    pub event: Blob,
}

/// An agent's request to open a repository hosted by another node. After [`RepositoryReady`], the stream connects the
/// two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryOpen {
    pub workload: WorkloadKey,
    /// The backup operation that needs the repository. It must be assigned to this agent.
    pub run: RunId,
    /// The destination, as written in the policy: `node:NAME`.
    pub to: String,
}

/// A server's request to an agent to serve one of its hosted repositories on this stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryServe {
    pub project: Name,
    pub environment: Name,
}

/// Confirms that the repository is open. The rest of the stream carries the hosting node's storage protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryReady {}
