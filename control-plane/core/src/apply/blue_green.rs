//! Ends the hold of a blue-green deployment when a further change arrives. That change starts from the release that has
//! the traffic, and not from the idle replicas that were kept for a rollback.

use super::*;

impl Applier<'_> {
    /// Returns the running blue-green deployment, if its new replicas have all the traffic.
    pub(super) fn switched_deployment(&self, workload: &Workload) -> Option<Arc<Deployment>> {
        (self.running_deployment(workload)).filter(|row| self.state.has_switched(row))
    }

    pub(super) fn end_hold(&mut self, workload: &mut Workload) {
        let Some(switched) = self.switched_deployment(workload) else {
            return;
        };
        let idle = self
            .state
            .allocs_of(&workload.key)
            .filter(|alloc| alloc.run && alloc.release != switched.release && !alloc.is_command());
        for id in idle.map(|alloc| alloc.id).collect::<Vec<_>>() {
            self.stop_alloc(
                id,
                Reason::Replaced {
                    release: switched.release,
                },
            );
        }
        self.watch_succeeded(&switched, workload);
        workload.stable = Some(switched.release);
        self.end_deployment(switched.id, DeploymentPhase::Succeeded, None);
    }
}
