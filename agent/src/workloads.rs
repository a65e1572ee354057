//! The interface between the control plane link and the part of the agent that runs workloads.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::backup::{BackupEvent, BackupFailure, BackupRequest, FailureKind};
use optimus_common::build::{BuildRequest as BuildAsk, BuildUpdate};
use optimus_common::protocol::{
    BuildLogRequest, DesiredSetFrame, LogChunk, LogRequest, NodeFingerprint, Report, RepositoryServe, ServiceList, VolumeDeleteRequest,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, BuildId};
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::mpsc;

use crate::artifacts::ServerLink;
use crate::attach::AttachChannels;
use crate::metrics::collector::{QueryResult, Unavailable};
use crate::metrics::history::{Query, Subject};
use crate::metrics::rates::Reading;

/// The offered desired set is older than the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("desired set of generation {offered} is older than the one held, {held}")]
pub struct OlderGeneration {
    pub offered: u64,
    pub held: u64,
}

/// Failure to read the logs of an allocation or build.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("this node holds no allocation {0}")]
    NoSuchAlloc(optimus_common::AllocId),
    #[error("cannot search for `{text}`: {why}")]
    Pattern { text: String, why: String },
    #[error("this node has nothing of build {0} any more")]
    NoSuchBuild(BuildId),
    #[error("failed to read the log")]
    Read(#[source] std::io::Error),
}

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Handles requests from the control plane. The link calls it, and it keeps running workloads while the link is down.
pub trait RequestHandler: Send + Sync + 'static {
    /// Called when a connection to a server is established (`Some`) or lost (`None`).
    fn set_connection(&self, _link: Option<ServerLink>) {}
    fn facts(&self) -> NodeFingerprint;
    /// Resolves when the facts differ from those last returned by [`RequestHandler::facts`]. Cancel-safe.
    fn facts_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
    /// Returns the generation of the current desired set, which comes from the ledger after a restart. 0 if there is
    /// none yet.
    fn generation(&self) -> u64;
    /// Applies a new desired set. It is durable in the ledger before this returns.
    fn accept(&self, desired: DesiredSetFrame) -> BoxFuture<'_, Result<(), OlderGeneration>>;
    /// Applies an update of service endpoints.
    fn update_services(&self, _services: ServiceList) {}
    /// Returns the complete state, for the first report of a session.
    fn full_report(&self) -> Report;
    /// Waits for changes since the last call, or since `full_report`, and returns them as one batch. Cancel-safe: no
    /// change is lost.
    fn next_report(&self) -> BoxFuture<'_, Report>;
    /// Resolves as soon as there is an exclusive allocation, which needs a lease to run. Cancel-safe.
    fn wants_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
    /// Called when a server grants the lease. Exclusive allocations may run until `until`, on the agent's monotonic
    /// clock.
    fn on_lease_granted(&self, _until: Duration) {}
    /// Returns the newest readings of the host and the running allocations. Empty if metrics are disabled.
    fn readings(&self) -> Vec<(Subject, Reading)> {
        vec![]
    }
    /// Queries the metrics history of a subject.
    fn history(&self, _query: Query) -> BoxFuture<'_, Result<QueryResult, Unavailable>> {
        Box::pin(async { Err(Unavailable) })
    }
    /// Serves an attach request for a running allocation.
    fn attach(&self, _alloc: AllocId, _request: AttachRequest, _channels: AttachChannels) -> BoxFuture<'_, AttachExit> {
        Box::pin(async { AttachExit::Error("there is nothing to go into".to_owned()) })
    }
    /// Prefetches a workload's image or artifact, so that its replicas start quickly. The error is a user-facing
    /// message.
    fn prefetch(&self, _spec: WorkloadSpec) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
    /// Deletes a volume and its contents. The error is a user-facing message.
    fn erase_volume(&self, _volume: VolumeDeleteRequest) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Err("this agent has no volumes".to_owned()) })
    }
    /// Starts a backup operation, or resumes reporting on it. Sends events to `out` until it finishes or `out` closes.
    fn backup(&self, _order: BackupRequest, out: mpsc::Sender<BackupEvent>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let failure = BackupFailure::new(FailureKind::Refused, "this agent makes no backups");
            let _ = out.send(BackupEvent::Failed(failure)).await; // the requester may be gone
        })
    }
    /// Serves a backup repository on this node to another node.
    fn serve_repository(&self, _at: RepositoryServe, _reader: FrameReader, _writer: FrameWriter) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Starts a build, or resumes reporting on it. Sends updates to `out` until it finishes or `out` closes.
    fn build(&self, _request: BuildAsk, out: mpsc::Sender<BuildUpdate>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = out.send(BuildUpdate::Broken("this agent builds nothing".to_owned())).await; // the requester may be gone
        })
    }
    /// Like [`RequestHandler::logs`], for a build. Following ends when the build does.
    fn build_log(&self, request: BuildLogRequest, _out: mpsc::Sender<LogChunk>) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move { Err(LogError::NoSuchBuild(request.build)) })
    }
    /// Streams an allocation's logs to `out` until their end or, when following, until `out` closes.
    fn logs(&self, request: LogRequest, out: mpsc::Sender<LogChunk>) -> BoxFuture<'_, Result<(), LogError>>;
}
