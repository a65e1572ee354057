//! Combines a subject's detected problems and firing alerts, so that one failure is listed once.

use std::cmp::Reverse;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::alert::Severity;
use optimus_common::model::alerts::{Alert, AlertState};
use optimus_core::state::AlertSubject;

use super::live_alerts::{Standing, reported_code};
use super::{Health, codes};
use crate::alert_rules::rules_of;

/// The problems that one failure of a workload causes together. The first that is present stands for the others.
pub(super) const SYMPTOMS: [&str; 7] = [
    codes::PRIMARY_DOWN,
    codes::VOLUME_NODE_DOWN,
    codes::CRASH_LOOP,
    codes::UNAVAILABLE,
    codes::JOB_FAILED,
    codes::OUT_OF_MEMORY,
    codes::REPLICAS_NOT_READY,
];

impl Health<'_> {
    /// Returns a subject's problems and notices, the most severe first.
    pub(super) fn merged(&self, subject: &AlertSubject) -> Vec<Problem> {
        let mut problems = self.detect(subject);
        let mut uncovered = vec![];
        for key in self.firing.get(subject).into_iter().flatten() {
            let stored = &self.state.alerts.active[*key].alert;
            let spec = rules_of(self.state, subject).get(&key.rule).copied();
            let standing = self.standing(subject, spec, &problems);
            let is_recovering =
                matches!(standing, Standing::Cleared) && stored.state == AlertState::Firing;
            let current = standing.describe(key, spec, stored);
            let recovery = format!("alert {} is {}", current.rule, current.summary);
            let alert = from_alert(current);
            let code = spec.and_then(reported_code);
            match covering_problem(&mut problems, code) {
                // A failover's alert only announces it, and an unverified release is no failure.
                Some(problem)
                    if [
                        codes::DATABASE_FAILOVER,
                        codes::VOLUME_FAILOVER,
                        codes::UNVERIFIED,
                    ]
                    .contains(&problem.code.as_str()) =>
                {
                    problem.alerts.extend(alert.alerts);
                }
                None if matches!(
                    code,
                    Some(codes::DATABASE_FAILOVER | codes::VOLUME_FAILOVER)
                ) => {}
                Some(problem) => {
                    problem.since = problem.since.or(alert.since);
                    if let Some(next_step) = spec.and_then(|spec| spec.next_step.clone()) {
                        problem.next_step = next_step;
                    }
                    problem.severity = problem.severity.max(alert.severity);
                    problem.alerts.extend(alert.alerts);
                }
                None if is_recovering => uncovered.push(Problem {
                    code: codes::RECOVERING.to_owned(),
                    severity: ProblemSeverity::Notice,
                    summary: recovery,
                    ..alert
                }),
                // A silence cannot make a failure healthy, but it does overrule a threshold.
                None if self.state.alerts.silenced_until(stored, self.now).is_some() => uncovered
                    .push(Problem {
                        severity: ProblemSeverity::Notice,
                        ..alert
                    }),
                None => uncovered.push(alert),
            }
        }
        super::changes::fold(self.state, subject, &mut problems);
        let mut problems = merge_symptoms(problems);
        problems.extend(uncovered);
        if let AlertSubject::Workload(key) = subject {
            for problem in &mut problems {
                problem.preview = self.state.is_preview(&key.project, &key.environment);
            }
        }
        problems.sort_by_key(|problem| Reverse(problem.severity));
        problems
    }
}

/// Returns the detected problem that stands for an alert on the problem `code`.
fn covering_problem<'p>(
    problems: &'p mut [Problem],
    code: Option<&str>,
) -> Option<&'p mut Problem> {
    let code = code?;
    let stands_in = |problem: &Problem| match code {
        codes::REQUESTS_FAILING => problem.code == codes::UNVERIFIED,
        // A crashing replica alternates between symptoms, while the alerts of all of them keep firing.
        _ => SYMPTOMS.contains(&code) && SYMPTOMS.contains(&problem.code.as_str()),
    };
    let exact = problems.iter().position(|problem| problem.code == code);
    let position = exact.or_else(|| problems.iter().position(stands_in))?;
    problems.get_mut(position)
}

fn from_alert(alert: Alert) -> Problem {
    Problem {
        code: codes::ALERT.to_owned(),
        severity: match alert.severity {
            Severity::Critical => ProblemSeverity::Critical,
            Severity::Warning | Severity::Info => ProblemSeverity::Warning,
        },
        subject: alert.subject,
        project: alert.project,
        environment: alert.environment,
        workload: alert.workload,
        node: alert.node,
        summary: format!("alert {} is firing: {}", alert.rule, alert.summary),
        evidence: vec![],
        next_step: alert.next_step,
        since: Some(alert.started_at),
        alerts: vec![alert.id],
        preview: alert.preview,
    }
}

/// Turns the further symptoms of a failure into evidence of the most telling one.
fn merge_symptoms(mut problems: Vec<Problem>) -> Vec<Problem> {
    let position = |code: &str| problems.iter().position(|problem| problem.code == code);
    let is_down = position(codes::UNAVAILABLE).is_some();
    let Some(lead) = SYMPTOMS.into_iter().find_map(position) else {
        return problems;
    };
    let mut lead = problems.remove(lead);
    let (effects, mut rest): (Vec<_>, Vec<_>) =
        problems
            .into_iter()
            .partition(|problem| match problem.code.as_str() {
                codes::REQUESTS_FAILING => is_down,
                codes::DEPLOYMENT_FAILED | codes::READINESS_FLAPPING | codes::REPLICA_WARNING => {
                    true
                }
                code => SYMPTOMS.contains(&code),
            });
    for effect in effects {
        lead.severity = lead.severity.max(effect.severity);
        lead.alerts.extend(effect.alerts);
        lead.evidence.push(effect.summary);
    }
    rest.insert(0, lead);
    rest
}
