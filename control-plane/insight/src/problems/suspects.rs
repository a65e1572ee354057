//! Finds the services whose new release may have broken a client. Calls by service name are not counted, so such a
//! service shows no failure of its own.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Timestamp, WorkloadKey};
use optimus_core::deployments::blame::{Blame, COUNTS_SETTLE, changed_beside};
use optimus_core::state::{State, Workload};

use super::requests::Failure;
use super::{Health, codes};

/// Maximum number of failing clients whose environments one evaluation searches. Further ones get no suspect.
const CLIENTS_MAX: usize = 100;

/// A service that changed just before a client began to fail.
pub(super) struct Suspect<'a> {
    pub service: &'a Workload,
    /// The release with which the errors began.
    pub release: u64,
    /// The release to return to, if a rollback would not choose it.
    to: Option<u64>,
    client: &'a Workload,
    /// Both releases belong to one unit, and were written for each other.
    is_same_unit: bool,
}

impl Suspect<'_> {
    pub fn next_step(&self) -> String {
        let flag = match self.to {
            Some(to) => format!(" --to {to}"),
            None if self.is_same_unit => " --all".to_owned(),
            None => String::new(),
        };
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
        for suspect in of_client(state, client, &failure, &failure.blame(health, client)) {
            let summary = format!(
                "release {} is a suspect: its client {} began to fail requests when it was deployed",
                suspect.release, suspect.client.key.workload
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
    state: &'a State,
    client: &'a Workload,
    failure: &Failure,
    blame: &Blame,
) -> Vec<Suspect<'a>> {
    let record_of = |row: &Workload| state.release_record(&row.key, row.release);
    let services = match blame {
        Blame::Dependency {
            key,
            release,
            baseline,
        } => vec![(key, *release, Some(*baseline))],
        Blame::Earlier { .. } => vec![],
        _ if record_of(client).is_some_and(|record| record.is_proven()) => vec![],
        _ => changed_beside(state, &client.key, client.release)
            .into_iter()
            .map(|row| (&row.key, row.release, None))
            .collect(),
    };
    let suspects = services.into_iter().filter_map(|(key, release, baseline)| {
        let service: &Workload = state.workload(key).filter(|row| !row.stopped)?;
        let is_same_unit = state.are_deployed_together(&client.key, key);
        let (release, to) = match state.are_equivalent(key, service.release, release) {
            true if is_same_unit => (service.release, None),
            true => (
                service.release,
                before_untried_baseline(state, service, failure.good_at(state, client)),
            ),
            false => (release, Some(baseline?)),
        };
        Some(Suspect {
            service,
            release,
            to,
            client,
            is_same_unit,
        })
    });
    suspects.collect()
}

/// Returns the last proven release of a service, if its client has served no request since the baseline took over. That
/// baseline may have the same fault.
fn before_untried_baseline(
    state: &State,
    service: &Workload,
    good_at: Option<Timestamp>,
) -> Option<u64> {
    let key = &service.key;
    let is_proven = |number: u64| {
        state
            .release_record(key, number)
            .is_some_and(|record| record.is_proven())
    };
    let baseline = state
        .baseline_for(key, service.release)
        .filter(|number| !is_proven(*number))?;
    state
        .release_record(key, baseline)
        .filter(|record| record.ran_at.map(|at| at + COUNTS_SETTLE) > good_at)?;
    state.baseline_among(key, service.release, |row| is_proven(row.number))
}
