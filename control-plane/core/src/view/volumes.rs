//! Converts volumes to API types.

use std::sync::Arc;

use optimus_common::api::v1 as api;

use super::NAMES_SHOWN;
use crate::state::{Alloc, Node, State, Volume};

pub fn volume(state: &State, row: &Volume) -> api::Volume {
    let Volume { key, node } = row;
    let host = state.nodes.get(node);
    let holders: Vec<String> = state.volume_holders(key).take(NAMES_SHOWN).map(|alloc| alloc.subject()).collect();
    let workloads: Vec<_> = state.volume_workloads(key).take(NAMES_SHOWN).map(|row| row.key.clone()).collect();
    let reported = |alloc: &Arc<Alloc>| alloc.status.as_ref()?.volumes.iter().find(|used| used.name == key.name).cloned();
    let reported = state.volume_holders(key).find_map(reported);
    api::Volume {
        used: reported.as_ref().map(|reported| reported.used),
        size: reported.as_ref().and_then(|reported| reported.size),
        enforced: reported.is_some_and(|reported| reported.enforced),
        project: key.project.clone(),
        environment: key.environment.clone(),
        name: key.name.clone(),
        node: *node,
        node_name: host.map_or_else(|| node.to_string(), |host| host.facts.name.clone()),
        node_up: host.is_some_and(|host| host.up),
        orphan: holders.is_empty() && workloads.is_empty(),
        holders,
        workloads,
    }
}

/// Lists the volumes on a node. Scans all volumes.
pub(super) fn volumes_on(state: &State, node: &Node) -> Vec<String> {
    state.volumes.values().filter(|row| row.node == node.id).take(NAMES_SHOWN).map(|row| row.key.to_string()).collect()
}
