//! Frames for deleting a volume.

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// Asks an agent to delete a volume and its data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDeleteRequest {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
}

/// The response to a [`VolumeDeleteRequest`], sent when the deletion has completed or failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDeleteResponse {
    /// The reason why the volume was not fully deleted.
    pub error: Option<String>,
}
