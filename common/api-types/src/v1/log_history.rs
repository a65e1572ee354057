//! Searches and summaries of the log history.

use std::collections::BTreeMap;

use optimus_common::workload_text::WorkloadText;
use optimus_common::{AllocId, Name, Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One page of a search.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LogPage {
    /// The lines, oldest first in either `order`.
    pub lines: Vec<HistoryLine>,
    /// Pass it as `cursor` to continue in the same order. Unset if the search has reached the end of its range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    pub coverage: LogCoverage,
}

/// A line of a replica's output, or a request in an access log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HistoryLine {
    /// Identifies the line. It is also a valid `cursor`, and the value for `around`.
    pub id: String,
    pub at: Timestamp,
    pub environment: Name,
    pub workload: Name,
    /// The replica's name, such as `web-0`. For a request, the name of the ingress node.
    pub replica: String,
    /// The replica's id. Unset for a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation: Option<AllocId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u64>,
    /// `stdout`, `stderr` or `access`.
    pub stream: String,
    /// `trace`, `debug`, `info`, `warn`, `error` or `fatal`, if the line shows its level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    pub text: String,
    /// The fields of a JSON, logfmt or access log line.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: BTreeMap<String, String>,
    /// Whether the line is only included as the context of a match.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_context: bool,
}

/// The part of the history that an answer is based on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LogCoverage {
    /// The time of the oldest line that is kept of the selected workloads. Unset if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_from: Option<Timestamp>,
    /// What is or may be missing within the requested range.
    pub gaps: Vec<LogGap>,
    /// The servers that did not respond. Each line is on two servers, so one of them causes no gap.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable_servers: Vec<String>,
}

/// Lines that an answer lacks, or may lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogGap {
    /// `expired`, `evicted`, `purged`, `rotated`, `node_unreachable`, `node_removed`, `behind`, `old_agent`,
    /// `servers_unreachable`, `servers_replaced`, `unreadable`, `unlogged`, `timeout` or `more`. Later versions may add
    /// reasons.
    pub reason: String,
    /// A sentence that names the lines, the time range and the cause.
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation: Option<AllocId>,
    /// Unset if the gap has no known start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Timestamp>,
    /// Unset if the gap has no known end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Timestamp>,
}

/// The number of matching lines over time.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LogHistogram {
    /// Start of the first bucket.
    pub from: Timestamp,
    /// The duration that each bucket covers.
    pub step: Span,
    pub buckets: Vec<LogBucket>,
    pub coverage: LogCoverage,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogBucket {
    /// All matching lines, including warnings and errors.
    pub lines: u64,
    pub warnings: u64,
    /// Lines with the level `error` or `fatal`.
    pub errors: u64,
}

/// The exceptions in a time range, with the most recent group first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ErrorGroups {
    pub groups: Vec<ErrorGroup>,
    pub coverage: LogCoverage,
}

/// The exceptions of one workload that have the same cause.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ErrorGroup {
    /// The same in every release and environment.
    pub id: String,
    pub environment: Name,
    pub workload: Name,
    /// `log` for error lines without a trace.
    pub language: String,
    /// The exception's type, such as `KeyError`.
    #[schema(value_type = String)]
    pub kind: WorkloadText,
    /// The message of the latest occurrence.
    #[schema(value_type = String)]
    pub message: WorkloadText,
    /// The innermost stack frame of the application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub location: Option<WorkloadText>,
    /// The occurrences in the requested range.
    pub count: u64,
    /// The first occurrence in the whole history, also before the requested range.
    pub first_at: Timestamp,
    /// The release that logged the first occurrence.
    pub first_release: u64,
    pub last_at: Timestamp,
    pub last_release: u64,
    /// Whether it first appeared in the release that runs now, and that release is not the workload's first.
    pub is_new: bool,
    /// The lines of the latest occurrence.
    #[schema(value_type = Vec<String>)]
    pub sample: Vec<WorkloadText>,
    /// The `id` of the sample's first line.
    pub sample_id: String,
}

/// The requests in a time range, with the busiest route first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestRoutes {
    pub routes: Vec<RequestRoute>,
    /// The 100 client addresses with the most requests, in descending order.
    #[serde(default)]
    pub clients: Vec<RequestSender>,
    /// The same for user agents. The name is empty for requests without one.
    #[serde(default)]
    pub agents: Vec<RequestSender>,
    pub coverage: LogCoverage,
}

/// The requests of one client address or user agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestSender {
    pub name: String,
    pub total: RequestStats,
}

/// The requests of one workload that have the same method and route.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestRoute {
    pub environment: Name,
    pub workload: Name,
    pub method: String,
    /// The path with its IDs folded, such as `/users/:id`. `(other)` stands for the routes beyond the limit.
    pub route: String,
    pub total: RequestStats,
    /// The same for each release that served the route, oldest first. Requests that reached no replica are only in `total`.
    pub releases: Vec<ReleaseRequests>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseRequests {
    pub release: u64,
    pub stats: RequestStats,
}

/// Latency is the time to the response headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RequestStats {
    pub count: u64,
    /// Responses with status 4xx.
    pub client_errors: u64,
    /// Responses with status 5xx.
    pub server_errors: u64,
    pub p50_ms: u64,
    pub p95_ms: u64,
    pub p99_ms: u64,
    pub max_ms: u64,
}

/// Deletes the lines of a time range from an environment's history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeLogsRequest {
    /// Only this workload. Unset means all workloads of the environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
    /// An RFC 3339 time, or a duration before now (`10m`).
    pub since: String,
    /// The same for the end of the range. The second that it names is included. Unset means now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
}

/// A purged range. No route returns its lines, and each server erases them as soon as it is up.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PurgedLogs {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
    pub from: Timestamp,
    pub to: Timestamp,
    /// The number of lines that were found in the range. Lines that could not be read are purged too.
    #[serde(default)]
    pub lines: u64,
}
