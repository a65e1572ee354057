//! Stored node pools.

use optimus_common::Name;
use serde::{Deserialize, Serialize};

/// The pool of nodes that have no explicit pool.
pub const DEFAULT_POOL: &str = "default";
pub const POOLS_MAX: usize = 1000;

/// The strategy for distributing replicas over the nodes of a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlacementStrategy {
    /// Prefer the node with the most free capacity.
    #[default]
    Spread,
    /// Prefer the fullest node that still fits, so that whole nodes stay free.
    BinPack,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    pub name: Name,
    #[serde(rename = "layout", default)]
    pub strategy: PlacementStrategy,
}
