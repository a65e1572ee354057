//! Stops the replicas whose files a new volume starts with. See [`crate::scheduler::volume_seeds`].

use optimus_common::Reason;

use super::ReconcilePass;
use crate::scheduler::volume_seeds::VolumeSeed;
use crate::state::Release;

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
