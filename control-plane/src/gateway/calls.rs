//! Sends requests to agents. Each request has its own stream, whose flow control provides backpressure. A request goes
//! directly to an agent that is connected here, and otherwise through the server that holds its session ([`relay`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use optimus_common::backup::BackupRequest;
use optimus_common::model::disk::DiskTask;
use optimus_common::model::log_purge::LogPurge;
use optimus_common::protocol::{
    Attach, BackupEventFrame, BackupRequestFrame, Blob, BuildLogRequest, BuildRequest,
    BuildRequestFrame, BuildUpdateFrame, DiskRequest, ImageRequest, LogChunk, LogRequest,
    LogSearch, Message, OtlpStatusRequest, Ping, PrefetchRequestFrame, PrefetchResponseFrame,
    SCRAPE_FRAME_MAX, ScrapeRequest, VolumeDeleteRequest, VolumeDeleteResponse,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::usage::HistoryRequest;
use optimus_common::{DeploymentId, NodeId};
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{FrameError, FrameReader, FrameWriter};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;

use super::{Gateway, Shared, host_security, relay};
use crate::agent_calls::{
    AgentCallError, AgentCalls, AttachCall, AttachStream, BackupCall, BuildCall, DiskCall,
    FetchCall, HistoryCall, HostSecurityCall, ImageCall, LogCall, OtlpCall, RequestCountersCall,
    ScrapeCall, UsagesCall,
};
use crate::breakers::Downstream;
use crate::telemetry::cluster_usage::ClusterUsageHistory;
use crate::telemetry::requests::RequestHistory;
use crate::telemetry::usage::NodeUsage;
use crate::telemetry::workload_usage::WorkloadUsageHistory;

/// Timeout for the first frame of an agent's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a liveness probe. An agent takes half as long to abandon a silent server and dial another.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response frame. Agents split theirs at 64 KiB of text.
const CHUNK_MAX: usize = 512 << 10;
/// Maximum size of a history response: every metric at the maximum number of points.
const HISTORY_MAX: usize = 1 << 20;
/// Maximum size of a backup or build update. The largest is a directory listing from a backup.
const UPDATE_MAX: usize = 4 << 20;
/// Chunks buffered for a slow reader before the agent has to wait.
const CHANNEL_CAPACITY: usize = 4;

/// Opens a new stream to a node's agent, on whichever server it is connected to.
pub(super) async fn open(
    shared: &Shared,
    node: NodeId,
) -> Result<(SendStream, RecvStream), AgentCallError> {
    match shared.sessions.get(node) {
        Some(session) => session
            .connection
            .open_bi()
            .await
            .map_err(|_| AgentCallError::NotConnected),
        None => relay::open(shared, &shared.endpoint, node).await,
    }
}

/// Whether an agent with this node's identity is connected to any server and responds now.
pub(super) async fn is_responsive(shared: &Shared, node: NodeId) -> bool {
    let exchange = async {
        let (send, receive) = open(shared, node).await.ok()?;
        let mut writer = FrameWriter::new(send);
        let mut reader = FrameReader::new(receive, CHUNK_MAX);
        // Every agent rejects a ping on this kind of stream, and the rejection proves that it is alive.
        writer.send(Ping { n: 0 }).await.ok()?;
        reader.next().await.ok()?
    };
    matches!(
        tokio::time::timeout(PROBE_TIMEOUT, exchange).await,
        Ok(Some(_))
    )
}

impl Gateway {
    /// Sends a request on a new stream and waits for the first frame of the response.
    async fn send_request(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        limit: usize,
    ) -> Result<(FrameReader, Result<Option<Message>, FrameError>), AgentCallError> {
        let agent = Downstream::Agent(node);
        let permit = self
            .shared
            .breakers
            .try_acquire_permit(&agent)
            .map_err(|pause| AgentCallError::CircuitOpen(pause.into()))?;
        let exchange = async {
            let (send, receive) = open(&self.shared, node).await?;
            let mut writer = FrameWriter::new(send);
            let mut reader = FrameReader::new(receive, limit);
            let sent = async {
                writer.send(request).await?;
                writer.finish()
            };
            sent.await.map_err(|_| AgentCallError::NotConnected)?;
            let first = reader.next().await;
            Ok((reader, first))
        };
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
        permit.record(response.is_ok());
        response.map_err(|_| AgentCallError::TimedOut)?
    }

    /// Streams an agent's updates about a task that continues even if the receiver is dropped.
    async fn stream_updates<W: Send + 'static>(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        decode: fn(Message) -> Option<W>,
    ) -> Result<mpsc::Receiver<W>, AgentCallError> {
        let (mut reader, mut next) = self.send_request(node, request, UPDATE_MAX).await?;
        let (sender, receiver) = mpsc::channel::<W>(CHANNEL_CAPACITY);
        if let Ok(Some(Message::PeerRejection(refused))) = next {
            return Err(AgentCallError::Refused(refused.message));
        }
        let stop = self.shared.stop.clone();
        self.shared.tasks.spawn(async move {
            // If the stream ends without a result, the task continues and the caller repeats the request.
            while let Ok(Some(message)) = next {
                let Some(update) = decode(message) else {
                    return reader.stop();
                };
                if sender.send(update).await.is_err() {
                    return reader.stop();
                }
                next = tokio::select! {
                    next = reader.next() => next,
                    () = sender.closed() => return reader.stop(),
                    () = stop.cancelled() => return,
                };
            }
        });
        Ok(receiver)
    }

    /// Streams a log, without its purged lines, until it ends or the receiver is dropped.
    async fn stream_log(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        purges: Vec<LogPurge>,
    ) -> Result<mpsc::Receiver<LogChunk>, AgentCallError> {
        let visible = move |mut chunk: LogChunk| {
            let lines = &mut chunk.lines;
            lines.retain(|line| !purges.iter().any(|purge| purge.contains(line.at)));
            chunk
        };
        // An agent responds immediately with lines, an empty chunk or a refusal.
        let (mut reader, first) = self.send_request(node, request, CHUNK_MAX).await?;
        let first = match first {
            Ok(Some(Message::LogChunk(chunk))) => Some(visible(chunk)),
            Ok(None) => None,
            Ok(Some(Message::PeerRejection(refused))) => {
                return Err(AgentCallError::Refused(refused.message));
            }
            Ok(Some(_)) => {
                return Err(AgentCallError::Refused(
                    "unexpected message from the agent; expected a log chunk".into(),
                ));
            }
            Err(FrameError::Read(_)) => return Err(AgentCallError::NotConnected),
            Err(error) => return Err(AgentCallError::Refused(ErrorChain(&error).to_string())),
        };
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let Some(first) = first else {
            return Ok(receiver);
        };
        let stop = self.shared.stop.clone();
        self.shared.tasks.spawn(async move {
            if !first.lines.is_empty() && sender.send(first).await.is_err() {
                return reader.stop();
            }
            loop {
                let next = tokio::select! {
                    next = reader.next() => next,
                    // Dropping a half-read frame is fine, because the receiver is gone.
                    () = sender.closed() => return reader.stop(),
                    () = stop.cancelled() => return,
                };
                match next {
                    Ok(Some(Message::LogChunk(chunk))) => {
                        let chunk = visible(chunk);
                        if !chunk.lines.is_empty() && sender.send(chunk).await.is_err() {
                            return reader.stop();
                        }
                    }
                    Ok(None) => return,
                    Ok(Some(Message::PeerRejection(refused))) => {
                        tracing::warn!(%node, reason = refused.message, "the agent aborted a log stream");
                        return;
                    }
                    Ok(Some(_)) => return reader.stop(),
                    Err(error) => {
                        tracing::info!(%node, error = %ErrorChain(&error), "log stream ended early");
                        return;
                    }
                }
            }
        });
        Ok(receiver)
    }
}

