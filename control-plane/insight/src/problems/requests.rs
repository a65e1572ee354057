//! Detects services that fail or reject their requests.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::deployments::blame::{self, Blame, COUNTS_SETTLE};
use optimus_core::ingress::has_route;
use optimus_core::observation::Observation;
use optimus_core::request_failures::RequestFailures;
use optimus_core::state::{DeploymentTrigger, State, Workload};

use super::{Health, codes, suspects, symptom};

/// Fewer 4xx responses, or those soon after another response, may come from one mistaken client.
const REJECTED_MIN: u64 = 10;
const REJECTED_FOR_MIN: Span = Span::secs(30);
/// Without a new release, 4xx responses are a collapse only if they followed other responses within this time, and
/// have lasted for [`COLLAPSE_FOR_MIN`]. A scanner that visits an idle site rarely does both.
const COLLAPSE_GAP_MAX: Span = Span::secs(60);
const COLLAPSE_FOR_MIN: Span = Span::secs(180);

/// The failure of a workload's requests, as this server has observed it or as the release's record has it.
pub(super) struct Failure {
    observed: Option<RequestFailures>,
    pub since: Option<Timestamp>,
}

impl Failure {
    pub fn of(health: &Health<'_>, row: &Workload) -> Option<Self> {
        let record = health.state.release_record(&row.key, row.release);
        let recorded_at = record
            .filter(|record| record.is_failing)
            .map(|record| record.failing_changed_at);
        let took_over_at = record
            .filter(|record| !record.is_failing)
            .and_then(|record| record.ran_at);
        // Errors from before the release took over belong to its predecessor.
        let observed = health
            .observation
            .and_then(|seen| seen.failing_requests.get(&row.key).copied())
            .filter(|failures| Some(failures.last_error_at) >= took_over_at);
        let observed_at = observed.and_then(|failures| failures.since);
        (observed.is_some() || recorded_at.is_some()).then(|| Failure {
            observed,
            since: observed_at.into_iter().chain(recorded_at).min(),
        })
    }

    pub fn blame(&self, health: &Health<'_>, row: &Workload) -> Blame {
        let failure = blame::Failure::Requests(self.observed);
        blame::blame(health.state, &row.key, row.release, failure, health.now)
    }

    /// Returns the last time at which a request is known to have succeeded.
    pub fn good_at(&self, state: &State, row: &Workload) -> Option<Timestamp> {
        let recorded = state.verdicts.get(&row.key).and_then(|row| row.served_at);
        self.observed
            .and_then(|seen| seen.last_good_at)
            .max(recorded)
    }

    /// Returns the dependency to try next and its rollback target, once the workload's own release is not the suspect.
    fn untried_dependency<'s>(
        &self,
        state: &'s State,
        row: &Workload,
        blame: &Blame,
    ) -> Option<(&'s Workload, u64)> {
        let records = state.verdicts.get(&row.key)?;
        let is_proven = records
            .releases
            .get(&row.release)
            .is_some_and(|record| record.served.is_some());
        let is_cleared = match blame {
            // The user has tried a rollback of the workload itself.
            Blame::Release { .. } => blame::last_change(state, &row.key, row.release)
                .is_some_and(|change| change.trigger == DeploymentTrigger::Rollback),
            Blame::Dependency { .. } => false,
            Blame::Suspected { .. } => is_proven,
            Blame::Earlier { .. } | Blame::NoBaseline => true,
        };
        blame::untried_dependency(
            state,
            state.release(&row.key, row.release)?,
            self.good_at(state, row).filter(|_| is_cleared)?,
        )
    }
}

