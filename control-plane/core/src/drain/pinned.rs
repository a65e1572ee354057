//! Finds the replicas that cannot leave their node. A drain for a reboot lets them stay and pause.

use optimus_common::WorkloadKey;
use optimus_common::spec::{Kind, WorkloadSpec};

use super::kind_of;
use crate::scheduler::check_constraints;
use crate::scheduler::colocation::Colocation;
use crate::state::{Alloc, Node, PairPhase, State, VolumeKey};

/// Returns whether a workload can run only on `node`, because its data is there or no other node meets its constraints.
pub fn is_pinned(state: &State, key: &WorkloadKey, spec: &WorkloadSpec, node: &Node) -> bool {
    let has_volume = VolumeKey::all_of(key, spec)
        .filter_map(|volume| state.volumes.get(&volume))
        .any(|volume| volume.node == node.id);
    let mut suitable = state
        .nodes
        .values()
        .filter(|other| check_constraints(other, spec).is_ok());
    has_volume
        || Colocation::of(state, key, spec).node() == Some(node.id)
        || (suitable.next().is_some_and(|first| first.id == node.id) && suitable.next().is_none())
}

/// Returns whether a service's replica would stay on its node during a reboot.
///
/// A primary first hands over to its standby. A standby stays, because a reboot should not cause a full copy.
pub(super) fn stays_for_reboot(state: &State, node: &Node, alloc: &Alloc) -> bool {
    if !alloc.run || kind_of(state, alloc) != Some(Kind::Service) {
        return false;
    }
    match state.pair(&alloc.key).filter(|pair| pair.standby.is_some()) {
        Some(pair) => {
            pair.primary.node != node.id
                && !matches!(pair.phase, PairPhase::Draining | PairPhase::Promoting)
        }
        None => state
            .release(&alloc.key, alloc.release)
            .is_some_and(|release| is_pinned(state, &alloc.key, &release.spec, node)),
    }
}

/// Lists the replicas that stay on a node during a reboot. For any other drain, it lists those that it would wait for
/// in vain.
pub fn pinned_replicas<'a>(state: &'a State, node: &'a Node) -> impl Iterator<Item = String> + 'a {
    state
        .allocs_on(node.id)
        .filter(move |alloc| !alloc.has_ended() && stays_for_reboot(state, node, alloc))
        .filter(move |alloc| node.is_rebooting() || state.pair(&alloc.key).is_none())
        .map(|alloc| alloc.subject())
}
