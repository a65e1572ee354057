//! API types for volumes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::{Name, NodeId, WorkloadKey};
use crate::units::Bytes;

/// The body of `PUT /v1/projects/{project}/envs/{env}/volumes/{volume}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeRequest {
    /// The name or ID of the node that stores the volume.
    pub node: String,
}

/// A named directory on one node. It outlives replicas and releases, and is deleted only on request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
    pub node: NodeId,
    pub node_name: String,
    /// Whether the node is reachable.
    pub node_up: bool,
    /// The names of the replicas that use the volume. At most 100 are listed.
    pub holders: Vec<String>,
    /// The workloads whose current release requests the volume. At most 100 are listed.
    pub workloads: Vec<WorkloadKey>,
    /// Whether no replica uses the volume and no workload requests it.
    pub orphan: bool,
    /// The approximate space used. Unset if no replica uses the volume or its usage has not been reported yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<Bytes>,
    /// The size limit. If unset, the volume can use all free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// Whether the file system enforces the size limit. Otherwise, exceeding it is only reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforced: bool,
}