pub(super) fn failing<'a>(health: &Health<'a>, row: &'a Workload) -> Option<Problem> {
    let failure = Failure::of(health, row)?;
    let summary = match failure.observed {
        Some(seen) => format!(
            "{} of the last {} requests got a 5xx response",
            seen.errors, seen.requests
        ),
        None => "the last requests got a 5xx response, and none has succeeded since".to_owned(),
    };
    let mut problem = symptom(codes::REQUESTS_FAILING, &row.key, summary, None);
    problem.severity = ProblemSeverity::Critical;
    problem.since = failure.since;
    let blame = failure.blame(health, row);
    if matches!(blame, Blame::Release { .. }) {
        problem
            .evidence
            .push(format!("the errors began with release {}", row.release));
    }
    // An outage that began under the baseline may have ended, and hidden that this release is broken.
    let has_served = |release| {
        health
            .state
            .release_record(&row.key, release)
            .is_some_and(|record| record.served.is_some())
    };
    if let Blame::Earlier { baseline } = blame
        && has_served(baseline)
        && !has_served(row.release)
    {
        problem.evidence.push(format!(
            "the errors began under release {baseline}, but release {} has never served a request",
            row.release
        ));
        problem.next_step = format!(
            "check `optimus diagnose {0}`; if the first cause has ended, run `optimus rollback {0} --to {baseline}`",
            row.key
        );
    }
    if let Some((dependency, to)) = failure.untried_dependency(health.state, row, &blame) {
        let name = &dependency.key.workload;
        problem.evidence.push(format!(
            "it has served no request since {name}, which it uses, changed from release {to}"
        ));
        problem.next_step = format!(
            "check `optimus logs {}`; if the errors come from {name}, run `optimus rollback {} --to {to}`",
            row.key, dependency.key
        );
    }
    for suspect in suspects::of_client(health.state, row, &failure, &blame) {
        problem.evidence.push(format!(
            "the errors began with release {} of {}, which it uses",
            suspect.release, suspect.service.key
        ));
        problem.next_step = suspect.next_step();
    }
    Some(problem)
}

/// Reports a service that was failing its requests, and whose next release has not served one yet.
pub(super) fn unverified(health: &Health<'_>, row: &Workload) -> Option<Problem> {
    let state = health.state;
    // A release that failed only a share of its requests has no record of that, but has an alert.
    let alerted_at = || {
        let ran_at = state.release_record(&row.key, row.release)?.ran_at?;
        let fired_at = health.error_alert_fired_at(&row.key)?;
        (fired_at < ran_at && health.observation?.unrecovered.contains(&row.key))
            .then_some(fired_at)
    };
    let since = state
        .unverified_since(&row.key, row.release)
        .or_else(alerted_at)
        .filter(|_| has_route(state, &row.key))?;
    let summary = format!(
        "release {} is unverified: requests were failing before it, and none has succeeded since",
        row.release
    );
    Some(Problem {
        since: Some(since),
        ..Problem::new(
            codes::UNVERIFIED,
            ProblemSeverity::Notice,
            summary,
            "send a request to the service's URL".to_owned(),
        )
    })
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

pub(super) fn rejected(health: &Health<'_>, row: &Workload) -> Option<Problem> {
    let seen = rejections(health.observation?, &row.key)?;
    let summary = format!(
        "all of the last {} requests got a 4xx response",
        seen.requests
    );
    let mut problem = symptom(codes::REQUESTS_REJECTED, &row.key, summary, None);
    problem.since = seen.since;
    if began_with_release(health.state, row, seen) {
        problem.evidence.push(format!(
            "the previous release served its requests, and release {} has served none",
            row.release
        ));
    }
    Some(problem)
}

/// Returns whether a service has gone from serving its requests to rejecting all of them, so that its clients are
/// unlikely to be the cause.
pub(crate) fn has_collapsed(health: &Health<'_>, row: &Workload) -> bool {
    let seen = health
        .observation
        .and_then(|seen| rejections(seen, &row.key));
    seen.is_some_and(|seen| {
        let is_sudden = seen
            .last_good_at
            .zip(seen.since)
            .is_some_and(|(good_at, since)| {
                since.since(good_at) <= COLLAPSE_GAP_MAX
                    && seen.last_error_at.since(since) >= COLLAPSE_FOR_MIN
            });
        is_sudden || began_with_release(health.state, row, seen)
    })
}

fn began_with_release(state: &State, row: &Workload, seen: &RequestFailures) -> bool {
    let check = || {
        let record = state.release_record(&row.key, row.release)?;
        let rollout = state
            .deployments_of(&row.key)
            .rfind(|deployment| deployment.ended_at == record.ran_at)?;
        let settled_at = record.ran_at? + COUNTS_SETTLE;
        Some(seen.last_good_at? < settled_at && seen.since? >= rollout.created_at)
    };
    check() == Some(true)
}
