//! Finds the services whose new release may have broken a client. Calls by service name are not counted, so such a
//! service shows no failure of its own.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Timestamp, WorkloadKey};

use super::requests::{COUNTS_SETTLE, Failure, release_broke_requests};
use super::{Health, codes};
use crate::deployments::may_use;
use crate::state::{State, Workload};

/// Maximum number of failing clients whose environments one evaluation searches. Further ones get no suspect.
const CLIENTS_MAX: usize = 100;

/// A service that changed just before a client began to fail.
pub(super) struct Suspect<'a> {
    pub service: &'a Workload,
    client: &'a Workload,
    /// Both releases belong to one unit, and were written for each other.
    is_same_unit: bool,
}

impl Suspect<'_> {
    pub fn next_step(&self) -> String {
        let flag = if self.is_same_unit { " --all" } else { "" };
        format!("optimus rollback {}{flag}", self.service.key)
    }
}

/// Returns the problem of each suspected service.
pub(super) fn problems(health: &Health<'_>) -> BTreeMap<WorkloadKey, Problem> {
    let state = health.state;
    let recorded = state.verdicts.iter().filter_map(|(key, row)| {
        let has_failure = row.releases.values().any(|record| record.is_failing);
        has_failure.then_some(key)
    });
    let observed = health
        .observation
        .into_iter()
        .flat_map(|seen| seen.failing_requests.keys());
    let keys: BTreeSet<&WorkloadKey> = recorded.chain(observed).collect();
    let clients = keys.into_iter().filter_map(|key| {
        let row: &Workload = state.workload(key).filter(|row| !row.stopped)?;
        Some((row, Failure::of(health, row)?))
    });
    let mut found = BTreeMap::new();
    for (client, failure) in clients.take(CLIENTS_MAX) {
        for suspect in of_client(health, client, &failure) {
            let summary = format!(
                "release {} is a suspect: its client {} began to fail requests when it was deployed",
                suspect.service.release, suspect.client.key.workload
            );
            let problem = Problem {
                since: failure.since,
                ..Problem::new(
                    codes::CLIENT_FAILING,
                    ProblemSeverity::Warning,
                    summary,
                    suspect.next_step(),
                )
            };
            found.insert(suspect.service.key.clone(), problem);
        }
    }
    found
}

/// Returns the services that a failing client may call, and with whose release its errors began. If they also began
/// with the client's own release, only the services of the same deploy count.
pub(super) fn of_client<'a>(
    health: &Health<'a>,
    client: &'a Workload,
    failure: &Failure,
) -> Vec<Suspect<'a>> {
    let state = health.state;
    let unit_of = |row: &Workload| state.release_record(&row.key, row.release)?.unit;
    let is_client_blamed = release_broke_requests(state, health.observation, client);
    let check = |service: &'a Workload| {
        let ours = state.release(&client.key, client.release)?;
        let theirs = state.release(&service.key, service.release)?;
        let (began_at, ended_at) = rollout_period(state, service, health.now)?;
        let is_same_unit = unit_of(client).is_some() && unit_of(client) == unit_of(service);
        let is_same_deploy = is_same_unit || ours.created_at == theirs.created_at;
        let is_suspect = failure.began_within(began_at, ended_at + COUNTS_SETTLE)
            && (is_same_deploy || !is_client_blamed)
            && may_use(ours, theirs)
            && state.baseline_for(&service.key, service.release).is_some();
        is_suspect.then_some(Suspect {
            service,
            client,
            is_same_unit,
        })
    };
    state
        .workloads_in(&client.key.project, &client.key.environment)
        .filter(|other| other.key != client.key && !other.stopped)
        .filter_map(|other| check(other))
        .collect()
}

/// Returns when the rollout of a service's program began and ended. A later restart or scale does not count.
fn rollout_period(state: &State, row: &Workload, now: Timestamp) -> Option<(Timestamp, Timestamp)> {
    let record = state.release_record(&row.key, row.release);
    let ran_at = record.and_then(|record| record.ran_at);
    let rollout = state.deployments_of(&row.key).rev().find(|deployment| {
        let is_rollout = match ran_at {
            Some(_) => {
                deployment.phase == DeploymentPhase::Succeeded && deployment.ended_at == ran_at
            }
            None => deployment.prepared && deployment.phase.is_forward(),
        };
        is_rollout && state.are_equivalent(&row.key, deployment.release, row.release)
    })?;
    Some((rollout.created_at, rollout.ended_at.unwrap_or(now)))
}
