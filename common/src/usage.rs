//! Resource usage messages from agents: current statistics as a stream of deltas, and history on request.

use serde::{Deserialize, Serialize};

use crate::ids::AllocId;
use crate::stats::StatChange;
use crate::time::{Span, Timestamp};

/// The default interval between [`UsageReport`] frames.
pub const USAGE_INTERVAL: Span = Span::secs(10);
/// The interval while a user is watching.
pub const USAGE_INTERVAL_WATCHED: Span = Span::secs(1);
/// Maximum number of points per metric in a response.
pub const POINTS_MAX: u64 = 2000;

/// The resource usage of a node and its replicas, sent on a dedicated stream. The first frame has all values, and later
/// frames have only the changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// The agent's clock.
    pub at: Timestamp,
    pub host: Vec<StatChange>,
    pub allocs: Vec<AllocUsage>,
    /// Allocations that are no longer measured.
    pub gone: Vec<AllocId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocUsage {
    pub alloc: AllocId,
    pub changes: Vec<StatChange>,
}

/// Sets the interval at which the agent sends [`UsageReport`] frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageInterval {
    pub every: Span,
}

/// Requests the metric history of a host or allocation from an agent, on a dedicated stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRequest {
    /// If unset, the history of the host is returned.
    pub alloc: Option<AllocId>,
    /// The IDs of the [`Metric`](crate::Metric)s to return, in order.
    pub metrics: Vec<u8>,
    /// Inclusive.
    pub from: Timestamp,
    /// Exclusive.
    pub to: Timestamp,
    pub step: Span,
}

/// One series per requested metric, with one point per step. A point is unset if there was no sample.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryResponse {
    pub series: Vec<Vec<Option<Point>>>,
}

/// A metric's aggregate over one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub mean: u64,
    pub max: u64,
}
