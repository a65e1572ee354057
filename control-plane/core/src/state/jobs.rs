//! Stored jobs and their runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdSet;
use optimus_common::protocol::Phase;
use optimus_common::{Reason, RunId, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Alloc, State};

/// Maximum number of queued and active runs across all jobs.
pub const RUNS_MAX: usize = 2000;

/// The scheduling state of one job. It is created with the first release and removed with the workload.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct JobRow {
    /// Number of the newest run.
    pub newest: u64,
    /// First slot of the next run. No two runs share a slot.
    pub next_index: u32,
    /// The last release whose deploy-triggered run (`runs.on = "deploy"`) was started.
    #[serde(default)]
    pub ran_release: u64,
    /// The release whose schedule `next` follows.
    #[serde(default)]
    pub armed_release: u64,
    /// All scheduled times up to this one have been decided and are never started again. See `decided_until` in
    /// [`crate::jobs`] for the case of a clock that was far ahead.
    #[serde(default)]
    pub decided: Timestamp,
    /// The next scheduled time.
    #[serde(default)]
    pub next: Option<ScheduledTime>,
    /// Number of scheduled runs that were skipped. `last_skip` describes the last one.
    #[serde(default)]
    pub skipped: u64,
    #[serde(default)]
    pub last_skip: Option<SkippedRun>,
}

/// A scheduled time of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledTime {
    pub at: Timestamp,
    /// Local time with its zone, for display.
    pub local: String,
    /// Start time: `at` plus the jitter.
    pub start_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRun {
    pub at: Timestamp,
    pub why: SkipReason,
}

/// The reason why a scheduled time got no run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SkipReason {
    /// Another run was active.
    Overlap { run: u64 },
    /// The time was missed, and the schedule does not catch up.
    Missed,
    /// The time was missed, and a newer run caught up for it.
    #[serde(rename = "made_up")]
    CaughtUp,
    /// The queue of waiting runs was full.
    Full,
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    pub id: RunId,
    pub job: WorkloadKey,
    /// Sequence number within the job, starting at 1.
    pub number: u64,
    pub trigger: Trigger,
    /// The scheduled time. `local` has the same time with its zone.
    #[serde(default)]
    pub scheduled_for: Option<Timestamp>,
    #[serde(default)]
    pub local: Option<String>,
    pub release: u64,
    pub phase: RunPhase,
    /// The run's replicas use the slots `first_index .. first_index + copies`.
    pub first_index: u32,
    #[serde(rename = "copies")]
    pub replicas: u32,
    /// Slots whose replica has succeeded and never runs again.
    #[serde(default)]
    pub done: OrdSet<u32>,
    /// Failed attempts across all replicas.
    #[serde(default)]
    pub failures: u32,
    /// Number of allocations placed.
    #[serde(default)]
    pub attempts: u32,
    /// No allocation is placed before this time.
    #[serde(default)]
    pub retry_at: Option<Timestamp>,
    pub created_at: Timestamp,
    /// Time at which the run left the queue.
    #[serde(default)]
    pub started_at: Option<Timestamp>,
    #[serde(default)]
    pub ended_at: Option<Timestamp>,
    /// The reason why the run failed or was cancelled, or why its last attempt failed.
    #[serde(default)]
    pub reason: Option<Reason>,
    /// Exit status of the last replica that ended.
    #[serde(default)]
    pub exit: Option<i32>,
    #[serde(default)]
    pub params: BTreeMap<String, String>,
    /// Dropped when the run ends.
    #[serde(default)]
    pub payload: Option<Arc<Vec<u8>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trigger {
    Schedule,
    Deploy,
    Request,
}

/// The phase of a job run.
///
/// ```text
///   Waiting ──► Active ──► Succeeded (all replicas are done)
///      │           ├─────► Failed (too many failed attempts, or not placed in time)
///      └───────────┴─────► Cancelled (on request, replaced by the next run, or the job was stopped)
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunPhase {
    Waiting,
    Active,
    Succeeded,
    Failed,
    Cancelled,
}

impl RunPhase {
    pub fn is_final(self) -> bool {
        !matches!(self, RunPhase::Waiting | RunPhase::Active)
    }
}

impl JobRun {
    pub fn slots(&self) -> std::ops::Range<u32> {
        self.first_index..self.first_index.saturating_add(self.replicas)
    }
    /// Returns the slots that have not succeeded yet.
    pub fn open_slots(&self) -> impl Iterator<Item = u32> + '_ {
        self.slots().filter(|slot| !self.done.contains(slot))
    }
}

impl Alloc {
    /// Returns whether the allocation exited on its own with status 0. For a job, its work is then done.
    pub fn is_complete(&self) -> bool {
        self.phase() == Phase::Stopped
            && matches!(self.status.as_ref().and_then(|s| s.reason.as_ref()), Some(Reason::Exited { exit }) if exit.code == Some(0))
    }
}

/// Derives the deterministic run ID for a scheduled time.
pub fn scheduled_run_id(job: &WorkloadKey, at: Timestamp) -> RunId {
    let hash = blake3::hash(format!("{job}\0{}", at.0).as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash.as_bytes()[..16]);
    RunId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

impl State {
    pub fn job(&self, key: &WorkloadKey) -> Option<&Arc<JobRow>> {
        self.jobs.get(key)
    }
    pub fn run(&self, key: &WorkloadKey, number: u64) -> Option<&Arc<JobRun>> {
        self.runs.get(&(key.clone(), number))
    }
    /// Returns a job's stored runs, oldest first.
    pub fn runs_of<'a>(
        &'a self,
        key: &WorkloadKey,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<JobRun>> + 'a {
        self.runs
            .range((key.clone(), 0)..=(key.clone(), u64::MAX))
            .map(|(_, run)| run)
    }
    /// Returns a job's queued and active runs, oldest first.
    pub fn live_runs<'a>(
        &'a self,
        key: &WorkloadKey,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<JobRun>> + 'a {
        self.indexes
            .live_runs
            .range((key.clone(), 0)..=(key.clone(), u64::MAX))
            .filter_map(|row| self.runs.get(row))
    }
    /// Returns the run that owns a job's slot.
    pub fn run_of_slot<'a>(&'a self, key: &WorkloadKey, index: u32) -> Option<&'a Arc<JobRun>> {
        self.runs_of(key).rev().find(|r| r.slots().contains(&index))
    }
}
