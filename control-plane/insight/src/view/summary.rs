//! Cached status summaries of workloads. Computing thousands of them is slow, and few change from one state to the
//! next.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use optimus_api_types::v1::WorkloadPhase;
use optimus_common::WorkloadKey;
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_core::state::{State, Workload, is_node_reachable};
use optimus_core::state_diff::ChangedObject;

use super::fleet;
use crate::problems::readiness::live_allocs;
use crate::problems::{SpecFeatures, is_steady};

/// A workload's phase and counts, without reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkloadSummary {
    pub phase: WorkloadPhase,
    pub copies_wanted: u32,
    pub copies_ready: u32,
    /// The total restarts of the replicas that have not ended.
    pub restarts: u32,
    /// Replicas on reachable nodes, counted by [phase](Phase::ALL).
    pub(super) copies: [u32; Phase::ALL.len()],
    /// Number of unfinished deployments.
    pub(super) deployments: u32,
    /// Whether the workload's own rows rule out a problem at any time.
    pub(super) is_steady: bool,
    pub(super) features: SpecFeatures,
}

impl WorkloadSummary {
    fn compute(state: &State, row: &Workload) -> Self {
        let live = live_allocs(state, row);
        let (phase, copies_wanted, copies_ready) =
            fleet::phase(state, row, state.release(&row.key, row.release), &live);
        let mut copies = [0; Phase::ALL.len()];
        for alloc in live.iter().filter(|alloc| is_node_reachable(state, alloc)) {
            copies[alloc.phase() as usize] += 1;
        }
        let deployments = state
            .deployments_of(&row.key)
            .filter(|deployment| !deployment.phase.is_final())
            .count() as u32;
        let restarts = live
            .iter()
            .filter_map(|alloc| alloc.status.as_ref())
            .map(|status| status.restarts)
            .sum();
        WorkloadSummary {
            phase,
            copies_wanted,
            copies_ready,
            restarts,
            copies,
            deployments,
            is_steady: phase == WorkloadPhase::Ready
                && deployments == 0
                && is_steady(state, row, &live),
            features: SpecFeatures::of(state, row, &live),
        }
    }
}

/// Cache of the services' summaries. Jobs and daemons depend on more than their own rows and are computed on every
/// read, as is everything before the first [update](SummaryCache::update).
#[derive(Debug, Clone, Default)]
pub struct SummaryCache(OrdMap<WorkloadKey, WorkloadSummary>);

impl SummaryCache {
    pub fn new(state: &State) -> Self {
        let mut cache = SummaryCache::default();
        cache.update(
            state,
            &state
                .workloads
                .keys()
                .cloned()
                .map(ChangedObject::Workload)
                .collect(),
        );
        cache
    }

    /// Updates the cache for the objects that [changed](optimus_core::state_diff::between) on the way to `state`.
    pub fn update(&mut self, state: &State, changed: &BTreeSet<ChangedObject>) {
        for changed in changed {
            let ChangedObject::Workload(key) = changed else {
                continue;
            };
            let is_service = |row: &&Arc<Workload>| {
                state
                    .release(key, row.release)
                    .is_some_and(|r| r.spec.kind == Kind::Service)
            };
            match state.workload(key).filter(is_service) {
                Some(row) => self
                    .0
                    .insert(key.clone(), WorkloadSummary::compute(state, row)),
                None => self.0.remove(key),
            };
        }
    }

    /// Returns the workloads after `key` with their summaries. `state` must be the state of the last update.
    pub fn after<'a>(
        &'a self,
        state: &'a State,
        key: Option<&WorkloadKey>,
    ) -> impl Iterator<Item = (&'a Arc<Workload>, WorkloadSummary)> {
        let from = || {
            (
                key.map_or(Bound::Unbounded, |key| Bound::Excluded(key.clone())),
                Bound::<WorkloadKey>::Unbounded,
            )
        };
        let mut cached = self.0.range(from()).peekable();
        state.workloads.range(from()).map(move |(key, row)| {
            while cached
                .next_if(|(cached_key, _)| *cached_key < key)
                .is_some()
            {}
            let summary = cached
                .next_if(|(cached_key, _)| *cached_key == key)
                .map(|(_, summary)| *summary);
            (
                row,
                summary.unwrap_or_else(|| WorkloadSummary::compute(state, row)),
            )
        })
    }

    /// Returns all workloads with their summaries.
    pub fn all<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = (&'a Arc<Workload>, WorkloadSummary)> {
        self.after(state, None)
    }
}
