//! Fast path that skips services in steady state, which most services are most of the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::spec::Kind;
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::standby;
use crate::state::{State, Workload};
use crate::state_diff::{self, ChangedObject};

/// An idle workload is checked again after this long, whatever it waits for. A dependency that [`WorkloadTracker`] does
/// not track can therefore only cause a delay, never a wrong result.
const WAIT_MAX: Span = Span::secs(1);

/// Tracks across passes which workloads may need work, so that a pass costs time in proportion to the changes and not
/// to the size of the state.
#[derive(Debug, Clone, Default)]
pub struct WorkloadTracker {
    /// The workloads that are not in steady state.
    keys: BTreeSet<WorkloadKey>,
    /// Tracked workloads for which a pass found nothing to do. They are skipped until their rows, the nodes or the
    /// routers change.
    waiting: BTreeMap<WorkloadKey, Wait>,
    /// The workload being reconciled.
    current: Option<WorkloadKey>,
    /// Workloads whose reconciliation [panicked](WorkloadTracker::quarantine_current).
    faulty: BTreeSet<WorkloadKey>,
    /// Reconciling the nodes panicked.
    pub(super) nodes_faulty: bool,
    /// The state of the previous pass, which the next pass diffs against.
    last_state: Option<Arc<State>>,
    pub(super) checks_itself: bool,
}

#[derive(Debug, Clone, Copy)]
struct Wait {
    since: Timestamp,
    /// The time that the workload waits for.
    wake_at: Option<Timestamp>,
}

impl WorkloadTracker {
    /// Creates a tracker for tests. Every pass also examines the workloads that it skips, and panics if one needs work.
    pub fn self_checking() -> Self {
        Self {
            checks_itself: true,
            ..Self::default()
        }
    }

    /// Returns the workloads to reconcile now, in key order.
    pub fn due_workloads<'a>(
        &mut self,
        state: &'a Arc<State>,
        now: Timestamp,
    ) -> Vec<&'a Arc<Workload>> {
        let changed: Vec<WorkloadKey> = match self.last_state.replace(state.clone()) {
            None => state.workloads.keys().cloned().collect(),
            Some(previous) => {
                let State {
                    nodes,
                    routers,
                    failures,
                    ..
                } = &*previous;
                self.nodes_faulty &= nodes.ptr_eq(&state.nodes);
                if !(nodes.ptr_eq(&state.nodes)
                    && routers.ptr_eq(&state.routers)
                    && failures.ptr_eq(&state.failures))
                {
                    self.waiting.clear();
                }
                let workload = |changed| match changed {
                    ChangedObject::Workload(key) => Some(key),
                    _ => None,
                };
                state_diff::between(&previous, state)
                    .into_iter()
                    .filter_map(workload)
                    .collect()
            }
        };
        // The diff covers everything that `is_steady` depends on.
        for key in changed {
            self.waiting.remove(&key);
            self.faulty.remove(&key);
            match state
                .workload(&key)
                .is_some_and(|workload| !is_steady(state, workload))
            {
                true => self.keys.insert(key),
                false => self.keys.remove(&key),
            };
        }
        assert!(
            !self.checks_itself
                || self.keys.iter().eq(state
                    .workloads
                    .values()
                    .filter(|w| !is_steady(state, w))
                    .map(|w| &w.key)),
            "a change was missed"
        );
        self.waiting.retain(|_, Wait { since, wake_at }| {
            (*since..*since + WAIT_MAX).contains(&now) && wake_at.is_none_or(|at| now < at)
        });
        let is_skipped =
            |key: &WorkloadKey| self.waiting.contains_key(key) || self.faulty.contains(key);
        self.keys
            .iter()
            .filter(|key| !is_skipped(key))
            .filter_map(|key| state.workload(key))
            .collect()
    }

    pub fn begin_workload(&mut self, key: &WorkloadKey) {
        self.current = Some(key.clone());
    }

    /// Ends the current workload. `waits` is `Some` if there was nothing to do, and holds the time to check again, if
    /// any.
    pub(super) fn end_workload(&mut self, waits: Option<Option<Timestamp>>, now: Timestamp) {
        if let Some((key, wake_at)) = self.current.take().zip(waits) {
            self.waiting.insert(
                key,
                Wait {
                    since: now,
                    wake_at,
                },
            );
        }
    }

    /// Quarantines the workload whose reconciliation panicked and returns it, or `None` if the panic concerned the
    /// nodes. It is skipped until it changes, so that a bug triggered by one workload does not block all others.
    pub fn quarantine_current(&mut self) -> Option<WorkloadKey> {
        let key = self.current.take();
        self.faulty.extend(key.clone());
        self.nodes_faulty |= key.is_none();
        key
    }

    /// Returns the earliest time at which a waiting workload needs attention.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.waiting.values().filter_map(|wait| wait.wake_at).min()
    }

    pub fn waiting(&self) -> impl Iterator<Item = &WorkloadKey> {
        self.waiting.keys()
    }
}

/// Returns `true` if the workload is a service in steady state: each slot has one allocation of the current release on
/// a reachable node, nothing is in transition, and no record needs pruning. `false` is inconclusive.
///
/// Makes one pass over the allocations, which are ordered by slot and age, and allocates no memory.
pub(super) fn is_steady(state: &State, workload: &Workload) -> bool {
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    if workload.held.is_some()
        || workload.stopped
        || workload.removing
        || !standby::is_settled(state, &workload.key)
        || state.one_offs_of(&workload.key).next().is_some()
        || newest.is_some_and(|d| !d.phase.is_final())
    {
        return false;
    }
    // Jobs depend on time, and daemons depend on the nodes.
    if state
        .release(&workload.key, workload.release)
        .is_none_or(|r| r.spec.kind != Kind::Service)
    {
        return false;
    }
    let mut next_slot = 0;
    let mut ended = (0, 0);
    for alloc in state.allocs_of(&workload.key) {
        if alloc.has_ended() {
            ended = if ended.0 == alloc.index {
                (alloc.index, ended.1 + 1)
            } else {
                (alloc.index, 1)
            };
            if ended.1 > super::ENDED_ALLOCS_KEPT
                || (alloc.index >= workload.replicas && !alloc.is_release_step())
            {
                return false;
            }
            continue;
        }
        let is_settled = alloc.run
            && alloc.index == next_slot
            && alloc.release == workload.release
            && !alloc.is_leaving()
            && !alloc.phase().is_terminal()
            && !super::slot::runs_after_stop_hook(alloc)
            && super::relocation::start_failure(alloc).is_none()
            && state.nodes.get(&alloc.node).is_some_and(|n| n.up);
        if !is_settled {
            return false;
        }
        next_slot += 1;
    }
    next_slot == workload.replicas
}
