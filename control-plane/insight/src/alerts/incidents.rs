//! Keeps one incident to one alarm and one recovery, although several default rules see its symptoms.

use optimus_common::alert::Severity;
use optimus_common::model::alerts::AlertState;
use optimus_core::state::{AlertKey, AlertSubject, State};

pub(super) const UNAVAILABLE: &str = "workload-unavailable";
pub(super) const CRASH_LOOP: &str = "crash-loop";
pub(super) const DEPLOYMENT_FAILED: &str = "deployment-failed";
pub(super) const OUT_OF_MEMORY: &str = "out-of-memory";
/// The rules whose alert stands for the other symptoms of a failing workload.
const FAILURES: [&str; 5] = [
    "database-primary-down",
    UNAVAILABLE,
    CRASH_LOOP,
    OUT_OF_MEMORY,
    "replicas-not-ready",
];
/// The ingress answers for a failing workload with errors of its own.
const EFFECT: &str = "high-5xx-rate";

/// Returns whether a firing alert already reports the incident of `key`. A symptom of a higher severity is not covered,
/// because it may have to reach other receivers.
pub(super) fn is_covered(state: &State, key: &AlertKey, severity: Severity) -> bool {
    let rule = key.rule.as_str();
    let mut others = FAILURES.into_iter().filter(|other| *other != rule);
    (FAILURES.contains(&rule) || rule == EFFECT)
        && others.any(|other| firing_severity(state, &key.subject, other) >= Some(severity))
}

/// Returns the severity of a rule's alert, if it is firing.
pub(super) fn firing_severity(
    state: &State,
    subject: &AlertSubject,
    rule: &str,
) -> Option<Severity> {
    let key = AlertKey {
        subject: subject.clone(),
        rule: rule.parse().ok()?,
    };
    let alert = &state.alerts.active.get(&key)?.alert;
    (alert.state == AlertState::Firing).then_some(alert.severity)
}
