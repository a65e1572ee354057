//! Batches many proposals into one log entry (group commit).
//!
//! openraft 0.9 flushes once per entry and never overlaps flushes, so one entry per command would cap the cluster at a
//! few hundred writes per second on a slow disk. Proposals accumulate while an entry is flushed and replicated, and
//! then all become the next entry. Batches grow automatically under load, and a lone proposal is not delayed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{ClientWriteError, Fatal as RaftFatal, RaftError};
use tokio::sync::{mpsc, oneshot, watch};

use crate::clock::ElectionClock;
use crate::error::ProposeError;
use crate::fatal::FatalSignal;
use crate::machine::Machine;
use crate::stored::to_msgpack_named;
use crate::tuning::Tuning;
use crate::type_config::Raft;
use crate::types::{Batch, Blob};

/// Maximum number of commands in one log entry.
pub const MAX_BATCH_COMMANDS: usize = 512;
/// Maximum encoded size of one log entry.
pub const MAX_BATCH_BYTES: usize = 1 << 20;

pub(crate) type Outcome<A> = Result<(u64, Vec<A>), ProposeError>;

/// Encoded commands that must share an entry, and the channel for their responses.
pub(crate) struct Proposal<A> {
    pub commands: Vec<Blob>,
    pub reply: oneshot::Sender<Outcome<A>>,
}

impl<A> Proposal<A> {
    pub(crate) fn bytes(&self) -> usize {
        self.commands.iter().map(|c| c.0.len()).sum()
    }
}

/// Encodes commands and checks that they fit one entry.
pub(crate) fn encode<M: Machine>(commands: &[M::Command]) -> Result<Vec<Blob>, ProposeError> {
    let encoded = commands
        .iter()
        .map(|c| to_msgpack_named(c).map(|bytes| Blob(Bytes::copy_from_slice(&bytes))));
    let encoded: Vec<Blob> = encoded
        .collect::<Result<_, _>>()
        .map_err(|e| ProposeError::Encode(e.to_string()))?;
    let bytes = encoded.iter().map(|c| c.0.len()).sum();
    if encoded.len() > MAX_BATCH_COMMANDS || bytes > MAX_BATCH_BYTES {
        let max_commands = MAX_BATCH_COMMANDS;
        let max_bytes = MAX_BATCH_BYTES;
        return Err(ProposeError::TooLarge {
            commands: encoded.len(),
            bytes,
            max_commands,
            max_bytes,
        });
    }
    Ok(encoded)
}

/// The task that turns proposals into entries.
pub(crate) struct Batcher<M: Machine> {
    pub raft: Raft,
    pub queue: mpsc::Receiver<Proposal<M::Response>>,
    pub stop: watch::Receiver<bool>,
    pub fatal: FatalSignal,
    pub tuning: Arc<Tuning>,
    pub clock: Arc<ElectionClock>,
    /// Held while an entry is written and during a leadership transfer. Proposals queue up meanwhile.
    pub gate: Arc<tokio::sync::Mutex<()>>,
}

impl<M: Machine> Batcher<M> {
    pub(crate) async fn run(mut self) {
        let mut waiting = VecDeque::new();
        let mut received = Vec::with_capacity(MAX_BATCH_COMMANDS);
        loop {
            if waiting.is_empty() {
                let mut stop = self.stop.clone();
                tokio::select! {
                    biased;
                    _ = stop.wait_for(|s| *s) => break,
                    n = self.queue.recv_many(&mut received, MAX_BATCH_COMMANDS) => if n == 0 { break },
                }
                waiting.extend(received.drain(..));
            }
            let batch = next_batch(&mut waiting);
            self.write(batch).await;
        }
        self.queue.close();
        let mut unsent: Vec<_> = waiting.into();
        while let Some(proposal) = self.queue.recv().await {
            unsent.push(proposal);
        }
        // After a leadership transfer, these proposals were never appended and can be redirected to the new leader.
        let redirect = self
            .cannot_lead()
            .flatten()
            .map(|leader| ProposeError::NoLeader {
                leader: Some(leader),
            });
        fail_all(unsent, &redirect.unwrap_or(ProposeError::Stopped));
    }

    /// Proposes one entry and gives each proposer its share of the responses.
    async fn write(&mut self, batch: Vec<Proposal<M::Response>>) {
        let gate = self.gate.clone();
        let _writing = gate.lock().await;
        if let Some(reason) = self.fatal.get() {
            return fail_all(batch, &ProposeError::Fatal(reason));
        }
        if let Some(leader) = self.cannot_lead() {
            return fail_all(batch, &ProposeError::NoLeader { leader });
        }
        let commands: Vec<Blob> = batch
            .iter()
            .flat_map(|p| p.commands.iter().cloned())
            .collect();
        let mut stop = self.stop.clone();
        let written = tokio::select! {
            biased;
            written = self.tuning.with_timeout(self.raft.client_write(Batch(Arc::new(commands)))) => written,
            _ = stop.wait_for(|s| *s) => return fail_all(batch, &ProposeError::Stopped),
            // openraft 0.9.25 does not fail proposals when the state machine task dies, so this one would wait until
            // its timeout.
            reason = self.fatal.wait() => return fail_all(batch, &ProposeError::Fatal(reason)),
        };
        let response = match written {
            None => return fail_all(batch, &ProposeError::Timeout),
            Some(Err(e)) => return fail_all(batch, &self.map_write_error(e)),
            Some(Ok(response)) => response,
        };
        let responses = response
            .data
            .0
            .and_then(|any| any.downcast::<Vec<M::Response>>().ok());
        let expected: usize = batch.iter().map(|p| p.commands.len()).sum();
        match responses {
            Some(responses) if responses.len() == expected => {
                fan_out(response.log_id.index, batch, *responses)
            }
            // The state machine returns one response per command. Anything else is a bug that would give one client
            // another's response.
            _ => {
                let reason = format!(
                    "the responses for log entry {} do not match its {expected} commands",
                    response.log_id.index
                );
                self.fatal.raise(reason.clone());
                fail_all(batch, &ProposeError::Fatal(reason));
            }
        }
    }

