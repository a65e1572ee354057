//! Brings the text of an active alert up to date when it is read. Storing the values would put metrics into the Raft
//! log, and the stored advice can do harm once its condition has cleared.

use optimus_api_types::problems::Problem;
use optimus_common::alert::{AlertRuleSpec, Condition};
use optimus_common::gauge::Gauge;
use optimus_common::model::alerts::{Alert, AlertState};
use optimus_common::{Timestamp, WorkloadKey};
use optimus_core::alert_text;
use optimus_core::observation::LogSearch;
use optimus_core::state::{AlertKey, AlertSubject};

use super::{Health, WorkloadFacts, codes, diagnose_command};
use crate::alert_rules::{describe_breach, describe_matches, rules_of, search_of};

/// The present state of an active alert's condition.
pub(super) enum Standing {
    /// The condition holds. Without a `next_step`, the stored one still applies.
    Holds {
        summary: String,
        next_step: Option<String>,
    },
    /// There is evidence neither of the condition nor of a recovery.
    Unconfirmed,
    Cleared,
}

impl Standing {
    pub fn describe(self, key: &AlertKey, spec: Option<&AlertRuleSpec>, stored: &Alert) -> Alert {
        let mut alert = stored.clone();
        let next_step = match (stored.state, self) {
            (AlertState::NoData | AlertState::Resolved, _) => None,
            (_, Standing::Cleared) => return alert_text::recovering(alert),
            (_, Standing::Holds { summary, next_step }) => {
                alert.summary = summary;
                next_step
            }
            (AlertState::Pending, Standing::Unconfirmed) => None,
            (AlertState::Firing, Standing::Unconfirmed) => {
                alert.summary += " (when the alert fired)";
                match &key.subject {
                    AlertSubject::Workload(workload) => Some(diagnose_command(workload)),
                    _ => None,
                }
            }
        };
        let from_rule = spec.and_then(|spec| spec.next_step.clone());
        alert.next_step = from_rule.or(next_step).unwrap_or(alert.next_step);
        alert
    }
}

impl Health<'_> {
    /// Returns an active alert with its current summary and next step.
    pub fn current_alert(&self, key: &AlertKey, stored: &Alert) -> Alert {
        let spec = rules_of(self.state, &key.subject).get(&key.rule).copied();
        self.standing(&key.subject, spec, &self.detect(&key.subject))
            .describe(key, spec, stored)
    }

    /// Adds the count and the query of a search to its active alert, for a user with the `logs` permission.
    pub fn reveal_search(&self, key: &AlertKey, mut alert: Alert) -> Alert {
        let Some(spec) = rules_of(self.state, &key.subject).get(&key.rule).copied() else {
            return alert;
        };
        let Some((search, count)) = self.counted(&key.subject, spec) else {
            return alert;
        };
        if alert.state == AlertState::NoData || count <= spec.tolerated_lines() {
            return alert;
        }
        alert.summary = format!("{} (now {count})", alert.summary);
        if spec.next_step.is_none() {
            let query = search.query.replace('\'', r"'\''");
            alert.next_step = format!(
                "optimus logs {} --since {} --search='{query}'",
                search.workload, search.window
            );
        }
        alert
    }

    /// Returns a rule's search and the number of lines that match it, if the observation has that number.
    fn counted(&self, subject: &AlertSubject, spec: &AlertRuleSpec) -> Option<(LogSearch, u64)> {
        let AlertSubject::Workload(key) = subject else {
            return None;
        };
        let search = search_of(spec, key)?;
        let count = *self.observation?.logs.matches.get(&search)?;
        Some((search, count))
    }

    pub(super) fn standing(
        &self,
        subject: &AlertSubject,
        spec: Option<&AlertRuleSpec>,
        detected: &[Problem],
    ) -> Standing {
        let Some(spec) = spec else {
            return Standing::Unconfirmed;
        };
        if let Some((_, count)) = self.counted(subject, spec) {
            return describe_matches(spec, count).map_or(Standing::Cleared, |summary| {
                Standing::Holds {
                    summary,
                    next_step: None,
                }
            });
        }
        let find = |code: &str| detected.iter().find(|problem| problem.code == code);
        let problem = reported_code(spec).and_then(find);
        let next_step = problem.map(|problem| next_step_for(problem, detected));
        let measured = spec
            .metric
            .and_then(|metric| self.measured(subject, metric));
        let summary = match measured {
            Some(value) => describe_breach(spec, value),
            None => problem.map(|problem| problem.summary.clone()),
        };
        match summary {
            Some(summary) => Standing::Holds { summary, next_step },
            None if measured.is_some() || self.has_recovered(subject, spec) => Standing::Cleared,
            None => Standing::Unconfirmed,
        }
    }

    /// Returns whether the absence of a rule's problem, or of a value for its metric, shows a recovery.
    fn has_recovered(&self, subject: &AlertSubject, spec: &AlertRuleSpec) -> bool {
        let AlertSubject::Workload(key) = subject else {
            let knows_servers = self
                .observation
                .is_some_and(|seen| !seen.servers.is_empty());
            return spec
                .condition
                .is_some_and(|condition| condition != Condition::QuorumAtRisk || knows_servers);
        };
        match (spec.condition, self.observation) {
            (Some(Condition::Unavailable | Condition::PrimaryDown), _) => self
                .state
                .workload(key)
                .and_then(|row| WorkloadFacts::new(self.state, row))
                .is_some_and(|facts| facts.is_serving()),
            (Some(Condition::RequestsRejected), seen) => {
                seen.is_some_and(|seen| !seen.still_rejecting.contains(key))
            }
            (Some(_), _) => true,
            (None, seen) => {
                spec.metric == Some(Gauge::ErrorPercent)
                    && seen.is_some_and(|seen| !seen.unrecovered.contains(key))
            }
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

    /// Returns when a workload's alert on its 5xx responses fired, if one is firing.
    pub(super) fn error_alert_fired_at(&self, key: &WorkloadKey) -> Option<Timestamp> {
        let subject = AlertSubject::Workload(key.clone());
        let firing = self.firing.get(&subject)?;
        let rules = rules_of(self.state, &subject);
        let alert = firing.iter().find(|alert| {
            let spec = rules.get(&alert.rule);
            spec.is_some_and(|spec| spec.metric == Some(Gauge::ErrorPercent))
        })?;
        self.state.alerts.active.get(*alert)?.alert.fired_at
    }
}

/// Returns the code of the problem that a rule reports, if there is one.
pub(super) fn reported_code(spec: &AlertRuleSpec) -> Option<&'static str> {
    match spec.metric {
        Some(Gauge::ErrorPercent) => Some(codes::REQUESTS_FAILING),
        _ => spec.condition.map(Condition::as_str),
    }
}

/// Returns the advice for an alert on one of a subject's problems. Nothing else helps a workload until its volume or
/// its primary is available again.
pub(crate) fn next_step_for(problem: &Problem, detected: &[Problem]) -> String {
    let find = |code: &str| {
        detected
            .iter()
            .find(|other| other.code == code && !other.is_notice())
    };
    let cause = find(codes::VOLUME_NODE_DOWN)
        .or(find(codes::PRIMARY_DOWN))
        .filter(|_| problem.code != codes::CERTIFICATE_EXPIRING);
    cause.unwrap_or(problem).next_step.clone()
}
