//! Frames for downloading an image or artifact to a node ahead of a deployment.

use serde::{Deserialize, Serialize};

use super::Blob;

/// Asks an agent to download a workload's image or artifact before any replica is placed on its node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrefetchRequestFrame {
    /// An encoded [`WorkloadSpec`](crate::spec::WorkloadSpec).
    pub spec: Blob,
}

/// The response to a [`PrefetchRequestFrame`], sent when the download has completed or failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrefetchResponseFrame {
    /// The reason for a failure, phrased as the end of a sentence about the node.
    pub error: Option<String>,
}
