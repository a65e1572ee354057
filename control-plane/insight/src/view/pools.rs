//! Converts node pools to API types.

use std::collections::BTreeSet;

use optimus_api_types::v1 as api;
use optimus_common::{Bytes, Millicores};
use optimus_core::scheduler;
use optimus_core::state::{DEFAULT_POOL, PlacementStrategy, Pool, State};

use super::{NAMES_SHOWN, cores};

/// Returns the names of all pools that have settings or nodes. Scans all nodes.
pub fn pool_names(state: &State) -> BTreeSet<String> {
    let configured = state.pools.keys().map(|name| name.to_string());
    configured
        .chain(state.nodes.values().map(|node| node.pool().to_owned()))
        .chain([DEFAULT_POOL.to_owned()])
        .collect()
}

/// Converts a pool, or returns `None` if it has no nodes and no settings. Scans all nodes.
pub fn pool(state: &State, name: &str) -> Option<api::Pool> {
    let row = state
        .pools
        .iter()
        .find(|(pool_name, _)| pool_name.as_str() == name)
        .map(|(_, row)| row);
    let mut view = api::Pool {
        name: name.to_owned(),
        layout: match row.map(|row| row.strategy).unwrap_or_default() {
            PlacementStrategy::Spread => api::PoolLayout::Spread,
            PlacementStrategy::BinPack => api::PoolLayout::BinPack,
        },
        set: row.is_some(),
        nodes: 0,
        nodes_up: 0,
        node_names: vec![],
        replicas: 0,
        cpu: Millicores(0),
        cpu_reserved: Millicores(0),
        memory: Bytes(0),
        memory_reserved: Bytes(0),
    };
    let mut cpu = 0;
    let mut cpu_reserved = 0;
    for node in state.nodes.values().filter(|node| node.pool() == name) {
        view.nodes += 1;
        view.nodes_up += u32::from(node.up);
        if view.node_names.len() < NAMES_SHOWN {
            view.node_names.push(node.facts.name.clone());
        }
        let (node_cpu, node_memory, _) = scheduler::capacity(node);
        let allocated = scheduler::allocated_resources(state, node.id);
        cpu += node_cpu;
        cpu_reserved += allocated.cpu;
        view.memory.0 += node_memory;
        view.memory_reserved.0 += allocated.memory;
        view.replicas += allocated.allocs;
    }
    view.cpu = cores(cpu);
    view.cpu_reserved = cores(cpu_reserved);
    (view.set || view.nodes > 0 || name == DEFAULT_POOL).then_some(view)
}

/// Builds the stored row for a request's pool settings.
pub fn pool_row(name: optimus_common::Name, settings: api::PoolSettings) -> Pool {
    let strategy = match settings.layout {
        api::PoolLayout::Spread => PlacementStrategy::Spread,
        api::PoolLayout::BinPack => PlacementStrategy::BinPack,
    };
    Pool { name, strategy }
}
