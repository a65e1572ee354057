//! Computes what a workload's slots should hold now: which releases, in how many slots, and how fast they may change.

use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::{CountOrPercent, Strategy};

use crate::state::{Deployment, Release, State, Workload, keeps_previous_release};

/// Limits on how fast replicas are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UpdateBudget {
    /// Maximum number of slots in transition at once.
    pub parallel: u32,
    /// Maximum number of replicas above the desired count.
    pub surge: u32,
    /// Maximum number of unavailable replicas. `None` if the spec sets no limit.
    pub unavailable: Option<u32>,
}

/// Returns whether a replica that moves to another node stops before its replacement starts.
pub fn stops_before_moving(state: &State, workload: &Workload) -> bool {
    let release = state.release(&workload.key, workload.release);
    release.is_some_and(|release| UpdateBudget::new(state, workload, release).surge == 0)
}

impl UpdateBudget {
    pub fn new(state: &State, workload: &Workload, release: &Release) -> UpdateBudget {
        let spec = &*release.spec;
        let replicas = workload.replicas;
        let update = &spec.update;
        let parallel = update.parallel.max(1);
        if spec.placement.exclusive {
            // The old replica always stops first.
            return UpdateBudget {
                parallel,
                surge: 0,
                unavailable: Some(
                    update
                        .max_unavailable
                        .map_or(parallel, |a| a.resolve_floor(replicas).max(1)),
                ),
            };
        }
        // Converters before cluster version 8 did not write this setting, and a rollback can return to their releases.
        let stops_first =
            state.is_compose_release(workload, release) && spec.stops_first_as_compose_service();
        // A rollback must not bring back an overlap that the newest release rules out.
        let newest = state.release(&workload.key, workload.newest);
        let is_ruled_out = newest
            .is_some_and(|newest| newest.spec.update.max_surge == Some(CountOrPercent::Count(0)));
        let default_surge = if stops_first || is_ruled_out {
            0
        } else {
            parallel
        };
        let surge = update
            .max_surge
            .map_or(default_surge, |a| a.resolve_ceil(replicas));
        // A percentage of few replicas may round to zero. If no surge is allowed either, replace one replica at a time.
        let min_unavailable = u32::from(surge == 0);
        let default_unavailable = (surge == 0).then_some(parallel);
        UpdateBudget {
            parallel,
            surge,
            unavailable: update
                .max_unavailable
                .map(|a| a.resolve_floor(replicas).max(min_unavailable))
                .or(default_unavailable),
        }
    }
}

/// The releases that a workload's slots should hold in this pass, and the rules for replacing replicas.
pub(super) struct RolloutTarget<'a> {
    /// The release that should run.
    pub target: &'a Arc<Release>,
    /// The previous release, while its lost replicas are still replaced with the same release.
    pub previous: Option<&'a Arc<Release>>,
    /// Slots below this index should hold a replica of the target.
    pub target_slots: u32,
    /// Slots below this index should hold a replica of the previous release, while both releases are kept.
    pub previous_slots: u32,
    /// Replicas of the previous release are not stopped in favor of the target.
    pub keep_previous: bool,
    /// The previous release runs alongside the target in each slot, rather than only in its place.
    pub side_by_side: bool,
    /// No new replica of the target is placed.
    pub hold: bool,
    /// Not even a lost replica of the target is replaced, because the release command has not succeeded.
    pub awaits_release_command: bool,
    /// Replicas that never became healthy are stopped in favor of running ones.
    pub drop_unproven: bool,
    /// A rollback is in progress, so the outgoing replicas need less protection.
    pub rolling_back: bool,
    /// A deployment is moving forward and has a previous release to roll back to.
    pub updating: bool,
    pub budget: UpdateBudget,
    /// Maximum number of replicas that may run at once.
    pub max_running: u32,
}

