//! Lets any server accept writes: a follower forwards proposals to the leader.
//!
//! ```text
//! propose --> leader? --> batcher
//!               | no
//!               +--> queue --> a few requests in flight, the rest accumulate --> the leader's batcher (never forwarded again)
//! ```
//! A proposal is retried only if it was certainly not accepted, or if it is idempotent ([`Machine::retry_safe`]).
//! Otherwise the proposer is told that the outcome is unknown.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::AsyncRuntime;
use tokio::sync::{mpsc, oneshot, watch};

use crate::admission::{Admission, DISK_FULL};
use crate::batcher::{self, MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, Outcome, Proposal};
use crate::error::ProposeError;
use crate::fatal::FatalSignal;
use crate::machine::Machine;
use crate::network::forwarded::{self, ForwardOutcome};
use crate::network::{PeerError, PeerRpc};
use crate::route::{Counters, Jitter, LeaderLocator, RetryBudget};
use crate::runtime::Runtime;
use crate::stored::to_msgpack_named;
use crate::tuning::Tuning;
use crate::types::Blob;

/// A proposer's timeout as a multiple of the timeout for one entry. If a leader is lost with the proposal, there is
/// time to try the next one.
const PROPOSAL_TIMEOUT_FACTOR: u32 = 2;

/// Maximum number of concurrent requests to the leader: one being written, and the next so that the leader never waits.
/// More would only make the batches smaller.
const MAX_IN_FLIGHT: usize = 2;

/// A committed proposal: its index, its responses, and whether another server committed it.
pub(crate) type Committed<A> = (u64, Vec<A>, bool);

/// Proposes locally or through the leader. Implements [`RaftNode::propose`](crate::RaftNode::propose).
pub(crate) struct Proposer<M: Machine> {
    pub locator: LeaderLocator,
    /// The batcher's queue.
    pub local_queue: mpsc::Sender<Proposal<M::Response>>,
    /// The forwarder's queue.
    pub forward_queue: mpsc::Sender<Proposal<M::Response>>,
    pub tuning: Arc<Tuning>,
    pub fatal: FatalSignal,
    pub jitter: Arc<Jitter>,
    pub counters: Arc<Counters>,
    pub admission: OnceLock<Arc<dyn Admission<M::Command>>>,
}

impl<M: Machine> Proposer<M> {
    /// Checks that this server has disk space for a command.
    pub(crate) fn admit(&self, command: &M::Command) -> Result<(), ProposeError> {
        match self.admission.get() {
            Some(admission) if !admission.accepts_proposal(command, self.locator.is_leader()) => {
                Err(ProposeError::DiskFull {
                    server: self.locator.id,
                })
            }
            _ => Ok(()),
        }
    }

    fn stopped(&self) -> ProposeError {
        self.fatal
            .get()
            .map_or(ProposeError::Stopped, ProposeError::Fatal)
    }

    /// Proposes on this server only, without retries.
    pub(crate) async fn propose_local(&self, commands: Vec<Blob>) -> Outcome<M::Response> {
        self.send(&self.local_queue, commands).await
    }

    async fn send(
        &self,
        queue: &mpsc::Sender<Proposal<M::Response>>,
        commands: Vec<Blob>,
    ) -> Outcome<M::Response> {
        let (reply, response) = oneshot::channel();
        queue
            .try_send(Proposal { commands, reply })
            .map_err(|e| match e {
                mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => self.stopped(),
            })?;
        response.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    /// Proposes through the current leader, retrying until the timeout as long as that is safe.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Blob>,
        retry_safe: bool,
    ) -> Result<Committed<M::Response>, ProposeError> {
        let mut budget = RetryBudget::new(
            &self.tuning,
            self.tuning.request_timeout * PROPOSAL_TIMEOUT_FACTOR,
        );
        let mut unknown = None;
        loop {
            if self.local_queue.is_closed() || self.fatal.get().is_some() {
                return Err(unknown.unwrap_or_else(|| self.stopped()));
            }
            let leader = self.locator.leader();
            let queue = match leader {
                None => None,
                Some(id) if id == self.locator.id => Some(&self.local_queue),
                Some(_) => Some(&self.forward_queue),
            };
            let outcome = match queue {
                None => Err(ProposeError::NoLeader { leader: None }),
                Some(queue) => {
                    let sent = self.send(queue, commands.clone());
                    Runtime::timeout(budget.remaining(), sent)
                        .await
                        .unwrap_or(Err(ProposeError::Timeout))
                }
            };
            let error = match outcome {
                Ok((index, responses)) => {
                    return Ok((index, responses, leader != Some(self.locator.id)));
                }
                Err(error) => error,
            };
            match error {
                ProposeError::NoLeader { .. } => {}
                ProposeError::Timeout | ProposeError::Unknown if retry_safe => {
                    unknown = Some(error.clone())
                }
                ProposeError::Refused(reason) if reason == DISK_FULL => {
                    return Err(unknown.unwrap_or(ProposeError::DiskFull {
                        server: leader.unwrap_or(self.locator.id),
                    }));
                }
                _ => return Err(error),
            }
            if !budget.backoff(&self.locator, &self.jitter, leader).await {
                // An earlier attempt may have been accepted, whatever the last one returned.
                return Err(unknown.unwrap_or(error));
            }
            Counters::add(&self.counters.retries, 1);
        }
    }

