//! API types for artifacts: archived directories that are uploaded in parts.

use optimus_common::artifact::Digest;
use optimus_common::units::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum size of one upload part, in bytes.
pub const UPLOAD_PART_MAX: usize = 8 << 20;

/// The upload and replication status of an artifact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Artifact {
    pub digest: Digest,
    /// The bytes received by the responding server. An upload resumes at this offset.
    pub received: Bytes,
    /// The total size. Unset until a server has the complete artifact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// The servers that have stored the artifact durably.
    pub holders: Vec<u64>,
    /// The number of servers that must store it.
    pub holders_needed: u32,
    /// Whether enough servers store the artifact, so that it can be deployed and survives the loss of any one server.
    pub stored: bool,
}
