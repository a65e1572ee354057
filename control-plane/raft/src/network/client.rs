//! Implements openraft's network traits on top of the transport.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use openraft::{AsyncRuntime, BasicNode, OptionalSend};
use parking_lot::Mutex;

use super::wire::{Reply, Request};
use super::{
    AppendPipeline, Peer, PeerError, PeerRpc, PeerTransport, SnapshotThrottle, check_append,
};
use crate::IoMode;
use crate::clock::ElectionClock;
use crate::fatal::FatalSignal as Signal;
use crate::runtime::Runtime;
use crate::type_config::{AppendRequest, Types};
use crate::types::{LogId, Vote};

/// Pause before retrying an unreachable peer. It is short because it also delays the next heartbeat to a peer that has
/// returned or lost a message.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

type CallError = RPCError<u64, BasicNode, RaftError<u64>>;

/// Creates a client for each peer.
pub(crate) struct PeerNetwork {
    pub transport: Arc<dyn PeerTransport>,
    /// Timeout for a snapshot transfer that makes no progress.
    pub snapshot_ttl: Duration,
    /// Provides the timeout for appends and votes.
    pub clock: Arc<ElectionClock>,
    pub contacts: Contacts,
    /// Entries that were sent ahead of openraft's own request.
    pub pipeline: Arc<AppendPipeline>,
    /// The rate limit for outgoing snapshots, shared by all peers.
    pub throttle: Arc<SnapshotThrottle>,
    pub io: IoMode,
    pub fatal: Signal,
}

type Instant = <Runtime as AsyncRuntime>::Instant;

/// A failed call is not logged if the peer responded within this time, because networks lose some packets.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// Tracks when each peer last responded. Logs once when a peer becomes unreachable and once when it returns.
#[derive(Clone, Default)]
pub(crate) struct Contacts(Arc<Mutex<BTreeMap<u64, Contact>>>);

#[derive(Default)]
struct Contact {
    last_response: Option<Instant>,
    unreachable: bool,
}

impl Contacts {
    fn record_success(&self, peer: &Peer) {
        let now = Contact {
            last_response: Some(Instant::now()),
            unreachable: false,
        };
        let before = self.0.lock().insert(peer.id, now);
        if before.is_some_and(|contact| contact.unreachable) {
            tracing::info!(peer = peer.id, address = %peer.addr, "server is responding again");
        }
    }

    fn record_failure(&self, peer: &Peer, error: &PeerError) {
        let mut contacts = self.0.lock();
        let contact = contacts.entry(peer.id).or_default();
        if contact.unreachable
            || contact
                .last_response
                .is_some_and(|at| Instant::now() - at < UNREACHABLE_AFTER)
        {
            return;
        }
        contact.unreachable = true;
        drop(contacts);
        tracing::warn!(peer = peer.id, address = %peer.addr, %error, "server is not responding");
    }

    /// Milliseconds since each peer last responded.
    pub(crate) fn ages_ms(&self) -> BTreeMap<u64, u64> {
        let now = Instant::now();
        let contacts = self.0.lock();
        let age = |at: Instant| u64::try_from((now - at).as_millis()).unwrap_or(u64::MAX);
        contacts
            .iter()
            .filter_map(|(peer, contact)| Some((*peer, age(contact.last_response?))))
            .collect()
    }
}

impl RaftNetworkFactory<Types> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> PeerClient {
        let peer = Peer {
            id: target,
            addr: node.addr.clone(),
        };
        let transport = self.transport.clone();
        let pace = self.throttle.clone();
        let fatal = self.fatal.clone();
        let snapshot_ttl = self.snapshot_ttl;
        let clock = self.clock.clone();
        let contacts = self.contacts.clone();
        let early = self.pipeline.clone();
        PeerClient {
            transport,
            peer,
            snapshot_ttl,
            clock,
            contacts,
            pipeline: early,
            sends_entries: false,
            sent_commit: None,
            throttle: pace,
            io: self.io,
            fatal,
        }
    }
}

/// openraft's client for one peer.
pub(crate) struct PeerClient {
    transport: Arc<dyn PeerTransport>,
    pub(super) peer: Peer,
    pub(super) snapshot_ttl: Duration,
    pub(super) throttle: Arc<SnapshotThrottle>,
    pub(super) io: IoMode,
    pub(super) fatal: Signal,
    clock: Arc<ElectionClock>,
    contacts: Contacts,
    pipeline: Arc<AppendPipeline>,
    /// Whether this client has sent entries.
    sends_entries: bool,
    /// The newest commit index that this client has sent.
    sent_commit: Option<LogId>,
}

