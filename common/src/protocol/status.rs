//! An agent's reports on the status of its allocations.

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::first_answer::Answer;
use crate::ids::{AllocId, Name};
use crate::reason::{Exit, HostMemory, Reason};
use crate::spec::{ResolvedImage, Resources};
use crate::time::{Span, Timestamp};
use crate::units::Bytes;
use crate::workload_text::WorkloadText;

/// Maximum size of an allocation's status as MessagePack. A larger status is neither sent nor accepted.
pub const STATUS_MAX: usize = 64 << 10;
/// Maximum size of workload-supplied text in a reason or status, in bytes.
pub const TEXT_MAX: usize = 512;
/// A program that exits with 0 sooner than this has failed to stay up. A later one may be a worker that asks for a restart.
const SHORT_RUN: Span = Span::secs(10);

/// The changes on a node since its last report. The first report of a session contains the full state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Generation of the desired set that the agent is applying.
    pub generation: u64,
    /// Encoded [`AllocStatus`] values.
    pub statuses: Vec<Blob>,
    /// Allocations the agent has stopped, cleaned up and forgotten.
    pub gone: Vec<AllocId>,
}

/// The phase of a replica, as last reported by its agent.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Placed, but not yet picked up by the agent.
    Pending,
    /// Being prepared or started.
    Starting,
    /// The process is running.
    Running,
    /// Exited and waiting to be restarted.
    Backoff,
    /// Being stopped.
    Stopping,
    /// Stopped as requested. Terminal.
    Stopped,
    /// Cannot run on this node, so the control plane must place a replacement. Terminal.
    Failed,
}

impl Phase {
    /// All phases, ordered so that `ALL[phase as usize]` is `phase`.
    pub const ALL: [Phase; 7] = [
        Phase::Pending,
        Phase::Starting,
        Phase::Running,
        Phase::Backoff,
        Phase::Stopping,
        Phase::Stopped,
        Phase::Failed,
    ];

    pub fn is_terminal(self) -> bool {
        matches!(self, Phase::Stopped | Phase::Failed)
    }
}

/// The status of an allocation, as observed by its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocStatus {
    pub id: AllocId,
    /// Incremented by the node on each change. A status with an older number is ignored.
    pub seq: u64,
    pub phase: Phase,
    /// Whether the readiness check passes. Without a check, whether the replica is running.
    pub ready: bool,
    /// When the replica became ready.
    #[serde(default)]
    pub ready_since: Option<Timestamp>,
    /// The reason why the replica is not running and ready, if any.
    #[serde(default)]
    pub reason: Option<Reason>,
    /// The number of starts after the first.
    pub restarts: u32,
    #[serde(default)]
    pub pid: Option<u32>,
    #[serde(default)]
    pub started_at: Option<Timestamp>,
    #[serde(default)]
    pub last_exit: Option<Exit>,
    /// Requested limits that this node does not enforce. This only happens in an unprivileged `optimus dev`.
    #[serde(default)]
    pub unenforced: Vec<String>,
    /// The last lines of output, sent with failures only. At most [`LAST_LINES_MAX`], each at most [`TEXT_MAX`] bytes.
    #[serde(default)]
    pub last_lines: Vec<WorkloadText>,
    /// The limits currently applied. Unset if the agent is too old to report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Resources>,
    /// The usage of the replica's volumes, measured periodically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeUsage>,
    /// The number of processes that were OOM-killed since `started_at` while the main process kept running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub child_oom_kills: Option<u64>,
    /// The paths that the container's image declares as a `VOLUME`, and that the workload does not mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncovered_volumes: Vec<String>,
    /// The image that the container was started from, if the replica's spec has not recorded one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Box<ResolvedImage>>,
    /// The response to the replica's [first request](crate::first_answer), once it has counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answer: Option<Answer>,
    /// The `stop.grace` after which the last run was killed, because it had not exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub killed_after: Option<Span>,
    /// Whether a run has ended with a database or uploads outside its volumes, which the node has kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept_data: bool,
    /// The node's memory at the replica's last OOM kill, if the node and not the replica had run out of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_host: Option<Box<HostMemory>>,
}

/// The space used by a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUsage {
    pub name: Name,
    /// Rounded to steps of about a sixteenth, because every status change is replicated to all servers.
    pub used: Bytes,
    /// The size limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// Whether the file system enforces the limit.
    #[serde(default)]
    pub enforced: bool,
}

impl AllocStatus {
    /// Returns the initial status of an allocation that has not been reported yet.
    pub fn unknown(id: AllocId) -> Self {
        AllocStatus {
            id,
            seq: 0,
            phase: Phase::Pending,
            ready: false,
            ready_since: None,
            reason: None,
            restarts: 0,
            pid: None,
            started_at: None,
            last_exit: None,
            unenforced: vec![],
            last_lines: vec![],
            limits: None,
            volumes: vec![],
            child_oom_kills: None,
            uncovered_volumes: vec![],
            answer: None,
            killed_after: None,
            kept_data: false,
            full_host: None,
            image: None,
        }
    }

