//! Reads the results of failing readiness checks, and ends the outage that a wrong health path causes.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Probe;
use optimus_common::{Reason, Span, Timestamp};

use crate::state::{Alloc, Deployment, DeploymentTrigger, State, is_node_reachable};

/// Minimum time after its start for which a program may lack the path of its health check.
const PATIENCE_MIN: Span = Span::secs(15);

/// Returns the last result of a replica's readiness check, if the check fails. The result may quote a response.
pub(super) fn failed_check(alloc: &Alloc) -> Option<&str> {
    let status = alloc.status.as_ref().filter(|status| !status.ready)?;
    match status.reason.as_ref()? {
        Reason::NotReady { last, .. } => Some(last),
        _ => None,
    }
}

/// Returns the status code in the result of an HTTP check, such as `HTTP 404: Not Found`.
pub fn http_status(result: &str) -> Option<u16> {
    result.strip_prefix("HTTP ")?.get(..3)?.parse().ok()
}

/// Returns the longest time after the start in which a check that never passes reaches its verdict.
pub fn time_to_verdict(probe: &Probe) -> Span {
    let attempt = probe.interval.0.saturating_add(probe.timeout.0);
    Span(
        probe
            .grace
            .0
            .saturating_add(attempt.saturating_mul(probe.unhealthy_after.into())),
    )
}

/// Returns when to fail an update whose new replica lacks the path of its health check, or fails its first request,
/// while no other replica serves. Waiting for the deadline would only prolong the outage.
pub(super) fn wrong_path_fails_at(state: &State, deployment: &Deployment) -> Option<Timestamp> {
    let key = &deployment.key;
    let replicas = || {
        state
            .allocs_of(key)
            .filter(|alloc| alloc.run && is_node_reachable(state, alloc))
    };
    if !deployment.phase.is_forward() || replicas().any(|alloc| alloc.is_ready()) {
        return None;
    }
    let release = state.release(key, deployment.release)?;
    let probe = release.spec.health.readiness.as_ref();
    let is_wrong = |status: u16| match probe.is_some_and(Probe::is_default) {
        true => status >= 500,
        false => matches!(status, 404 | 405 | 410),
    };
    let replica = replicas().find(|alloc| {
        alloc.release == deployment.release
            && failed_check(alloc)
                .and_then(http_status)
                .is_some_and(is_wrong)
    })?;
    let previous = state
        .release(key, deployment.from_release?)
        .filter(|previous| !previous.is_equivalent_to(release))?;
    // Some servers respond with 404 while they load the application, so an unchanged check gets its usual time.
    let usual = state
        .deployments_of(key)
        .rfind(|row| {
            row.phase == DeploymentPhase::Succeeded && row.trigger != DeploymentTrigger::Scale
        })
        .filter(|_| previous.spec.health.readiness.as_ref() == probe)
        .and_then(|row| Some(row.ended_at?.since(row.created_at)))
        .unwrap_or_default();
    let patience = probe
        .map_or(Span(0), time_to_verdict)
        .max(Span(usual.0.saturating_mul(2)))
        .max(PATIENCE_MIN);
    let skew = state.nodes.get(&replica.node)?.clock_skew_ms.unwrap_or(0);
    let started_at = replica.status.as_ref()?.started_at?;
    let started_at = Timestamp(started_at.0.saturating_add_signed(skew.saturating_neg()));
    Some(started_at.max(replica.created_at) + patience)
}
