//! API types for a node's disk.

pub use optimus_common::model::disk::{DiskCategory, DiskEntry, DiskUsage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of `POST /v1/nodes/{node}:prune`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PruneNodeRequest {
    /// Also delete the data that the in-place restores of these workloads have replaced, each as `PROJECT/ENVIRONMENT/NAME`.
    pub previous_data: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PruneNodeResponse {
    /// The usage afterwards.
    pub usage: DiskUsage,
    /// The repositories whose unreferenced data was not deleted, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
