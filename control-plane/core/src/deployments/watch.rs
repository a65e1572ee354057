//! The watch period: a release that starts to crash-loop soon after its deployment succeeded is rolled back.
//! [`super::ErrorWatch`] does the same for a release whose requests fail.
//!
//! Crashes are counted in the row of the workload's newest deployment, as agents report them. A release returns to its
//! baseline, whose own watch then has no baseline, so automatic rollbacks never go further back.
//!
//! Of several replicas, at least two must crash or fail their liveness checks. Replicas that keep exiting with 0 count if the
//! baseline's did not. There is no rollback if a secret of the baseline has been removed. A release that responds only with 404
//! after a baseline that served requests stays, but never becomes `working`.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::AllocStatus;
use optimus_common::reason::Exit;
use optimus_common::spec::Kind;
use optimus_common::{Reason, Timestamp};

use super::dependencies::has_dependency_outage;
use super::preflight::secret_missing;
pub use crate::state::WATCH_PERIOD;
use crate::state::{Alloc, Deployment, DeploymentTrigger, Feature, State, Watch, Workload};

/// Number of crashes after which a replica counts as crash-looping.
pub const CRASH_LOOP_CRASHES: u32 = 3;
const SIGTERM: i32 = 15;

/// Returns the watch of a workload's target release, unless it has ended, or a rollback or a restore is in progress.
pub(crate) fn active_watch(state: &State, workload: &Workload, now: Timestamp) -> Option<Watch> {
    let watch = state.verdicts.get(&workload.key)?.watch?;
    let newest = state.deployments.get(&workload.deployment?)?;
    let is_active = now < watch.ends_at()
        && !workload.stopped
        && newest.phase != DeploymentPhase::RollingBack
        && !state.tests_restored_data(newest)
        && state.are_equivalent(&workload.key, watch.release, workload.release);
    is_active.then_some(watch)
}

/// Returns the workload's newest deployment if its release is being watched.
pub(crate) fn watched_deployment<'a>(
    state: &'a State,
    workload: &Workload,
    now: Timestamp,
) -> Option<&'a Arc<Deployment>> {
    let deployment = state.deployments.get(&workload.deployment?)?;
    if state.had(Feature::Verdicts) {
        return active_watch(state, workload, now).map(|_| deployment);
    }
    let is_recent =
        deployment.phase == DeploymentPhase::Succeeded && now < deployment.ended_at? + WATCH_PERIOD;
    (is_recent && !workload.stopped && allows_rollback(state, deployment)).then_some(deployment)
}

/// Returns whether a deployment may be undone automatically, and has a different release to return to.
pub(super) fn allows_rollback(state: &State, deployment: &Deployment) -> bool {
    let release = |number| state.release(&deployment.key, number);
    let releases = release(deployment.release).zip(deployment.from_release.and_then(release));
    deployment.trigger != DeploymentTrigger::Rollback
        && releases.is_some_and(|(release, previous)| {
            release.spec.update.auto_rollback
                && release.spec.kind != Kind::Job
                && !release.is_equivalent_to(previous)
        })
}

/// Returns the cause of the crash that `new` reports, if it reports one that `old` did not.
pub fn new_crash(old: Option<&AllocStatus>, new: &AllocStatus) -> Option<Reason> {
    let exit = new
        .last_exit
        .as_ref()
        .filter(|exit| old.and_then(|old| old.last_exit.as_ref()) != Some(*exit))?;
    match new.reason.as_ref().map(Reason::root_cause) {
        // A lost connection or a reboot says nothing about the release.
        Some(Reason::LeaseEnded { .. } | Reason::ExitUnknown { .. }) => None,
        Some(failure @ Reason::LivenessFailed { .. }) => Some(failure.clone()),
        _ => crash_cause(exit),
    }
}

