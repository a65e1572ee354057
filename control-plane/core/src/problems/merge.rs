//! Combines a subject's detected problems and firing alerts, so that one failure is listed once.

use std::cmp::Reverse;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::alert::{AlertRuleSpec, Condition, Severity};
use optimus_common::gauge::Gauge;
use optimus_common::model::alerts::{Alert, AlertState};

use super::{Health, codes};
use crate::alert_rules::{describe_breach, rules_of};
use crate::state::{AlertKey, AlertSubject};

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
        for key in self.firing.get(subject).into_iter().flatten() {
            let stored = &self.state.alerts.active[*key].alert;
            let spec = rules_of(self.state, subject).get(&key.rule).copied();
            let alert = from_alert(self.refreshed(key, stored, &problems));
            let code = spec.and_then(reported_code);
            let is_symptom = |code: &str| SYMPTOMS.contains(&code);
            // A crashing replica alternates between symptoms, while the alerts of all of them keep firing.
            let position = problems
                .iter()
                .position(|problem| Some(problem.code.as_str()) == code)
                .or_else(|| {
                    problems.iter().position(|problem| {
                        code.is_some_and(is_symptom) && is_symptom(&problem.code)
                    })
                });
            match position {
                // This alert only announces a failover, after which the database may be healthy.
                _ if code == Some(codes::DATABASE_FAILOVER) => {
                    if let Some(position) = position {
                        problems[position].alerts.extend(alert.alerts);
                    }
                }
                Some(position) => {
                    let problem = &mut problems[position];
                    problem.since = problem.since.or(alert.since);
                    if spec.is_some_and(|spec| spec.next_step.is_some()) {
                        problem.next_step = alert.next_step;
                    }
                    problem.severity = problem.severity.max(alert.severity);
                    problem.alerts.extend(alert.alerts);
                }
                // A silence cannot make a failure healthy, but it does overrule a threshold.
                None if self.state.alerts.silenced_until(stored, self.now).is_some() => problems
                    .push(Problem {
                        severity: ProblemSeverity::Notice,
                        ..alert
                    }),
                // The stored advice is about a condition that has cleared, and could do harm now.
                None if spec.is_some_and(|spec| spec.condition.is_some()) => {
                    problems.push(Problem {
                        severity: ProblemSeverity::Warning,
                        summary: alert
                            .summary
                            .replacen(" is firing: ", " is recovering: ", 1),
                        next_step: "none; the alert resolves once its condition has stayed clear"
                            .to_owned(),
                        ..alert
                    })
                }
                None => problems.push(alert),
            }
        }
        let mut problems = merge_symptoms(problems);
        problems.sort_by_key(|problem| Reverse(problem.severity));
        problems
    }

    /// Returns an active alert with the current values in its summary. Storing them would put metrics into the Raft log.
    pub fn current_alert(&self, key: &AlertKey, stored: &Alert) -> Alert {
        self.refreshed(key, stored, &self.detect(&key.subject))
    }

    fn refreshed(&self, key: &AlertKey, stored: &Alert, detected: &[Problem]) -> Alert {
        let current = || {
            let spec = *rules_of(self.state, &key.subject).get(&key.rule)?;
            match spec.condition {
                Some(condition) => detected
                    .iter()
                    .find(|problem| problem.code == condition.as_str())
                    .map(|problem| problem.summary.clone()),
                None => describe_breach(spec, self.measured(&key.subject, spec.metric?)?),
            }
        };
        let summary = match (stored.state, current()) {
            (AlertState::Pending | AlertState::Firing, Some(summary)) => summary,
            (AlertState::Firing, None) => format!("{} (when the alert fired)", stored.summary),
            _ => stored.summary.clone(),
        };
        Alert {
            summary,
            ..stored.clone()
        }
    }

    fn measured(&self, subject: &AlertSubject, metric: Gauge) -> Option<f64> {
        let seen = self.observation?;
        match subject {
            AlertSubject::Node(id) => seen.nodes.get(id)?.get(metric),
            AlertSubject::Workload(key) => match seen.failing_requests.get(key) {
                Some(failures) if metric == Gauge::ErrorPercent => Some(failures.percent()),
                _ => seen.workloads.get(key)?.get(metric),
            },
            AlertSubject::Cluster | AlertSubject::Repository(_) => None,
        }
    }
}

/// Returns the code of the problem that a rule reports, if there is one.
fn reported_code(spec: &AlertRuleSpec) -> Option<&'static str> {
    match spec.metric {
        Some(Gauge::ErrorPercent) => Some(codes::REQUESTS_FAILING),
        _ => spec.condition.map(Condition::as_str),
    }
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
                codes::DEPLOYMENT_FAILED | codes::REPLICA_WARNING => true,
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
