//! Keeps a service available while it is updated on a node whose capacity is all reserved.

use std::sync::Arc;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, Bytes, NodeId};

use super::ReconcilePass;
use super::target::UpdateBudget;
use crate::observation::Observation;
use crate::scheduler::{self, PlacementRequest, SchedulerView};
use crate::state::{Alloc, Feature, Release, State, Workload};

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
        if shortfall(state, usage, old, request.spec)? > 0 {
            return None;
        }
        let ports = self.view().place_beside(old, request)?;
        self.outcome.plan.share.push((request.alloc, old.id));
        Some((old.node, ports))
    }
}

/// Returns the memory that the host lacks, if that makes the update to `new` stop the only replica first. Reserves the new
/// replica in `view`, because the updates of one change compete for capacity.
pub(crate) fn memory_missing_for_overlap(
    state: &State,
    view: &mut SchedulerView<'_>,
    usage: &Observation,
    old: &Alloc,
    new: &Release,
) -> Option<Bytes> {
    let workload = state.workload(&new.key)?;
    let previous = state.release(&old.key, old.release)?;
    let spec = &*new.spec;
    let excludes_overlap = UpdateBudget::new(state, workload, new).surge == 0
        || spec.ports.iter().any(|port| port.fixed.is_some())
        || (spec.placement.volumes.iter()).any(|name| !spec.placement.shared.contains(name));
    let request = PlacementRequest {
        key: &new.key,
        spec,
        alloc: AllocId(uuid::Uuid::nil()),
        avoid_nodes: &[],
    };
    if excludes_overlap || view.place(request).is_some() || !view.fits_instead(old, previous, spec)
    {
        return None;
    }
    shortfall(state, usage, old, spec)
        .filter(|missing| *missing > 0)
        .map(Bytes)
}

/// Returns the memory that a replica of `spec` lacks beside `old`, or `None` if the node was not measured.
fn shortfall(state: &State, usage: &Observation, old: &Alloc, spec: &WorkloadSpec) -> Option<u64> {
    // The new release will probably use as much as the old one.
    let needed = used_by(state, usage, old).max(spec.resources.memory_request.0);
    Some(needed.saturating_sub(free_memory(state, usage, old.node)?))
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
