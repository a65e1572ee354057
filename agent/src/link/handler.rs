//! The interface between the link and the features of the agent: one trait per feature.
//!
//! No method has a default, so a forgotten one does not compile. To add a feature, add its trait and a field of
//! [`Handlers`] here, an implementation in `crate::handlers`, and a dispatch line in `super::calls`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::backup::{BackupEvent, BackupRequest};
use optimus_common::model::disk::{DiskTask, DiskUsage};
use optimus_common::model::host_security::HostSecurity;
use optimus_common::model::otlp::OtlpProgress;
use optimus_common::protocol::{
    BuildLogRequest, BuildRequest, BuildUpdate, DesiredAlloc, DesiredSetFrame, ImageInspection,
    LogBatch, LogChunk, LogRequest, NodeFingerprint, OtlpSettingsFrame, Report, RepositoryServe,
    Scrape, ServiceList, VolumeDeleteRequest,
};
use optimus_common::routing::{ProxyReport, TableUpdate};
use optimus_common::spec::WorkloadSpec;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::mpsc;

use crate::attach::AttachChannels;
use crate::logs::LogError;
use crate::logs::pull::Pull;
use crate::metrics::collector::{QueryResult, Unavailable};
use crate::metrics::history::{Query, Subject};
use crate::metrics::rates::Reading;
use crate::network::ServerLink;

/// The handlers that the link calls. They keep working while the link is down.
#[derive(Clone)]
pub struct Handlers {
    pub allocs: Arc<dyn AllocHandler>,
    pub facts: Arc<dyn FactsHandler>,
    pub lease: Arc<dyn LeaseHandler>,
    pub services: Arc<dyn ServiceHandler>,
    pub routing: Arc<dyn RoutingHandler>,
    pub metrics: Arc<dyn MetricsHandler>,
    pub logs: Arc<dyn LogHandler>,
    pub otlp: Arc<dyn OtlpHandler>,
    pub attach: Arc<dyn AttachHandler>,
    pub prefetch: Arc<dyn PrefetchHandler>,
    pub volumes: Arc<dyn VolumeHandler>,
    pub disk: Arc<dyn DiskHandler>,
    pub host_security: Arc<dyn HostSecurityHandler>,
    pub backups: Arc<dyn BackupHandler>,
    pub builds: Arc<dyn BuildHandler>,
    pub connection_listeners: Vec<Arc<dyn ConnectionListener>>,
}

/// The offered desired set is older than the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("desired set generation {offered} is older than the current generation {held}")]
pub struct OlderGeneration {
    pub offered: u64,
    pub held: u64,
}

/// Receives desired sets and reports the status of allocations.
pub trait AllocHandler: Send + Sync {
    /// Returns the generation of the current desired set, which comes from the ledger after a restart. 0 if there is
    /// none yet.
    fn generation(&self) -> u64;
    /// Lists the volumes of the replicas that should run, as `project/environment/name`. `None` if they are unknown.
    fn volumes_in_use(&self) -> Option<Vec<String>> {
        None
    }
    /// Applies a new desired set. It is durable in the ledger before this returns.
    fn accept(&self, desired: DesiredSetFrame) -> BoxFuture<'_, Result<(), OlderGeneration>>;
    /// Returns the complete state, for the first report of a session.
    fn full_report(&self) -> Report;
    /// Waits for changes since the last call, or since `full_report`, and returns them as one batch. Cancel-safe: no
    /// change is lost.
    fn next_report(&self) -> BoxFuture<'_, Report>;
}

/// Provides the node's facts.
pub trait FactsHandler: Send + Sync {
    fn facts(&self) -> NodeFingerprint;
    /// Lists the volumes as `project/environment/name`, each with the time in Unix milliseconds at which its newest
    /// replica on this node was placed.
    fn volume_uses(&self) -> BoxFuture<'_, Vec<(String, u64)>>;
    /// Resolves when the facts differ from those last returned by [`FactsHandler::facts`]. Cancel-safe.
    fn facts_changed(&self) -> BoxFuture<'_, ()>;
}

/// Requests and receives the lease of exclusive allocations.
pub trait LeaseHandler: Send + Sync {
    /// Resolves as soon as there is an exclusive allocation, which needs a lease to run. Cancel-safe.
    fn wants_lease(&self) -> BoxFuture<'_, ()>;
    /// Called when a server grants the lease. Exclusive allocations may run until `until`, on the agent's monotonic
    /// clock.
    fn on_lease_granted(&self, until: Duration);
}

/// Receives service endpoints.
pub trait ServiceHandler: Send + Sync {
    /// Applies an update of service endpoints.
    fn update_services(&self, services: ServiceList);
}

