//! Assigns devices to allocations. Each device belongs to at most one allocation.

use std::collections::BTreeMap;

use optimus_common::NodeId;
use optimus_common::protocol::DeviceGroup;
use optimus_common::reason::Refusal;
use optimus_common::spec::{DeviceAsk, WorkloadSpec};

use super::fit::{Taken, taken};
use crate::state::{Node, State};

/// A node's device: its kind (`nvidia/gpu/a100`) and ID.
pub type Device = (String, String);

/// Returns the full kind of a group's devices, such as `nvidia/gpu/a100`.
pub fn kind_of(group: &DeviceGroup) -> String {
    format!("{}/{}/{}", group.vendor, group.kind, group.name)
}

/// Returns whether a group has the requested kind (`gpu`, `nvidia/gpu` or `nvidia/gpu/a100`) and satisfies the
/// request's rules.
fn matches(group: &DeviceGroup, ask: &DeviceAsk) -> bool {
    let parts: Vec<&str> = ask.kind.split('/').collect();
    let kind = match parts.as_slice() {
        [kind] => group.kind == *kind,
        [vendor, kind] => group.vendor == *vendor && group.kind == *kind,
        [vendor, kind, name] => group.vendor == *vendor && group.kind == *kind && group.name == *name,
        _ => false,
    };
    kind && ask.rules.iter().all(|(name, test)| test.holds(group.attributes.get(name).map(String::as_str)))
}

/// Selects devices for one more allocation, in the order of the node's groups and their IDs. The most selective request
/// is served first, so that "any GPU" does not take the only device that satisfies "a GPU with 40G".
pub(crate) fn allot(node: &Node, held: &BTreeMap<Device, u32>, asks: &[DeviceAsk]) -> Result<Vec<Device>, Refusal> {
    let mut chosen: Vec<Device> = Vec::new();
    let matching = |ask: &&DeviceAsk| -> usize {
        let groups = node.facts.devices.iter().filter(|group| matches(group, ask));
        groups.map(|group| group.ids.len()).sum()
    };
    let mut asks: Vec<&DeviceAsk> = asks.iter().collect();
    asks.sort_by_cached_key(matching);
    for ask in asks {
        let free: Vec<Device> = node
            .facts
            .devices
            .iter()
            .filter(|group| matches(group, ask))
            .flat_map(|group| group.ids.iter().map(|id| (kind_of(group), id.clone())))
            .filter(|device| !held.contains_key(device) && !chosen.contains(device))
            .take(ask.count as usize)
            .collect();
        if free.len() < ask.count as usize {
            return Err(Refusal::Devices { kind: ask.kind.clone(), asked: ask.count, free: free.len() as u32 });
        }
        chosen.extend(free);
    }
    Ok(chosen)
}

/// Selects the devices for an allocation that is being committed. The planner selects the same ones, because placements
/// are committed in plan order.
pub fn allot_devices(state: &State, node: NodeId, spec: &WorkloadSpec) -> Vec<Device> {
    let Some(row) = state.nodes.get(&node).filter(|_| !spec.placement.devices.is_empty()) else { return vec![] };
    let held: Taken = taken(state, node);
    allot(row, &held.devices, &spec.placement.devices).unwrap_or_default()
}
