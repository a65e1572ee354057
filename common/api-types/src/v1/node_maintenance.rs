//! API types for node maintenance: drains, labels, pool changes and rebalancing.

use std::collections::BTreeMap;

use optimus_common::ids::{AllocId, Name, NodeId};
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;

/// The status of a node drain.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainView {
    pub started_at: Timestamp,
    /// The time at which any remaining replicas are stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Timestamp>,
    pub keep_daemons: bool,
    /// Whether the drain also moves the node's volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub move_volumes: bool,
    /// When the node became empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub done_at: Option<Timestamp>,
    /// The volumes that must still move and the remaining replicas, each with a reason. At most 100 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<DrainRemainingReplica>,
    /// Whether the drain is for a reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot: bool,
    /// The end of the planned maintenance. Until then, the node's absence raises no alert and starts no failover from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub away_until: Option<Timestamp>,
    /// The replicas that cannot move. They pause during a reboot, and hold up any other drain. At most 100 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = DrainLeft)]
pub struct DrainRemainingReplica {
    /// The replica's full name, for example `shop/prod/web-0`.
    pub replica: String,
    pub reason: String,
}

/// The body of `POST /v1/nodes/{node}:drain`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// Stop any remaining replicas after this time. If unset, wait indefinitely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Span>,
    /// Stop all replicas immediately, even if there is no capacity elsewhere.
    #[serde(default)]
    pub force: bool,
    /// Leave daemons running.
    #[serde(default)]
    pub keep_daemons: bool,
    /// Also move the node's volumes to other nodes. Their workloads are stopped while the data is copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub move_volumes: bool,
    /// Drain for a reboot: daemons, database standbys and the replicas that cannot move stay on the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot: bool,
    /// How long the host may be off after the drain, up to `7d`. The default is `30m`, unless the node is already down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub away: Option<Span>,
}

/// A preview of a drain in the cluster's current state, from `GET /v1/nodes/{node}:preview-drain`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainPreview {
    pub node: NodeId,
    pub replicas: Vec<DrainPreviewEntry>,
    /// The largest number of waves that any workload needs.
    pub waves: u32,
    /// The risks of stopping the node's host, such as a loss of quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = DrainFate)]
pub struct DrainPreviewEntry {
    /// The replica's full name, for example `shop/prod/web-0`.
    pub replica: String,
    /// The predicted outcome: `moves`, `waits`, `finishes`, `stops_last` or `stays`; for a reboot, also `pauses` or `switches_over`.
    pub outcome: String,
    /// The name of the node that the replica would move to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The reason why the replica would have to wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
}

/// The body of `POST /v1/nodes/{node}:label`, which sets labels. A null value removes the label.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LabelRequest {
    pub labels: BTreeMap<String, Option<String>>,
}

/// The body of `POST /v1/nodes/{node}:pool`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolRequest {
    /// The node's new pool. Defaults to `default`.
    pub pool: Option<Name>,
}

/// The body of `POST /v1/rebalance`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebalanceRequest {
    /// Report the moves without making them.
    #[serde(default)]
    pub dry_run: bool,
}

/// Rebalancing settings. Set them with `PUT /v1/rebalance` and read them with `GET /v1/rebalance`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebalanceSettings {
    /// Whether to rebalance automatically, once per interval.
    pub automatic: bool,
    /// The maximum number of replicas to move per interval, from 1 to 1000.
    pub moves: u32,
    /// The interval, from `1m` to `30d`.
    pub every: Span,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = RebalanceAnswer)]
pub struct RebalanceResponse {
    pub index: u64,
    /// The replicas that are being moved, or would be in a dry run.
    pub moves: Vec<RebalanceMove>,
    /// False if nothing was changed.
    pub changed: bool,
    pub settings: RebalanceSettings,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RebalanceMove {
    pub allocation: AllocId,
    /// The replica's full name, for example `shop/prod/web-0`.
    pub replica: String,
    pub from: String,
    /// A node that currently has capacity. The scheduler makes the final choice.
    pub to: String,
    pub reason: String,
}
