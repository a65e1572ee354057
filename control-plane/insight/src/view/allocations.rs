//! Converts allocation rows to API types.

use std::net::IpAddr;

use optimus_api_types::v1::{self as api, ReasonView};
use optimus_core::state::{Alloc, State, is_node_reachable};

use crate::problems::readiness::allocation_reason;

pub(super) fn endpoint(state: &State, alloc: &Alloc) -> Option<String> {
    let (_, port) = alloc.ports.first()?;
    let bind = state
        .release(&alloc.key, alloc.release)
        .and_then(|release| release.spec.container()?.bind.as_ref())
        .filter(|bind| {
            bind.parse::<IpAddr>()
                .is_ok_and(|address| !address.is_unspecified())
        });
    let address = bind.unwrap_or(&state.nodes.get(&alloc.node)?.facts.address);
    Some(if address.contains(':') {
        format!("http://[{address}]:{port}")
    } else {
        format!("http://{address}:{port}")
    })
}

pub fn allocation(state: &State, row: &Alloc) -> api::Allocation {
    let Alloc {
        id,
        key,
        index,
        release,
        node,
        ports,
        devices: _,
        run,
        stop_reason: _,
        created_at,
        status,
        migrate: _,
        draining_since: _,
        unrouted_at: _,
        one_off: _,
    } = row;
    let node_row = state.nodes.get(node);
    let status = status.as_ref();
    api::Allocation {
        id: *id,
        key: key.clone(),
        name: row.name(),
        index: *index,
        release: *release,
        node: Some(*node),
        node_name: node_row.map(|n| n.facts.name.clone()),
        desired_run: *run,
        phase: if row.is_completed() {
            optimus_common::protocol::Phase::Stopped
        } else {
            row.phase()
        },
        ready: row.is_ready(),
        current: is_node_reachable(state, row),
        restarts: status.map_or(0, |s| s.restarts),
        pid: status.and_then(|s| s.pid),
        ports: ports.iter().cloned().collect(),
        endpoint: endpoint(state, row),
        created_at: *created_at,
        started_at: status.and_then(|s| s.started_at),
        reason: allocation_reason(state, row).as_ref().map(ReasonView::from),
        last_exit: status.and_then(|s| s.last_exit.clone()),
        unenforced: status.map(|s| s.unenforced.clone()).unwrap_or_default(),
        last_lines: status.map(|s| s.last_lines.clone()).unwrap_or_default(),
        limits: status.and_then(|s| s.limits),
        devices: allocation_devices(row),
        database_role: super::databases::role(state, row),
        run: state.run_of_slot(key, *index).map(|run| run.number),
        volumes: state
            .spec_of(row)
            .map(|spec| spec.placement.volumes.clone())
            .unwrap_or_default(),
    }
}

pub(super) fn allocation_devices(alloc: &Alloc) -> Vec<api::AllocationDevice> {
    alloc
        .devices
        .iter()
        .map(|(kind, id)| api::AllocationDevice {
            kind: kind.clone(),
            id: id.clone(),
        })
        .collect()
}
