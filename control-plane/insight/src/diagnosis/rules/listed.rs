//! Adds the workload's entries in the problem list, so that a diagnosis never contradicts the status.

use optimus_api_types::problems::Problem;
use optimus_common::model::diagnosis::{Cause, Confidence, EvidenceSource};

use super::unknown;
use crate::diagnosis::case::Case;
use crate::diagnosis::proof::Proof;
use crate::problems::codes;

/// The problems whose cause the rules look for.
const SYMPTOMS: [&str; 7] = [
    codes::CRASH_LOOP,
    codes::DEPLOYMENT_FAILED,
    codes::JOB_FAILED,
    codes::REPLICA_WARNING,
    codes::REPLICAS_NOT_READY,
    codes::REQUESTS_FAILING,
    codes::UNAVAILABLE,
];

pub(super) fn add(case: &Case<'_>, proofs: &mut Vec<Proof>) {
    let is_explained = !proofs.is_empty();
    let is_only_problem = case.listed.len() == 1;
    for problem in &case.listed {
        match problem.code.as_str() {
            code @ (codes::VOLUME_NODE_DOWN | codes::PRIMARY_DOWN) => {
                // Another node does not help a workload whose data is on the lost one.
                proofs.retain(|proof| {
                    !matches!(
                        proof.finding.cause,
                        Cause::UnhealthyNode | Cause::Unschedulable
                    )
                });
                let proof = match code == codes::VOLUME_NODE_DOWN || problem.node.is_some() {
                    true => restate(case, problem, Cause::UnhealthyNode),
                    false => restate(case, problem, Cause::Unknown).subcause(code),
                };
                proofs.insert(0, proof);
            }
            code @ codes::OVERLOADED => {
                // The other rules would take the queue for a program that hangs.
                proofs.retain(|proof| proof.finding.cause != Cause::Unknown);
                proofs.insert(0, restate(case, problem, Cause::Unknown).subcause(code));
            }
            codes::OUT_OF_MEMORY | codes::DEPLOYMENT_WAITING if is_explained => {}
            codes::OUT_OF_MEMORY => proofs.push(restate(case, problem, Cause::OutOfMemory)),
            code @ codes::CLIENT_FAILING => {
                let mut proof = restate(case, problem, Cause::Unknown).subcause(code);
                proof.finding.confidence = Confidence::Medium;
                proofs.push(proof);
            }
            codes::DEPLOYMENT_FAILED if problem.is_notice() => {}
            codes::DEPLOYMENT_FAILED if !is_explained && is_only_problem => {
                let outcome = problem.summary.split([':', ';']).next().unwrap_or_default();
                let fix = format!("`optimus deployments {}` shows why", case.workload.key);
                let summary = format!("{outcome}, and no replica shows a failure now");
                proofs.push(Proof::new(Cause::Unknown, Confidence::Low, summary, fix));
            }
            code if SYMPTOMS.contains(&code) => {
                // The reason after the colon may quote the workload's output.
                let symptom = problem.summary.split(": ").next().unwrap_or_default();
                proofs.extend(
                    (!is_explained)
                        .then(|| unknown(case).evidence(EvidenceSource::Status, symptom)),
                );
            }
            code => proofs.push(restate(case, problem, Cause::Unknown).subcause(code)),
        }
    }
}

fn restate(case: &Case<'_>, problem: &Problem, cause: Cause) -> Proof {
    let fix = if problem.next_step.starts_with("optimus diagnose") {
        unknown(case).finding.fix
    } else {
        problem.next_step.clone()
    };
    let proof = Proof::new(cause, Confidence::High, &problem.summary, fix);
    problem.evidence.iter().fold(proof, |proof, fact| {
        proof.evidence(EvidenceSource::Status, fact)
    })
}
