//! Frames for measuring a node's disk, and for freeing space on it.

use serde::{Deserialize, Serialize};

use super::Blob;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRequest {
    /// A [`crate::model::disk::DiskTask`].
    pub task: Blob,
}

/// The response to a [`DiskRequest`] that succeeded. A failure is a [`super::PeerRejection`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskResponse {
    /// A [`crate::model::disk::DiskUsage`].
    pub usage: Blob,
}
