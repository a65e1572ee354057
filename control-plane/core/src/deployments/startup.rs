//! The startup check: a deployment succeeds only after its replicas have stayed ready for some seconds.
//!
//! Unlike `update.min_ready`, the check does not pace a rollout. It runs once, at the end.

use std::sync::Arc;

use optimus_common::protocol::Phase;
use optimus_common::spec::{Check, MIN_READY_UNCHECKED, WorkloadSpec};
use optimus_common::{Span, Timestamp};

use super::LeaderObservations;
use super::readiness::wrong_path_fails_at;
use super::watch::CRASH_LOOP_CRASHES;
use crate::future_timestamps::wait_ends_at;
use crate::state::{Alloc, Deployment, DeploymentTrigger, State, is_node_reachable};

/// The required uptime without a readiness check, with only an open port, and with a health check.
const UPTIME_UNCHECKED: Span = Span::secs(10);
const UPTIME_WITH_PORT: Span = Span::secs(5);
const UPTIME_WITH_HEALTH_CHECK: Span = Span::secs(3);
/// Maximum required uptime of a replica that has exited before, and maximum extension of the deadline.
const UPTIME_MAX: Span = Span::secs(30);
/// Time for agents to report to a new leader. Until then, a stored status may hide a crash.
const REPORTS_DELAY: Span = Span::secs(10);
/// Interval between checks of a release whose first requests have failed.
const SUSPECT_RECHECK: Span = Span::secs(1);

/// The state of a deployment's startup check.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StartupCheck {
    /// The deployment must not succeed before this time.
    pub pending_until: Option<Timestamp>,
    /// A new replica crash-loops or lacks its health path after old ones were replaced, so waiting longer would prolong
    /// an outage.
    pub has_failed: bool,
    /// The check fails at this time, unless the replicas' statuses change.
    pub fails_at: Option<Timestamp>,
}

impl StartupCheck {
    pub fn evaluate(
        state: &State,
        deployment: &Deployment,
        observations: &LeaderObservations,
        now: Timestamp,
    ) -> Self {
        let fails_at = wrong_path_fails_at(state, deployment);
        let path_check = StartupCheck {
            pending_until: None,
            has_failed: fails_at.is_some_and(|at| at <= now),
            fails_at: fails_at.filter(|at| *at > now),
        };
        let Some(leader_since) = observations.checks_startup_since else {
            return path_check;
        };
        let speedup = observations.startup_check_speedup.max(1);
        let earliest = if observations.suspects.contains(&deployment.id) {
            now + SUSPECT_RECHECK
        } else if deployment.created_at < leader_since {
            wait_ends_at(leader_since, divide(REPORTS_DELAY, speedup), now)
        } else {
            now
        };
        let is_looping = |alloc: &Arc<Alloc>| {
            alloc.created_at >= deployment.created_at
                && alloc.status.as_ref().is_some_and(|status| {
                    status.phase == Phase::Backoff && status.restarts >= CRASH_LOOP_CRASHES - 1
                })
        };
        let has_replaced = deployment.phase.is_forward()
            && deployment.from_release.is_some()
            && deployment.progress > 0;
        StartupCheck {
            pending_until: shortened_end(state, deployment, speedup, now)
                .map(|at| at.max(earliest))
                .filter(|at| *at > now),
            has_failed: path_check.has_failed
                || (has_replaced && replicas(state, deployment).any(is_looping)),
            fails_at: path_check.fails_at,
        }
    }

    /// Extends a deadline, so that the check alone never fails a release that became ready in time.
    pub fn extend(self, deadline: Timestamp) -> Timestamp {
        self.pending_until.map_or(deadline, |until| {
            until.clamp(deadline, deadline + UPTIME_MAX)
        })
    }
}

fn replicas<'a>(
    state: &'a State,
    deployment: &'a Deployment,
) -> impl Iterator<Item = &'a Arc<Alloc>> {
    state.allocs_of(&deployment.key).filter(move |alloc| {
        alloc.run
            && alloc.release == deployment.release
            && !alloc.is_release_step()
            && is_node_reachable(state, alloc)
    })
}

/// Returns when the ready replicas will have stayed up for long enough, or `None` if there is nothing to check.
pub fn ends_at(state: &State, deployment: &Deployment, now: Timestamp) -> Option<Timestamp> {
    shortened_end(state, deployment, 1, now)
}

fn divide(span: Span, speedup: u32) -> Span {
    Span(span.0 / u64::from(speedup))
}

fn shortened_end(
    state: &State,
    deployment: &Deployment,
    speedup: u32,
    now: Timestamp,
) -> Option<Timestamp> {
    let only_scales = deployment.trigger == DeploymentTrigger::Scale
        && state.workload(&deployment.key)?.stable == Some(deployment.release);
    if only_scales || !deployment.phase.is_forward() {
        return None;
    }
    let uptime = required_uptime(&state.release(&deployment.key, deployment.release)?.spec)?;
    let proven_at = |alloc: &Arc<Alloc>| {
        let status = alloc.status.as_ref()?;
        // A replica that has exited must also outlive its previous attempt.
        let previous = status.last_exit.as_ref().map_or(0, |exit| exit.ran_for.0);
        let required = Span(uptime.0.saturating_add(previous)).min(UPTIME_MAX);
        Some(wait_ends_at(
            status.ready_since?,
            divide(required, speedup),
            now,
        ))
    };
    replicas(state, deployment).filter_map(proven_at).max()
}

/// Returns how long a replica must stay ready. A custom `update.min_ready` replaces the check.
fn required_uptime(spec: &WorkloadSpec) -> Option<Span> {
    let (uptime, default_min_ready) = match spec.health.readiness.as_ref().map(|probe| &probe.check)
    {
        None => (UPTIME_UNCHECKED, MIN_READY_UNCHECKED),
        Some(Check::Tcp) => (UPTIME_WITH_PORT, Span(0)),
        Some(_) => (UPTIME_WITH_HEALTH_CHECK, Span(0)),
    };
    (spec.update.min_ready == default_min_ready).then_some(uptime)
}