    /// Handles proposals forwarded by another server. They are never forwarded again.
    pub(crate) async fn serve(&self, from: u64, body: &[u8]) -> Result<Bytes, PeerError> {
        let groups = forwarded::decode_propose(self.locator.id, from, body)?;
        check_bounds(&groups).map_err(PeerError::Refused)?;
        if !self.locator.is_leader() {
            let leader = self.locator.leader();
            return Ok(forwarded::encode_outcomes(
                groups
                    .iter()
                    .map(|_| ForwardOutcome::NotLeader { leader })
                    .collect(),
            ));
        }
        Counters::add(&self.counters.received, groups.len());
        // Queue all groups before awaiting any, so that they share an entry.
        let waiting: Vec<_> = groups
            .into_iter()
            .map(|commands| self.enqueue(commands))
            .collect();
        let mut outcomes = Vec::with_capacity(waiting.len());
        for group in waiting {
            outcomes.push(match group {
                Err(refused) => refused,
                Ok(response) => {
                    self.encode_outcome(response.await.unwrap_or_else(|_| Err(self.stopped())))
                }
            });
        }
        Ok(forwarded::encode_outcomes(outcomes))
    }

    /// Queues one group of commands, or returns the reason for rejecting it.
    fn enqueue(
        &self,
        commands: Vec<Blob>,
    ) -> Result<oneshot::Receiver<Outcome<M::Response>>, ForwardOutcome> {
        // A command in the log that this binary cannot decode would stop every server.
        for command in &commands {
            let decoded = M::decode_command(&command.0);
            let command = decoded.map_err(|e| {
                ForwardOutcome::Refused(format!("failed to decode the forwarded command: {e}"))
            })?;
            self.admit(&command)
                .map_err(|_| ForwardOutcome::Refused(DISK_FULL.to_owned()))?;
        }
        let (reply, response) = oneshot::channel();
        match self.local_queue.try_send(Proposal { commands, reply }) {
            Ok(()) => Ok(response),
            Err(mpsc::error::TrySendError::Full(_)) => Err(ForwardOutcome::Overloaded),
            Err(mpsc::error::TrySendError::Closed(_)) => {
                Err(ForwardOutcome::NotLeader { leader: None })
            }
        }
    }

    fn encode_outcome(&self, outcome: Outcome<M::Response>) -> ForwardOutcome {
        match outcome {
            Ok((index, responses)) => {
                let responses: Result<Vec<Blob>, _> = responses
                    .iter()
                    .map(|a| to_msgpack_named(a).map(|b| Blob(Bytes::copy_from_slice(&b))))
                    .collect();
                match responses {
                    Ok(responses) => ForwardOutcome::Done {
                        index,
                        answers: responses,
                    },
                    Err(e) => {
                        tracing::error!(index, error = %e, "failed to encode the response to a forwarded proposal");
                        ForwardOutcome::Unknown
                    }
                }
            }
            Err(ProposeError::NoLeader { leader }) => ForwardOutcome::NotLeader { leader },
            Err(ProposeError::Overloaded) => ForwardOutcome::Overloaded,
            Err(_) => ForwardOutcome::Unknown,
        }
    }
}

fn check_bounds(groups: &[Vec<Blob>]) -> Result<(), String> {
    let commands: usize = groups.iter().map(Vec::len).sum();
    let bytes: usize = groups.iter().flatten().map(|c| c.0.len()).sum();
    if commands > MAX_BATCH_COMMANDS || bytes > MAX_BATCH_BYTES {
        return Err(format!(
            "{commands} commands and {bytes} bytes exceed the per-request limit of {MAX_BATCH_COMMANDS} commands and \
             {MAX_BATCH_BYTES} bytes"
        ));
    }
    match groups.iter().any(Vec::is_empty) {
        true => Err("the proposal has no commands".to_owned()),
        false => Ok(()),
    }
}

/// The task that forwards queued proposals to the leader.
pub(crate) struct Forwarder<M: Machine> {
    pub client: ForwardClient,
    pub queue: mpsc::Receiver<Proposal<M::Response>>,
    pub stop: watch::Receiver<bool>,
}

impl<M: Machine> Forwarder<M> {
    pub(crate) async fn run(mut self) {
        let mut stop = self.stop.clone();
        // Proposals still queued at shutdown are dropped, and their proposers get a stopped error.
        tokio::select! {
            biased;
            _ = stop.wait_for(|s| *s) => {}
            () = self.forward_loop() => {}
        }
    }

