//! Sends requests to agents. Each request has its own stream, whose flow control provides backpressure. A request goes
//! directly to an agent that is connected here, and otherwise through the server that holds its session ([`relay`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::NodeId;
use optimus_common::backup::Order;
use optimus_common::build::Ask;
use optimus_common::protocol::{
    Attach, BackupOrder, BackupWord, Blob, BuildLogRequest, BuildOrder, BuildWord, Fetch, Fetched, LogChunk, LogRequest, LogSearch,
    Message, Ping, VolumeErase, VolumeErased,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::usage::HistoryRequest;
use optimus_host::telemetry::Chain;
use optimus_host::transport::{FrameError, FrameReader, FrameWriter};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;

use super::{Gateway, Shared, relay};
use crate::agent_calls::{
    AgentCallError, AgentCalls, AttachCall, BackupCall, BuildCall, FetchCall, HistoryCall, Inside, Lines, LogAnswer, NodeUsage, Totals,
    UsagesCall,
};
use crate::breakers::Downstream;

/// Timeout for the first frame of an agent's response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a liveness probe. An agent takes half as long to abandon a silent server and dial another.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// Maximum size of a response frame. Agents split theirs at 64 KiB of text.
const CHUNK_MAX: usize = 512 << 10;
/// Maximum size of a history response: every metric at the maximum number of points.
const HISTORY_MAX: usize = 1 << 20;
/// Maximum size of a backup or build update. The largest is a directory listing from a backup.
const WORD_MAX: usize = 4 << 20;
/// Chunks buffered for a slow reader before the agent has to wait.
const CHUNKS_WAITING: usize = 4;

/// Opens a new stream to a node's agent, on whichever server it is connected to.
pub(super) async fn open(shared: &Shared, node: NodeId) -> Result<(SendStream, RecvStream), AgentCallError> {
    match shared.sessions.get(node) {
        Some(session) => session.connection.open_bi().await.map_err(|_| AgentCallError::NotConnected),
        None => relay::open(shared, &shared.endpoint, node).await,
    }
}

/// Whether an agent with this node's identity is connected to any server and responds now.
pub(super) async fn answers(shared: &Shared, node: NodeId) -> bool {
    let asked = async {
        let (send, receive) = open(shared, node).await.ok()?;
        let (mut writer, mut reader) = (FrameWriter::new(send), FrameReader::new(receive, CHUNK_MAX));
        // Every agent rejects a ping on this kind of stream, and the rejection proves that it is alive.
        writer.send(Ping { n: 0 }).await.ok()?;
        reader.next().await.ok()?
    };
    matches!(tokio::time::timeout(ALIVE_WITHIN, asked).await, Ok(Some(_)))
}

impl Gateway {
    /// Sends a request on a new stream and waits for the first frame of the response.
    async fn ask(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        limit: usize,
    ) -> Result<(FrameReader, Result<Option<Message>, FrameError>), AgentCallError> {
        let agent = Downstream::Agent(node);
        let asking = self.shared.breakers.begin(&agent).map_err(|pause| AgentCallError::Silent(pause.into()))?;
        let asked = async {
            let (send, receive) = open(&self.shared, node).await?;
            let (mut writer, mut reader) = (FrameWriter::new(send), FrameReader::new(receive, limit));
            let sent = async {
                writer.send(request).await?;
                writer.finish()
            };
            sent.await.map_err(|_| AgentCallError::NotConnected)?;
            let first = reader.next().await;
            Ok((reader, first))
        };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, asked).await;
        asking.tell(answer.is_ok());
        answer.map_err(|_| AgentCallError::TimedOut)?
    }

    /// Streams an agent's updates about a task that continues even if the receiver is dropped.
    async fn words<W: Send + 'static>(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        read: fn(Message) -> Option<W>,
    ) -> Result<mpsc::Receiver<W>, AgentCallError> {
        let (mut reader, mut next) = self.ask(node, request, WORD_MAX).await?;
        let (give, take) = mpsc::channel::<W>(CHUNKS_WAITING);
        if let Ok(Some(Message::Refused(refused))) = next {
            return Err(AgentCallError::Refused(refused.message));
        }
        let stop = self.shared.stop.clone();
        self.shared.tasks.spawn(async move {
            // If the stream ends without a result, the task continues and the caller repeats the request.
            while let Ok(Some(message)) = next {
                let Some(word) = read(message) else { return reader.stop() };
                if give.send(word).await.is_err() {
                    return reader.stop();
                }
                next = tokio::select! {
                    next = reader.next() => next,
                    () = give.closed() => return reader.stop(),
                    () = stop.cancelled() => return,
                };
            }
        });
        Ok(take)
    }

    /// Streams a log until it ends or the receiver is dropped.
    async fn lines(&self, node: NodeId, request: impl Into<Message>) -> Result<mpsc::Receiver<LogChunk>, AgentCallError> {
        // An agent responds immediately with lines, an empty chunk or a refusal.
        let (mut reader, first) = self.ask(node, request, CHUNK_MAX).await?;
        let first = match first {
            Ok(Some(Message::LogChunk(chunk))) => Some(chunk),
            Ok(None) => None,
            Ok(Some(Message::Refused(refused))) => return Err(AgentCallError::Refused(refused.message)),
            Ok(Some(_)) => return Err(AgentCallError::Refused("the agent sent another message than a log chunk".into())),
            Err(FrameError::Read(_)) => return Err(AgentCallError::NotConnected),
            Err(error) => return Err(AgentCallError::Refused(Chain(&error).to_string())),
        };
        let (give, take) = mpsc::channel(CHUNKS_WAITING);
        let Some(first) = first else { return Ok(take) };
        let stop = self.shared.stop.clone();
        self.shared.tasks.spawn(async move {
            if !first.lines.is_empty() && give.send(first).await.is_err() {
                return reader.stop();
            }
            loop {
                let next = tokio::select! {
                    next = reader.next() => next,
                    // Dropping a half-read frame is fine, because the receiver is gone.
                    () = give.closed() => return reader.stop(),
                    () = stop.cancelled() => return,
                };
                match next {
                    Ok(Some(Message::LogChunk(chunk))) if chunk.lines.is_empty() => {}
                    Ok(Some(Message::LogChunk(chunk))) => {
                        if give.send(chunk).await.is_err() {
                            return reader.stop();
                        }
                    }
                    Ok(None) => return,
                    Ok(Some(Message::Refused(refused))) => {
                        tracing::warn!(%node, reason = refused.message, "the agent broke off a log");
                        return;
                    }
                    Ok(Some(_)) => return reader.stop(),
                    Err(error) => {
                        tracing::info!(%node, error = %Chain(&error), "a log ended early");
                        return;
                    }
                }
            }
        });
        Ok(take)
    }
}

