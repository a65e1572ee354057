//! Alert rules, as written in a project file or sent to the API.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::gauge::{Finite, Gauge};
use crate::time::Span;

/// The longest time for which a rule can require its condition to hold.
pub const DURATION_MAX: Span = Span::secs(24 * 3600);
/// Maximum length of a rule's `next_step`.
pub const NEXT_STEP_MAX: usize = 500;
/// Maximum length of a rule's `search`.
pub const SEARCH_MAX: usize = 500;
/// The time over which a search counts lines, unless its rule sets `window`.
pub const WINDOW_DEFAULT: Span = Span::secs(300);
/// Rules are evaluated every 10 seconds, so a shorter window would miss lines.
pub const WINDOW_MIN: Span = Span::secs(30);
pub const WINDOW_MAX: Span = Span::secs(3600);
/// The names of the rules that apply to every workload without configuration.
pub const DEFAULT_WORKLOAD_RULES: [&str; 21] = [
    "backup-overdue",
    "certificate-expiring",
    "cpu-throttled",
    "crash-loop",
    "database-failover",
    "database-near-limit",
    "database-no-redundancy",
    "database-primary-down",
    "database-refusing",
    "deployment-failed",
    "disk-nearly-full",
    "high-5xx-rate",
    "job-failed",
    "out-of-memory",
    "pipeline-failed",
    "replicas-not-ready",
    "repository-failing",
    "requests-rejected",
    "restore-test-failed",
    "volume-failover",
    "workload-unavailable",
];

/// How urgent an alert is.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
#[schema(as = AlertSeverity)]
pub enum Severity {
    Info,
    #[default]
    Warning,
    Critical,
}

impl Severity {
    pub const ALL: [Severity; 3] = [Severity::Info, Severity::Warning, Severity::Critical];

    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// A state of the cluster, a node or a workload that a rule can alert on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = AlertCondition)]
pub enum Condition {
    NodeDown,
    QuorumAtRisk,
    Unavailable,
    CrashLoop,
    OutOfMemory,
    BackupOverdue,
    RestoreTestFailed,
    CertificateExpiring,
    JobFailed,
    ReplicasNotReady,
    PipelineFailed,
    RepositoryFailing,
    TunnelUnreachable,
    DatabaseFailover,
    NoRedundancy,
    PrimaryDown,
    DeploymentFailed,
    RequestsRejected,
    DeliveryFailing,
    VolumeFailover,
    DatabaseRefusing,
    DatabaseNearLimit,
    DnsUpdateFailing,
    DnsDeadNode,
    BucketFailing,
    BucketNotOwned,
}

impl Condition {
    pub const ALL: [Condition; 26] = {
        use Condition::*;
        [
            NodeDown,
            QuorumAtRisk,
            Unavailable,
            CrashLoop,
            OutOfMemory,
            BackupOverdue,
            RestoreTestFailed,
            CertificateExpiring,
            JobFailed,
            ReplicasNotReady,
            PipelineFailed,
            RepositoryFailing,
            TunnelUnreachable,
            DatabaseFailover,
            NoRedundancy,
            PrimaryDown,
            DeploymentFailed,
            RequestsRejected,
            DeliveryFailing,
            VolumeFailover,
            DatabaseRefusing,
            DatabaseNearLimit,
            DnsUpdateFailing,
            DnsDeadNode,
            BucketFailing,
            BucketNotOwned,
        ]
    };

    pub fn as_str(self) -> &'static str {
        match self {
            Condition::NodeDown => "node_down",
            Condition::QuorumAtRisk => "quorum_at_risk",
            Condition::Unavailable => "unavailable",
            Condition::CrashLoop => "crash_loop",
            Condition::OutOfMemory => "out_of_memory",
            Condition::BackupOverdue => "backup_overdue",
            Condition::RestoreTestFailed => "restore_test_failed",
            Condition::CertificateExpiring => "certificate_expiring",
            Condition::JobFailed => "job_failed",
            Condition::ReplicasNotReady => "replicas_not_ready",
            Condition::PipelineFailed => "pipeline_failed",
            Condition::RepositoryFailing => "repository_failing",
            Condition::TunnelUnreachable => "tunnel_unreachable",
            Condition::DatabaseFailover => "database_failover",
            Condition::NoRedundancy => "no_redundancy",
            Condition::PrimaryDown => "primary_down",
            Condition::DeploymentFailed => "deployment_failed",
            Condition::RequestsRejected => "requests_rejected",
            Condition::DeliveryFailing => "delivery_failing",
            Condition::VolumeFailover => "volume_failover",
            Condition::DatabaseRefusing => "database_refusing",
            Condition::DatabaseNearLimit => "database_near_limit",
            Condition::DnsUpdateFailing => "dns_update_failing",
            Condition::DnsDeadNode => "dns_dead_node",
            Condition::BucketFailing => "bucket_failing",
            Condition::BucketNotOwned => "bucket_not_owned",
        }
    }

    pub fn applies_to_workloads(self) -> bool {
        !matches!(
            self,
            Condition::NodeDown
                | Condition::QuorumAtRisk
                | Condition::TunnelUnreachable
                | Condition::DeliveryFailing
                | Condition::DnsUpdateFailing
                | Condition::DnsDeadNode
                | Condition::BucketFailing
                | Condition::BucketNotOwned
        )
    }

    /// Returns whether the condition is about a project's repository. Its rules share the scopes of workload rules.
    pub fn applies_to_repositories(self) -> bool {
        matches!(
            self,
            Condition::PipelineFailed | Condition::RepositoryFailing
        )
    }
}

