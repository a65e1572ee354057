//! The interface through which the API sends requests to agents. The gateway implements it, using its own connection to
//! the agent or relaying through the server that has one.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use optimus_common::attach::{AttachExit, AttachRequest, channel};
use optimus_common::backup::{BackupEvent, BackupRequest};
use optimus_common::model::disk::{DiskTask, DiskUsage};
use optimus_common::model::host_security::HostSecurity;
use optimus_common::model::otlp::OtlpProgress;
use optimus_common::protocol::{
    Attach, Blob, BuildLogRequest, BuildRequest, BuildUpdate, ImageInspection, LogChunk,
    LogRequest, Message, Scrape, ScrapeRequest, StreamChunk, VolumeDeleteRequest,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::usage::{HistoryRequest, HistoryResponse};
use optimus_common::{DeploymentId, NodeId, Span};
use optimus_core::state::Alloc;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::mpsc;

use crate::telemetry::cluster_usage::ClusterUsageHistory;
use crate::telemetry::requests::{RequestCounters, RequestHistory};
use crate::telemetry::usage::NodeUsage;
use crate::telemetry::workload_usage::WorkloadUsageHistory;

/// Error from a request to an agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentCallError {
    #[error("the node is not connected to any reachable server")]
    NotConnected,
    #[error("the request to the node timed out")]
    TimedOut,
    /// The agent's circuit breaker is open for this much longer.
    #[error("the node failed to respond several times; the circuit breaker allows a retry in {0}")]
    CircuitOpen(Span),
    #[error("the node rejected the request: {0}")]
    Refused(String),
}

/// A response that arrives as a bounded stream of log chunks. The channel closes when the response is complete.
pub type LogCall<'a> =
    Pin<Box<dyn Future<Output = Result<mpsc::Receiver<LogChunk>, AgentCallError>> + Send + 'a>>;

pub type UsagesCall<'a> = Pin<Box<dyn Future<Output = Vec<(NodeId, NodeUsage)>> + Send + 'a>>;

pub type RequestCountersCall<'a> = Pin<Box<dyn Future<Output = Vec<RequestCounters>> + Send + 'a>>;

pub type HistoryCall<'a> =
    Pin<Box<dyn Future<Output = Result<HistoryResponse, AgentCallError>> + Send + 'a>>;

/// The latest scrapes of a node's replicas. The stream ends early if the request fails.
pub type ScrapeCall<'a> = BoxStream<'a, Scrape>;

pub type OtlpCall<'a> =
    Pin<Box<dyn Future<Output = Result<OtlpProgress, AgentCallError>> + Send + 'a>>;

/// An attach stream to a replica. Dropping it ends the remote operation.
pub struct AttachStream {
    pub to_agent: FrameWriter,
    pub from_agent: FrameReader,
}

/// Maximum size of the output of [`call_replica`].
const REPLY_MAX: usize = 1 << 20;

/// Sends a replica's agent a request with all of its input, and returns the result with the output of both channels. The
/// caller sets the deadline.
pub async fn call_replica(
    agents: &dyn AgentCalls,
    alloc: &Alloc,
    request: &AttachRequest,
    input: &[u8],
) -> Result<(AttachExit, Vec<u8>), AgentCallError> {
    let attach = Attach {
        alloc: alloc.id,
        request: Blob::encode(request),
    };
    call_node(agents, alloc.node, attach, input).await
}

/// Like [`call_replica`], for a request that may need no replica.
pub async fn call_node(
    agents: &dyn AgentCalls,
    node: NodeId,
    attach: Attach,
    input: &[u8],
) -> Result<(AttachExit, Vec<u8>), AgentCallError> {
    let mut stream = agents.attach(node, attach).await?;
    if !input.is_empty() {
        for bytes in [input.to_vec(), vec![]] {
            // If this fails, the response has the cause.
            let _ = stream
                .to_agent
                .send(StreamChunk {
                    channel: channel::INPUT,
                    bytes,
                })
                .await;
        }
    }
    let mut output = Vec::new();
    while let Ok(Some(Message::StreamChunk(StreamChunk { channel, bytes }))) =
        stream.from_agent.next().await
    {
        match channel {
            channel::END => match serde_json::from_slice(&bytes) {
                Ok(exit) => return Ok((exit, output)),
                Err(_) => break,
            },
            _ if output.len() + bytes.len() > REPLY_MAX => break,
            _ => output.extend(bytes),
        }
    }
    Err(AgentCallError::NotConnected)
}

pub type AttachCall<'a> =
    Pin<Box<dyn Future<Output = Result<AttachStream, AgentCallError>> + Send + 'a>>;

/// Progress events of a backup operation. The last event is the result.
pub type BackupCall<'a> =
    Pin<Box<dyn Future<Output = Result<mpsc::Receiver<BackupEvent>, AgentCallError>> + Send + 'a>>;

pub type FetchCall<'a> = Pin<Box<dyn Future<Output = Result<(), AgentCallError>> + Send + 'a>>;

pub type DiskCall<'a> =
    Pin<Box<dyn Future<Output = Result<DiskUsage, AgentCallError>> + Send + 'a>>;

pub type HostSecurityCall<'a> =
    Pin<Box<dyn Future<Output = Result<HostSecurity, AgentCallError>> + Send + 'a>>;

pub type ImageCall<'a> =
    Pin<Box<dyn Future<Output = Result<ImageInspection, AgentCallError>> + Send + 'a>>;

/// Progress updates of a build. The last update is the result.
pub type BuildCall<'a> =
    Pin<Box<dyn Future<Output = Result<mpsc::Receiver<BuildUpdate>, AgentCallError>> + Send + 'a>>;