impl AgentCalls for Gateway {
    fn usages_here(&self, watch: bool) -> Vec<(NodeId, NodeUsage)> {
        if watch {
            self.shared.usages.watch(self.shared.store.env.clock.monotonic());
        }
        self.shared.usages.all()
    }

    fn usages(&self, watch: bool) -> UsagesCall<'_> {
        Box::pin(async move {
            let here = self.usages_here(watch);
            let elsewhere = relay::usages(&self.shared, &self.endpoint, watch).await;
            // An agent that has just moved is known to two servers. Use the newer sample.
            let mut all: BTreeMap<NodeId, NodeUsage> = here.into_iter().collect();
            for (node, usage) in elsewhere {
                if all.get(&node).is_none_or(|known| known.came < usage.came) {
                    all.insert(node, usage);
                }
            }
            all.into_iter().collect()
        })
    }

    fn totals(&self) -> Totals {
        self.shared.totals.all()
    }

    fn lines(&self) -> Arc<Lines> {
        self.shared.lines.all()
    }

    fn history(&self, node: NodeId, request: HistoryRequest) -> HistoryCall<'_> {
        Box::pin(async move {
            let (_, first) = self.ask(node, request, HISTORY_MAX).await?;
            match first {
                Ok(Some(Message::HistoryAnswer(answer))) => Ok(answer),
                Ok(Some(Message::Refused(refused))) => Err(AgentCallError::Refused(refused.message)),
                Ok(_) => Err(AgentCallError::Refused("the agent sent something else than a history".into())),
                Err(FrameError::Read(_)) => Err(AgentCallError::NotConnected),
                Err(error) => Err(AgentCallError::Refused(Chain(&error).to_string())),
            }
        })
    }

    fn attach(&self, node: NodeId, request: Attach) -> AttachCall<'_> {
        Box::pin(async move {
            let opened = async {
                let (send, receive) = open(&self.shared, node).await?;
                let (mut to_agent, from_agent) = (FrameWriter::new(send), FrameReader::new(receive, CHUNK_MAX));
                to_agent.send(request).await.map_err(|_| AgentCallError::NotConnected)?;
                Ok(Inside { to_agent, from_agent })
            };
            tokio::time::timeout(ANSWER_TIMEOUT, opened).await.map_err(|_| AgentCallError::TimedOut)?
        })
    }

    fn fetch(&self, node: NodeId, spec: Arc<WorkloadSpec>) -> FetchCall<'_> {
        Box::pin(async move {
            let (send, receive) = open(&self.shared, node).await?;
            let (mut to_agent, mut from_agent) = (FrameWriter::new(send), FrameReader::new(receive, CHUNK_MAX));
            let sent = async {
                to_agent.send(Fetch { spec: Blob::of(&*spec) }).await?;
                to_agent.finish()
            };
            sent.await.map_err(|_| AgentCallError::NotConnected)?;
            match from_agent.next().await {
                Ok(Some(Message::Fetched(Fetched { error: None }))) => Ok(()),
                Ok(Some(Message::Fetched(Fetched { error: Some(why) }))) => Err(AgentCallError::Refused(why)),
                // An older agent does not support the request; its replicas fetch when they start.
                Ok(Some(Message::Refused(_))) => Ok(()),
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn erase(&self, node: NodeId, volume: VolumeErase) -> FetchCall<'_> {
        Box::pin(async move {
            let (send, receive) = open(&self.shared, node).await?;
            let (mut to_agent, mut from_agent) = (FrameWriter::new(send), FrameReader::new(receive, CHUNK_MAX));
            let sent = async {
                to_agent.send(volume).await?;
                to_agent.finish()
            };
            sent.await.map_err(|_| AgentCallError::NotConnected)?;
            match from_agent.next().await {
                Ok(Some(Message::VolumeErased(VolumeErased { error: None }))) => Ok(()),
                Ok(Some(Message::VolumeErased(VolumeErased { error: Some(why) }))) => Err(AgentCallError::Refused(why)),
                Ok(Some(Message::Refused(refused))) => Err(AgentCallError::Refused(refused.message)),
                _ => Err(AgentCallError::NotConnected),
            }
        })
    }

    fn backup(&self, node: NodeId, order: Order) -> BackupCall<'_> {
        Box::pin(self.words(node, BackupOrder { order: Blob::of(&order) }, |message| match message {
            Message::BackupWord(BackupWord { line }) => line.open().ok(),
            _ => None,
        }))
    }

    fn build(&self, node: NodeId, ask: Ask) -> BuildCall<'_> {
        Box::pin(self.words(node, BuildOrder { ask: Blob::of(&ask) }, |message| match message {
            Message::BuildWord(BuildWord { word }) => word.open().ok(),
            _ => None,
        }))
    }

    fn build_log(&self, node: NodeId, request: BuildLogRequest) -> LogAnswer<'_> {
        Box::pin(self.lines(node, request))
    }

    fn logs(&self, node: NodeId, request: LogRequest) -> LogAnswer<'_> {
        let request: Message = match request.grep.clone() {
            Some(grep) => LogSearch { request, grep }.into(),
            None => request.into(),
        };
        Box::pin(self.lines(node, request))
    }
}
