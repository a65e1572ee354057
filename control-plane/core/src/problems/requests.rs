//! Detects services that fail or reject their requests.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::{Health, codes, symptom};
use crate::deployments::may_use;
use crate::observation::Observation;
use crate::request_failures::RequestFailures;
use crate::state::{State, Workload};

/// The request counts of this time after a deployment may still include responses of the previous release.
const COUNTS_SETTLE: Span = Span::secs(30);
/// Fewer 4xx responses, or those soon after another response, may come from one mistaken client.
const REJECTED_MIN: u64 = 10;
const REJECTED_FOR_MIN: Span = Span::secs(30);

pub(super) fn failing(health: &Health<'_>, row: &Workload) -> Option<Problem> {
    let state = health.state;
    let record = state.release_record(&row.key, row.release);
    let took_over_at = record
        .filter(|record| !record.is_failing)
        .and_then(|record| record.ran_at);
    let observed = health
        .observation
        .and_then(|seen| seen.failing_requests.get(&row.key));
    // Errors from before the release took over belong to its predecessor.
    let (summary, since) =
        match observed.filter(|failures| Some(failures.last_error_at) >= took_over_at) {
            Some(failures) => (
                format!(
                    "{} of the last {} requests got a 5xx response",
                    failures.errors, failures.requests
                ),
                failures.since,
            ),
            None => {
                let since = record
                    .filter(|record| record.is_failing)?
                    .failing_changed_at;
                (
                    "the last requests got a 5xx response, and none has succeeded since".to_owned(),
                    Some(since),
                )
            }
        };
    let mut problem = symptom(codes::REQUESTS_FAILING, &row.key, summary, None);
    problem.severity = ProblemSeverity::Critical;
    problem.since = since;
    if release_broke_requests(state, health.observation, row) {
        problem
            .evidence
            .push(format!("the errors began with release {}", row.release));
    } else if let Some(dependency) = since.and_then(|since| changed_dependency(state, row, since)) {
        problem.evidence.push(format!(
            "the errors began with release {} of {}, which it uses",
            dependency.release, dependency.key
        ));
        problem.next_step = format!("optimus rollback {}", dependency.key);
    }
    Some(problem)
}

/// Returns a service that `row` may call, and whose new release took over just before the errors began at `since`.
fn changed_dependency<'s>(
    state: &'s State,
    row: &'s Workload,
    since: Timestamp,
) -> Option<&'s Workload> {
    let client = state.release(&row.key, row.release)?;
    let mut others = state
        .workloads_in(&row.key.project, &row.key.environment)
        .filter(|other| other.key != row.key && !other.stopped);
    let changed = others.find(|other| {
        let record = state.release_record(&other.key, other.release);
        let took_over_at = record
            .filter(|record| record.served.is_none())
            .and_then(|record| record.ran_at);
        state
            .release(&other.key, other.release)
            .is_some_and(|server| {
                took_over_at
                    .is_some_and(|at| (server.created_at..at + COUNTS_SETTLE).contains(&since))
                    && may_use(client, server)
                    && state.baseline_for(&other.key, other.release).is_some()
            })
    });
    changed.map(|other| &**other)
}

/// Returns whether the previous release served its requests until the last deployment, and the current release has
/// failed them ever since. Errors that began earlier or later have another cause.
pub fn release_broke_requests(
    state: &State,
    observation: Option<&Observation>,
    row: &Workload,
) -> bool {
    let check = || {
        let failures = observation?.failing_requests.get(&row.key)?;
        let deployment = state.deployments.get(&row.deployment?)?;
        let previous = state.release(&row.key, deployment.from_release?)?;
        let settled_at = deployment.ended_at? + COUNTS_SETTLE;
        Some(
            deployment.release == row.release
                && previous.number != row.release
                && (previous.created_at..settled_at).contains(&failures.last_good_at?)
                && failures.since? > deployment.created_at
                && failures.last_error_at >= settled_at,
        )
    };
    let by_records = || {
        let record = state.release_record(&row.key, row.release)?;
        let baseline =
            state.release_record(&row.key, state.baseline_for(&row.key, row.release)?)?;
        Some(
            record.is_failing
                && !record.is_proven()
                && baseline.served.is_some()
                && !baseline.is_failing,
        )
    };
    by_records() == Some(true) || check() == Some(true)
}

/// Returns a workload's latest requests, if all of them got a 4xx response.
pub(crate) fn rejections<'a>(
    observation: &'a Observation,
    key: &WorkloadKey,
) -> Option<&'a RequestFailures> {
    observation.rejected_requests.get(key).filter(|seen| {
        seen.errors == seen.requests
            && seen.errors >= REJECTED_MIN
            && (seen.last_good_at.is_none()
                || seen
                    .since
                    .is_some_and(|at| seen.last_error_at.since(at) >= REJECTED_FOR_MIN))
    })
}

pub(super) fn rejected(health: &Health<'_>, key: &WorkloadKey) -> Option<Problem> {
    let seen = rejections(health.observation?, key)?;
    let summary = format!(
        "all of the last {} requests got a 4xx response",
        seen.requests
    );
    Some(symptom(codes::REQUESTS_REJECTED, key, summary, None))
}