/// Receives routing tables and reports on the node's proxy.
pub trait RoutingHandler: Send + Sync {
    /// Applies a change to the agent's copy of the table without blocking. The proxy receives it afterwards.
    fn update_table(&self, update: TableUpdate);
    /// Lists the services that require authentication in the agent's copy of the table.
    fn private_sites(&self) -> Vec<optimus_common::WorkloadKey> {
        Vec::new()
    }
    /// Waits until the proxy has applied a table or has served requests. Cancel-safe.
    fn next_proxy_report(&self) -> BoxFuture<'_, ProxyReport>;
    /// Called periodically during a session. With `may_be_cut_off`, the session does not show that the node can reach
    /// the cluster.
    fn on_server_contact(&self, _may_be_cut_off: bool) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Provides resource and application metrics.
pub trait MetricsHandler: Send + Sync {
    /// Returns the newest readings of the host and the running allocations. Empty if metrics are disabled.
    fn readings(&self) -> Vec<(Subject, Reading)>;
    /// Queries the metrics history of a subject.
    fn history(&self, query: Query) -> BoxFuture<'_, Result<QueryResult, Unavailable>>;
    /// Returns the latest scrape of a replica's own metrics.
    fn scrape(&self, alloc: AllocId) -> Option<Arc<Scrape>>;
}

/// Serves the logs of allocations.
pub trait LogHandler: Send + Sync {
    /// Streams an allocation's logs to `out` until their end or, when following, until `out` closes.
    fn logs(
        &self,
        request: LogRequest,
        out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>>;
    /// Returns the lines that a server's history lacks.
    fn pull(&self, pull: Pull) -> BoxFuture<'_, Result<LogBatch, LogError>>;
}

/// Exports logs and metrics over OTLP. No method blocks.
pub trait OtlpHandler: Send + Sync {
    fn update_otlp(&self, frame: OtlpSettingsFrame);
    /// Called with each desired set before it is applied.
    fn observe_allocs(&self, allocs: &[DesiredAlloc]);
    fn otlp_progress(&self) -> OtlpProgress;
}

/// Serves exec, port forwarding and file copy.
pub trait AttachHandler: Send + Sync {
    /// Serves an attach request for a running allocation.
    fn attach(
        &self,
        alloc: AllocId,
        request: AttachRequest,
        channels: AttachChannels,
    ) -> BoxFuture<'_, AttachExit>;
}

/// Downloads images and artifacts ahead of a start.
pub trait PrefetchHandler: Send + Sync {
    /// Prefetches a workload's image or artifact, so that its replicas start quickly. The error is a user-facing
    /// message.
    fn prefetch(&self, spec: WorkloadSpec) -> BoxFuture<'_, Result<(), String>>;
    /// Returns the declarations of a workload's image. It answers within seconds, even if a pull takes longer.
    fn inspect_image(&self, spec: WorkloadSpec) -> BoxFuture<'_, ImageInspection>;
}

/// Manages volumes.
pub trait VolumeHandler: Send + Sync {
    /// Deletes a volume and its contents. The error is a user-facing message.
    fn erase_volume(&self, volume: VolumeDeleteRequest) -> BoxFuture<'_, Result<(), String>>;
}

/// Measures the node's disk, and frees space on it.
pub trait DiskHandler: Send + Sync {
    /// Performs the task, and returns the usage afterwards.
    fn disk(&self, task: DiskTask) -> BoxFuture<'_, std::io::Result<DiskUsage>>;
}

/// Reports the host's open ports, security updates and SSH login.
pub trait HostSecurityHandler: Send + Sync {
    fn host_security(&self) -> BoxFuture<'_, HostSecurity>;
}

/// Runs backup operations and hosts repositories for other nodes.
pub trait BackupHandler: Send + Sync {
    /// Starts a backup operation, or resumes reporting on it. Sends events to `out` until it finishes or `out` closes.
    fn backup(&self, request: BackupRequest, out: mpsc::Sender<BackupEvent>) -> BoxFuture<'_, ()>;
    /// Serves a backup repository on this node to another node.
    fn serve_repository(
        &self,
        at: RepositoryServe,
        reader: FrameReader,
        writer: FrameWriter,
    ) -> BoxFuture<'_, ()>;
}

/// Runs builds.
pub trait BuildHandler: Send + Sync {
    /// Starts a build, or resumes reporting on it. Sends updates to `out` until it finishes or `out` closes.
    fn build(&self, request: BuildRequest, out: mpsc::Sender<BuildUpdate>) -> BoxFuture<'_, ()>;
    /// Like [`LogHandler::logs`], for a build. Following ends when the build does.
    fn build_log(
        &self,
        request: BuildLogRequest,
        out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>>;
}

/// Implemented by features that open their own streams to the server.
pub trait ConnectionListener: Send + Sync {
    /// Called when a connection to a server is established (`Some`) or lost (`None`).
    fn set_connection(&self, link: Option<ServerLink>);
}