impl PeerClient {
    pub(super) async fn call(
        &self,
        kind: PeerRpc,
        body: bytes::Bytes,
        ttl: Duration,
    ) -> Result<bytes::Bytes, PeerError> {
        let call = self.transport.call(self.peer.clone(), kind, body, ttl);
        // Enforce the timeout here too, so that a transport that ignores it cannot delay replication.
        let response = Runtime::timeout(ttl, call)
            .await
            .unwrap_or(Err(PeerError::Timeout));
        match &response {
            Ok(_) => self.contacts.record_success(&self.peer),
            Err(error) => self.contacts.record_failure(&self.peer, error),
        }
        response
    }
}

/// Maps every failure to "unreachable", so that openraft backs off instead of retrying immediately.
fn unreachable(e: PeerError) -> CallError {
    RPCError::Unreachable(Unreachable::new(&e))
}

impl RaftNetwork<Types> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, CallError> {
        // G3, the sender's side.
        if let Err(refusal) = check_append(&rpc) {
            tracing::warn!(peer = self.peer.id, %refusal, "a stale replication stream was stopped");
            return Err(unreachable(PeerError::Refused(refusal.to_string())));
        }
        // Only a commit notification may wait. Heartbeats and read confirmations, which use their own client, must not.
        let is_commit_notice =
            self.sends_entries && rpc.entries.is_empty() && rpc.leader_commit > self.sent_commit;
        self.sends_entries |= !rpc.entries.is_empty();
        self.sent_commit = self.sent_commit.max(rpc.leader_commit);
        let matching = (
            rpc.vote,
            rpc.entries.last().map(|e| e.log_id).or(rpc.prev_log_id),
        );
        let response = match self
            .pipeline
            .try_respond(self.peer.id, &rpc, is_commit_notice)
            .await
        {
            Some(response) => {
                self.contacts.record_success(&self.peer);
                response
            }
            None => {
                let body = Request::encode_append(self.peer.id, &rpc);
                let response = self
                    .call(PeerRpc::Append, body, self.clock.call_ttl())
                    .await;
                response
                    .and_then(|b| Reply::decode_append(&b))
                    .map_err(unreachable)?
            }
        };
        self.pipeline
            .on_append_response(&self.peer, matching, &response);
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, CallError> {
        let body = Request::encode_vote(self.peer.id, &rpc);
        let sent_at = Instant::now();
        let response = self.call(PeerRpc::Vote, body, self.clock.call_ttl()).await;
        let response = response
            .and_then(|b| Reply::decode_vote(&b))
            .map_err(unreachable)?;
        // Record this before openraft sees the response, which may make this server the leader.
        self.pipeline
            .on_vote_response(&self.peer, sent_at, &rpc, &response);
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => match sent {
                Ok(vote) => Ok(SnapshotResponse { vote }),
                Err(e) => Err(StreamingError::Unreachable(Unreachable::new(&e))),
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_DELAY))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::BoxFuture;
    use openraft::{CommittedLeaderId, EntryPayload, LogId};

    use super::*;

    #[derive(Debug, Default)]
    struct CountingTransport(AtomicUsize);

    impl PeerTransport for CountingTransport {
        fn call(
            &self,
            _: Peer,
            _: PeerRpc,
            _: bytes::Bytes,
            _: Duration,
        ) -> BoxFuture<'static, Result<bytes::Bytes, PeerError>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Ok(Reply::encode_append(&AppendEntriesResponse::Success)) })
        }
    }

    /// Guard G3 at the sender: a request that would leave a gap in the peer's log is never sent.
    #[tokio::test]
    async fn g3_append_with_a_gap_is_not_sent() {
        let transport = Arc::new(CountingTransport::default());
        let mut network = PeerNetwork {
            transport: transport.clone(),
            snapshot_ttl: Duration::from_secs(1),
            clock: Arc::new(ElectionClock::new(&crate::Tuning::fast(), Arc::default())),
            contacts: Contacts::default(),
            pipeline: Arc::new(AppendPipeline::new(
                1,
                transport.clone(),
                Arc::new(ElectionClock::new(&crate::Tuning::fast(), Arc::default())),
            )),
            throttle: Arc::new(SnapshotThrottle::new(1 << 20)),
            io: IoMode::Inline,
            fatal: Signal::new(),
        };
        let mut client = network.new_client(2, &BasicNode::default()).await;
        let request = |term, index| AppendRequest {
            vote: Vote::new_committed(5, 1),
            prev_log_id: None,
            entries: vec![openraft::Entry {
                log_id: LogId::new(CommittedLeaderId::new(term, 1), index),
                payload: EntryPayload::Blank,
            }],
            leader_commit: None,
        };
        let option = || RPCOption::new(Duration::from_secs(1));
        for (term, index) in [(5, 3), (6, 0)] {
            let refused = client.append_entries(request(term, index), option()).await;
            assert!(
                matches!(refused, Err(RPCError::Unreachable(_))),
                "{refused:?}"
            );
        }
        assert_eq!(transport.0.load(Ordering::Relaxed), 0);
        client
            .append_entries(request(5, 0), option())
            .await
            .unwrap();
        assert_eq!(transport.0.load(Ordering::Relaxed), 1);
    }
}
