//! Sends new entries to followers while the leader is still writing them (Raft dissertation, 10.2.1).
//!
//! openraft 0.9 writes first and then sends, so a commit costs two sequential flushes. Here the log store passes new
//! entries to the pipeline just before writing them. When openraft later makes the same request, the response is
//! already on its way:
//!
//! ```text
//! log_store.append --> writer: flush ---------------------------------------> openraft: append_entries --> PeerClient
//!          +--------> AppendPipeline::send: same request --> follower: flush --> response <-- reused ---------+
//! ```
//! The pipeline sends exactly what openraft would send a moment later: entries of a leader whose vote is committed and
//! stored, directly after what the follower has confirmed. The leader still counts itself only after its own flush, as
//! openraft decides. Any response other than a plain success is discarded, and openraft sends the request normally.
//!
//! A new leader does not know what its followers hold. openraft 0.9 searches for the match point, resending up to 256
//! entries per round trip, and commits nothing until it is found. But a granted vote says where the voter's log ends
//! ([`AppendPipeline::on_vote_response`]), so requests for entries that the voter holds are answered locally.
//!
//! After each commit, openraft notifies every follower with an empty append. Under load the next entries carry the same
//! information, so the notification waits briefly for them and shares their response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::Shared;
use openraft::AsyncRuntime;
use openraft::raft::{AppendEntriesResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::wire::{Reply, Request};
use super::{Peer, PeerError, PeerRpc, PeerTransport, check_append};
use crate::clock::ElectionClock;
use crate::runtime::Runtime;
use crate::type_config::{AppendRequest, Entry};
use crate::types::{LogId, Vote};

/// The response to an older request is not reused, because openraft dates the follower's confirmation from its own
/// request.
const MAX_REUSE_AGE: Duration = Duration::from_millis(50);

/// How long an empty append waits for entries to piggyback on. Without other writes, this adds to the write latency of
/// a follower's clients.
const PIGGYBACK_WAIT: Duration = Duration::from_millis(1);

type Instant = <Runtime as AsyncRuntime>::Instant;

/// One follower's confirmed position and its request in flight.
struct FollowerState {
    peer: Peer,
    /// This server's leader vote when the follower last responded.
    vote: Vote,
    /// The last entry that the follower has confirmed.
    matching: Option<LogId>,
    /// When the follower's vote was requested, if its response revealed its log position.
    vote_requested_at: Option<Instant>,
    in_flight: Option<InflightAppend>,
    /// Notified when a request is sent.
    sent: Arc<Notify>,
}

impl FollowerState {
    /// Answers a request locally if the follower's vote showed that it holds the entries up to `last`, or a prefix of
    /// them.
    fn local_response(
        &self,
        request: &AppendRequest,
        last: LogId,
        max_age: Duration,
    ) -> Option<AppendEntriesResponse<u64>> {
        // openraft treats the response as a current sign of life, so the vote must be recent.
        let fresh = self
            .vote_requested_at
            .is_some_and(|sent_at| Instant::now() - sent_at <= max_age);
        let matched = self
            .matching
            .filter(|_| fresh && self.vote == request.vote)?;
        if last.index <= matched.index {
            return Some(AppendEntriesResponse::Success);
        }
        let within = request.entries.iter().any(|entry| entry.log_id == matched);
        within.then_some(AppendEntriesResponse::PartialSuccess(Some(matched)))
    }
}

#[derive(Clone)]
struct InflightAppend {
    sent_at: Instant,
    vote: Vote,
    prev: Option<LogId>,
    last: LogId,
    commit: Option<LogId>,
    /// Resolves to whether the follower accepted all the entries.
    accepted: Shared<oneshot::Receiver<bool>>,
}

/// Shared by the log store and all peer clients. Holds at most one request per follower.
pub(crate) struct AppendPipeline {
    id: u64,
    transport: Arc<dyn PeerTransport>,
    clock: Arc<ElectionClock>,
    followers: Mutex<BTreeMap<u64, FollowerState>>,
}

impl AppendPipeline {
    pub(crate) fn new(
        id: u64,
        transport: Arc<dyn PeerTransport>,
        clock: Arc<ElectionClock>,
    ) -> Self {
        Self {
            id,
            transport,
            clock,
            followers: Mutex::default(),
        }
    }

    /// Whether `entries` were created by this server as leader under the stored `vote`, and some follower is ready for
    /// them.
    pub(crate) fn should_send(
        &self,
        vote: Option<Vote>,
        prev: Option<LogId>,
        entries: &[Entry],
    ) -> bool {
        let Some(vote) = vote.filter(|v| v.committed && v.leader_id.node_id == self.id) else {
            return false;
        };
        let own = |e: &Entry| {
            e.log_id.leader_id.term == vote.leader_id.term && e.log_id.leader_id.node_id == self.id
        };
        !entries.is_empty()
            && entries.iter().all(own)
            && self
                .followers
                .lock()
                .values()
                .any(|follower| follower.vote == vote && follower.matching == prev)
    }

    /// Sends `entries`, which follow `prev`, to every follower that has confirmed `prev` under `vote`.
    pub(crate) fn send(
        &self,
        vote: Vote,
        prev: Option<LogId>,
        commit: Option<LogId>,
        entries: Vec<Entry>,
    ) {
        let Some(last) = entries.last().map(|e| e.log_id) else {
            return;
        };
        let request = AppendRequest {
            vote,
            prev_log_id: prev,
            leader_commit: commit,
            entries,
        };
        if check_append(&request).is_err() {
            return; // openraft's own attempt will get the error
        }
        let ttl = self.clock.call_ttl();
        for follower in self
            .followers
            .lock()
            .values_mut()
            .filter(|follower| follower.vote == vote && follower.matching == prev)
        {
            let body = Request::encode_append(follower.peer.id, &request);
            let call = self
                .transport
                .call(follower.peer.clone(), PeerRpc::Append, body, ttl);
            let (accepted_tx, accepted_rx) = oneshot::channel();
            follower.in_flight = Some(InflightAppend {
                sent_at: Instant::now(),
                vote,
                prev,
                last,
                commit,
                accepted: accepted_rx.shared(),
            });
            follower.sent.notify_waiters();
            Runtime::spawn(async move {
                let response = Runtime::timeout(ttl, call)
                    .await
                    .unwrap_or(Err(PeerError::Timeout));
                let response = response.and_then(|body| Reply::decode_append(&body));
                // The receiver is gone if openraft has moved on.
                let _ = accepted_tx.send(matches!(response, Ok(AppendEntriesResponse::Success)));
            });
        }
    }

    /// Returns the response to `request` if it was already sent and accepted, or if the follower's vote showed that it
    /// holds the entries. `None` means that the caller must send it. A commit `notice` without entries first waits
    /// briefly for entries to piggyback on.
    pub(crate) async fn try_respond(
        &self,
        peer: u64,
        request: &AppendRequest,
        notice: bool,
    ) -> Option<AppendEntriesResponse<u64>> {
        let inflight = match request.entries.last() {
            None if notice => self.piggyback(peer, request).await?,
            None => return None,
            Some(last) => {
                let max_age = self.clock.call_ttl();
                let inflight = {
                    let states = self.followers.lock();
                    let follower = states.get(&peer)?;
                    let local = follower.local_response(request, last.log_id, max_age);
                    if local.is_some() {
                        return local;
                    }
                    follower.in_flight.clone()?
                };
                let same = inflight.vote == request.vote
                    && inflight.prev == request.prev_log_id
                    && inflight.last == last.log_id;
                (same && Instant::now() - inflight.sent_at <= MAX_REUSE_AGE).then_some(inflight)?
            }
        };
        matches!(inflight.accepted.await, Ok(true)).then_some(AppendEntriesResponse::Success)
    }

    /// Waits for entries that are sent after this empty request and that carry at least its commit index.
    async fn piggyback(&self, peer: u64, request: &AppendRequest) -> Option<InflightAppend> {
        let confirmed = |follower: &&FollowerState| {
            follower.vote == request.vote && follower.matching == request.prev_log_id
        };
        let sent = self
            .followers
            .lock()
            .get(&peer)
            .filter(confirmed)?
            .sent
            .clone();
        Runtime::timeout(PIGGYBACK_WAIT, sent.notified())
            .await
            .ok()?;
        let inflight = self.followers.lock().get(&peer)?.in_flight.clone()?;
        let covers = inflight.vote == request.vote
            && inflight.prev == request.prev_log_id
            && inflight.commit >= request.leader_commit;
        covers.then_some(inflight)
    }

    /// Records the log position that `peer` reported in its response to a vote `request` sent at `sent_at`.
    ///
    /// This applies if the voter's log ends with an entry from the same leader as the candidate's last entry, at no
    /// higher index. One leader's entries are contiguous, so the candidate holds that entry too, and both logs match up
    /// to it. The voter's log cannot change while the vote stands: appends under an earlier vote are refused, and after
    /// a later vote this server's appends are.
    pub(crate) fn on_vote_response(
        &self,
        peer: &Peer,
        sent_at: Instant,
        request: &VoteRequest<u64>,
        response: &VoteResponse<u64>,
    ) {
        let (Some(last), Some(voter_last)) = (request.last_log_id, response.last_log_id) else {
            return;
        };
        let granted = response.vote_granted && response.vote == request.vote;
        if !granted || voter_last.leader_id != last.leader_id || voter_last.index > last.index {
            return;
        }
        let vote = Vote::new_committed(request.vote.leader_id.term, request.vote.leader_id.node_id);
        let new = || FollowerState {
            peer: peer.clone(),
            vote,
            matching: None,
            vote_requested_at: None,
            in_flight: None,
            sent: Arc::default(),
        };
        let mut states = self.followers.lock();
        let follower = states.entry(peer.id).or_insert_with(new);
        // Ignore a late response if more is already known.
        if follower.vote > vote || (follower.vote == vote && follower.matching >= Some(voter_last))
        {
            return;
        }
        follower.vote = vote;
        follower.matching = Some(voter_last);
        follower.vote_requested_at = Some(sent_at);
        follower.peer.clone_from(peer);
    }

    /// Records the position that `peer` has confirmed under the request's vote.
    pub(crate) fn on_append_response(
        &self,
        peer: &Peer,
        request: (Vote, Option<LogId>),
        response: &AppendEntriesResponse<u64>,
    ) {
        let mut states = self.followers.lock();
        let (vote, matching) = request;
        match (states.get_mut(&peer.id), response) {
            (Some(follower), AppendEntriesResponse::Success) => {
                if follower.vote != vote || follower.matching < matching {
                    follower.vote = vote;
                    follower.matching = matching;
                }
                if follower.peer != *peer {
                    follower.peer.clone_from(peer);
                }
            }
            (None, AppendEntriesResponse::Success) => {
                let new = FollowerState {
                    peer: peer.clone(),
                    vote,
                    matching,
                    vote_requested_at: None,
                    in_flight: None,
                    sent: Arc::default(),
                };
                states.insert(peer.id, new);
            }
            // This response was generated locally; see `FollowerState::local_response`.
            (_, AppendEntriesResponse::PartialSuccess(_)) => {}
            // The follower's position is now unknown.
            (_, _) => _ = states.remove(&peer.id),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::Tuning;

    /// Accepts and counts every append.
    #[derive(Debug, Default)]
    struct Follower(AtomicUsize);

    impl PeerTransport for Follower {
        fn call(
            &self,
            _: Peer,
            _: PeerRpc,
            _: Bytes,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Ok(Reply::encode_append(&AppendEntriesResponse::Success)) })
        }
    }

    /// Entries up to 20 come from server 2 in term 3. Later ones come from this server in term 4.
    fn id(index: u64) -> LogId {
        let (term, leader) = if index <= 20 { (3, 2) } else { (4, 1) };
        LogId::new(CommittedLeaderId::new(term, leader), index)
    }

    fn entries(from: u64, upto: u64) -> Vec<Entry> {
        (from..=upto)
            .map(|index| Entry {
                log_id: id(index),
                payload: EntryPayload::Blank,
            })
            .collect()
    }

    fn append(from: u64, upto: u64) -> AppendRequest {
        let vote = Vote::new_committed(4, 1);
        AppendRequest {
            vote,
            prev_log_id: Some(id(from - 1)),
            entries: entries(from, upto),
            leader_commit: None,
        }
    }

    /// Server 1's pipeline after server 3 has responded to its vote request.
    fn after_a_vote(granted: bool, voter_last: LogId) -> (AppendPipeline, Arc<Follower>) {
        let transport = Arc::new(Follower::default());
        let pipeline = AppendPipeline::new(
            1,
            transport.clone(),
            Arc::new(ElectionClock::new(&Tuning::fast(), Arc::default())),
        );
        let request = VoteRequest::new(Vote::new(4, 1), Some(id(20)));
        let response = VoteResponse {
            vote: Vote::new(4, 1),
            vote_granted: granted,
            last_log_id: Some(voter_last),
        };
        pipeline.on_vote_response(
            &Peer {
                id: 3,
                addr: String::new(),
            },
            Instant::now(),
            &request,
            &response,
        );
        (pipeline, transport)
    }

    #[tokio::test(start_paused = true)]
    async fn voter_is_sent_only_missing_entries() {
        let (pipeline, transport) = after_a_vote(true, id(20));
        assert_eq!(
            pipeline.try_respond(3, &append(5, 12), false).await,
            Some(AppendEntriesResponse::Success)
        );
        assert_eq!(
            pipeline.try_respond(3, &append(13, 20), false).await,
            Some(AppendEntriesResponse::Success)
        );
        assert_eq!(
            pipeline.try_respond(3, &append(13, 21), false).await,
            Some(AppendEntriesResponse::PartialSuccess(Some(id(20))))
        );
        assert_eq!(
            pipeline.try_respond(3, &append(21, 21), false).await,
            None,
            "an entry that the voter lacks must be sent"
        );

        // The new leader's first entry is sent too, while the leader writes it.
        let vote = Vote::new_committed(4, 1);
        assert!(pipeline.should_send(Some(vote), Some(id(20)), &entries(21, 21)));
        pipeline.send(vote, Some(id(20)), None, entries(21, 21));
        assert_eq!(
            pipeline.try_respond(3, &append(21, 21), false).await,
            Some(AppendEntriesResponse::Success)
        );
        assert_eq!(transport.0.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_voter_that_is_behind_is_sent_the_rest() {
        let (pipeline, _) = after_a_vote(true, id(15));
        assert_eq!(
            pipeline.try_respond(3, &append(5, 12), false).await,
            Some(AppendEntriesResponse::Success)
        );
        assert_eq!(
            pipeline.try_respond(3, &append(13, 20), false).await,
            Some(AppendEntriesResponse::PartialSuccess(Some(id(15))))
        );
        assert_eq!(pipeline.try_respond(3, &append(16, 20), false).await, None);
        assert!(
            !pipeline.should_send(
                Some(Vote::new_committed(4, 1)),
                Some(id(20)),
                &entries(21, 21)
            ),
            "an entry must not be sent to a voter that lacks its predecessor"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_granted_vote_with_the_same_history_sets_the_position() {
        // The voter's last entry comes from a leader whose entries the candidate may not hold.
        let other = LogId::new(CommittedLeaderId::new(2, 3), 20);
        for (granted, held) in [(false, id(20)), (true, other)] {
            let (pipeline, _) = after_a_vote(granted, held);
            assert_eq!(
                pipeline.try_respond(3, &append(5, 12), false).await,
                None,
                "{granted} {held}"
            );
        }
        // The position does not carry over to another term.
        let (pipeline, _) = after_a_vote(true, id(20));
        let later = AppendRequest {
            vote: Vote::new_committed(5, 1),
            ..append(5, 12)
        };
        assert_eq!(pipeline.try_respond(3, &later, false).await, None);
    }
}
