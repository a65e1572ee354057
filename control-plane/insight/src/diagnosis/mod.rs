//! Finds the cause of a workload's problem, for `optimus diagnose` and the Council.
//!
//! [`Case::new`] collects the evidence that is in the state. The caller adds logs and metrics from the agents, and
//! [`diagnose`] applies the rules. Findings may be stored and shown to any viewer of the workload, so they never quote
//! logs, health check responses or the values of variables.

mod case;
mod log_evidence;
mod logs;
mod proof;
mod rules;
mod symptoms;
mod traffic;
mod variable;

pub use case::{Case, Replica, Series};
pub use rules::pull_fix;
pub use symptoms::{RECENT, Suspicion, is_suspect, suspicion};
pub use variable::name_missing_variable;

use optimus_api_types::diagnosis::Diagnosis;
use optimus_common::WorkloadKey;
use optimus_common::model::diagnosis::{Evidence, EvidenceSource, Finding};

use crate::problems::{Health, new_errors};

/// Applies the rules. The result has one finding for each cause, and the log lines that support them.
pub fn diagnose(case: &Case<'_>) -> Diagnosis {
    let mut findings = Vec::<Finding>::new();
    let mut log_lines = Vec::new();
    let proofs = rules::apply(case);
    let error = proofs.first().and_then(|proof| proof.error.clone());
    for proof in proofs {
        let is_same = |known: &Finding| {
            known.cause == proof.finding.cause && known.subcause == proof.finding.subcause
        };
        if !findings.iter().any(is_same) {
            findings.push(proof.finding);
            log_lines.extend(proof.log_lines);
        }
    }
    log_lines.dedup();
    let mut diagnosis = Diagnosis {
        key: case.workload.key.clone(),
        findings,
        error,
        missing_variable: None,
        log_lines,
        notices: vec![],
        gaps: vec![],
    };
    add_new_errors(case, &mut diagnosis);
    diagnosis
}

/// Adds the new errors of the current release to the first finding. They are no failure, so they never make a finding.
fn add_new_errors(case: &Case<'_>, diagnosis: &mut Diagnosis) {
    if case.new_errors.is_empty() {
        return;
    }
    let text = format!(
        "{}; see `{}`",
        new_errors::describe(case.workload.release, case.new_errors.len()),
        new_errors::errors_command(&case.workload.key)
    );
    let Some(finding) = diagnosis.findings.first_mut() else {
        return diagnosis.notices.push(text);
    };
    finding.evidence.push(Evidence {
        source: EvidenceSource::Logs,
        text,
    });
    for error in case.new_errors.iter().take(new_errors::QUOTED_MAX) {
        let summary = error.summary.reveal();
        if !diagnosis
            .log_lines
            .iter()
            .any(|line| line.contains(summary))
        {
            diagnosis.log_lines.push(summary.to_owned());
        }
    }
}

/// Returns how urgently a workload needs a diagnosis: it has a problem, or symptoms that may become one.
pub fn urgency(health: &Health<'_>, key: &WorkloadKey) -> Option<Suspicion> {
    if health.is_failing(key) {
        return Some(Suspicion::Failing);
    }
    suspicion(health.state, health.observation, key, health.now)
}