macro_rules! words {
    ($($name:ident, $what:literal;)+) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl std::str::FromStr for $name {
            type Err = String;
            fn from_str(text: &str) -> Result<Self, String> {
                let expected = || format!("unknown {} `{text}`; expected one of: {}", $what, $name::ALL.map($name::as_str).join(", "));
                $name::ALL.into_iter().find(|known| known.as_str() == text).ok_or_else(expected)
            }
        }
    )+};
}

words! {
    Severity, "severity";
    Condition, "condition";
}

/// When to alert: a `metric` with `above` or `below`, a `condition`, or a `search` of the logs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertRuleSpec {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<Gauge>,
    /// The alert is active while the metric is greater than this, in the metric's unit. For a `search`, it is a number of
    /// lines, and 0 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub above: Option<Finite>,
    /// The alert is active while the metric is less than this, in the metric's unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub below: Option<Finite>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// A log query. The alert is active while more than `above` lines of a workload's output and access log match it within
    /// `window`. Setting it needs the `logs` permission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub search: Option<String>,
    /// The time over which `search` counts lines: 5m by default, from 30s to 1h.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<Span>,
    /// How long the alert is pending before it fires.
    #[serde(default, rename = "for")]
    pub duration: Span,
    #[serde(default)]
    pub severity: Severity,
    /// What to do about the alert, or the URL of a runbook. Notifications include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<String>,
    /// Turns the rule off. A disabled rule also hides a broader rule of the same name, and then needs no other field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
}

impl AlertRuleSpec {
    /// Returns the first reason why the rule is invalid.
    pub fn error(&self) -> Option<String> {
        if let Some(error) = self.search_error() {
            return Some(error);
        }
        let thresholds = usize::from(self.above.is_some()) + usize::from(self.below.is_some());
        let message = match (self.metric, self.condition) {
            (Some(_), Some(_)) => "a rule has either `metric` or `condition`, not both".to_owned(),
            (None, None) if !self.disabled && self.search.is_none() => {
                "a rule needs `metric` or `condition`, or a `search` of the logs".to_owned()
            }
            (Some(metric), None) if thresholds != 1 => {
                format!("a rule on `{metric}` needs either `above` or `below`")
            }
            (None, _) if thresholds > 0 && self.search.is_none() => {
                "`above` and `below` need `metric`".to_owned()
            }
            _ if self.above.is_some_and(|above| above.get() < 0.0) => {
                "`above` must not be negative".to_owned()
            }
            _ if self.below.is_some_and(|below| below.get() <= 0.0) => {
                "`below` must be greater than 0".to_owned()
            }
            _ if self.duration > DURATION_MAX => format!("`for` must be at most {DURATION_MAX}"),
            _ if self.next_step.as_ref().is_some_and(|text| {
                text.len() > NEXT_STEP_MAX || text.contains(char::is_control)
            }) =>
            {
                format!("`next_step` must be one line of at most {NEXT_STEP_MAX} bytes")
            }
            _ => return None,
        };
        Some(message)
    }

    /// Checks everything about a search but the syntax of its query, which only the API can parse.
    fn search_error(&self) -> Option<String> {
        let Some(query) = &self.search else {
            return self.window.map(|_| "`window` needs `search`".to_owned());
        };
        let message = if self.metric.is_some() || self.condition.is_some() {
            "a rule has only one of `metric`, `condition` and `search`".to_owned()
        } else if query.trim().is_empty()
            || query.len() > SEARCH_MAX
            || query.contains(char::is_control)
        {
            format!("`search` must be one line of 1 to {SEARCH_MAX} bytes")
        } else if self.below.is_some() {
            "a rule with `search` takes `above`, not `below`".to_owned()
        } else if self.above.is_some_and(|above| above.get().fract() != 0.0) {
            "`above` must be a whole number of lines".to_owned()
        } else if !(WINDOW_MIN..=WINDOW_MAX).contains(&self.search_window()) {
            format!("`window` must be from {WINDOW_MIN} to {WINDOW_MAX}")
        } else {
            return None;
        };
        Some(message)
    }

    /// Returns the time over which the rule's search counts lines.
    pub fn search_window(&self) -> Span {
        self.window.unwrap_or(WINDOW_DEFAULT)
    }

    /// Returns the number of matching lines that the rule's search tolerates.
    pub fn tolerated_lines(&self) -> u64 {
        self.above.map_or(0, |above| above.get() as u64)
    }

    /// Describes the threshold of the rule's search without its query, such as `more than 5 matching log lines in 5m`.
    pub fn describe_search(&self) -> String {
        let window = self.search_window();
        match self.tolerated_lines() {
            0 => format!("a matching log line in {window}"),
            1 => format!("more than 1 matching log line in {window}"),
            count => format!("more than {count} matching log lines in {window}"),
        }
    }

    /// Returns whether servers below cluster version 7 cannot decode the rule.
    pub fn needs_version_7(&self) -> bool {
        self.condition >= Some(Condition::JobFailed)
    }

    /// Returns whether servers below cluster version 8, and agents of their releases, cannot decode the rule.
    pub fn needs_version_8(&self) -> bool {
        self.condition >= Some(Condition::DeploymentFailed) || self.search.is_some()
    }

    /// Returns whether servers below cluster version 9 cannot decode the rule.
    pub fn needs_version_9(&self) -> bool {
        self.condition >= Some(Condition::BucketFailing)
    }

    /// Returns whether the metric or condition exists for workloads.
    pub fn applies_to_workloads(&self) -> bool {
        self.metric.is_none_or(Gauge::applies_to_workloads)
            && self.condition.is_none_or(Condition::applies_to_workloads)
    }
}
