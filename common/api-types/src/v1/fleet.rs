//! API types for server-side summaries, which provide an overview in one request regardless of cluster size.

use std::collections::BTreeMap;

use optimus_common::ids::WorkloadKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An overview of the cluster, from `GET /v1/fleet/summary`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FleetSummary {
    /// Workload counts by phase: `ready`, `deploying`, `degraded` and `stopped`.
    pub workloads: BTreeMap<String, u32>,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
    /// Replica counts by phase, for reachable nodes only.
    pub replicas: BTreeMap<String, u32>,
    /// Node counts by status: `up`, `down`, `draining` and `cordoned`.
    pub nodes: BTreeMap<String, u32>,
    pub deployments_running: u32,
    /// The first 20 workloads that have a problem, sorted by name.
    pub unhealthy: Vec<DegradedWorkload>,
    /// The number of workloads with a problem that are not listed.
    pub unhealthy_more: u32,
    pub index: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = TroubledWorkload)]
pub struct DegradedWorkload {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The field to group workloads by.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum GroupBy {
    #[default]
    Phase,
    Project,
    Environment,
    Kind,
}

/// Workload counts per group, from `GET /v1/workloads:summarize`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = WorkloadSummary)]
pub struct WorkloadGroupSummary {
    pub groups: BTreeMap<String, WorkloadGroup>,
    pub index: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadGroup {
    pub workloads: u32,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
}
