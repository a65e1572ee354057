//! Alerts and silences.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::alert::{AlertRuleSpec, Severity};
use crate::ids::{Name, WorkloadKey};
use crate::time::{Span, Timestamp};

/// The state of an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlertState {
    /// The rule's condition holds, but not yet for the rule's duration.
    Pending,
    Firing,
    /// The metric that the rule needs is not being reported.
    NoData,
    Resolved,
}

impl AlertState {
    pub fn as_str(self) -> &'static str {
        match self {
            AlertState::Pending => "pending",
            AlertState::Firing => "firing",
            AlertState::NoData => "no_data",
            AlertState::Resolved => "resolved",
        }
    }
}

/// One occurrence of a rule's condition for a workload, a node or the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alert {
    /// Stays the same until the alert resolves. A later occurrence has a new ID.
    pub id: String,
    /// The name of the rule.
    pub rule: Name,
    pub severity: Severity,
    pub state: AlertState,
    /// `PROJECT/ENVIRONMENT/WORKLOAD`, `node/NAME`, `repository/PROJECT` or `cluster`.
    pub subject: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
    /// The name of the node that the alert is about, or of the dead node that caused it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Related alerts share a group: `node/NAME` if a dead node caused the alert, and otherwise the subject.
    pub group: String,
    /// What is wrong. The API returns current values for an active alert. Once the condition has cleared, the text
    /// says so before it gives the values from when the alert fired.
    pub summary: String,
    /// The suggested next step.
    pub next_step: String,
    /// The path of the alert's page in the console.
    pub console_path: String,
    /// When the condition began to hold.
    pub started_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fired_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledged: Option<AlertAcknowledgement>,
    /// The end of the last silence that matches the alert. Absent if the alert is not silenced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silenced_until: Option<Timestamp>,
    /// The change that the alert is about. The alerts of one change reach a chat or an inbox as one message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<AlertedChange>,
    /// Whether the alert is about the preview of a pull request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preview: bool,
    /// Set if this is no alert but a single message, which only the receivers that asked for it get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announcement: Option<Announcement>,
}

/// A change as it was when its alert fired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertedChange {
    /// `PROJECT/ENVIRONMENT#NUMBER`, or `PROJECT#RUN` for a pipeline run in which no workload failed.
    pub id: String,
    /// One line with the commit, its author and what is live.
    pub title: String,
}

/// News that a receiver can ask for, besides alerts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Announcement {
    /// A deploy, a retry or a rollback has succeeded.
    Deploys,
    /// A release logs an error that earlier releases did not.
    Errors,
}

impl Announcement {
    pub const ALL: [Announcement; 2] = [Announcement::Deploys, Announcement::Errors];

    pub fn as_str(self) -> &'static str {
        match self {
            Announcement::Deploys => "deploys",
            Announcement::Errors => "errors",
        }
    }
}

impl Alert {
    /// Returns the workload's scope, or the scope of nodes for an alert about a node or the cluster.
    pub fn scope(&self) -> AlertScope {
        let project = self.project.clone();
        let environment = self.environment.clone();
        let workload = self.workload.clone();
        AlertScope {
            nodes: project.is_none(),
            project,
            environment,
            workload,
        }
    }
}

/// A user's note that they are handling an alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertAcknowledgement {
    /// The user, as named in the audit log.
    pub by: String,
    pub at: Timestamp,
}

/// What a rule or a silence applies to. Without any field, it is all workloads of the cluster.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(deny_unknown_fields)]
pub struct AlertScope {
    /// All nodes and the control plane. Excludes the other fields.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub nodes: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// Needs `project`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    /// Needs `environment`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
}

impl AlertScope {
    pub const NODES: AlertScope = AlertScope {
        nodes: true,
        project: None,
        environment: None,
        workload: None,
    };
    pub const WORKLOADS: AlertScope = AlertScope {
        nodes: false,
        project: None,
        environment: None,
        workload: None,
    };

    pub fn of_project(project: &Name) -> Self {
        AlertScope {
            project: Some(project.clone()),
            ..AlertScope::WORKLOADS
        }
    }

