//! Rollout and rollback of releases.
//!
//! A deployment is a state row with a phase. [`next_step`] decides its next step from the row and the reconciler's
//! counts. The function is pure, and its result is committed with the reconciler's batch.
//!
//! ```text
//!             ┌───────────── next step of a canary ◄──────────────┐
//! preparing ─► placing ─► starting ─► health ─► shifting ─► baking ┴─► promoting ─► done
//!                 └─ rolling: all replicas moved ─► done         ▲────────┘ a replica became unready: back to health
//! any phase ─ failed, aborted ─► rolling_back ─► rolled_back, cancelled; or failed if there is no previous release
//! ```
//!
//! An environment may first hold a deployment (see [`gates`]). Once admitted, the deployment starts as if it had just
//! been requested.
//!
//! The previous release keeps all its replicas until the new one is healthy (canary, blue-green), or as many as
//! `max_unavailable` requires (rolling). A rollback is a phase of the same deployment and never a new release. A
//! deployment that is done can still be rolled back for a few minutes; see [`watch`].
//!
//! A release cannot skip its strategy. If it is restarted or given new secrets before its promotion, or before its release
//! command has succeeded, it is deployed again from the start. While both releases are kept, an old replica that dies is
//! replaced with the old release, and `scale` applies to the old release.

pub mod analysis;
pub mod blame;
mod dependencies;
mod error_watch;
pub(crate) mod first_request;
pub mod first_visit;
pub mod gates;
pub(crate) mod lapses;
pub mod migrations;
mod not_found;
mod preflight;
mod proportion;
pub mod readiness;
pub mod rehearsal;
mod release_step;
mod responses;
pub(crate) mod restore;
mod restored_ports;
pub mod rollback;
#[cfg(test)]
mod simulation;
pub mod startup;
mod step;
pub mod update_backup;
pub mod watch;

pub(crate) use dependencies::{awaited_dependency, has_dependency_outage};
pub use error_watch::ErrorWatch;
pub use preflight::failed_precondition;
pub use preflight::{
    LeaderObservations, PrefetchResult, PrefetchTask, preflight, spec_to_prefetch,
};
pub(crate) use preflight::{
    NEVER_FITS_GRACE, PrefetchStatus, never_fits, prefetch_renewal_at, prefetch_status,
};
pub use release_step::RELEASE_STEP_MARGIN;
pub use release_step::ReleaseCommandGate;
pub use release_step::release_command_gate;
pub(crate) use release_step::{
    awaits_release_command, needs_release_command, owes_release_command,
};
pub(crate) use step::{RolloutDiagnosis, RolloutObservation, StepDecision, next_step};

use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::spec::build::toolchains::Requirement;
use optimus_common::spec::{Driver, Strategy, WorkloadSpec};
use optimus_common::{Span, Timestamp};

use crate::state::{Alloc, Deployment, State, Workload, keeps_previous_release};

/// A deployment fails before its deadline if a new replica restarts this often without becoming ready, or if a slot
/// fails on this many nodes. Waiting longer would show nothing new.
pub const RESTARTS_MAX: u32 = 5;
/// Maximum number of times that replicas may pass the health phase and then become unready again.
pub const RELAPSES_MAX: u32 = 3;
/// Maximum wait for routers to acknowledge a set of endpoints. A slower router is treated as gone.
pub const ROUTERS_MAX_WAIT: Span = Span::secs(2);

/// Time allowed for nodes to fetch an artifact. Images use their `pull_timeout`.
const ARTIFACT_FETCH_TIMEOUT: Span = Span::secs(300);

/// Returns whether a slot's allocations have failed on [`RESTARTS_MAX`] nodes, most recently during this deployment.
pub(crate) fn failed_too_often(state: &State, deployment: &Deployment, slot: u32) -> bool {
    let failures = state
        .failures
        .get(&(deployment.key.clone(), slot))
        .and_then(|f| f.for_release(deployment.release));
    failures.is_some_and(|f| f.count >= RESTARTS_MAX && f.last_at >= deployment.created_at)
}

/// Returns the progress deadline of a deployment. Time spent fetching the image or artifact does not count against it.
pub fn deadline_at(state: &State, deployment: &Deployment) -> Timestamp {
    deployment.progress_at
        + deployment.deadline
        + fetch_time(state, deployment)
        + migrations::wait_time(state, deployment)
}

/// Returns the time since the last progress that was, or may still be, spent fetching the image or artifact. It is
/// capped at one node's fetch timeout, however often replicas start.
fn fetch_time(state: &State, deployment: &Deployment) -> Span {
    // During a rollback, the replicas belong to the previous release.
    let release = state
        .workload(&deployment.key)
        .and_then(|w| state.release(&w.key, w.release));
    let Some((release, timeout)) =
        release.and_then(|release| Some((release, fetch_timeout(&release.spec)?)))
    else {
        return Span(0);
    };
    if deployment.phase == DeploymentPhase::Preparing {
        return if deployment.prefetch_reason.is_some() {
            timeout
        } else {
            Span(0)
        };
    }
    let is_starting = |a: &&Arc<Alloc>| {
        a.run
            && a.release == release.number
            && a.created_at >= deployment.created_at
            && !a.phase().is_terminal()
    };
    let took = |status: &AllocStatus| match first_started_at(status) {
        Some(at) => at.since(deployment.progress_at).min(timeout),
        None if status.phase == Phase::Starting => timeout,
        None => Span(0), // The replica could not start, and its status has the reason.
    };
    state
        .allocs_of(&deployment.key)
        .filter(is_starting)
        .filter_map(|a| a.status.as_deref())
        .map(took)
        .max()
        .unwrap_or_default()
}

/// Returns the time a node may take to fetch the image or artifact, or `None` if there is nothing to fetch.
fn fetch_timeout(spec: &WorkloadSpec) -> Option<Span> {
    match &spec.driver {
        Driver::Container(container) => Some(container.pull_timeout),
        // A database has no artifact, but its node may have to download the server.
        Driver::Process => (spec.artifact.is_some() || !Requirement::for_run(spec).is_empty())
            .then_some(ARTIFACT_FETCH_TIMEOUT),
    }
}

/// Returns the earliest known start of an allocation's runs, by its node's clock, or `None` if it has not run yet.
fn first_started_at(status: &AllocStatus) -> Option<Timestamp> {
    status
        .last_exit
        .as_ref()
        .map(|exit| exit.at - exit.ran_for)
        .or(status.started_at)
}

/// Returns how many replicas of a service should be serving. Replicas that wait for a promotion do not count as
/// missing.
pub(crate) fn serving_replicas(state: &State, workload: &Workload) -> u32 {
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let previous_replicas = newest
        .filter(|d| d.keeps_old() && keeps_previous_release(workload, d))
        .and_then(|d| d.from_replicas);
    previous_replicas.map_or(workload.replicas, |previous| {
        previous.min(workload.replicas)
    })
}

/// Returns the effective strategy. A deployment with no previous release, or with no replicas to restart, is rolling.
pub fn strategy_of(old: Option<&WorkloadSpec>, new: &WorkloadSpec, fresh: bool) -> Strategy {
    match old {
        Some(old) if fresh || old.must_restart_for(new) => new.update.strategy,
        _ => Strategy::Rolling,
    }
}
