//! Keeps a service available while it is updated on a node whose capacity is all reserved.

use std::sync::Arc;

use optimus_common::NodeId;
use optimus_common::gauge::{Gauge, Gauges};

use super::ReconcilePass;
use crate::observation::Observation;
use crate::scheduler::{self, PlacementRequest};
use crate::state::{Alloc, Feature, State, Workload};

/// The share of a node's memory that an extra replica leaves free, as a divisor.
const HEADROOM_DIVISOR: u64 = 20;

impl ReconcilePass<'_> {
    /// Places the extra replica of an update beside one of the replicas that it replaces, if that node's memory is really
    /// free. The alternative is to stop the old replica first.
    pub(super) fn place_beyond_reservations(
        &mut self,
        replaced: &[Arc<Alloc>],
        request: PlacementRequest<'_>,
    ) -> Option<(NodeId, Vec<(String, u16)>)> {
        let state = self.state;
        let usage = (self.observations.usage.as_deref())
            .filter(|_| state.supports(Feature::SurgeBeyondReservations))?;
        let old = (replaced.iter())
            .find(|old| old.is_ready() && !request.avoid_nodes.contains(&old.node))?;
        // The new release will probably use as much as the old one.
        let needed = used_by(state, usage, old).max(request.spec.resources.memory_request.0);
        if needed > free_memory(state, usage, old.node)? {
            return None;
        }
        let ports = self.view().place_beside(old, request)?;
        self.outcome.plan.share.push((request.alloc, old.id));
        Some((old.node, ports))
    }
}

/// Returns the memory that neither the host nor the workloads use, or `None` if the node was not measured.
fn free_memory(state: &State, usage: &Observation, id: NodeId) -> Option<u64> {
    let node = state.nodes.get(&id)?;
    let (_, capacity, _) = scheduler::capacity(node);
    let allocs = state.allocs_on(id).filter(|alloc| alloc.holds_resources());
    let workloads: u64 = allocs.map(|alloc| used_by(state, usage, alloc)).sum();
    let on_host = (node.facts.memory.0).saturating_sub(memory(usage.nodes.get(&id)?)?);
    let free = on_host.min(capacity.saturating_sub(workloads));
    Some(free.saturating_sub(capacity / HEADROOM_DIVISOR))
}

/// A replica that was not measured yet counts with its reservation.
fn used_by(state: &State, usage: &Observation, alloc: &Alloc) -> u64 {
    let reserved = || Some(state.spec_of(alloc)?.resources.memory_request.0);
    let measured = usage.replicas.get(&alloc.id).and_then(memory);
    measured.or_else(reserved).unwrap_or(0)
}

fn memory(gauges: &Gauges) -> Option<u64> {
    gauges.get(Gauge::Memory).map(|bytes| bytes as u64)
}

/// Returns whether an update has stopped a replica of the workload, and has yet to fill its slot. The capacity that this
/// has freed must not go to another workload's pending replica.
pub(super) fn has_vacated_slot(state: &State, workload: &Workload) -> bool {
    let is_updating = (workload.deployment)
        .and_then(|id| state.deployments.get(&id))
        .is_some_and(|deployment| !deployment.phase.is_final());
    let is_vacated = |ended: &Arc<Alloc>| {
        let mut slot = state.allocs_in_slot(&workload.key, ended.index);
        !ended.is_release_step() && !ended.is_one_off() && slot.all(|alloc| alloc.has_ended())
    };
    is_updating
        && (state.allocs_of(&workload.key)).any(|alloc| alloc.has_ended() && is_vacated(alloc))
}