    /// Returns `Some(leader)` if a proposal cannot succeed here. openraft 0.9 has no check-quorum: a partitioned leader
    /// still considers itself the leader, so every proposal would wait until its timeout.
    fn cannot_lead(&self) -> Option<Option<u64>> {
        let metrics = self.raft.metrics();
        let m = metrics.borrow();
        if m.current_leader != Some(m.id) {
            return Some(m.current_leader);
        }
        let alone = m.membership_config.membership().voter_ids().eq([m.id]);
        let limit = self.clock.timeout_max() * 2;
        let silent = m
            .millis_since_quorum_ack
            .is_some_and(|ms| Duration::from_millis(ms) > limit);
        (silent && !alone).then_some(None)
    }

    fn map_write_error(
        &self,
        e: RaftError<u64, ClientWriteError<u64, openraft::BasicNode>>,
    ) -> ProposeError {
        match e {
            // openraft returns this both before appending and after a new leader has truncated the entry from this log.
            // In the second case, another server may still hold the entry and win the next election.
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ProposeError::Unknown,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(e)) => {
                ProposeError::Fatal(e.to_string())
            }
            RaftError::Fatal(RaftFatal::Stopped) => match self.fatal.get() {
                Some(reason) => ProposeError::Fatal(reason),
                None => ProposeError::Stopped,
            },
            RaftError::Fatal(e) => {
                ProposeError::Fatal(self.fatal.get().unwrap_or_else(|| e.to_string()))
            }
        }
    }
}

/// Takes as many whole proposals from the front as fit one entry, at least one.
pub(crate) fn next_batch<A>(waiting: &mut VecDeque<Proposal<A>>) -> Vec<Proposal<A>> {
    let mut commands = 0;
    let mut bytes = 0;
    let fits = |p: &Proposal<A>| {
        commands += p.commands.len();
        bytes += p.bytes();
        commands <= MAX_BATCH_COMMANDS && bytes <= MAX_BATCH_BYTES
    };
    let count = waiting.iter().map(fits).take_while(|fits| *fits).count();
    waiting.drain(..count.max(1).min(waiting.len())).collect()
}

fn fan_out<A>(index: u64, batch: Vec<Proposal<A>>, responses: Vec<A>) {
    let mut responses = responses.into_iter();
    for proposal in batch {
        let own: Vec<A> = responses.by_ref().take(proposal.commands.len()).collect();
        // The proposer may have gone away.
        let _ = proposal.reply.send(Ok((index, own)));
    }
}

pub(crate) fn fail_all<A>(batch: Vec<Proposal<A>>, error: &ProposeError) {
    for proposal in batch {
        let _ = proposal.reply.send(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn proposal(commands: usize, size: usize) -> (Proposal<u64>, oneshot::Receiver<Outcome<u64>>) {
        let (reply, receiver) = oneshot::channel();
        (
            Proposal {
                commands: vec![Blob(vec![0; size].into()); commands],
                reply,
            },
            receiver,
        )
    }

    proptest! {
        /// For any sizes, each proposal lands whole in exactly one entry, in order and within the limits, and receives
        /// exactly its own responses.
        #[test]
        fn batches_keep_order_and_bounds(sizes in proptest::collection::vec((1usize..300, 0usize..4000), 1..40)) {
            let (proposals, mut replies): (VecDeque<_>, Vec<_>) = sizes.iter().map(|&(n, size)| proposal(n, size)).unzip();
            let mut waiting = proposals;
            let mut next = 0u64;
            let mut entries = 0;
            while !waiting.is_empty() {
                let batch = next_batch(&mut waiting);
                let commands: usize = batch.iter().map(|p| p.commands.len()).sum();
                prop_assert!(commands <= MAX_BATCH_COMMANDS || batch.len() == 1);
                prop_assert!(batch.iter().map(Proposal::bytes).sum::<usize>() <= MAX_BATCH_BYTES || batch.len() == 1);
                let responses = (next..next + commands as u64).collect();
                next += commands as u64;
                entries += 1;
                fan_out(entries, batch, responses);
            }
            let mut expected = 0u64;
            for (reply, (n, _)) in replies.iter_mut().zip(&sizes) {
                let (_, responses) = reply.try_recv().expect("every proposal must get a response").expect("with success");
                let own: Vec<u64> = (expected..expected + *n as u64).collect();
                prop_assert_eq!(responses, own);
                expected += *n as u64;
            }
        }
    }
}
