//! The diagnosis rules and their order.

mod environment;
mod release;
mod resources;
mod startup;
mod workload;

use optimus_common::model::diagnosis::{Cause, Confidence, Evidence, EvidenceSource, Remedy};

use super::case::{Case, Replica};
use super::proof::{Proof, describe};

/// The number of log lines shown with an unknown cause.
const LINES_SHOWN: usize = 5;

type Rule = fn(&Case<'_>, &Replica<'_>) -> Option<Proof>;

/// The first rule that matches a replica wins. What the kernel or the agent observed comes before what the logs say,
/// and the logs come before inferences from metrics and timing.
const RULES: [Rule; 17] = [
    environment::node_down,
    resources::memory_leak,
    resources::out_of_memory,
    resources::disk_full,
    environment::fails_on_one_node,
    resources::pids_exhausted,
    resources::files_exhausted,
    startup::image_pull,
    startup::wrong_health_check,
    startup::missing_dependency,
    startup::wrong_port,
    startup::bad_configuration,
    environment::cannot_connect,
    resources::cpu_throttling,
    environment::noisy_neighbor,
    environment::surroundings_fail,
    startup::slow_start,
];

/// Returns the proofs for a workload, the most likely cause first.
pub(super) fn apply(case: &Case<'_>) -> Vec<Proof> {
    let blocked = workload::blocked(case);
    // An ended replica says nothing about what keeps new ones from starting.
    let replicas = case
        .replicas
        .iter()
        .filter(|replica| replica.alloc.run || blocked.is_none());
    let mut of_replicas: Vec<Proof> = replicas
        .flat_map(|replica| examine(case, replica))
        .collect();
    if of_replicas
        .iter()
        .any(|proof| proof.finding.cause != Cause::Unknown)
        && case.error_percent.is_some()
    {
        // The errors of the whole workload make its other replicas look failing too.
        of_replicas.retain(|proof| proof.finding.cause != Cause::Unknown);
    }
    let is_explained = blocked.is_some() || case.replicas.iter().any(|replica| !replica.alloc.run);
    let unexplained = case
        .problem
        .as_ref()
        .filter(|(reason, _)| !is_explained && !reason.is_benign());
    let unexplained = unexplained
        .map(|(reason, _)| unknown(case).evidence(EvidenceSource::Status, describe(reason)));
    blocked
        .into_iter()
        .chain(unexplained)
        .chain(of_replicas)
        .chain(workload::late_start(case))
        .collect()
}

fn examine(case: &Case<'_>, replica: &Replica<'_>) -> Vec<Proof> {
    let matched = RULES.iter().find_map(|rule| rule(case, replica));
    let fallback = || {
        let mut lines: Vec<&str> = replica.lines().take(LINES_SHOWN).collect();
        lines.reverse();
        case.is_failing(replica).then(|| unknown(case).quote(lines))
    };
    let Some(proof) = matched.or_else(fallback) else {
        return vec![];
    };
    let mut proofs = release::attribute(case, replica, proof);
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
        .error_percent
        .map(|percent| format!("{percent:.0}% of the requests get a 5xx response"));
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
