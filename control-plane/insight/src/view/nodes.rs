//! Converts node rows to API types.

use optimus_api_types::v1::{self as api, NodePhase};
use optimus_common::protocol::{HostReserve, NodeFingerprint};
use optimus_common::{Bytes, Millicores, Timestamp};
use optimus_core::scheduler;
use optimus_core::state::{Alloc, Node, State};

use super::drains::drain;
use super::volumes::volumes_on;

/// Resolution of `last_seen`, in milliseconds. A live node is seen continuously, so a finer value would make every
/// response differ from the client's cached one.
const LAST_SEEN_RESOLUTION_MS: u64 = 10_000;

/// Converts a node. A node that is up counts as last seen at `now`, because it holds a valid lease.
pub fn node(state: &State, row: &Node, now: Timestamp) -> api::Node {
    let Node {
        id,
        facts,
        joined_at,
        up,
        changed_at,
        certificate_expires_at,
        key_fingerprint: _,
        cordoned,
        blocked_ports: _,
        ca_trusted: _,
        ca_signer: _,
        clock_skew_ms,
        labels: _,
        pool: _,
        drain: _,
    } = row;
    let NodeFingerprint {
        name,
        version,
        cpu,
        memory,
        arch,
        kernel,
        cgroup,
        unenforced,
        drivers,
        ports: _,
        address,
        boot_id: _,
        labels: _,
        attributes,
        pool: _,
        disk,
        disk_free,
        reserved,
        devices: _,
        load: _,
        conditions,
        proxy,
    } = facts.clone();
    let allocated = scheduler::allocated_resources(state, *id);
    api::Node {
        id: *id,
        name,
        phase: if *up { NodePhase::Up } else { NodePhase::Down },
        address,
        version,
        arch,
        kernel,
        cgroup,
        unenforced,
        drivers,
        cpu,
        cpu_reserved: Millicores(u32::try_from(allocated.cpu).unwrap_or(u32::MAX)),
        memory,
        memory_reserved: Bytes(allocated.memory),
        cpu_used: None,
        memory_used: None,
        replicas: allocated.allocs,
        joined_at: *joined_at,
        last_seen: if *up {
            Timestamp(now.0 / LAST_SEEN_RESOLUTION_MS * LAST_SEEN_RESOLUTION_MS).max(*changed_at)
        } else {
            *changed_at
        },
        certificate_expires_at: *certificate_expires_at,
        clock_skew_ms: *clock_skew_ms,
        conditions,
        labels: row.labels(),
        pool: row.pool().to_owned(),
        cordoned: *cordoned,
        drain: drain(state, row),
        disk,
        disk_reserved: Bytes(allocated.disk),
        disk_free,
        host_reserve: host_reserve(reserved),
        attributes,
        devices: devices(state, row),
        volumes: volumes_on(state, row),
        proxy,
    }
}

/// Number of devices listed with a node.
const DEVICES_SHOWN: usize = 1000;

pub(super) fn host_reserve(reserve: HostReserve) -> api::NodeReserve {
    let HostReserve { cpu, memory, disk } = reserve;
    api::NodeReserve { cpu, memory, disk }
}

/// Lists a node's devices, each with the allocation that holds it.
pub(super) fn devices(state: &State, node: &Node) -> Vec<api::NodeDevice> {
    if node.facts.devices.is_empty() {
        return vec![];
    }
    let holds = |alloc: &Alloc, kind: &str, id: &str| {
        alloc.holds_resources() && alloc.devices.iter().any(|(k, i)| k == kind && i == id)
    };
    let mut listed = Vec::new();
    for group in &node.facts.devices {
        let kind = scheduler::device_kind(group);
        for id in &group.ids {
            if listed.len() == DEVICES_SHOWN {
                return listed;
            }
            let holder = state
                .allocs_on(node.id)
                .find(|alloc| holds(alloc, &kind, id))
                .map(|alloc| alloc.subject());
            let paths = group.paths.get(id).cloned().unwrap_or_default();
            listed.push(api::NodeDevice {
                kind: kind.clone(),
                id: id.clone(),
                paths,
                holder,
            });
        }
    }
    listed
}