    pub fn of_workload(key: &WorkloadKey) -> Self {
        let WorkloadKey {
            project,
            environment,
            workload,
        } = key.clone();
        AlertScope {
            nodes: false,
            project: Some(project),
            environment: Some(environment),
            workload: Some(workload),
        }
    }

    /// Returns the workload, if the scope is a single one.
    pub fn workload_key(&self) -> Option<WorkloadKey> {
        Some(WorkloadKey {
            project: self.project.clone()?,
            environment: self.environment.clone()?,
            workload: self.workload.clone()?,
        })
    }

    /// Returns why the fields do not form a scope.
    pub fn error(&self) -> Option<&'static str> {
        match self {
            AlertScope {
                workload: Some(_),
                environment: None,
                ..
            } => Some("`workload` needs `environment` and `project`"),
            AlertScope {
                environment: Some(_),
                project: None,
                ..
            } => Some("`environment` needs `project`"),
            AlertScope {
                nodes: true,
                project: Some(_),
                ..
            } => Some("a scope has either `nodes` or `project`, not both"),
            _ => None,
        }
    }

    /// Returns whether this scope equals or contains `other`.
    pub fn covers(&self, other: &AlertScope) -> bool {
        let pairs = [
            (&self.project, &other.project),
            (&self.environment, &other.environment),
            (&self.workload, &other.workload),
        ];
        self.nodes == other.nodes
            && pairs
                .iter()
                .all(|(own, other)| own.is_none() || own == other)
    }
}

impl fmt::Display for AlertScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = [&self.project, &self.environment, &self.workload]
            .into_iter()
            .flatten()
            .map(Name::as_str)
            .collect();
        match (self.nodes, names.is_empty()) {
            (true, _) => f.write_str("all nodes"),
            (false, true) => f.write_str("all workloads"),
            (false, false) => f.write_str(&names.join("/")),
        }
    }
}

/// Describes when a rule fires, such as `disk_percent above 90% for 5m`. The text never contains the query of a search.
pub fn describe_rule(spec: &AlertRuleSpec) -> String {
    let when = match (spec.metric, spec.above, spec.below, spec.condition) {
        _ if spec.disabled => return "disabled".to_owned(),
        (Some(metric), Some(above), ..) => format!("{metric} above {}", metric.format(above.get())),
        (Some(metric), _, Some(below), _) => {
            format!("{metric} below {}", metric.format(below.get()))
        }
        (.., Some(condition)) => condition.to_string(),
        _ if spec.search.is_some() => spec.describe_search(),
        _ => return "never".to_owned(),
    };
    if spec.duration == Span(0) {
        when
    } else {
        format!("{when} for {}", spec.duration)
    }
}

/// Suppresses the notifications of matching alerts for a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Silence {
    pub id: String,
    /// Matches only the alerts of this rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Name>,
    /// Matches only the alerts in this scope.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<AlertScope>,
    /// Matches only the alerts about the node with this name, and those that its failure caused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    pub comment: String,
    /// The user, as named in the audit log.
    pub created_by: String,
    pub created_at: Timestamp,
    pub ends_at: Timestamp,
}

impl Silence {
    pub fn matches(&self, alert: &Alert) -> bool {
        self.rule.as_ref().is_none_or(|rule| *rule == alert.rule)
            && (self.node.is_none() || self.node == alert.node)
            && self
                .scope
                .as_ref()
                .is_none_or(|scope| scope.covers(&alert.scope()))
    }

    /// Describes the alerts that the silence matches.
    pub fn describe(&self) -> String {
        let rule = self
            .rule
            .as_ref()
            .map_or_else(|| "all alerts".to_owned(), Name::to_string);
        let scope = self
            .scope
            .as_ref()
            .map(|scope| format!(" of {scope}"))
            .unwrap_or_default();
        let node = self
            .node
            .as_ref()
            .map(|node| format!(" on node {node}"))
            .unwrap_or_default();
        format!("{rule}{scope}{node}")
    }
}
