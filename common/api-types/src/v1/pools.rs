//! API types for node pools.

use optimus_common::units::{Bytes, Millicores};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
    pub replicas: u32,
    /// The CPU available to replicas on the pool's nodes. `cpu_reserved` is the amount that is reserved.
    pub cpu: Millicores,
    pub cpu_reserved: Millicores,
    pub memory: Bytes,
    pub memory_reserved: Bytes,
}
