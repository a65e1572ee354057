//! Starts the rollout of a workload whose replicas are replaced on their own nodes.

use std::sync::Arc;

use optimus_common::Reason;
use optimus_common::model::deployments::DeploymentPhase;

use super::ReconcilePass;
use crate::state::{Deployment, DeploymentStep, Release, Workload, keeps_previous_release};

pub(super) struct RolloutGate<'a> {
    /// The deployment has not started.
    pub is_waiting: bool,
    /// No replica may be updated.
    pub is_held: bool,
    /// The release for missing replicas while the rollout is held.
    pub previous: Option<&'a Arc<Release>>,
}

impl<'a> ReconcilePass<'a> {
    /// Starts the deployment once its preconditions are met. `blocker` is a further one that is unmet, with whether it
    /// has failed for good.
    pub(super) fn open_rollout(
        &mut self,
        workload: &'a Workload,
        release: &Release,
        blocker: Option<(Reason, bool)>,
    ) -> RolloutGate<'a> {
        let state = self.state;
        let newest = workload
            .deployment
            .and_then(|id| state.deployments.get(&id));
        let deployment = newest.filter(|d| !d.phase.is_final());
        let preparing = deployment.filter(|d| !d.prepared && d.phase.is_forward());
        let mut is_waiting = preparing.is_some()
            || newest.is_some_and(|d| {
                crate::deployments::awaited_dependency(state, d, release).is_some()
            });
        if let Some(deployment) = preparing {
            let (unmet, is_fatal) = self.check_preconditions(workload, release, deployment);
            if let Some((blocker, is_fatal)) = unmet.map(|reason| (reason, is_fatal)).or(blocker) {
                self.wait_for_precondition(deployment, blocker, is_fatal);
            } else if deployment.paused.is_none() {
                let Deployment {
                    id,
                    phase: from,
                    step,
                    weight,
                    ..
                } = **deployment;
                let begin = DeploymentStep::EnterPhase {
                    id,
                    from,
                    to: DeploymentPhase::Starting,
                    step,
                    weight,
                    excused: false,
                };
                self.outcome.plan.deployments.push(begin);
                is_waiting = false;
            }
        }
        // No replica is updated before the deployment starts, while it is paused, or after it failed without a
        // rollback. Missing replicas are then replaced with the previous release.
        let keeping_previous = newest.filter(|d| keeps_previous_release(workload, d));
        let is_held = is_waiting
            || newest.is_some_and(|d| d.paused.is_some())
            || keeping_previous.is_some_and(|d| d.phase == DeploymentPhase::Failed);
        let previous = keeping_previous
            .filter(|_| is_held)
            .and_then(|d| state.release(&workload.key, d.from_release?));
        RolloutGate {
            is_waiting,
            is_held,
            previous,
        }
    }
}
