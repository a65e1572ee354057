//! API types for the 30-day history of a workload's or node's gauges.

use optimus_common::gauge::{Gauge, GaugeUnit};
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How far back the history reaches.
pub const RETENTION: Span = Span::secs(30 * 24 * 3600);

/// The history of a workload or node, as recorded by the server that responded. Values are accurate to 0.2%.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GaugeHistory {
    /// Start of the first point: the requested start, rounded down to a multiple of `step`.
    pub from: Timestamp,
    /// End of the last point, whose step may still be in progress.
    pub to: Timestamp,
    /// The duration that each point covers.
    pub step: Span,
    /// The series, in the requested order.
    pub series: Vec<GaugeSeries>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GaugeSeries {
    pub metric: Gauge,
    pub unit: GaugeUnit,
    /// The mean of each step, oldest first. Null if there was no measurement.
    pub mean: Vec<Option<f64>>,
    /// The largest 10-second measurement of each step.
    pub max: Vec<Option<f64>>,
}

/// The metrics that have a history and that alert rules can use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GaugeList {
    pub items: Vec<GaugeInfo>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GaugeInfo {
    pub metric: Gauge,
    pub unit: GaugeUnit,
    /// One sentence.
    pub description: String,
    /// Whether workloads have this metric.
    pub workloads: bool,
    /// Whether nodes have this metric.
    pub nodes: bool,
}
