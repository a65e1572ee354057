//! Workload drivers: processes, containers, and a scripted mock for tests.
//!
//! A [`Driver`] starts runs and recovers those of a previous agent. A [`Run`] is one live run. Drivers make no
//! decisions: the allocation state machine decides whether and when to restart.

pub mod command;
pub mod container;
pub mod dynamic_user;
pub mod environment;
pub mod masks;
pub mod mock;
mod non_root;
mod pause;
pub mod process;
pub mod registry;
pub mod script;
pub(crate) mod unsaved_files;
pub mod users;
mod written_data;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::protocol::DesiredAlloc;
use optimus_common::reason::Reason;
use optimus_common::spec::{ImageDeclarations, ResolvedImage, Resources, WorkloadSpec};
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::Bytes;
use optimus_host::net::namespace::NetworkNamespace;
use optimus_runner::Masker;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::command::{Command, CommandExit, Input, Output};
use crate::metrics::group::CgroupStatFiles;
use crate::node::fingerprint::DriverFingerprint;
use crate::storage::config_files::disk::RenderedFiles;
use crate::storage::kept_files::WrittenFiles;

/// Parameters for starting a run.
#[derive(Debug, Clone)]
pub struct StartRequest {
    pub alloc: Arc<DesiredAlloc>,
    pub spec: Arc<WorkloadSpec>,
    pub attempt: u32,
    /// Rendered config files, to be written for the user that the run executes as.
    pub files: Option<Arc<RenderedFiles>>,
    /// Lease expiry of an exclusive allocation, on the agent's monotonic clock.
    pub lease: Option<watch::Receiver<Duration>>,
    /// Cancelled when the start is abandoned and must not proceed. Agent shutdown does not cancel it, because the next
    /// agent recovers whatever starts.
    pub cancel: CancellationToken,
    pub network: NetworkSetup,
}

/// Paths at which a run looks for host names and for its DNS resolver.
pub const HOSTS_PATH: &str = "/etc/hosts";
pub const RESOLV_CONF_PATH: &str = "/etc/resolv.conf";

/// Changes to the network that the driver would give a run. The default changes nothing.
#[derive(Debug, Clone, Default)]
pub struct NetworkSetup {
    /// Whether the run has only a loopback interface, and the proxy relays its traffic.
    pub is_private: bool,
    /// The namespace of a private process. A container gets one from its engine.
    pub namespace: Option<Arc<NetworkNamespace>>,
    /// Files to mount, as (source, target).
    pub mounts: Vec<(PathBuf, &'static str)>,
    /// The allocation and attempt of the container whose network the run joins.
    pub owner: Option<(AllocId, u32)>,
    /// Whether a process gets a user of its own in any case, and none of the host's Unix sockets.
    pub is_isolated: bool,
}

/// Failure to start a run. The driver has cleaned up the attempt.
#[derive(Debug, Clone, PartialEq)]
pub struct StartError {
    pub reason: Reason,
    /// Whether retrying on this node with these ports is pointless.
    pub elsewhere: bool,
}

impl StartError {
    /// Creates an error that allows a retry on this node.
    pub fn retryable(reason: Reason) -> Self {
        StartError {
            reason,
            elsewhere: false,
        }
    }
    /// Creates a retryable error for a start step that failed with a system error.
    pub fn step(step: &str, error: impl std::fmt::Display) -> Self {
        StartError::retryable(Reason::StartFailed {
            step: step.to_owned(),
            error: error.to_string(),
        })
    }
}

/// Outcome of a run whose processes have all exited.
#[derive(Debug, Clone, PartialEq)]
pub struct RunEnd {
    /// [`Reason::Exited`], [`Reason::OutOfMemory`], [`Reason::LeaseEnded`] or [`Reason::ExitUnknown`].
    pub reason: Reason,
}

impl RunEnd {
    /// Sets the memory limit reported for an OOM kill to the current limit, which may differ from the limit at start.
    pub fn with_limit(mut self, limit: Option<Bytes>) -> Self {
        if let (Reason::OutOfMemory { oom, exit }, Some(limit)) = (&mut self.reason, limit) {
            oom.limit = limit;
            exit.oom = Some(*oom);
        }
        self
    }

