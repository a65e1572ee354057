//! API types for builds from source.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;
use crate::artifact::Digest;
use crate::ids::{BuildId, NodeId, WorkloadKey};
use crate::time::Timestamp;

/// The phase of a build. `waiting`: no node is free yet. `working`: running on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BuildPhase {
    Waiting,
    Working,
    Succeeded,
    Failed,
    /// The build is no longer needed.
    Cancelled,
}

impl BuildPhase {
    pub fn is_final(self) -> bool {
        self > BuildPhase::Working
    }

    pub fn as_str(self) -> &'static str {
        match self {
            BuildPhase::Waiting => "waiting",
            BuildPhase::Working => "working",
            BuildPhase::Succeeded => "succeeded",
            BuildPhase::Failed => "failed",
            BuildPhase::Cancelled => "cancelled",
        }
    }
}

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
