//! Converts volumes to API types.

use std::sync::Arc;

use optimus_api_types::v1 as api;
use optimus_core::state::{Alloc, Node, State, Volume, VolumeKey, VolumeMove};
use optimus_core::volume_moves;

use super::NAMES_SHOWN;

pub fn volume(state: &State, row: &Volume) -> api::Volume {
    let Volume { key, node } = row;
    let host = state.nodes.get(node);
    let mut holders: Vec<String> = vec![];
    // A replica on a lost node has the same name as its replacement.
    for name in (state.volume_holders(key).take(NAMES_SHOWN)).map(|alloc| alloc.subject()) {
        if !holders.contains(&name) {
            holders.push(name);
        }
    }
    let workloads: Vec<_> = state
        .volume_workloads(key)
        .take(NAMES_SHOWN)
        .map(|row| row.key.clone())
        .collect();
    let reported = |alloc: &Arc<Alloc>| {
        alloc
            .status
            .as_ref()?
            .volumes
            .iter()
            .find(|used| used.name == key.name)
            .cloned()
    };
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
        outdated_files: state.nodes_with_outdated_files(key).contains(node),
        backups_turned_off: state.is_exempt_volume(key),
        holders,
        workloads,
        last_move: state
            .volume_moves
            .get(key)
            .map(|row| volume_move(state, key, row)),
    }
}

fn volume_move(state: &State, key: &VolumeKey, row: &VolumeMove) -> api::VolumeMove {
    let VolumeMove {
        id,
        volumes,
        from,
        to,
        source,
        phase,
        restores: _,
        run: _,
        earlier_runs: _,
        data_loss,
        started_at,
        since: _,
        deadline,
        result: _,
        failover: _,
    } = row;
    api::VolumeMove {
        id: *id,
        volumes: volumes.clone(),
        workloads: volume_moves::users(state, row.keys(key))
            .iter()
            .take(NAMES_SHOWN)
            .map(|user| user.key.clone())
            .collect(),
        from: *from,
        from_name: state.volume_node_name(*from),
        to: *to,
        to_name: state.volume_node_name(*to),
        source: *source,
        phase: *phase,
        message: volume_moves::status(state, key, row),
        data_loss: data_loss.clone(),
        started_at: *started_at,
        deadline: *deadline,
    }
}

/// Lists the volumes on a node. Scans all volumes.
pub(super) fn volumes_on(state: &State, node: &Node) -> Vec<String> {
    state
        .volumes
        .values()
        .filter(|row| row.node == node.id)
        .take(NAMES_SHOWN)
        .map(|row| row.key.to_string())
        .collect()
}
