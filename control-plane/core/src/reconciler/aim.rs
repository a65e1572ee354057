//! Computes what a workload's slots should hold now: which releases, in how many slots, and how fast they may change.

use std::sync::Arc;

use optimus_common::api::v1::DeploymentPhase;
use optimus_common::spec::{Strategy, WorkloadSpec};

use crate::state::{Deployment, Release, State, Workload};

/// Limits on how fast replicas are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Budget {
    /// Maximum number of slots in transition at once.
    pub parallel: u32,
    /// Maximum number of replicas above the desired count.
    pub surge: u32,
    /// Maximum number of unavailable replicas. `None` if the spec sets no limit.
    pub unavailable: Option<u32>,
}

impl Budget {
    fn of(spec: &WorkloadSpec, copies: u32) -> Budget {
        let update = &spec.update;
        let parallel = update.parallel.max(1);
        if spec.placement.exclusive {
            // The old replica always stops first.
            return Budget { parallel, surge: 0, unavailable: Some(update.max_unavailable.map_or(parallel, |a| a.at_most(copies).max(1))) };
        }
        let surge = update.max_surge.map_or(parallel, |a| a.of(copies));
        // A percentage of few replicas may round to zero. If no surge is allowed either, replace one replica at a time.
        let least = u32::from(surge == 0);
        let unsaid = (surge == 0).then_some(parallel);
        Budget { parallel, surge, unavailable: update.max_unavailable.map(|a| a.at_most(copies).max(least)).or(unsaid) }
    }
}

/// The releases that a workload's slots should hold in this pass, and the rules for replacing replicas.
pub(super) struct Aim<'a> {
    /// The release that should run.
    pub target: &'a Arc<Release>,
    /// The previous release, while its lost replicas are still replaced with the same release.
    pub before: Option<&'a Arc<Release>>,
    /// Slots below this index should hold a replica of the target.
    pub target_slots: u32,
    /// Slots below this index should hold a replica of the previous release, while both releases are kept.
    pub before_slots: u32,
    /// Replicas of the previous release are not stopped in favor of the target.
    pub keep: bool,
    /// The previous release runs alongside the target in each slot, rather than only in its place.
    pub beside: bool,
    /// No new replica of the target is placed.
    pub hold: bool,
    /// Not even a lost replica of the target is replaced, because the release command has not succeeded.
    pub shut: bool,
    /// Replicas that never became healthy are stopped in favor of running ones.
    pub drop_unproven: bool,
    /// A rollback is in progress, so the outgoing replicas need less protection.
    pub going_back: bool,
    /// A deployment is moving forward and has a previous release to roll back to.
    pub update: bool,
    pub budget: Budget,
    /// Maximum number of replicas that may run at once.
    pub most: u32,
}

impl<'a> Aim<'a> {
    /// Computes the target. `is_blocked` means that the deployment may not start yet. Returns `None` if the workload's
    /// release is no longer stored.
    pub fn of(state: &'a State, workload: &Workload, newest: Option<&Deployment>, lacks: bool) -> Option<Aim<'a>> {
        let target = state.release(&workload.key, workload.release)?;
        let copies = workload.copies;
        let mut aim = Aim {
            target,
            before: None,
            target_slots: copies,
            before_slots: 0,
            keep: false,
            beside: false,
            hold: false,
            shut: false,
            drop_unproven: false,
            going_back: false,
            update: false,
            budget: Budget::of(&target.spec, copies),
            most: most(state, &target.spec, workload, newest),
        };
        let Some(deployment) = newest else { return Some(aim) };
        aim.going_back = deployment.phase == DeploymentPhase::RollingBack;
        let failed = deployment.phase == DeploymentPhase::Failed;
        if keeps_before(workload, deployment) {
            aim.before = deployment.from_release.and_then(|n| state.release(&workload.key, n));
        }
        let forward = deployment.phase.is_forward();
        aim.update = forward && aim.before.is_some();
        aim.hold = forward && (lacks || deployment.paused.is_some()) || failed && aim.before.is_some();
        let begins = lacks && deployment.phase == DeploymentPhase::Preparing;
        aim.beside = aim.before.is_some() && (deployment.keeps_old() || begins);
        // Whatever the deployment's phase, no replica starts until the release command has succeeded.
        aim.shut = crate::deployments::is_shut(state, workload, deployment);
        aim.hold |= aim.shut;
        aim.keep = aim.beside || aim.hold;
        aim.drop_unproven = failed && aim.before.is_some();
        if aim.keep {
            aim.before_slots = if aim.beside { deployment.from_copies.unwrap_or(copies) } else { copies };
        }
        if forward {
            aim.target_slots = wanted_now(state, workload, deployment);
        }
        Some(aim)
    }
}

/// Returns the larger desired count of the two releases, plus the extra replicas that the strategy allows.
fn most(state: &State, spec: &WorkloadSpec, workload: &Workload, newest: Option<&Deployment>) -> u32 {
    let copies = workload.copies;
    let surge = Budget::of(spec, copies).surge;
    // If a failed deployment is left in place, all earlier replicas stay too.
    let Some(deployment) = newest.filter(|d| !d.phase.is_final() || keeps_before(workload, d)) else { return copies + surge };
    let all = deployment.from_copies.unwrap_or(copies).max(copies);
    if !deployment.phase.is_forward() || !deployment.keeps_old() {
        return all + surge;
    }
    // While both sets are kept, migrations get the usual surge.
    let leaves = if state.allocs_of(&workload.key).any(|a| a.run && a.migrate) { surge } else { 0 };
    let beside = if deployment.strategy == Strategy::BlueGreen { copies } else { spec.update.canary.of(copies) };
    all + beside + leaves
}

/// Returns whether replicas of the previous release may still be placed.
pub(crate) fn keeps_before(workload: &Workload, newest: &Deployment) -> bool {
    let held = newest.phase == DeploymentPhase::Failed && workload.release == newest.release;
    newest.from_release.is_some() && (newest.phase.is_forward() || held)
}

/// Returns how many replicas of its release a deployment requires at its current step.
pub(crate) fn wanted_now(state: &State, workload: &Workload, deployment: &Deployment) -> u32 {
    let canary = deployment.strategy == Strategy::Canary && deployment.keeps_old();
    match state.release(&workload.key, deployment.release) {
        Some(release) if canary => release.spec.update.canary.of(workload.copies).min(workload.copies),
        _ => workload.copies,
    }
}