/// Describes an exit, unless the process ended cleanly or was asked to stop.
fn crash_cause(exit: &Exit) -> Option<Reason> {
    // Shells and container engines report a signal as 128 plus its number.
    let is_clean =
        exit.code == Some(0) || exit.signal == Some(SIGTERM) || exit.code == Some(128 + SIGTERM);
    (!is_clean).then(|| match exit.oom {
        Some(oom) => Reason::OutOfMemory {
            exit: exit.clone(),
            oom,
        },
        None => Reason::Exited { exit: exit.clone() },
    })
}

/// Returns the release to roll back to, if enough replicas of a watched deployment are crash-looping: half of them and
/// at least two, or the only one.
pub fn rollback_target(state: &State, deployment: &Deployment, now: Timestamp) -> Option<u64> {
    let target = state.workload(&deployment.key)?.release;
    let is_replica = |a: &&Arc<Alloc>| {
        a.run && state.are_equivalent(&a.key, a.release, target) && !a.is_release_step()
    };
    let slots: BTreeSet<u32> = state
        .allocs_of(&deployment.key)
        .filter(is_replica)
        .map(|a| a.index)
        .collect();
    let looping = deployment
        .crashes
        .values()
        .filter(|crashes| **crashes >= CRASH_LOOP_CRASHES)
        .count();
    let needed = if slots.len() <= 1 {
        1
    } else {
        slots.len().div_ceil(2).max(2)
    };
    if looping < needed {
        return None;
    }
    restorable_release(state, deployment, now)
}

/// Returns the release that an automatic rollback would return to: the baseline of a watched release, or else the
/// release before the rollout.
fn previous_release(state: &State, deployment: &Deployment, now: Timestamp) -> Option<u64> {
    let workload = state.workload(&deployment.key)?;
    let Some(watch) = active_watch(state, workload, now) else {
        return deployment.from_release;
    };
    let release = state.release(&workload.key, workload.release)?;
    watch.baseline.filter(|_| release.spec.update.auto_rollback)
}

/// Returns the previous release, unless a rollback cannot help: a dependency is down, or that release cannot start.
pub(crate) fn restorable_release(
    state: &State,
    deployment: &Deployment,
    now: Timestamp,
) -> Option<u64> {
    let previous = state.release(&deployment.key, previous_release(state, deployment, now)?)?;
    if super::rollback::data_obstacle(state, &previous.key, previous.number).is_some() {
        return None;
    }
    // Only a user may bring back a route on a host that another environment serves.
    if !state
        .enforced_host_owners(&previous.key, previous.number)
        .is_empty()
    {
        return None;
    }
    (!has_dependency_outage(state, deployment, now) && secret_missing(state, previous).is_none())
        .then_some(previous.number)
}

/// Builds the reason for a crash loop in which no start is pending.
pub(crate) fn crash_loop(restarts: u32, last: Reason) -> Reason {
    Reason::CrashLoop {
        restarts,
        next_start: Timestamp(0),
        last: Box::new(last),
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::{AllocId, Span};

    use super::*;

    fn exited(code: Option<i32>, signal: Option<i32>) -> AllocStatus {
        let exit = Exit {
            code,
            signal,
            oom: None,
            at: Timestamp(9),
            ran_for: Span::secs(6),
        };
        AllocStatus {
            last_exit: Some(exit),
            ..AllocStatus::unknown(AllocId(uuid::Uuid::nil()))
        }
    }

    #[test]
    fn a_crash_is_counted_once() {
        for crashed in [exited(Some(1), None), exited(None, Some(11))] {
            assert!(new_crash(None, &crashed).is_some());
            assert_eq!(new_crash(Some(&crashed), &crashed), None);
        }
    }

    #[test]
    fn clean_exits_and_expired_leases_are_not_crashes() {
        let mut fenced = exited(None, Some(9));
        fenced.reason = fenced
            .last_exit
            .clone()
            .map(|exit| Reason::LeaseEnded { exit });
        for status in [
            exited(Some(0), None),
            exited(None, Some(15)),
            exited(Some(143), None),
            fenced,
        ] {
            assert_eq!(new_crash(None, &status), None, "{status:?}");
        }
    }
}
