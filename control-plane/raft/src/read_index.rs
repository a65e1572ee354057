//! Linearizable reads on any server, using Raft's read index.
//!
//! The leader proves its leadership with a round of heartbeats. One round is in flight at a time and serves all reads
//! that arrived before it started; later reads wait for the next. A follower batches its requests to the leader in the
//! same way.

use std::sync::Arc;

use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft::error::{CheckIsLeaderError, RaftError};
use optimus_common::injected_bugs::is_injected;
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::ReadError;
use crate::fatal::FatalSignal;
use crate::forward::grace;
use crate::network::forwarded::{self, ReadIndexResponse};
use crate::network::{PeerError, PeerRpc};
use crate::route::{Counters, Jitter, LeaderLocator, RetryBudget};
use crate::runtime::Runtime;
use crate::tuning::Tuning;

/// Maximum number of reads served by one round. The rest wait for the next.
const ROUND_MAX: usize = 4096;

/// A read that is waiting for its index.
pub(crate) struct PendingRead {
    /// Only this server may confirm the read; it must not be forwarded.
    local_only: bool,
    reply: oneshot::Sender<Result<u64, ReadError>>,
}

/// Requests read indexes. Implements [`RaftNode::linearizable`](crate::RaftNode::linearizable).
pub(crate) struct Reader {
    pub locator: LeaderLocator,
    pub queue: mpsc::Sender<PendingRead>,
    pub fatal: FatalSignal,
    pub jitter: Arc<Jitter>,
    pub counters: Arc<Counters>,
}

impl Reader {
    /// Returns the read index if this server is the leader.
    pub(crate) async fn local_index(&self) -> Result<u64, ReadError> {
        self.enqueue(true).await
    }

    async fn enqueue(&self, here: bool) -> Result<u64, ReadError> {
        let (reply, response) = oneshot::channel();
        self.queue
            .try_send(PendingRead {
                local_only: here,
                reply,
            })
            .map_err(|e| match e {
                mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => self.stopped(),
            })?;
        response.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    fn stopped(&self) -> ReadError {
        self.fatal
            .get()
            .map_or(ReadError::Stopped, ReadError::Fatal)
    }

    /// Returns the read index from the current leader, retrying until the budget runs out.
    pub(crate) async fn leader_index(&self, budget: &mut RetryBudget) -> Result<u64, ReadError> {
        loop {
            let leader = self.locator.leader();
            let result = match leader {
                None if self.queue.is_closed() || self.fatal.get().is_some() => {
                    return Err(self.stopped());
                }
                None => Err(ReadError::NoLeader { leader: None }),
                Some(_) => Runtime::timeout(budget.remaining(), self.enqueue(false))
                    .await
                    .unwrap_or(Err(ReadError::Timeout)),
            };
            let error = match result {
                Err(error @ (ReadError::NoLeader { .. } | ReadError::Timeout)) => error,
                done => return done,
            };
            if !budget.backoff(&self.locator, &self.jitter, leader).await {
                return Err(error);
            }
            Counters::add(&self.counters.retries, 1);
        }
    }

    /// Handles another server's read index request. It is never forwarded again.
    pub(crate) async fn serve(&self, from: u64, body: &[u8]) -> Result<Bytes, PeerError> {
        forwarded::decode_read_index(self.locator.id, from, body)?;
        let response = match self.local_index().await {
            Ok(index) => ReadIndexResponse::Index(index),
            Err(ReadError::NoLeader { leader }) => ReadIndexResponse::NotLeader { leader },
            Err(ReadError::Stopped | ReadError::Fatal(_)) => {
                return Err(PeerError::Stopped("the server is stopping".to_owned()));
            }
            Err(ReadError::Overloaded | ReadError::Timeout) => {
                ReadIndexResponse::NotLeader { leader: None }
            }
        };
        Ok(forwarded::encode_read_index_response(response))
    }
}

/// The task that runs the confirmation rounds.
pub(crate) struct ReadBatcher {
    pub locator: LeaderLocator,
    pub queue: mpsc::Receiver<PendingRead>,
    pub stop: watch::Receiver<bool>,
    pub tuning: Arc<Tuning>,
    pub fatal: FatalSignal,
    pub counters: Arc<Counters>,
}

impl ReadBatcher {
    pub(crate) async fn run(mut self) {
        let mut stop = self.stop.clone();
        // Reads still queued at shutdown are dropped, and their callers get a stopped error.
        tokio::select! {
            biased;
            _ = stop.wait_for(|s| *s) => {}
            () = self.run_rounds() => {}
        }
    }

    async fn run_rounds(&mut self) {
        let mut waiting = Vec::new();
        while self.queue.recv_many(&mut waiting, ROUND_MAX).await > 0 {
            waiting.retain(|read| !read.reply.is_closed());
            let leader = self.locator.leader();
            let is_leader = leader == Some(self.locator.id);
            // Immediately reject requests from servers that wrongly believe that this one is the leader.
            for read in waiting.extract_if(.., |read| read.local_only && !is_leader) {
                let _ = read.reply.send(Err(ReadError::NoLeader { leader }));
            }
            if waiting.is_empty() {
                continue;
            }
            let index = match leader {
                Some(_) if is_leader => self.confirm().await,
                Some(other) => self.request_from_leader(other).await,
                None => Err(ReadError::NoLeader { leader: None }),
            };
            Counters::add(&self.counters.read_rounds, 1);
            Counters::add(&self.counters.reads, waiting.len());
            for read in waiting.drain(..) {
                let _ = read.reply.send(index.clone()); // the caller may have gone away
            }
        }
    }

    /// Confirms with a quorum that this server leads.
    async fn confirm(&self) -> Result<u64, ReadError> {
        if is_injected("stale-read") {
            return Ok(0);
        }
        match self
            .tuning
            .with_timeout(self.locator.raft.get_read_log_id())
            .await
        {
            None => Err(ReadError::Timeout),
            Some(Ok((read, _))) => Ok(read.map_or(0, |id| id.index)),
            Some(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(f)))) => {
                Err(ReadError::NoLeader {
                    leader: f.leader_id,
                })
            }
            Some(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) => {
                Err(ReadError::NoLeader { leader: None })
            }
            Some(Err(RaftError::Fatal(e))) => Err(match self.fatal.get() {
                Some(reason) => ReadError::Fatal(reason),
                None if matches!(e, openraft::error::Fatal::Stopped) => ReadError::Stopped,
                None => ReadError::Fatal(e.to_string()),
            }),
        }
    }

    async fn request_from_leader(&self, leader: u64) -> Result<u64, ReadError> {
        let Some(peer) = self.locator.peer(leader) else {
            return Err(ReadError::NoLeader { leader: None });
        };
        let body = forwarded::encode_read_index(leader);
        let response = self
            .locator
            .call(
                peer,
                PeerRpc::ReadIndex,
                body,
                self.tuning.request_timeout,
                grace(&self.tuning),
            )
            .await;
        match response.map(|body| forwarded::decode_read_index_response(&body)) {
            Ok(Some(ReadIndexResponse::Index(index))) => Ok(index),
            Ok(Some(ReadIndexResponse::NotLeader { leader })) => {
                Err(ReadError::NoLeader { leader })
            }
            Err(PeerError::Timeout) => Err(ReadError::Timeout),
            Ok(None) | Err(_) => Err(ReadError::NoLeader { leader: None }),
        }
    }
}
