//! The interface through which the API sends requests to agents. The gateway implements it, using its own connection to
//! the agent or relaying through the server that has one.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use optimus_common::backup::{BackupEvent, BackupRequest};
use optimus_common::build;
use optimus_common::protocol::{Attach, BuildLogRequest, LogChunk, LogRequest, VolumeDeleteRequest};
use optimus_common::spec::WorkloadSpec;
use optimus_common::usage::{HistoryRequest, HistoryResponse};
use optimus_common::{NodeId, Span};
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::mpsc;

pub use crate::gateway::cluster_usage::ClusterUsageHistory;
pub use crate::gateway::usage::{NodeUsage, UsageSample};
pub use crate::gateway::workload_usage::WorkloadUsageHistory;

/// Error from a request to an agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentCallError {
    #[error("the node is not connected to any server that can be reached")]
    NotConnected,
    #[error("the node did not answer in time")]
    TimedOut,
    /// The agent's circuit breaker is open for this much longer.
    #[error("the node has not answered several times, and is asked again in {0}")]
    CircuitOpen(Span),
    #[error("the node refused: {0}")]
    Refused(String),
}

/// A response that arrives as a bounded stream of log chunks. The channel closes when the response is complete.
pub type LogCall<'a> = Pin<Box<dyn Future<Output = Result<mpsc::Receiver<LogChunk>, AgentCallError>> + Send + 'a>>;

pub type UsagesCall<'a> = Pin<Box<dyn Future<Output = Vec<(NodeId, NodeUsage)>> + Send + 'a>>;

pub type HistoryCall<'a> = Pin<Box<dyn Future<Output = Result<HistoryResponse, AgentCallError>> + Send + 'a>>;

/// An attach stream to a replica. Dropping it ends the remote operation.
pub struct AttachStream {
    pub to_agent: FrameWriter,
    pub from_agent: FrameReader,
}

pub type AttachCall<'a> = Pin<Box<dyn Future<Output = Result<AttachStream, AgentCallError>> + Send + 'a>>;

/// Progress events of a backup operation. The last event is the result.
pub type BackupCall<'a> = Pin<Box<dyn Future<Output = Result<mpsc::Receiver<BackupEvent>, AgentCallError>> + Send + 'a>>;

pub type FetchCall<'a> = Pin<Box<dyn Future<Output = Result<(), AgentCallError>> + Send + 'a>>;

/// Progress updates of a build. The last update is the result.
pub type BuildCall<'a> = Pin<Box<dyn Future<Output = Result<mpsc::Receiver<build::BuildUpdate>, AgentCallError>> + Send + 'a>>;

/// Sends requests to agents.
pub trait AgentCalls: Send + Sync + 'static {
    /// Returns the latest metrics of every node connected to this server. With `watch`, agents report more often for a
    /// few seconds.
    fn local_usages(&self, _watch: bool) -> Vec<(NodeId, NodeUsage)> {
        vec![]
    }
    /// Like [`Self::local_usages`], but includes the nodes of every other server that responds.
    fn usages(&self, watch: bool) -> UsagesCall<'_> {
        let here = self.local_usages(watch);
        Box::pin(async move { here })
    }
    /// Returns the cluster's total resource usage over the last hour, or since this server started.
    fn cluster_usage(&self) -> ClusterUsageHistory {
        ClusterUsageHistory::default()
    }
    /// Returns each workload's resource usage over the last half hour, or since this server started.
    fn workload_usage(&self) -> Arc<WorkloadUsageHistory> {
        Arc::default()
    }
    /// Returns the usage history of a node or one of its allocations.
    fn history(&self, _node: NodeId, _request: HistoryRequest) -> HistoryCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Attaches to a replica; see [`optimus_common::attach`].
    fn attach(&self, _node: NodeId, _request: Attach) -> AttachCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Starts a backup operation on an agent, or follows one in progress. Dropping the receiver does not cancel the
    /// operation.
    fn backup(&self, _node: NodeId, _request: BackupRequest) -> BackupCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Makes an agent download a workload's image or artifact, and returns when it is done. The agent enforces the
    /// timeout.
    fn prefetch(&self, _node: NodeId, _spec: Arc<WorkloadSpec>) -> FetchCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Makes an agent delete a volume and its contents, and returns when it is gone.
    fn erase_volume(&self, _node: NodeId, _volume: VolumeDeleteRequest) -> FetchCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Starts a build on an agent, or follows one in progress. Dropping the receiver does not cancel the build.
    fn build(&self, _node: NodeId, _request: build::BuildRequest) -> BuildCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Streams a build's logs, in the same form as a replica's logs.
    fn build_log(&self, _node: NodeId, _request: BuildLogRequest) -> LogCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    /// Streams an allocation's logs, oldest line first. Dropping the receiver ends the request.
    fn logs(&self, node: NodeId, request: LogRequest) -> LogCall<'_>;
}
