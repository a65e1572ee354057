//! Assigns devices to allocations. Each device belongs to at most one allocation.

use std::collections::BTreeMap;

use optimus_common::NodeId;
use optimus_common::protocol::DeviceGroup;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::{DeviceRequest, WorkloadSpec};

use super::fit::allocated_resources;
use super::report::Report;
use crate::state::{AllocatedResources, Device, Node, State};

/// Returns the full kind of a group's devices, such as `nvidia/gpu/a100`.
pub fn kind_of(group: &DeviceGroup) -> String {
    format!("{}/{}/{}", group.vendor, group.kind, group.name)
}

/// Returns whether a group has the requested kind (`gpu`, `nvidia/gpu` or `nvidia/gpu/a100`) and satisfies the
/// request's rules.
fn matches(group: &DeviceGroup, request: &DeviceRequest) -> bool {
    let parts: Vec<&str> = request.kind.split('/').collect();
    let kind = match parts.as_slice() {
        [kind] => group.kind == *kind,
        [vendor, kind] => group.vendor == *vendor && group.kind == *kind,
        [vendor, kind, name] => {
            group.vendor == *vendor && group.kind == *kind && group.name == *name
        }
        _ => false,
    };
    kind && request
        .rules
        .iter()
        .all(|(name, test)| test.evaluate(group.attributes.get(name).map(String::as_str)))
}

/// Selects devices for one more allocation, in the order of the node's groups and their IDs. The most selective request
/// is served first, so that "any GPU" does not take the only device that satisfies "a GPU with 40G".
pub(crate) fn select_devices(
    node: &Node,
    in_use: &BTreeMap<Device, u32>,
    requests: &[DeviceRequest],
) -> Result<Vec<Device>, InfeasibleReason> {
    select_or_report(node, in_use, requests, &mut Err)
}

/// Selects devices as [`select_devices`] does, and reports each request that has too few.
pub(super) fn select_or_report(
    node: &Node,
    in_use: &BTreeMap<Device, u32>,
    requests: &[DeviceRequest],
    report: &mut impl Report,
) -> Result<Vec<Device>, InfeasibleReason> {
    let mut chosen: Vec<Device> = Vec::new();
    let matching = |request: &&DeviceRequest| -> usize {
        let groups = node
            .facts
            .devices
            .iter()
            .filter(|group| matches(group, request));
        groups.map(|group| group.ids.len()).sum()
    };
    let mut requests: Vec<&DeviceRequest> = requests.iter().collect();
    requests.sort_by_cached_key(matching);
    for request in requests {
        let free: Vec<Device> = node
            .facts
            .devices
            .iter()
            .filter(|group| matches(group, request))
            .flat_map(|group| group.ids.iter().map(|id| (kind_of(group), id.clone())))
            .filter(|device| !in_use.contains_key(device) && !chosen.contains(device))
            .take(request.count as usize)
            .collect();
        if free.len() < request.count as usize {
            report(InfeasibleReason::Devices {
                kind: request.kind.clone(),
                requested: request.count,
                free: free.len() as u32,
            })?;
        }
        chosen.extend(free);
    }
    Ok(chosen)
}

/// Selects the devices for an allocation that is being committed. The planner selects the same ones, because placements
/// are committed in plan order.
pub fn assign_devices(state: &State, node: NodeId, spec: &WorkloadSpec) -> Vec<Device> {
    let Some(row) = state
        .nodes
        .get(&node)
        .filter(|_| !spec.placement.devices.is_empty())
    else {
        return vec![];
    };
    let in_use: AllocatedResources = allocated_resources(state, node);
    select_devices(row, &in_use.devices, &spec.placement.devices).unwrap_or_default()
}
