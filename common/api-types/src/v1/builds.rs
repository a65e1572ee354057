//! API types for builds from source.

use optimus_common::artifact::Digest;
use optimus_common::ids::{BuildId, NodeId, WorkloadKey};
pub use optimus_common::model::builds::*;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;

/// A build. Workloads of a project that have the same source and build plan share one build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Build {
    pub id: BuildId,
    /// The workload that first requested the build.
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// The detected language, such as `python` or `node`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub language: Option<String>,
    pub phase: BuildPhase,
    /// The build's commands, in order.
    pub steps: Vec<String>,
    /// The current or final step, starting at 1. It is 0 if no step has started.
    pub step: u32,
    /// The node that runs or ran the build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// The reason why the build is waiting or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    pub source: Digest,
    /// The digest of the resulting artifact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<Digest>,
}