impl<'a> RolloutTarget<'a> {
    /// Computes the target. `is_blocked` means that the deployment may not start yet. Returns `None` if the workload's
    /// release is no longer stored.
    pub fn new(
        state: &'a State,
        workload: &Workload,
        newest: Option<&Deployment>,
        is_blocked: bool,
    ) -> Option<RolloutTarget<'a>> {
        let target = state.release(&workload.key, workload.release)?;
        let replicas = workload.replicas;
        let mut rollout = RolloutTarget {
            target,
            previous: None,
            target_slots: replicas,
            previous_slots: 0,
            keep_previous: false,
            side_by_side: false,
            hold: false,
            awaits_release_command: false,
            drop_unproven: false,
            rolling_back: false,
            updating: false,
            budget: UpdateBudget::new(state, workload, target),
            max_running: max_running_replicas(state, target, workload, newest),
        };
        let Some(deployment) = newest else {
            return Some(rollout);
        };
        rollout.rolling_back = deployment.phase == DeploymentPhase::RollingBack;
        let failed = deployment.phase == DeploymentPhase::Failed;
        if keeps_previous_release(workload, deployment) {
            rollout.previous = deployment
                .from_release
                .and_then(|n| state.release(&workload.key, n));
        }
        let forward = deployment.phase.is_forward();
        rollout.updating = forward && rollout.previous.is_some();
        rollout.hold = forward && (is_blocked || deployment.paused.is_some())
            || failed && rollout.previous.is_some();
        let blocked_before_start = is_blocked && deployment.phase == DeploymentPhase::Preparing;
        rollout.side_by_side =
            rollout.previous.is_some() && (deployment.keeps_old() || blocked_before_start);
        // Whatever the deployment's phase, no replica starts until the release command has succeeded.
        rollout.awaits_release_command =
            crate::deployments::awaits_release_command(state, workload, deployment);
        rollout.hold |= rollout.awaits_release_command
            || crate::deployments::awaited_dependency(state, deployment, target).is_some();
        rollout.keep_previous = rollout.side_by_side || rollout.hold;
        rollout.drop_unproven = failed && rollout.previous.is_some();
        if rollout.keep_previous {
            rollout.previous_slots = if rollout.side_by_side {
                deployment.from_replicas.unwrap_or(replicas)
            } else {
                replicas
            };
        }
        if forward {
            rollout.target_slots = replicas_for_step(state, workload, deployment);
        }
        Some(rollout)
    }
}

/// Returns the larger desired count of the two releases, plus the extra replicas that the strategy allows.
fn max_running_replicas(
    state: &State,
    release: &Release,
    workload: &Workload,
    newest: Option<&Deployment>,
) -> u32 {
    let copies = workload.replicas;
    let spec = &release.spec;
    let surge = UpdateBudget::new(state, workload, release).surge;
    // If a failed deployment is left in place, all earlier replicas stay too.
    let Some(deployment) =
        newest.filter(|d| !d.phase.is_final() || keeps_previous_release(workload, d))
    else {
        return copies + surge;
    };
    let all = deployment.from_replicas.unwrap_or(copies).max(copies);
    if !deployment.phase.is_forward() || !deployment.keeps_old() {
        return all + surge;
    }
    // While both sets are kept, migrations get the usual surge.
    let migration_surge = if state.allocs_of(&workload.key).any(|a| a.run && a.migrate) {
        surge
    } else {
        0
    };
    let side_by_side = if deployment.strategy == Strategy::BlueGreen {
        copies
    } else {
        spec.update.canary.resolve_ceil(copies)
    };
    all + side_by_side + migration_surge
}

/// Returns how many replicas of its release a deployment requires at its current step.
pub fn replicas_for_step(state: &State, workload: &Workload, deployment: &Deployment) -> u32 {
    let canary = deployment.strategy == Strategy::Canary && deployment.keeps_old();
    match state.release(&workload.key, deployment.release) {
        Some(release) if canary => release
            .spec
            .update
            .canary
            .resolve_ceil(workload.replicas)
            .min(workload.replicas),
        _ => workload.replicas,
    }
}
