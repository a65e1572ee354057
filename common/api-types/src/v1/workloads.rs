//! API types for workloads.

use std::sync::Arc;

use optimus_common::ids::{WorkloadId, WorkloadKey};
use optimus_common::spec::WorkloadSpec;
use optimus_common::time::Timestamp;
use optimus_common::units::{Bytes, Millicores};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Allocation, Deployment, Event, PlacementFailures, ReasonView};
use crate::usage::WorkloadUsage;

/// The overall status of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum WorkloadPhase {
    /// All desired replicas are ready.
    Ready,
    /// A deployment is in progress.
    Deploying,
    /// Some or all replicas are not ready, and no deployment is in progress.
    Degraded,
    /// The workload was stopped by a user.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Workload {
    /// The unique ID. A workload that is removed and recreated with the same name gets a new ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<WorkloadId>,
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// The desired release.
    pub release: u64,
    pub phase: WorkloadPhase,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
    pub replicas_running: u32,
    /// Whether every replica of a service has exited with status 0 and is not restarted. Such replicas count as ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub completed: bool,
    pub restarts: u32,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// State index of the last change.
    pub revision: u64,
    /// The spec of the desired release.
    #[schema(value_type = WorkloadSpec)]
    pub spec: Arc<WorkloadSpec>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    /// The reason why the workload is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// The URL (`http://address:port`) of each ready replica's first port.
    pub endpoints: Vec<String>,
    /// Whether only the cluster's nodes can reach `endpoints`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub endpoints_closed: bool,
    /// The URLs at which the ingress serves the workload: those of its domains, then the default URL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// The reason why the ingress does not serve one of `urls`, such as a port that another program holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_warning: Option<String>,
    /// The autoscaler's status. Set only if the service has a range of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<super::AutoscaleStatus>,
    /// The replicas' resource usage. Included only in lists that request it with `fields`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<WorkloadUsage>)]
    pub usage: Option<Arc<WorkloadUsage>>,
}

/// An explanation of a replica's state, from `GET /v1/.../allocations/{name}:explain`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// A one-sentence summary.
    pub summary: String,
    pub allocation: Option<Allocation>,
    pub workload: Workload,
    /// The facts that were considered, in order, one sentence each.
    pub evidence: Vec<String>,
    /// The replica's recent events, oldest first.
    pub events: Vec<Event>,
    /// A suggested next step. Unset if the replica is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The failed scheduling checks. Set only in the explanation of a workload that has an unschedulable replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlacementFailures>,
}

/// The body of `POST .../workloads/{name}:scale`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ScaleRequest {
    /// The number of replicas. If unset, the number is unchanged.
    #[serde(default, alias = "replicas", skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// The CPU limit per replica, in cores. Like the other limits, it is applied without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    /// The CPU to reserve per replica. If only `cpu` is given, it sets both the request and the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Millicores>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_request: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit: Option<Bytes>,
}
