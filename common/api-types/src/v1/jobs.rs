//! API types for jobs and their runs.

use std::collections::BTreeMap;

use optimus_common::ids::{RunId, WorkloadKey};
use optimus_common::spec::Schedule;
use optimus_common::time::Timestamp;
use optimus_common::workload_text::WorkloadText;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ReasonView;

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
    pub replicas: Vec<String>,
    pub replicas_desired: u32,
    pub replicas_done: u32,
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
    /// The run's parameters. Their values need the `logs` permission.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub params: BTreeMap<String, WorkloadText>,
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
