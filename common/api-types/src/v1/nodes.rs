//! API types for nodes.

use std::collections::BTreeMap;

use optimus_common::ids::NodeId;
use optimus_common::protocol::{NodeCondition, ProxyFacts};
use optimus_common::time::Timestamp;
use optimus_common::units::{Bytes, Millicores};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::DrainView;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodePhase {
    Up,
    Down,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    pub phase: NodePhase,
    pub address: String,
    pub version: String,
    pub arch: String,
    pub kernel: String,
    pub cgroup: String,
    pub unenforced: Vec<String>,
    pub drivers: Vec<String>,
    pub cpu: Millicores,
    pub cpu_reserved: Millicores,
    pub memory: Bytes,
    pub memory_reserved: Bytes,
    /// The CPU that the whole host uses. Only reads of nodes have it, once the node has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_used: Option<Millicores>,
    /// The memory that the whole host uses, without the file cache. It is set whenever `cpu_used` is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_used: Option<Bytes>,
    pub replicas: u32,
    pub joined_at: Timestamp,
    pub last_seen: Timestamp,
    pub certificate_expires_at: Timestamp,
    /// How far the node's clock is ahead of the servers', in milliseconds (negative if behind). Set only if the skew
    /// exceeds 1 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<i64>,
    /// Problems reported by the agent, such as a nearly full disk, memory pressure or a clock jump.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<NodeCondition>,
    /// The node's labels. Labels set by operators override those from the agent.
    pub labels: BTreeMap<String, String>,
    pub pool: String,
    /// Whether the node is cordoned, so that no new replicas are placed on it.
    pub cordoned: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
    /// The size of the disk that holds the agent's data. `disk_reserved` is the amount reserved by replicas, and
    /// `disk_free` is the current free space.
    #[serde(default)]
    pub disk: Bytes,
    #[serde(default)]
    pub disk_reserved: Bytes,
    #[serde(default)]
    pub disk_free: Bytes,
    /// Resources reserved for the host itself. The rest is available to replicas.
    #[serde(default)]
    pub host_reserve: NodeReserve,
    /// Attributes detected by the agent, for use in placement constraints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// The node's devices. At most 1000 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<NodeDevice>,
    /// The volumes on the node, such as `shop/prod/data`. At most 100 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The ports, abilities and problems of the node's proxy. Unset if the node runs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyFacts>,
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

/// The resources of a node that are reserved for the host itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeReserve {
    pub cpu: Millicores,
    pub memory: Bytes,
    pub disk: Bytes,
}
