//! Stops the workloads that have left their project file, once the deploy that dropped them has succeeded.

use std::collections::BTreeMap;

use optimus_common::Name;

use super::*;

impl Applier<'_> {
    /// Makes the workloads wait for the releases of a deploy, including unchanged ones that are not live yet.
    pub(super) fn drop_workloads(&mut self, keys: Vec<WorkloadKey>, deploy: &ApplyResult) {
        let ApplyResult::Deployed {
            deployments,
            unchanged,
            ..
        } = deploy
        else {
            return;
        };
        let state = &*self.state;
        let earlier = (unchanged.iter().filter_map(|key| state.workload(key)))
            .filter_map(|row| row.held.or(row.deployment));
        let awaited: BTreeMap<Name, u64> = (deployments.iter().copied().chain(earlier))
            .filter_map(|id| state.deployments.get(&id))
            .filter(|row| row.phase.is_forward())
            .map(|row| (row.key.workload.clone(), row.release))
            .collect();
        let row = Arc::new(Dropped::Awaits(awaited));
        for key in keys {
            self.state.dropped.insert(key, Arc::clone(&row));
        }
        self.stop_dropped();
    }

    pub(super) fn stop_dropped(&mut self) {
        for (key, dropped) in self.state.dropped.clone() {
            let Ok(mut workload) = self.workload_for_update(&key) else {
                self.state.dropped.remove(&key);
                continue;
            };
            let Dropped::Awaits(releases) = &*dropped else {
                continue;
            };
            let is_live = |(name, number): (&Name, &u64)| {
                self.has_delivered(
                    &WorkloadKey {
                        workload: name.clone(),
                        ..key.clone()
                    },
                    *number,
                )
            };
            if !releases.iter().all(is_live) {
                continue;
            }
            self.state.dropped.insert(key, Arc::new(Dropped::Stopped));
            let why = Some("the workload has left its project file".to_owned());
            let was_held = self.drop_held(
                &mut workload,
                DeploymentPhase::Cancelled,
                Reason::Aborted { why },
            );
            if was_held || workload.is_meant_to_run() {
                // A job runs again once the file declares it again.
                self.halt(workload, StopCause::User, true);
            }
        }
    }

    /// Returns whether a release is live, or a later one of the same project file, as after an edit during its rollout.
    fn has_delivered(&self, key: &WorkloadKey, number: u64) -> bool {
        let stable =
            (self.state.workload(key)).and_then(|row| self.state.release(key, row.stable?));
        (stable.zip(self.state.release(key, number))).is_some_and(|(stable, awaited)| {
            stable.number >= number && stable.source == awaited.source
        })
    }
}
