//! API types for the resource usage of nodes and replicas.

use optimus_common::ids::{AllocId, NodeId, WorkloadKey};
use optimus_common::metric::{Metric, Unit};
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::{Bytes, Millicores};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Metric series over one time range. Values for a single node or replica have three significant digits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MetricHistory {
    /// Start of the first point.
    pub from: Timestamp,
    /// End of the last point.
    pub to: Timestamp,
    /// The duration that each point covers.
    pub step: Span,
    /// The series, in the requested order.
    pub series: Vec<MetricSeries>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MetricSeries {
    pub metric: Metric,
    pub unit: Unit,
    /// The mean of each step, or null if there was no sample.
    pub mean: Vec<Option<u64>>,
    /// The largest sample of each step.
    pub max: Vec<Option<u64>>,
}

/// The combined usage of a workload's replicas over the last 30 minutes, for a sparkline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadUsage {
    /// Time between two values.
    pub step: Span,
    /// CPU usage in millicores, oldest first. Null if there was no sample.
    pub cpu: Vec<Option<u64>>,
    /// Non-reclaimable memory, in bytes.
    pub memory: Vec<Option<u64>>,
}

/// The nodes or replicas with the highest current usage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UsageList {
    pub items: Vec<UsageRow>,
    /// The total number of nodes or replicas. `items` lists the top ones.
    pub total: u64,
    /// The combined CPU usage of all of them.
    pub cpu: Millicores,
    pub memory: Bytes,
    /// Names of nodes whose metrics are missing because they or their server did not respond. At most 100 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The state index at which the names were read.
    pub index: u64,
}

/// The current usage of one node or replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UsageRow {
    pub node: NodeId,
    pub node_name: String,
    /// Unset if the row is for the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation: Option<UsageAllocation>,
    /// The age of the sample.
    pub age: Span,
    /// CPU usage since the previous sample. Unset for the first sample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    /// The node's CPU capacity, or the replica's limit.
    pub cpu_limit: Millicores,
    /// Non-reclaimable memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    /// The node's memory capacity, or the replica's limit.
    pub memory_limit: Bytes,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pids: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = UsageCopy)]
pub struct UsageAllocation {
    pub id: AllocId,
    /// The replica name, for example `web-0`.
    pub name: String,
    #[serde(flatten)]
    pub key: WorkloadKey,
}