/// Sends requests to agents. No method has a default, so a forgotten one does not compile.
pub trait AgentCalls: Send + Sync + 'static {
    /// Returns the latest metrics of every node connected to this server. With `watch`, agents report more often for a
    /// few seconds.
    fn local_usages(&self, watch: bool) -> Vec<(NodeId, NodeUsage)>;
    /// Like [`Self::local_usages`], but includes the nodes of every other server that responds.
    fn usages(&self, watch: bool) -> UsagesCall<'_>;
    /// Returns the cluster's total resource usage over the last hour, or since this server started.
    fn cluster_usage(&self) -> ClusterUsageHistory;
    /// Returns each workload's resource usage over the last half hour, or since this server started.
    fn workload_usage(&self) -> Arc<WorkloadUsageHistory>;
    /// Returns the requests that the ingress served in the last hour, or since this server started.
    fn request_history(&self) -> Arc<RequestHistory>;
    /// Returns the deployments whose first requests have failed at this server's proxies.
    fn suspected_deployments(&self) -> BTreeSet<DeploymentId>;
    /// Returns the ingress request counters of this server and of every other server that responds.
    fn request_counters(&self) -> RequestCountersCall<'_>;
    /// Returns the usage history of a node or one of its allocations.
    fn history(&self, node: NodeId, request: HistoryRequest) -> HistoryCall<'_>;
    /// Streams the application metrics that a node has scraped. Nothing is read ahead, and the caller sets the deadline.
    fn scrapes(&self, node: NodeId, request: ScrapeRequest) -> ScrapeCall<'_>;
    /// Returns the progress of a node's OTLP export.
    fn otlp_progress(&self, node: NodeId) -> OtlpCall<'_>;
    /// Attaches to a replica; see [`optimus_common::attach`].
    fn attach(&self, node: NodeId, request: Attach) -> AttachCall<'_>;
    /// Starts a backup operation on an agent, or follows one in progress. Dropping the receiver does not cancel the
    /// operation.
    fn backup(&self, node: NodeId, request: BackupRequest) -> BackupCall<'_>;
    /// Makes an agent download a workload's image or artifact, and returns when it is done. The agent enforces the
    /// timeout.
    fn prefetch(&self, node: NodeId, spec: Arc<WorkloadSpec>) -> FetchCall<'_>;
    /// Returns the declarations of a workload's image. The agent answers within seconds.
    fn inspect_image(&self, node: NodeId, spec: &WorkloadSpec) -> ImageCall<'_>;
    /// Makes an agent delete a volume and its contents, and returns when it is gone.
    fn erase_volume(&self, node: NodeId, volume: VolumeDeleteRequest) -> FetchCall<'_>;
    /// Makes an agent measure its disk, or free space on it first. The caller sets the deadline.
    fn disk(&self, node: NodeId, task: DiskTask) -> DiskCall<'_>;
    /// Returns what a node's host exposes, with the workload of each port.
    fn host_security(&self, node: NodeId) -> HostSecurityCall<'_>;
    /// Starts a build on an agent, or follows one in progress. Dropping the receiver does not cancel the build.
    fn build(&self, node: NodeId, request: BuildRequest) -> BuildCall<'_>;
    /// Streams a build's logs, in the same form as a replica's logs.
    fn build_log(&self, node: NodeId, request: BuildLogRequest) -> LogCall<'_>;
    /// Streams an allocation's logs, oldest line first. Dropping the receiver ends the request.
    fn logs(&self, node: NodeId, request: LogRequest) -> LogCall<'_>;
}

/// An [`AgentCalls`] to which no agent is connected, for tests.
pub struct NoAgents;

impl AgentCalls for NoAgents {
    fn local_usages(&self, _watch: bool) -> Vec<(NodeId, NodeUsage)> {
        vec![]
    }
    fn cluster_usage(&self) -> ClusterUsageHistory {
        ClusterUsageHistory::default()
    }
    fn workload_usage(&self) -> Arc<WorkloadUsageHistory> {
        Arc::default()
    }
    fn suspected_deployments(&self) -> BTreeSet<DeploymentId> {
        BTreeSet::new()
    }
    fn request_history(&self) -> Arc<RequestHistory> {
        Arc::default()
    }
    fn request_counters(&self) -> RequestCountersCall<'_> {
        Box::pin(async { vec![] })
    }
    fn history(&self, _node: NodeId, _request: HistoryRequest) -> HistoryCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn scrapes(&self, _node: NodeId, _request: ScrapeRequest) -> ScrapeCall<'_> {
        Box::pin(stream::empty())
    }
    fn otlp_progress(&self, _node: NodeId) -> OtlpCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn attach(&self, _node: NodeId, _request: Attach) -> AttachCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn backup(&self, _node: NodeId, _request: BackupRequest) -> BackupCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn prefetch(&self, _node: NodeId, _spec: Arc<WorkloadSpec>) -> FetchCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn inspect_image(&self, _node: NodeId, _spec: &WorkloadSpec) -> ImageCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn erase_volume(&self, _node: NodeId, _volume: VolumeDeleteRequest) -> FetchCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn disk(&self, _node: NodeId, _task: DiskTask) -> DiskCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn host_security(&self, _node: NodeId) -> HostSecurityCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn build(&self, _node: NodeId, _request: BuildRequest) -> BuildCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn build_log(&self, _node: NodeId, _request: BuildLogRequest) -> LogCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn usages(&self, _watch: bool) -> UsagesCall<'_> {
        Box::pin(async { vec![] })
    }
    fn logs(&self, _node: NodeId, _request: LogRequest) -> LogCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
}