    async fn forward_loop(&mut self) {
        let mut waiting: VecDeque<Proposal<M::Response>> = VecDeque::new();
        let mut received = Vec::with_capacity(MAX_BATCH_COMMANDS);
        let mut in_flight = FuturesUnordered::new();
        loop {
            // Skip proposals whose proposer has given up.
            waiting.retain(|p| !p.reply.is_closed());
            if !waiting.is_empty() && in_flight.len() < MAX_IN_FLIGHT {
                in_flight.push(
                    self.client
                        .forward_batch::<M>(batcher::next_batch(&mut waiting)),
                );
                continue;
            }
            tokio::select! {
                biased;
                Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
                n = self.queue.recv_many(&mut received, MAX_BATCH_COMMANDS), if waiting.is_empty() => {
                    if n == 0 {
                        return;
                    }
                    waiting.extend(received.drain(..));
                }
            }
        }
    }
}

/// Sends batches of proposals to the leader.
pub(crate) struct ForwardClient {
    locator: LeaderLocator,
    tuning: Arc<Tuning>,
    counters: Arc<Counters>,
    /// The leader named by the last contacted server, used for the next request only. 0 means none.
    hint: AtomicU64,
}

impl ForwardClient {
    pub(crate) fn new(
        compass: LeaderLocator,
        tuning: Arc<Tuning>,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            locator: compass,
            tuning,
            counters,
            hint: AtomicU64::new(0),
        }
    }

    /// Sends one batch to the leader and gives each proposer its outcome.
    async fn forward_batch<M: Machine>(&self, batch: Vec<Proposal<M::Response>>) {
        let known_leader = self.locator.leader();
        let hint = Some(self.hint.swap(0, Ordering::Relaxed)).filter(|id| *id != 0);
        let Some(peer) = hint.or(known_leader).and_then(|id| self.locator.peer(id)) else {
            return batcher::fail_all(
                batch,
                &ProposeError::NoLeader {
                    leader: known_leader,
                },
            );
        };
        Counters::add(&self.counters.forwards, 1);
        Counters::add(&self.counters.forwarded, batch.len());
        let body =
            forwarded::encode_propose(peer.id, batch.iter().map(|p| p.commands.clone()).collect());
        let asked = peer.id;
        let grace = grace(&self.tuning);
        let response = self
            .locator
            .call(
                peer,
                PeerRpc::Propose,
                body,
                self.tuning.request_timeout,
                grace,
            )
            .await;
        let error = match response {
            Ok(body) => match forwarded::decode_outcomes(&body)
                .filter(|groups| groups.len() == batch.len())
            {
                Some(groups) => {
                    for (proposal, forwarded_outcome) in batch.into_iter().zip(groups) {
                        // Heartbeats still point to the wrong server, so try the one that it names, once.
                        if let ForwardOutcome::NotLeader {
                            leader: Some(leader),
                        } = &forwarded_outcome
                            && ![asked, self.locator.id].contains(leader)
                            && known_leader == Some(asked)
                        {
                            self.hint.store(*leader, Ordering::Relaxed);
                        }
                        let outcome =
                            decode_outcome::<M>(forwarded_outcome, proposal.commands.len());
                        let _ = proposal.reply.send(outcome); // the proposer may have gone away
                    }
                    return;
                }
                None => {
                    tracing::warn!(peer = asked, "invalid response to forwarded proposals");
                    ProposeError::Unknown
                }
            },
            Err(PeerError::NotSent(_)) => ProposeError::NoLeader {
                leader: known_leader,
            },
            Err(PeerError::Timeout) => ProposeError::Timeout,
            // A refusal is ambiguous too, because it may only mean that the response could not be sent.
            Err(PeerError::Unreachable(_) | PeerError::Stopped(_) | PeerError::Refused(_)) => {
                ProposeError::Unknown
            }
        };
        tracing::debug!(peer = asked, %error, "failed to forward proposals");
        batcher::fail_all(batch, &error);
    }
}

/// How long to keep waiting after a leader change, because responses for entries that the old leader committed may be
/// in flight.
pub(crate) fn grace(tuning: &Tuning) -> Duration {
    tuning.heartbeat / 2
}

fn decode_outcome<M: Machine>(outcome: ForwardOutcome, expected: usize) -> Outcome<M::Response> {
    match outcome {
        ForwardOutcome::Done {
            index,
            answers: responses,
        } => {
            let invalid_response = |reason: String| ProposeError::Answer { index, reason };
            if responses.len() != expected {
                return Err(invalid_response(format!(
                    "received {} responses for {expected} commands",
                    responses.len()
                )));
            }
            let responses = responses
                .iter()
                .map(|a| M::decode_response(&a.0))
                .collect::<Result<_, _>>();
            responses
                .map(|responses| (index, responses))
                .map_err(|e| invalid_response(e.to_string()))
        }
        ForwardOutcome::NotLeader { leader } => Err(ProposeError::NoLeader { leader }),
        ForwardOutcome::Overloaded => Err(ProposeError::Overloaded),
        ForwardOutcome::Refused(reason) => Err(ProposeError::Refused(reason)),
        ForwardOutcome::Unknown => Err(ProposeError::Unknown),
    }
}
