//! The diagnosis rules and their order.

mod advice;
mod environment;
mod listed;
mod logged;
mod release;
mod removed_api;
mod resources;
mod responses;
mod startup;
mod workload;

use optimus_common::model::diagnosis::{Cause, Confidence, Evidence, EvidenceSource, Remedy};

pub use self::startup::pull_fix;
use super::case::{Case, Replica};
use super::proof::{Proof, describe};

type Rule = fn(&Case<'_>, &Replica<'_>) -> Option<Proof>;

/// The first rule that matches a replica wins. What the kernel or the agent observed comes before what the logs say,
/// and the logs come before inferences from metrics and timing.
const RULES: &[Rule] = &[
    resources::limit_below_usage,
    environment::node_down,
    resources::memory_leak,
    resources::out_of_memory,
    resources::disk_full,
    environment::fails_on_one_node,
    resources::pids_exhausted,
    resources::files_exhausted,
    startup::image_pull,
    startup::cannot_execute,
    startup::bad_setting,
    startup::wrong_health_check,
    logged::unexpanded_variable,
    startup::wrong_port,
    environment::cannot_connect,
    removed_api::removed_api,
    logged::known_error,
    logged::application_error,
    logged::silent_exit,
    responses::hung,
    startup::killed_while_starting,
    responses::rejects_requests,
    resources::cpu_throttling,
    environment::noisy_neighbor,
    environment::surroundings_fail,
    responses::times_out,
    logged::earlier_error,
    logged::crash_loop,
    startup::slow_start,
];

/// Returns the proofs for a workload, the most likely cause first.
pub(super) fn apply(case: &Case<'_>) -> Vec<Proof> {
    let blocked = workload::blocked(case);
    // An ended replica says nothing about what keeps new ones from starting.
    let mut replicas: Vec<&Replica<'_>> = case
        .replicas
        .iter()
        .filter(|replica| case.examines(replica) && (replica.alloc.run || blocked.is_none()))
        .collect();
    // If a rollback has not helped, the present failure matters more than the one that caused the rollback.
    let record = case
        .state
        .release_record(&case.workload.key, case.workload.release);
    if record.is_some_and(|record| record.is_failing) {
        replicas.sort_by_key(|replica| !replica.alloc.run);
    }
    let mut of_replicas: Vec<Proof> = replicas
        .into_iter()
        .flat_map(|replica| examine(case, replica))
        .collect();
    let is_specific = |proof: &Proof| {
        proof.finding.cause != Cause::Unknown || proof.finding.confidence > Confidence::Low
    };
    if case.traffic.is_failing() && of_replicas.iter().any(is_specific) {
        // The errors of the whole workload make its other replicas look failing too.
        of_replicas.retain(is_specific);
    }
    let is_explained = blocked.is_some() || case.replicas.iter().any(|replica| !replica.alloc.run);
    let unexplained = case
        .problem
        .as_ref()
        .filter(|(reason, _)| !is_explained && !reason.is_benign());
    let unexplained = unexplained
        .map(|(reason, _)| unknown(case).evidence(EvidenceSource::Status, describe(reason)));
    let mut proofs = blocked
        .into_iter()
        .chain(unexplained)
        .chain(of_replicas)
        .chain(workload::late_start(case))
        .collect();
    listed::add(case, &mut proofs);
    proofs
}

fn examine(case: &Case<'_>, replica: &Replica<'_>) -> Vec<Proof> {
    let matched = RULES.iter().find_map(|rule| rule(case, replica));
    let fallback = || {
        let error = case.last_error(replica);
        let missing = match error {
            Some(_) => "the logs contain an error, but nothing links it to the failure",
            None if replica.lines().next().is_none() => "there is no log output to examine",
            None => "the last log lines contain no error",
        };
        case.is_failing(replica).then(|| {
            unknown(case)
                .evidence(EvidenceSource::Logs, missing)
                .quote(
                    error
                        .map(|error| error.message.as_str())
                        .filter(|message| !replica.last_lines().contains(message)),
                )
                .quote(replica.last_lines())
        })
    };
    let Some(proof) = matched.or_else(fallback) else {
        return vec![];
    };
    // The reader needs the end of the logs to judge an uncertain error.
    let is_uncertain = proof.error.is_some() && proof.finding.confidence == Confidence::Low;
    let proof = if is_uncertain {
        proof.quote(replica.last_lines())
    } else {
        proof
    };
    let mut proofs = match case.is_about_failed_deployment() {
        true => vec![proof],
        false => release::attribute(case, replica, proof),
    };
    for Proof { finding, .. } in &mut proofs {
        finding.evidence.splice(0..0, symptoms(case, replica));
        // New limits or a restart would apply to the target release, not to the one that has the problem.
        if replica.alloc.release != case.workload.release
            && !matches!(finding.remedy, Some(Remedy::CordonNode { .. }))
        {
            finding.remedy = None;
        }
    }
    proofs
}

fn symptoms(case: &Case<'_>, replica: &Replica<'_>) -> Vec<Evidence> {
    let status = replica.failure.as_ref().map(|failure| {
        let restarts = match replica.status().map_or(0, |status| status.restarts) {
            0 => String::new(),
            1 => "; 1 restart".to_owned(),
            count => format!("; {count} restarts"),
        };
        let name = replica.alloc.name();
        let release = replica.alloc.release;
        let node = &replica.node.facts.name;
        Evidence {
            source: EvidenceSource::Status,
            text: format!(
                "{name} (release {release}, on {node}): {}{restarts}",
                describe(failure)
            ),
        }
    });
    let errors = case
        .traffic
        .error_percent
        .map(|percent| format!("{percent:.0}% of the requests get a 5xx or broken response"))
        .or(case
            .traffic
            .rejected
            .map(|count| format!("all of the last {count} requests got a 4xx response")));
    status
        .into_iter()
        .chain(errors.map(|text| Evidence {
            source: EvidenceSource::Metrics,
            text,
        }))
        .collect()
}

fn unknown(case: &Case<'_>) -> Proof {
    let key = &case.workload.key;
    let fix = format!("read `optimus logs {key}` and `optimus explain {key}`");
    Proof::new(
        Cause::Unknown,
        Confidence::Low,
        "the workload is failing, and the evidence matches no known cause",
        fix,
    )
}