    pub fn exit(&self) -> Option<&optimus_common::reason::Exit> {
        match &self.reason {
            Reason::Exited { exit }
            | Reason::OutOfMemory { exit, .. }
            | Reason::LeaseEnded { exit } => Some(exit),
            _ => None,
        }
    }
}

/// A run left by a previous agent.
pub enum RecoveredRun {
    /// The run is alive and was not affected by the agent restart.
    Alive(Arc<dyn Run>),
    /// The run ended while no agent was running, or its supervisor was lost and the remaining processes were killed.
    /// `newest` is the highest attempt number: a later attempt may have been interrupted before it ran, and its number
    /// is not reused.
    Ended {
        attempt: u32,
        newest: u32,
        ended: RunEnd,
    },
}

/// Current resource usage of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// CPU time since the start of the run.
    pub cpu: Duration,
    pub memory: Bytes,
    pub memory_peak: Bytes,
    pub processes: u32,
}

/// Result of a command executed inside a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecOutput {
    /// Exit status.
    pub code: i32,
    /// The start of the output, with stdout and stderr interleaved and secrets masked.
    pub output: Vec<u8>,
}

/// Failure of an operation on a run.
#[derive(Debug, thiserror::Error)]
#[error("failed to {step}")]
pub struct RunError {
    pub step: &'static str,
    #[source]
    pub source: std::io::Error,
}

/// Starts and recovers runs of one kind. Object-safe. The driver bounds the duration of every future.
pub trait Driver: Send + Sync + 'static {
    fn name(&self) -> &'static str;
    fn fingerprint(&self) -> DriverFingerprint;
    /// Starts a run. Dropping the future may leave a half-started run, which [`Driver::reap`] removes.
    fn start(&self, request: StartRequest) -> BoxFuture<'static, Result<Arc<dyn Run>, StartError>>;
    /// Prefetches the image or artifact of a spec without starting a run.
    fn fetch(&self, _spec: Arc<WorkloadSpec>) -> BoxFuture<'static, Result<(), StartError>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the declarations of a workload's image, which is pulled if the spec's policy says so.
    fn inspect_image(
        &self,
        _spec: Arc<WorkloadSpec>,
    ) -> BoxFuture<'static, Result<ImageDeclarations, StartError>> {
        Box::pin(async { Ok(ImageDeclarations::default()) })
    }
    /// Returns the status of a start of the spec that is waiting for an image or a toolchain. The driver aborts a download
    /// that stalls.
    fn pull_status(&self, _spec: &WorkloadSpec) -> Option<Reason> {
        None
    }
    /// Recovers the newest attempt that a previous agent started for an allocation. Returns `None` if nothing was
    /// started.
    fn recover(&self, alloc: AllocId) -> BoxFuture<'static, Option<RecoveredRun>>;
    /// Kills the remains of an attempt whose start was abandoned.
    fn reap(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()>;
    /// Kills and removes crash leftovers of all allocations that are not in `keep`.
    fn sweep(&self, keep: BTreeSet<AllocId>) -> BoxFuture<'static, ()>;
    /// Changes the limits of a running attempt. On error, the previous limits stay in force and the reason names the
    /// obstacle.
    fn resize(
        &self,
        alloc: AllocId,
        attempt: u32,
        resources: Resources,
    ) -> BoxFuture<'static, Result<(), Reason>>;
    /// Whether the limits of a run were changed externally. Returns false if finding out would need a call to the
    /// container engine.
    fn has_drifted(
        &self,
        _alloc: AllocId,
        _attempt: u32,
        _resources: Resources,
    ) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
    /// Returns where an ended attempt has written outside its volumes. The files exist until [`Driver::clean_up`].
    fn written_files(
        &self,
        _alloc: AllocId,
        _attempt: u32,
    ) -> BoxFuture<'static, Option<WrittenFiles>> {
        Box::pin(std::future::ready(None))
    }
    /// Removes the state of an ended attempt (limits, private files), except its logs.
    fn clean_up(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()>;
}

