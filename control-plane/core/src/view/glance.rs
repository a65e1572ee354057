//! Cached status summaries of workloads. Computing thousands of them is slow, and few change from one state to the
//! next.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::WorkloadKey;
use optimus_common::api::v1::WorkloadPhase;
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;

use super::{fleet, is_current, live};
use crate::changes::Changed;
use crate::state::{State, Workload};

/// A workload's phase and counts, without reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Glance {
    pub phase: WorkloadPhase,
    pub copies_wanted: u32,
    pub copies_ready: u32,
    /// Replicas on reachable nodes, counted by [phase](Phase::ALL).
    pub(super) copies: [u32; Phase::ALL.len()],
    /// Number of unfinished deployments.
    pub(super) deployments: u32,
}

impl Glance {
    fn of(state: &State, row: &Workload) -> Self {
        let live = live(state, row);
        let (phase, copies_wanted, copies_ready) = fleet::phase(state, row, state.release(&row.key, row.release), &live);
        let mut copies = [0; Phase::ALL.len()];
        for alloc in live.iter().filter(|alloc| is_current(state, alloc)) {
            copies[alloc.phase() as usize] += 1;
        }
        let deployments = state.deployments_of(&row.key).filter(|deployment| !deployment.phase.is_final()).count() as u32;
        Glance { phase, copies_wanted, copies_ready, copies, deployments }
    }
}

/// Cache of the services' summaries. Jobs and daemons depend on more than their own rows and are computed on every
/// read, as is everything before the first [update](SummaryCache::update).
#[derive(Debug, Clone, Default)]
pub struct Glances(OrdMap<WorkloadKey, Glance>);

impl Glances {
    pub fn of(state: &State) -> Self {
        let mut glances = Glances::default();
        glances.follow(state, &state.workloads.keys().cloned().map(Changed::Workload).collect());
        glances
    }

    /// Updates the cache for the objects that [changed](crate::state_diff::between) on the way to `state`.
    pub fn follow(&mut self, state: &State, changed: &BTreeSet<Changed>) {
        for changed in changed {
            let Changed::Workload(key) = changed else { continue };
            let is_service = |row: &&Arc<Workload>| state.release(key, row.release).is_some_and(|r| r.spec.kind == Kind::Service);
            match state.workload(key).filter(is_service) {
                Some(row) => self.0.insert(key.clone(), Glance::of(state, row)),
                None => self.0.remove(key),
            };
        }
    }

    /// Returns the workloads after `key` with their summaries. `state` must be the state of the last update.
    pub fn after<'a>(&'a self, state: &'a State, key: Option<&WorkloadKey>) -> impl Iterator<Item = (&'a Arc<Workload>, Glance)> {
        let from = || (key.map_or(Bound::Unbounded, |key| Bound::Excluded(key.clone())), Bound::<WorkloadKey>::Unbounded);
        let mut kept = self.0.range(from()).peekable();
        state.workloads.range(from()).map(move |(key, row)| {
            while kept.next_if(|(other, _)| *other < key).is_some() {}
            let glance = kept.next_if(|(other, _)| *other == key).map(|(_, glance)| *glance);
            (row, glance.unwrap_or_else(|| Glance::of(state, row)))
        })
    }

    /// Returns all workloads with their summaries.
    pub fn all<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Arc<Workload>, Glance)> {
        self.after(state, None)
    }
}
