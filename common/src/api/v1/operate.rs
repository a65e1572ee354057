//! API types for jobs and their runs, and for node maintenance: drains, labels, pools and rebalancing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;
use crate::ids::{AllocId, Name, NodeId, RunId, WorkloadKey};
use crate::spec::Schedule;
use crate::time::{Span, Timestamp};

/// The phase of a job run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RunPhase {
    /// Queued.
    Waiting,
    Active,
    Succeeded,
    Failed,
    Cancelled,
}

impl RunPhase {
    /// Returns whether the run has ended.
    pub fn is_final(self) -> bool {
        !matches!(self, RunPhase::Waiting | RunPhase::Active)
    }
}

/// The cause of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RunTrigger {
    Schedule,
    Deploy,
    Request,
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobRun {
    pub id: RunId,
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// The run's sequence number within the job, starting at 1.
    pub number: u64,
    pub trigger: RunTrigger,
    pub phase: RunPhase,
    pub release: u64,
    /// The scheduled time. `scheduled_local` is the same time in the schedule's time zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_for: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_local: Option<String>,
    /// The names of the run's replicas, excluding those that have been removed.
    pub copies: Vec<String>,
    pub copies_wanted: u32,
    pub copies_done: u32,
    /// The number of replicas placed. `failures` counts the failed attempts.
    pub attempts: u32,
    pub failures: u32,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// The earliest time at which the next replica will be placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
    /// The exit code of the last replica that terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<i32>,
    /// The reason why the run failed, is waiting or was cancelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub params: BTreeMap<String, String>,
}

/// The body of `POST .../workloads/{job}:run`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RunRequest {
    /// Values for exactly the parameters that the job declares. Each is at most 1 KiB.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub params: BTreeMap<String, String>,
    /// A base64 payload, at most 16 KiB when decoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
}

/// The response to starting or cancelling a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = RunAnswer)]
pub struct RunResponse {
    pub index: u64,
    pub run: JobRun,
    /// False if the run was already in the requested state.
    pub changed: bool,
}

/// A summary of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Job {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub release: u64,
    pub stopped: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// The next scheduled time. `next_local` is the same time in the schedule's time zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_local: Option<String>,
    pub waiting: u32,
    pub active: u32,
    /// The number of scheduled runs that were skipped. `last_skip` gives the reason for the most recent one.
    pub skipped: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_skip: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run: Option<JobRun>,
}

/// The status of a node drain.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainView {
    pub started_at: Timestamp,
    /// The time at which any remaining replicas are stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Timestamp>,
    pub keep_daemons: bool,
    /// When the node became empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub done_at: Option<Timestamp>,
    /// The remaining replicas, each with a reason. At most 100 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<DrainRemainingReplica>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = DrainLeft)]
pub struct DrainRemainingReplica {
    /// The replica's full name, for example `shop/prod/web-0`.
    pub copy: String,
    pub why: String,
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
}

/// A preview of a drain in the cluster's current state, from `GET /v1/nodes/{node}:preview-drain`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainPreview {
    pub node: NodeId,
    pub copies: Vec<DrainPreviewEntry>,
    /// The largest number of waves that any workload needs.
    pub waves: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = DrainFate)]
pub struct DrainPreviewEntry {
    /// The replica's full name, for example `shop/prod/web-0`.
    pub copy: String,
    /// The predicted outcome: `moves`, `waits`, `finishes`, `stops_last` or `stays`.
    pub fate: String,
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
    pub copy: String,
    pub from: String,
    /// A node that currently has capacity. The scheduler makes the final choice.
    pub to: String,
    pub why: String,
}
