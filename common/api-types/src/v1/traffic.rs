//! Request rate, errors and latency, as measured by the ingress.

use optimus_common::ids::WorkloadKey;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The requests that the ingress served in the last hour. Servers keep them in memory, so the history starts again when
/// the responding server restarts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TrafficHistory {
    /// Start of the first point.
    pub from: Timestamp,
    /// End of the last point.
    pub to: Timestamp,
    /// The duration that each point covers.
    pub step: Span,
    /// Requests per second, oldest first. Null for steps that the server did not measure.
    pub request_rate: Vec<Option<f64>>,
    /// Responses with status 5xx per second.
    pub error_rate: Vec<Option<f64>>,
    /// Median time to the response headers, in milliseconds. Null for steps without requests.
    pub p50_ms: Vec<Option<f64>>,
    pub p95_ms: Vec<Option<f64>>,
    pub p99_ms: Vec<Option<f64>>,
    /// The last minute.
    pub current: TrafficSummary,
    /// The whole range.
    pub total: TrafficSummary,
    /// The busiest workloads of the last minute, at most 100. Empty in the history of a single workload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<WorkloadTraffic>,
}

/// The requests of one period. Percentiles are estimated from a histogram whose bucket bounds double.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TrafficSummary {
    pub requests: u64,
    /// Responses with status 4xx.
    pub client_errors: u64,
    /// Responses with status 5xx, including those that the ingress sent for a failed request.
    pub errors: u64,
    /// Requests per second.
    pub request_rate: f64,
    /// Responses with status 5xx per second.
    pub error_rate: f64,
    /// Median time to the response headers, in milliseconds. Unset if there were no requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p50_ms: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p95_ms: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p99_ms: Option<f64>,
}

/// One workload's requests in the last minute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadTraffic {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub current: TrafficSummary,
}
