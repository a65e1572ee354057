//! API types for the export of logs and metrics over OTLP/HTTP.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::{Name, NameError, NodeId, WorkloadKey};
use crate::secret::SecretValue;
use crate::time::Timestamp;

/// A project, or one of its environments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OtlpScope {
    pub project: Name,
    /// If unset, all environments of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
}

impl OtlpScope {
    pub fn contains(&self, key: &WorkloadKey) -> bool {
        self.project == key.project && self.environment.as_ref().is_none_or(|environment| *environment == key.environment)
    }
}

impl fmt::Display for OtlpScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.environment {
            Some(environment) => write!(f, "{}/{environment}", self.project),
            None => write!(f, "{}", self.project),
        }
    }
}

impl FromStr for OtlpScope {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        Ok(match text.split_once('/') {
            Some((project, environment)) => OtlpScope { project: project.parse()?, environment: Some(environment.parse()?) },
            None => OtlpScope { project: text.parse()?, environment: None },
        })
    }
}

/// The cluster's OTLP export. Every agent sends its node's logs and metrics directly to the receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpExport {
    /// The receiver's base URL. Requests go to `/v1/logs` and `/v1/metrics` below it.
    pub url: String,
    /// The names of the request headers. Their values are never returned.
    pub header_names: Vec<String>,
    /// Whether the logs of replicas are exported.
    pub logs: bool,
    /// Whether resource usage and application metrics are exported.
    pub metrics: bool,
    /// Whether counters have delta temporality instead of cumulative.
    pub delta: bool,
    /// The projects and environments that are exported. Empty means all.
    pub only: Vec<OtlpScope>,
    pub changed_at: Timestamp,
}

impl OtlpExport {
    /// Whether a workload passes the filter.
    pub fn includes(&self, key: &WorkloadKey) -> bool {
        self.only.is_empty() || self.only.iter().any(|scope| scope.contains(key))
    }

    /// Names the exported signals.
    pub fn signals(&self) -> &'static str {
        match (self.logs, self.metrics) {
            (true, true) => "logs and metrics",
            (true, false) => "logs",
            (false, _) => "metrics",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OtlpRequest {
    /// The receiver's base URL, without `/v1/logs` or `/v1/metrics`, for example `https://otlp.example.com:4318`.
    pub url: String,
    /// Request headers, such as an API key. They are stored encrypted, and replace all stored headers. If unset, the
    /// stored headers are kept as long as `url` is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none", serialize_with = "crate::secret::sent")]
    #[schema(value_type = Option<BTreeMap<String, String>>)]
    pub headers: Option<BTreeMap<String, SecretValue>>,
    /// Export the logs of replicas. Default: true.
    #[serde(default = "enabled")]
    pub logs: bool,
    /// Export resource usage and application metrics. Default: true.
    #[serde(default = "enabled")]
    pub metrics: bool,
    /// Send counters with delta temporality, which Datadog requires.
    #[serde(default)]
    pub delta: bool,
    /// Export only these projects and environments. The resource usage of nodes is not filtered.
    #[serde(default)]
    pub only: Vec<OtlpScope>,
}

fn enabled() -> bool {
    true
}

/// A node's progress in exporting one signal. The counts are of log lines or data points, since the export was enabled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpSignalStatus {
    /// Accepted by the receiver.
    pub sent: u64,
    /// Refused by the receiver, deleted by log rotation before they were sent, or, for metrics, not deliverable.
    pub dropped: u64,
    /// Log lines on disk that have not been sent yet. Always 0 for metrics.
    pub pending: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_sent_at: Option<Timestamp>,
    /// When requests started failing. Unset if the last request succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<Timestamp>,
    /// The most recent error or cause of dropped data. It remains after the export has recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error_at: Option<Timestamp>,
}

/// A node's progress in exporting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpProgress {
    pub logs: OtlpSignalStatus,
    pub metrics: OtlpSignalStatus,
}

/// The export status of one node. Exactly one of `progress` and `unavailable` is set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpNodeStatus {
    pub node: NodeId,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<OtlpProgress>,
    /// The reason why the node did not report its progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
}

/// The export status of all nodes, ordered by name. Empty if no export is configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtlpStatus {
    pub nodes: Vec<OtlpNodeStatus>,
}
