//! API types for quotas, node pools, volumes and node resources.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::{Name, NodeId, WorkloadKey};
use crate::units::{Bytes, Millicores};

/// The maximum total reservations of a project or environment. Set them with `PUT /v1/projects/{project}/quota` or its
/// equivalent for an environment. Omitted resources are unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaLimits {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    /// The maximum total of memory requests. Memory limits are not counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices: Option<u32>,
}

/// The total reservations of all replicas that have not terminated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaUsed {
    pub cpu: Millicores,
    pub memory: Bytes,
    pub disk: Bytes,
    pub copies: u64,
    pub devices: u64,
}

/// The quota of a project, or of one of its environments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    pub project: Name,
    /// Unset for a project-wide quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    pub limits: QuotaLimits,
    pub used: QuotaUsed,
}

/// The strategy for placing replicas on the nodes of a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PoolLayout {
    /// Prefer the node with the most free capacity.
    #[default]
    Spread,
    /// Prefer the fullest node that still fits, so that other nodes stay empty.
    BinPack,
}

/// The body of `PUT /v1/pools/{pool}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolSettings {
    pub layout: PoolLayout,
}

/// A named group of nodes that workloads can request. A pool exists if it has a node or has been configured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    pub name: String,
    pub layout: PoolLayout,
    /// Whether the pool has been configured. If false, it uses the default layout.
    pub set: bool,
    pub nodes: u32,
    pub nodes_up: u32,
    /// The names of the pool's nodes. At most 100 are listed.
    pub node_names: Vec<String>,
    pub copies: u32,
    /// The CPU available to replicas on the pool's nodes. `cpu_reserved` is the amount that is reserved.
    pub cpu: Millicores,
    pub cpu_reserved: Millicores,
    pub memory: Bytes,
    pub memory_reserved: Bytes,
}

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

/// The response to removing a quota, a pool's settings or a volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = RemoveAnswer)]
pub struct RemoveResponse {
    pub index: u64,
    /// False for a dry run.
    pub changed: bool,
}

/// A device on a node, and the replica that it is assigned to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeDevice {
    /// The device type, for example `nvidia/gpu/a100`.
    pub kind: String,
    pub id: String,
    /// The paths of the device files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// The replica that the device is assigned to, for example `shop/prod/web-0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
}

/// A device assigned exclusively to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AllocationDevice {
    /// The device type, for example `nvidia/gpu/a100`.
    pub kind: String,
    pub id: String,
}

/// The resources of a node that are reserved for the host itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeReserve {
    pub cpu: Millicores,
    pub memory: Bytes,
    pub disk: Bytes,
}
