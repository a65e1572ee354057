//! API types for the export of logs and metrics over OTLP/HTTP.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::NodeId;
pub use crate::otlp::{OtlpExport, OtlpScope};
use crate::secret::SecretValue;
use crate::time::Timestamp;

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