/// One live run.
pub trait Run: Send + Sync + 'static {
    fn attempt(&self) -> u32;
    /// The workload's main process.
    fn pid(&self) -> u32;
    fn started_at(&self) -> Timestamp;
    /// Uptime, on a monotonic clock.
    fn uptime(&self) -> Duration;
    /// Requested limits that are not enforced.
    fn unenforced(&self) -> Vec<String>;
    /// The paths that the image declares as a `VOLUME`, and that the spec does not mount.
    fn uncovered_volumes(&self) -> Vec<String> {
        Vec::new()
    }
    /// The image that the run's container was created from.
    fn image(&self) -> Option<Box<ResolvedImage>> {
        None
    }
    /// Whether the run ended during an outage of its container engine, which may have stopped it.
    fn was_unsupervised(&self) -> bool {
        false
    }
    /// Resolves when the run ends, or immediately if it already has. Cancel-safe, and allows any number of waiters.
    fn wait(&self) -> BoxFuture<'_, RunEnd>;
    /// Sends `signal`, then SIGKILL to all processes after `grace`. Returns once the stop is under way. A container
    /// whose spec names no signal gets that of its image.
    fn stop(&self, signal: i32, grace: Span) -> BoxFuture<'_, Result<(), RunError>>;
    /// Kills all processes of the run immediately.
    fn kill(&self) -> BoxFuture<'_, Result<(), RunError>>;
    /// Returns the run's process ids. Blocks briefly; the list is bounded by the pids limit.
    fn pids(&self) -> Vec<u32>;
    fn stats(&self) -> Result<Stats, RunError>;
    /// Returns the cgroup files for sampling resource usage, or `None` if the run has no cgroup that the agent can read.
    fn group_files(&self) -> Option<CgroupStatFiles>;
    /// Returns the only address on which the run's host ports may be published, or `None` for all addresses.
    fn bind_address(&self) -> Option<IpAddr>;
    /// Returns the size of the run's private tmp directory, or `None` if it has none or it is unreadable. Blocking.
    fn disk_used(&self) -> Option<Bytes> {
        None
    }
    /// Returns the files that the run has written below `dir`, a directory of its artifact, or else only the evident
    /// data since a time. Leaves out the paths `skipped`. Blocking.
    fn unsaved_files(
        &self,
        _dir: &str,
        _data_since: Option<Timestamp>,
        _skipped: &[String],
    ) -> Vec<UnsavedPath> {
        Vec::new()
    }
    /// Returns the places of a search at which the run has written. Blocking.
    fn written_data(&self, _search: &optimus_common::attach::DataSearch) -> Vec<UnsavedPath> {
        Vec::new()
    }
    /// Number of log lines dropped so far because the disk was full.
    fn dropped_lines(&self) -> u64;
    /// Returns the reason that a run that has not ended is degraded or in an unknown state.
    fn degraded_reason(&self) -> Option<Reason> {
        None
    }
    /// Returns a masker for the run's secrets.
    fn masker(&self) -> Masker {
        Masker::default()
    }
    /// Masks further secrets from now on. The earlier ones stay masked, because the program may still hold them.
    fn add_masks(&self, _secrets: Vec<String>) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Extends the lease of an exclusive run to `until`, on the agent's monotonic clock.
    fn extend_lease(&self, until: Duration) -> BoxFuture<'_, Result<(), RunError>>;
    /// Sends a signal to the main process, or to its programs if it is a wrapper shell.
    fn signal(&self, signal: i32) -> BoxFuture<'_, Result<(), RunError>>;
    /// Executes a command inside the run until it exits or its input channel closes. Dropping the future kills the
    /// command. The error is a user-facing message.
    fn exec(&self, command: Command) -> BoxFuture<'_, Result<CommandExit, String>>;
}

/// Maximum number of bytes kept of a command's output.
const OUTPUT_MAX: usize = 4 << 10;

/// Executes a command inside a run with a timeout, and captures the start of its output. The error is a user-facing
/// message.
pub async fn exec_captured(
    run: &dyn Run,
    argv: Vec<String>,
    time_limit: Duration,
) -> Result<ExecOutput, String> {
    let (input_tx, input) = mpsc::channel(1);
    let _ = input_tx.try_send(Input::End); // the channel has capacity for one message
    let (output_tx, mut output_rx) = mpsc::channel::<Output>(1);
    let command = run.exec(Command {
        argv,
        terminal: None,
        input,
        output: output_tx,
    });
    let collect = async {
        let mut output = Vec::new();
        // Each stream is masked by itself, because the other can interrupt it in the middle of a secret.
        let mut maskers = [run.masker(), run.masker()];
        while let Some(chunk) = output_rx.recv().await {
            if output.len() < OUTPUT_MAX {
                let masker = &mut maskers[usize::from(chunk.is_stderr)];
                output.extend_from_slice(&masker.mask(&chunk.bytes, false));
            }
        }
        if output.len() < OUTPUT_MAX {
            for masker in &mut maskers {
                output.extend_from_slice(&masker.mask(b"", true));
            }
        }
        output.truncate(OUTPUT_MAX);
        output
    };
    match tokio::time::timeout(time_limit, async { tokio::join!(command, collect) }).await {
        Ok((Ok(CommandExit::Code(code)), output)) => Ok(ExecOutput { code, output }),
        Ok((Ok(CommandExit::Signal(signal)), _)) => Err(format!("killed by signal {signal}")),
        Ok((Err(why), _)) => Err(why),
        Err(_) => Err(format!("timed out after {}", Span::from(time_limit))),
    }
}
