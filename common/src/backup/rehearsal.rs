//! A server's request to rehearse a release command on a restored copy of a database.

use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::spec::WorkloadSpec;
use crate::time::Timestamp;

/// Node attribute of an agent that can rehearse a release command.
pub const REHEARSAL_ATTRIBUTE: &str = "agent.rehearsals";

/// The parameters of a rehearsal. The request's workload is the database. Each spec has its secret values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RehearsalParams {
    pub snapshot: String,
    /// The size of the backup's files.
    pub bytes: u64,
    /// Replay the WAL up to this time.
    pub until: Option<Timestamp>,
    pub database: RehearsedRelease,
    /// The service whose release command is rehearsed.
    pub service: Name,
    pub new: RehearsedRelease,
    pub current: Option<RehearsedRelease>,
    /// The requests that show whether `current` works.
    pub requests: Vec<RecordedRequest>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RehearsedRelease {
    pub number: u64,
    pub spec: WorkloadSpec,
}

/// A GET request from the access log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordedRequest {
    pub host: String,
    pub path: String,
}
