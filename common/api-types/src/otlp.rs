//! API types for the export of logs and metrics over OTLP/HTTP.

use std::collections::BTreeMap;

use optimus_common::ids::NodeId;
pub use optimus_common::model::otlp::*;
pub use optimus_common::otlp::{OtlpExport, OtlpScope};
use optimus_common::secret::SecretValue;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OtlpRequest {
    /// The receiver's base URL, without `/v1/logs` or `/v1/metrics`, for example `https://otlp.example.com:4318`.
    pub url: String,
    /// Request headers, such as an API key. They are stored encrypted, and replace all stored headers. If unset, the
    /// stored headers are kept as long as `url` is unchanged.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "optimus_common::secret::sent"
    )]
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
