//! Stored alerts, alert rules and silences.

use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::alert::{AlertRuleSpec, Severity};
use optimus_common::model::alerts::{Alert, AlertScope, AlertState, Silence};
use optimus_common::{Name, NodeId, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

/// Maximum number of rules set through the API.
pub const ALERT_RULES_MAX: usize = 5000;
pub const ALERT_RULES_PER_SCOPE_MAX: usize = 50;
/// No alert about a workload starts while this many alerts are active. Alerts about nodes may use as many again.
pub const ACTIVE_ALERTS_MAX: usize = 10_000;
pub const RESOLVED_ALERTS_KEPT: usize = 500;
pub const ALERT_TRANSITIONS_KEPT: usize = 5000;
pub const SILENCES_MAX: usize = 500;

/// Everything that is stored about alerts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alerts {
    /// The rules set through the API. No scope is empty.
    pub rules: OrdMap<AlertScope, OrdMap<Name, Arc<AlertRuleSpec>>>,
    /// The alerts that are pending, firing or without data.
    pub active: OrdMap<AlertKey, Arc<ActiveAlert>>,
    /// The newest [`RESOLVED_ALERTS_KEPT`] resolved alerts, oldest first.
    pub resolved: OrdMap<u64, Arc<Alert>>,
    /// Silences by ID. Those that have ended are removed with the next change.
    pub silences: OrdMap<String, Arc<Silence>>,
    /// The newest [`ALERT_TRANSITIONS_KEPT`] changes to notify users of. Their numbers start at 1 and have no gaps.
    pub transitions: OrdMap<u64, Arc<AlertTransition>>,
    /// The number of evaluations that have been applied.
    pub evaluations: u64,
}

impl Alerts {
    pub fn is_default(&self) -> bool {
        *self == Alerts::default()
    }

    /// Returns the number of the newest transition, or 0 if there is none.
    pub fn last_transition(&self) -> u64 {
        self.transitions.get_max().map_or(0, |(number, _)| *number)
    }

    /// Returns the active alerts, and then the resolved ones from the newest to the oldest.
    pub fn all(&self) -> impl Iterator<Item = &Alert> {
        self.active
            .values()
            .map(|row| &row.alert)
            .chain(self.resolved.values().rev().map(|alert| &**alert))
    }

    /// Returns when the last silence that matches an alert ends, or `None` if the alert is not silenced.
    pub fn silenced_until(&self, alert: &Alert, now: Timestamp) -> Option<Timestamp> {
        self.silences
            .values()
            .filter(|silence| silence.ends_at > now && silence.matches(alert))
            .map(|silence| silence.ends_at)
            .max()
    }

    /// Returns whether an active alert is in a state that users must be notified of, and have not been yet.
    pub fn needs_announcement(&self, row: &ActiveAlert, now: Timestamp) -> bool {
        let alert = &row.alert;
        alert.state != AlertState::Pending
            && row.announced != Some((alert.state, alert.severity))
            && self.silenced_until(alert, now).is_none()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlertSubject {
    Node(NodeId),
    Cluster,
    Workload(WorkloadKey),
    /// The repository of a project.
    Repository(Name),
}

/// A rule has at most one active alert for each subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AlertKey {
    pub subject: AlertSubject,
    pub rule: Name,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveAlert {
    /// `silenced_until` is never stored.
    pub alert: Alert,
    /// The state and severity in the alert's newest transition, if it has had one.
    pub announced: Option<(AlertState, Severity)>,
}

/// An alert fired, lost its data or resolved.
///
/// A silenced alert adds no transition until the silence ends. The exception is the resolution of an alert that had a
/// transition before, because receivers would otherwise show that alert as open for ever.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertTransition {
    pub at: Timestamp,
    /// The alert after the transition.
    pub alert: Alert,
}

/// A change to [`Alerts`]. The leader proposes `Evaluated`; the others are user actions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AlertChange {
    SetRule {
        scope: AlertScope,
        name: Name,
        spec: AlertRuleSpec,
    },
    RemoveRule {
        scope: AlertScope,
        name: Name,
    },
    /// Adds a silence. Its `created_by` is replaced by the command's actor.
    Silence(Box<Silence>),
    Unsilence {
        id: String,
    },
    Acknowledge {
        id: String,
    },
    /// Ignored unless `after` equals [`Alerts::evaluations`], so that a leader with an outdated state repeats nothing.
    Evaluated {
        after: u64,
        steps: Vec<AlertStep>,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AlertStep {
    /// Starts or updates an alert.
    Set(AlertKey, Box<Alert>),
    /// Resolves an alert. One that was only pending leaves no record.
    End(AlertKey),
    /// Adds an announcement to the transitions.
    Announce(Box<Alert>),
}
