//! Determines how far a service can grow, so that the autoscaler adds no replica that would stay pending.

use std::collections::BTreeSet;

use optimus_common::model::autoscaling::ScaleHold;
use optimus_common::{AllocId, Reason, Timestamp};
use uuid::Uuid;

use crate::scheduler::{PlacementRequest, SchedulerView, unschedulable_reason};
use crate::state::{State, Workload};

/// The free capacity and quota that all services of one pass share.
pub(super) struct Capacity<'s> {
    state: &'s State,
    now: Timestamp,
    /// Built on first use, because most passes add no replica.
    view: Option<SchedulerView<'s>>,
}

impl<'s> Capacity<'s> {
    pub fn new(state: &'s State, now: Timestamp) -> Self {
        Capacity {
            state,
            now,
            view: None,
        }
    }

    /// Reserves capacity for up to `wanted` replicas in total. Returns the count that fits, which exceeds the current
    /// one, or the reason why nothing more fits. Other workloads are never preempted.
    pub fn grow(
        &mut self,
        workload: &Workload,
        wanted: u32,
    ) -> Result<u32, (ScaleHold, Option<Reason>)> {
        let state = self.state;
        let now = self.now;
        let key = &workload.key;
        let allowed = state
            .rules_of(key)
            .and_then(|rules| rules.maximum.replicas)
            .map_or(wanted, |maximum| wanted.min(maximum));
        let release = state
            .release(key, workload.release)
            .filter(|_| allowed > workload.replicas)
            .ok_or((ScaleHold::Maximum, None))?;
        // The service's own pending replicas come first.
        let slots = state
            .allocs_of(key)
            .filter(|alloc| alloc.run && alloc.index < workload.replicas)
            .map(|alloc| alloc.index);
        let placed = slots.collect::<BTreeSet<u32>>().len() as u32;
        let view = self
            .view
            .get_or_insert_with(|| SchedulerView::new(state, now));
        let request = |slot: u32| PlacementRequest {
            key,
            spec: &release.spec,
            alloc: AllocId(Uuid::from_u128(slot.into())),
            avoid_nodes: &[],
        };
        let fitting = (placed..allowed)
            .find(|slot| view.place(request(*slot)).is_none())
            .unwrap_or(allowed);
        if fitting > workload.replicas {
            return Ok(fitting);
        }
        let reason = unschedulable_reason(state, key, &release.spec, now);
        Err((
            if matches!(reason, Some(Reason::OverQuota { .. })) {
                ScaleHold::Quota
            } else {
                ScaleHold::Capacity
            },
            reason,
        ))
    }
}
