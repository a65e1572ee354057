//! Decides which answer makes a new replica of a web service ready, if the service has no health check.

use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::first_answer::{Answer, FirstRequest};
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::processes::WEB_PROCESS;

use crate::ingress;
use crate::state::{DeploymentTrigger, Release, State};

/// Adds the first request to the spec for a release's agents, if the release needs one.
pub(crate) fn for_agent(
    state: &State,
    release: &Release,
    mut spec: Arc<WorkloadSpec>,
) -> Arc<WorkloadSpec> {
    let is_unchecked = (spec.health.readiness.as_ref()).is_some_and(|probe| probe.is_default());
    if !is_unchecked || !spec.is_web_service() {
        return spec;
    }
    let request = FirstRequest {
        port: spec.http_port(),
        url: ingress::public_url(state, &release.key, &spec),
        needs_answer: speaks_http(state, release),
        refuses_errors: replaces_release_without_errors(state, release),
    };
    if let Some(probe) = &mut Arc::make_mut(&mut spec).health.readiness {
        probe.first_request = Some(Box::new(request));
    }
    spec
}

/// Any first port is called `http`, so it takes further evidence to tell a slow start from another protocol.
fn speaks_http(state: &State, release: &Release) -> bool {
    let Release { key, spec, .. } = release;
    let is_detected = match spec.detected_process() {
        Some((_, process)) => process == WEB_PROCESS,
        None => release.has_generated_source(),
    };
    // A preview has no history of its own.
    let has_answered_elsewhere = || {
        let mut keys = state.verdicts.keys();
        keys.any(|other| {
            other.project == key.project
                && other.workload == key.workload
                && has_answered(state, other)
        })
    };
    !spec.network.domains.is_empty()
        || is_detected
        || has_answered(state, key)
        || (spec.labels.contains_key(PREVIEW_LABEL) && has_answered_elsewhere())
}

fn has_answered(state: &State, key: &WorkloadKey) -> bool {
    let mut records = (state.verdicts.get(key).into_iter()).flat_map(|row| row.releases.values());
    records.any(|record| record.answer.is_some() || record.served.is_some())
        || replica_answer(state, key, |_| true).is_some()
}

/// A rollback repairs an outage, so nothing holds it up.
fn replaces_release_without_errors(state: &State, release: &Release) -> bool {
    let key = &release.key;
    let Some(workload) = state.workload(key) else {
        return false;
    };
    let is_rollback = (workload.deployment)
        .and_then(|id| state.deployments.get(&id))
        .is_some_and(|deployment| deployment.trigger == DeploymentTrigger::Rollback);
    let Some(stable) = (workload.stable).filter(|stable| *stable != release.number && !is_rollback)
    else {
        return false;
    };
    let record = state.release_record(key, stable);
    // Replicas that were updated in place gave their answer in an earlier release.
    let answer = (record.and_then(|record| record.answer))
        .or_else(|| replica_answer(state, key, |number| number == stable));
    let is_sound = match answer {
        Some(answer) => answer == Answer::Normal,
        None => record.is_some_and(|record| record.served.is_some()),
    };
    is_sound && !record.is_some_and(|record| record.is_failing)
}

/// Returns the answer of a replica in one of the matching releases.
fn replica_answer(
    state: &State,
    key: &WorkloadKey,
    matches: impl Fn(u64) -> bool,
) -> Option<Answer> {
    let allocs = state.allocs_of(key);
    allocs
        .filter(move |alloc| matches(alloc.release))
        .find_map(|alloc| alloc.status.as_ref()?.answer)
}
