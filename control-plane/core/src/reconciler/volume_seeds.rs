//! Stops the replicas whose files a new volume starts with. See [`crate::scheduler::volume_seeds`].

use optimus_common::Reason;

use super::ReconcilePass;
use crate::scheduler::volume_seeds::{VolumeSeed, inherited_path};
use crate::state::{Release, State, Workload};

impl ReconcilePass<'_> {
    /// Stops the writers for a release that is otherwise ready to be placed. They may belong to other workloads, whose
    /// deployments may be waiting for this one.
    pub(super) fn stop_writers_for(&mut self, release: &Release) {
        let state = self.state;
        let Some(seed) = VolumeSeed::of(state, &release.key, &release.spec) else {
            return;
        };
        self.uncacheable = true;
        let mut stops = Vec::new();
        for writer in seed.writers.iter().filter(|writer| writer.run) {
            // No writer stops unless all of them can be replaced.
            let Some(row) = state.workload(&writer.key).filter(|row| row.held.is_none()) else {
                return;
            };
            let [old, new] = [writer.release, row.release].map(|n| state.release(&row.key, n));
            let Some((old, new)) = old.zip(new) else {
                return;
            };
            if !self.view().fits_instead(writer, old, &new.spec) {
                return;
            }
            stops.push((writer, new.number));
        }
        for (writer, release) in stops {
            self.stop(writer, Reason::Replaced { release });
        }
    }
}

/// Returns whether a slot's replica has given its files to a volume of `target`. The previous release would run without them.
pub(super) fn has_handed_over(
    state: &State,
    workload: &Workload,
    slot: u32,
    target: &Release,
) -> bool {
    let mut volumes = target.spec.placement.volumes.iter();
    let newest = state.allocs_in_slot(&workload.key, slot).last();
    newest.is_some_and(|replica| {
        let is_replaced = matches!(replica.stop_reason, Some(Reason::Replaced { release }) if release == target.number);
        (is_replaced || replica.draining_since.is_some())
            && volumes.any(|name| inherited_path(state, replica, &target.spec, name).is_some())
    })
}