    /// Removes what a server below cluster version 10 would drop, because all servers must store the same status.
    pub fn downgrade_to_version_9(&mut self) {
        self.answer = None;
        self.killed_after = None;
        self.kept_data = false;
        self.full_host = None;
        if let Some(oom) = self.last_exit.as_mut().and_then(|exit| exit.oom.as_mut()) {
            oom.by_host = false;
        }
        if let Some(reason) = &mut self.reason {
            reason.set_oom_by_host(false);
        }
    }

    /// Returns whether the replica of a service exited successfully and is not restarted. It keeps its slot and counts
    /// as ready, so its phase is still `Running`.
    pub fn is_completed(&self) -> bool {
        self.phase == Phase::Running
            && self.pid.is_none()
            && matches!(&self.reason, Some(Reason::Exited { exit }) if exit.code == Some(0))
    }

    /// Returns the reason for the last exit, if it was a failure or ended a short run, and the replica has not been ready since.
    fn crash_reason(&self) -> Option<Reason> {
        let exit = (self.last_exit.clone())
            .filter(|_| !self.ready && self.restarts > 0)
            .filter(|exit| exit.code != Some(0) || exit.ran_for < SHORT_RUN)?;
        Some(match exit.oom {
            Some(oom) => Reason::OutOfMemory { exit, oom },
            None => Reason::Exited { exit },
        })
    }

    /// Returns the status's reason. If that is only "starting" or absent, the last crash is preferred.
    pub fn effective_reason(&self) -> Option<Reason> {
        let is_starting = matches!(self.reason, None | Some(Reason::Starting));
        self.crash_reason()
            .filter(|_| is_starting)
            .or_else(|| self.reason.clone())
    }

    /// Like [`Self::effective_reason`], with the last log line attached to a failure.
    pub fn diagnosis(&self) -> Option<Reason> {
        let reason = match &self.reason {
            // Right after a restart, the crash is more informative than a failing readiness check.
            Some(Reason::NotReady { .. }) => self.crash_reason().or_else(|| self.reason.clone())?,
            _ => self.effective_reason()?,
        };
        match last_message(self.last_lines.iter().map(|line| line.reveal())) {
            Some(line) if !reason.is_benign() => {
                let line: String = line.chars().take(LAST_LINE_MAX).collect();
                Some(Reason::LastLine {
                    reason: Box::new(reason),
                    line: line.into(),
                })
            }
            _ => Some(reason),
        }
    }
}

/// Returns the last line with a message. Node.js ends a crash with a stack and its version, and gunicorn with its own
/// shutdown, so their error is further up.
fn last_message<'l>(lines: impl DoubleEndedIterator<Item = &'l str>) -> Option<&'l str> {
    let mut lines = lines.rev().map(str::trim).filter(|line| !line.is_empty());
    let last = lines.next()?;
    if !last.starts_with("Node.js v") && !last.contains("Worker failed to boot") {
        return Some(last);
    }
    let is_error = |line: &&str| {
        line.split([':', ' '])
            .next()
            .is_some_and(|word| word.ends_with("Error"))
    };
    lines.find(is_error).or(Some(last))
}

/// Maximum length of the log line in a reason, in characters.
const LAST_LINE_MAX: usize = 200;
/// Maximum number of log lines sent with a failure.
pub const LAST_LINES_MAX: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clean_exit_of_a_short_run_outranks_the_failed_check_of_the_next_run() {
        let diagnosis_after = |ran_for| {
            let status = AllocStatus {
                restarts: 2,
                reason: Some(Reason::NotReady {
                    probe: "port 80".into(),
                    last: "connection refused".into(),
                    listening: vec![],
                    port: Some(80),
                }),
                last_exit: Some(Exit {
                    code: Some(0),
                    signal: None,
                    oom: None,
                    at: Timestamp(0),
                    ran_for,
                }),
                ..AllocStatus::unknown(AllocId(uuid::Uuid::from_u128(1)))
            };
            status.diagnosis().expect("the status has a reason")
        };
        let (short, long) = (Span::secs(1), Span::secs(3600));
        assert!(matches!(diagnosis_after(short), Reason::Exited { .. }));
        assert!(matches!(diagnosis_after(long), Reason::NotReady { .. }));
    }

    #[test]
    fn crash_of_a_gunicorn_worker_is_quoted_by_its_error() {
        let error = "ModuleNotFoundError: No module named 'nope'";
        let log = [
            error,
            "[7] [ERROR] Shutting down: Master",
            "[7] [ERROR] Reason: Worker failed to boot.",
        ];
        assert_eq!(last_message(log.into_iter()), Some(error));
    }

    #[test]
    fn crash_of_node_is_quoted_by_its_error() {
        let error = "Error: connect ECONNREFUSED 127.0.0.1:6379";
        let log = format!(
            "{error}\n    at afterConnect (node:net:1611:16) {{\n  port: 6379\n}}\n\nNode.js v20.20.2\n"
        );
        assert_eq!(last_message(log.lines()), Some(error));
        assert_eq!(last_message([error, "bye", ""].into_iter()), Some("bye"));
    }
}