impl AgentCalls for Gateway {
    fn local_usages(&self, watch: bool) -> Vec<(NodeId, NodeUsage)> {
        if watch {
            self.shared
                .usages
                .watch(self.shared.store.env.clock.monotonic());
        }
        self.shared.usages.all()
    }

    fn usages(&self, watch: bool) -> UsagesCall<'_> {
        Box::pin(async move {
            let local = self.local_usages(watch);
            let remote = relay::usages(&self.shared, &self.endpoint, watch).await;
            // An agent that has just moved is known to two servers. Use the newer sample.
            let mut all: BTreeMap<NodeId, NodeUsage> = local.into_iter().collect();
            for (node, usage) in remote {
                if all
                    .get(&node)
                    .is_none_or(|existing| existing.received_at < usage.received_at)
                {
                    all.insert(node, usage);
                }
            }
            all.into_iter().collect()
        })
    }

    fn cluster_usage(&self) -> ClusterUsageHistory {
        self.shared.recent_usage.cluster()
    }

    fn workload_usage(&self) -> Arc<WorkloadUsageHistory> {
        self.shared.recent_usage.workloads()
    }

    fn suspected_deployments(&self) -> BTreeSet<DeploymentId> {
        self.shared.proxies.error_watch.lock().suspects()
    }

    fn request_history(&self) -> Arc<RequestHistory> {
        self.shared
            .requests
            .updated_history(self.shared.store.env.clock.now())
    }

    fn request_counters(&self) -> RequestCountersCall<'_> {
        Box::pin(async move {
            let mut all = relay::request_counters(&self.shared, &self.endpoint).await;
            all.push(self.shared.requests.counters());
            all.sort_by_key(|counters| counters.server);
            all
        })
    }

    fn history(&self, node: NodeId, request: HistoryRequest) -> HistoryCall<'_> {
        Box::pin(async move {
            let (_, first) = self.send_request(node, request, HISTORY_MAX).await?;
            match first {
                Ok(Some(Message::HistoryResponse(response))) => Ok(response),
                Ok(Some(Message::PeerRejection(refused))) => {
                    Err(AgentCallError::Refused(refused.message))
                }
                Ok(_) => Err(AgentCallError::Refused(
                    "unexpected message from the agent; expected metrics history".into(),
                )),
                Err(FrameError::Read(_)) => Err(AgentCallError::NotConnected),
                Err(error) => Err(AgentCallError::Refused(ErrorChain(&error).to_string())),
            }
        })
    }

    fn scrapes(&self, node: NodeId, request: ScrapeRequest) -> ScrapeCall<'_> {
        let open_stream = async move {
            let response = self
                .send_request(node, request, SCRAPE_FRAME_MAX)
                .await
                .ok();
            stream::unfold(
                response.map(|(reader, first)| (reader, Some(first))),
                |response| async move {
                    let (mut reader, first) = response?;
                    let next = match first {
                        Some(first) => first,
                        None => reader.next().await,
                    };
                    let Ok(Some(Message::Scrape(scrape))) = next else {
                        return None;
                    };
                    Some((scrape, Some((reader, None))))
                },
            )
        };
        stream::once(open_stream).flatten().boxed()
    }

    fn otlp_progress(&self, node: NodeId) -> OtlpCall<'_> {
        Box::pin(async move {
            match self
                .send_request(node, OtlpStatusRequest {}, CHUNK_MAX)
                .await?
                .1
            {
                Ok(Some(Message::OtlpStatusResponse(response))) => response
                    .progress
                    .decode()
                    .map_err(|error| AgentCallError::Refused(error.to_string())),
                Ok(Some(Message::PeerRejection(refused))) => {
                    Err(AgentCallError::Refused(refused.message))
                }
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn attach(&self, node: NodeId, request: Attach) -> AttachCall<'_> {
        Box::pin(async move {
            let opened = async {
                let (send, receive) = open(&self.shared, node).await?;
                let mut to_agent = FrameWriter::new(send);
                let from_agent = FrameReader::new(receive, CHUNK_MAX);
                to_agent
                    .send(request)
                    .await
                    .map_err(|_| AgentCallError::NotConnected)?;
                Ok(AttachStream {
                    to_agent,
                    from_agent,
                })
            };
            tokio::time::timeout(RESPONSE_TIMEOUT, opened)
                .await
                .map_err(|_| AgentCallError::TimedOut)?
        })
    }

    fn prefetch(&self, node: NodeId, spec: Arc<WorkloadSpec>) -> FetchCall<'_> {
        Box::pin(async move {
            let (send, receive) = open(&self.shared, node).await?;
            let mut to_agent = FrameWriter::new(send);
            let mut from_agent = FrameReader::new(receive, CHUNK_MAX);
            let sent = async {
                to_agent
                    .send(PrefetchRequestFrame {
                        spec: Blob::encode(&*spec),
                    })
                    .await?;
                to_agent.finish()
            };
            sent.await.map_err(|_| AgentCallError::NotConnected)?;
            match from_agent.next().await {
                Ok(Some(Message::PrefetchResponseFrame(PrefetchResponseFrame { error: None }))) => {
                    Ok(())
                }
                Ok(Some(Message::PrefetchResponseFrame(PrefetchResponseFrame {
                    error: Some(why),
                }))) => Err(AgentCallError::Refused(why)),
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn inspect_image(&self, node: NodeId, spec: &WorkloadSpec) -> ImageCall<'_> {
        let spec = Blob::encode(spec);
        Box::pin(async move {
            let (send, receive) = open(&self.shared, node).await?;
            let mut to_agent = FrameWriter::new(send);
            let sent = to_agent
                .send(ImageRequest { spec })
                .await
                .and_then(|()| to_agent.finish());
            sent.map_err(|_| AgentCallError::NotConnected)?;
            match FrameReader::new(receive, CHUNK_MAX).next().await {
                Ok(Some(Message::ImageResponse(response))) => {
                    let inspection = response.inspection.decode();
                    inspection.map_err(|error| AgentCallError::Refused(error.to_string()))
                }
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn erase_volume(&self, node: NodeId, volume: VolumeDeleteRequest) -> FetchCall<'_> {
        Box::pin(async move {
            let (send, receive) = open(&self.shared, node).await?;
            let mut to_agent = FrameWriter::new(send);
            let mut from_agent = FrameReader::new(receive, CHUNK_MAX);
            let sent = async {
                to_agent.send(volume).await?;
                to_agent.finish()
            };
            sent.await.map_err(|_| AgentCallError::NotConnected)?;
            match from_agent.next().await {
                Ok(Some(Message::VolumeDeleteResponse(VolumeDeleteResponse { error: None }))) => {
                    Ok(())
                }
                Ok(Some(Message::VolumeDeleteResponse(VolumeDeleteResponse {
                    error: Some(why),
                }))) => Err(AgentCallError::Refused(why)),
                Ok(Some(Message::PeerRejection(refused))) => {
                    Err(AgentCallError::Refused(refused.message))
                }
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn disk(&self, node: NodeId, task: DiskTask) -> DiskCall<'_> {
        Box::pin(async move {
            let (send, receive) = open(&self.shared, node).await?;
            let mut to_agent = FrameWriter::new(send);
            let task = Blob::encode(&task);
            let sent = to_agent.send(DiskRequest { task }).await;
            sent.and_then(|()| to_agent.finish())
                .map_err(|_| AgentCallError::NotConnected)?;
            match FrameReader::new(receive, CHUNK_MAX).next().await {
                Ok(Some(Message::DiskResponse(response))) => {
                    let usage = response.usage.decode();
                    usage.map_err(|error| AgentCallError::Refused(error.to_string()))
                }
                Ok(Some(Message::PeerRejection(refused))) => {
                    Err(AgentCallError::Refused(refused.message))
                }
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn host_security(&self, node: NodeId) -> HostSecurityCall<'_> {
        Box::pin(host_security::ask(&self.shared, node))
    }

    fn backup(&self, node: NodeId, request: BackupRequest) -> BackupCall<'_> {
        Box::pin(self.stream_updates(
            node,
            BackupRequestFrame {
                request: Blob::encode(&request),
            },
            |message| match message {
                Message::BackupEventFrame(BackupEventFrame { event: line }) => line.decode().ok(),
                _ => None,
            },
        ))
    }

    fn build(&self, node: NodeId, request: BuildRequest) -> BuildCall<'_> {
        Box::pin(self.stream_updates(
            node,
            BuildRequestFrame {
                request: Blob::encode(&request),
            },
            |message| match message {
                Message::BuildUpdateFrame(BuildUpdateFrame { update }) => update.decode().ok(),
                _ => None,
            },
        ))
    }

    fn build_log(&self, node: NodeId, request: BuildLogRequest) -> LogCall<'_> {
        Box::pin(self.stream_log(node, request, vec![]))
    }

    fn logs(&self, node: NodeId, request: LogRequest) -> LogCall<'_> {
        let purges = super::log_history::purges_of(&self.shared.store.state(), request.alloc);
        let request: Message = match request.grep.clone() {
            Some(grep) => LogSearch { request, grep }.into(),
            None => request.into(),
        };
        Box::pin(self.stream_log(node, request, purges))
    }
}
