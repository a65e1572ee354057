//! Drives heartbeats and elections, and decides which candidates may get this server's vote.
//!
//! openraft 0.9 fixes its election timers at startup, draws each server's timeout only once, adds the timeout to the
//! leader lease, and has neither pre-vote nor a way to bypass the lease. Its engine is correct and is left unchanged.
//! This module decides only *when* to campaign and *which* vote requests reach the engine:
//!
//! ```text
//! append, snapshot --heard--> ElectionClock --due--> driver: pre-vote --quorum--> trigger().elect()
//! vote request --> check the leader's lease, unless that leader waived it --> openraft (log, term, flush)
//! ```
//! A pre-vote changes no state. A server that cannot hear the leader, or that returns from a partition, therefore
//! cannot depose a leader that the others still hear.
//!
//! Before a permitted request passes, an empty snapshot moves openraft to the candidate's term, so that its own lease no longer
//! applies. openraft 0.10 makes that unnecessary. Advancing openraft's clock instead would disturb every other timer, and an
//! empty append could truncate the log. This is safe for these reasons:
//!
//! - No read or write depends on the lease. Linearizable reads and commits both need a quorum. The lease only prevents needless
//!   elections, so bypassing it, by permission or through a wrong clock, causes an ordinary election at an unexpected time.
//! - Moving to a later term grants no vote. A server that crashes before openraft's own check has a later term on disk, but no
//!   candidate has counted its vote.
//! - openraft orders votes by (term, server), and a server never returns to a lower vote. Adopting the candidate's term before
//!   the log check can cost rival candidates this server's vote in that term. That costs an election round, not safety, and
//!   happens only when the candidate's log is at least as long as this server's.
//! - The new leader trusts a voter's reported position only if the voter's last entry came from the same leader as its own last
//!   entry. In that case it has the entry too. The position alone commits nothing: a commit needs a replicated entry of the new
//!   term.
//! - A forged, late or repeated transfer message can at worst cause an election.

pub(crate) mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::error::{Fatal as RaftFatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use openraft::{AsyncRuntime, ServerState};
use parking_lot::Mutex;
use rand_core_06::RngCore;
use tokio::sync::watch;

use crate::clock::{ElectionClock, WriteGuard};
use crate::election::transfer::{Consent, ElectionMessage};
use crate::log_store::LogReader;
use crate::network::{Peer, PeerError, PeerRpc, PeerTransport};
use crate::runtime::{Now, Runtime};
use crate::snapshots::SnapshotFile;
use crate::type_config::Raft;
use crate::types::{LogId, Membership, SnapshotMeta, Vote};

/// A leader's permission to elect its successor before its lease expires. Valid for one vote.
#[derive(Debug)]
struct TransferPermission {
    leader: Vote,
    target: u64,
    /// Expiry on this server's election clock.
    until: Duration,
}

/// One server's election driver and vote handler.
pub(crate) struct Elector {
    id: u64,
    raft: Raft,
    log: LogReader,
    pub clock: Arc<ElectionClock>,
    transport: Arc<dyn PeerTransport>,
    /// Whether this server is the leader and reaches a quorum.
    is_leader: watch::Receiver<bool>,
    transfer_permission: Mutex<Option<TransferPermission>>,
}

/// The state of openraft's core, read after it has processed everything queued earlier.
#[derive(Clone, Debug)]
pub(crate) struct CoreState {
    pub vote: Vote,
    pub last: Option<LogId>,
    pub membership: Membership,
}

impl CoreState {
    pub(crate) fn voters(&self) -> BTreeMap<u64, Peer> {
        let m = &self.membership;
        let peer = |id| Peer {
            id,
            addr: m.get_node(&id).map(|n| n.addr.clone()).unwrap_or_default(),
        };
        m.voter_ids().map(|id| (id, peer(id))).collect()
    }

    /// Whether `agreed` is a majority of every active configuration.
    pub(crate) fn is_quorum(&self, agreed: &[u64]) -> bool {
        self.membership
            .get_joint_config()
            .iter()
            .all(|set| set.iter().filter(|id| agreed.contains(id)).count() > set.len() / 2)
    }
}

impl Elector {
    pub(crate) fn new(
        id: u64,
        raft: Raft,
        log: LogReader,
        clock: Arc<ElectionClock>,
        transport: Arc<dyn PeerTransport>,
        leads: watch::Receiver<bool>,
    ) -> Self {
        Self {
            id,
            raft,
            log,
            clock,
            transport,
            is_leader: leads,
            transfer_permission: Mutex::default(),
        }
    }

    pub(crate) async fn core_state(&self) -> Result<CoreState, RaftFatal<u64>> {
        let core = self.raft.with_raft_state(|s| {
            (
                *s.vote_ref(),
                s.membership_state.effective().membership().clone(),
            )
        });
        let (vote, membership) = core.await?;
        Ok(CoreState {
            vote,
            last: self.last(),
            membership,
        })
    }

    /// The last locally durable entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.log.last()
    }

    /// Sends heartbeats while this server is the leader, and starts elections while there is none.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let stopped = async move { stop.wait_for(|s| *s).await.is_ok() };
        tokio::select! {
            biased;
            _ = stopped => {}
            // Returns only when openraft stops, which the metrics watcher reports.
            e = self.drive() => tracing::debug!(error = %e, "election loop stopped"),
        }
    }

    async fn drive(&self) -> RaftFatal<u64> {
        let mut before = Now::now();
        let mut next_heartbeat = before;
        // The last time that this server was either not the leader, or the leader with a quorum.
        let mut last_healthy = before;
        loop {
            let tick = self.clock.tick();
            let (state, voter) = {
                let metrics = self.raft.metrics();
                let m = metrics.borrow();
                (
                    m.state,
                    m.membership_config
                        .membership()
                        .voter_ids()
                        .any(|id| id == self.id),
                )
            };
            let pause = match state {
                ServerState::Follower | ServerState::Candidate => {
                    self.due_in().clamp(Duration::from_millis(1), tick)
                }
                _ => tick,
            };
            Runtime::sleep(pause).await;
            let now = Now::now();
            self.clock
                .advance(now - before, self.transport.round_trip());
            before = now;
            if state != ServerState::Leader || *self.is_leader.borrow() {
                last_healthy = now;
            }
            let result = match state {
                ServerState::Leader if now - last_healthy > self.clock.timeout_max() => {
                    last_healthy = now;
                    self.step_down().await
                }
                ServerState::Leader => {
                    self.clock.restart();
                    if now < next_heartbeat {
                        continue;
                    }
                    next_heartbeat = now + tick * 2;
                    self.heartbeat().await
                }
                ServerState::Follower | ServerState::Candidate
                    if voter && self.due_in().is_zero() =>
                {
                    self.campaign().await
                }
                _ => Ok(()),
            };
            if let Err(e) = result {
                return e;
            }
        }
    }

    fn due_in(&self) -> Duration {
        self.clock.due_in(|| Runtime::thread_rng().next_u64())
    }

    /// Triggers one heartbeat and waits until openraft has taken it, so that heartbeats do not pile up behind a slow
    /// flush.
    async fn heartbeat(&self) -> Result<(), RaftFatal<u64>> {
        self.raft.trigger().heartbeat().await?;
        self.raft.with_raft_state(|_| ()).await
    }

    /// Steps down when no quorum confirms this leader. If only the others' responses are lost, its heartbeats would
    /// keep them from electing a leader that can commit.
    ///
    /// The next term's vote goes to server 0, which does not exist, so every real candidate of that term outranks it.
    async fn step_down(&self) -> Result<(), RaftFatal<u64>> {
        let current = self.core_state().await?;
        let own = current.vote.committed && current.vote.leader_id.node_id == self.id;
        if !own || *self.is_leader.borrow() {
            return Ok(());
        }
        tracing::warn!(
            term = current.vote.leader_id.term,
            "leader lost its quorum; stepping down"
        );
        self.advance_term(Vote::new(current.vote.leader_id.term + 1, 0))
            .await
    }

    /// Starts an election if the pre-vote succeeds.
    async fn campaign(&self) -> Result<(), RaftFatal<u64>> {
        let current = self.core_state().await?;
        // An append from the leader may have been queued ahead of the state query.
        if !self.due_in().is_zero() || !current.voters().contains_key(&self.id) {
            return Ok(());
        }
        if !self.pre_vote(&current).await {
            // Retry sooner than a full timeout: a pre-vote is harmless, and the others may lose the leader a moment
            // later.
            let spread = self.clock.tick() * (1 + Runtime::thread_rng().next_u32() % 3);
            self.clock.postpone(self.clock.tick() + spread);
            return Ok(());
        }
        if !self.due_in().is_zero() {
            return Ok(());
        }
        tracing::info!(
            term = current.vote.leader_id.term + 1,
            "starting an election"
        );
        self.clock.restart();
        self.raft.trigger().elect().await
    }

    /// Asks the other voters whether they would vote for this server. Returns as soon as a quorum agrees, so a slow or
    /// dead voter causes no delay.
    async fn pre_vote(&self, current: &CoreState) -> bool {
        let mut agreed = vec![self.id];
        if current.is_quorum(&agreed) {
            return true;
        }
        let request = ElectionMessage::PreVote {
            last: current.last.map(Into::into),
        };
        let ttl = self.clock.call_ttl();
        let others = current.voters().into_values().filter(|p| p.id != self.id);
        let mut responses: FuturesUnordered<_> = others
            .map(|peer| self.request_consent(peer, &request, ttl))
            .collect();
        while let Some((id, response)) = responses.next().await {
            match response {
                Ok(consent) if consent.agreed => agreed.push(id),
                Ok(consent) => {
                    tracing::debug!(peer = id, reason = consent.reason, "pre-vote rejected")
                }
                Err(e) => tracing::debug!(peer = id, error = %e, "pre-vote request failed"),
            }
            if current.is_quorum(&agreed) {
                return true;
            }
        }
        false
    }

    /// Sends `message` to `peer` and returns the peer's id and response.
    pub(crate) fn request_consent(
        &self,
        peer: Peer,
        message: &ElectionMessage,
        ttl: Duration,
    ) -> impl Future<Output = (u64, Result<Consent, PeerError>)> + use<> {
        let id = peer.id;
        let call = self
            .transport
            .call(peer, PeerRpc::Transfer, message.encode(id), ttl);
        async move {
            // Enforce the timeout here too, so that a transport that ignores it cannot delay an election.
            let response = Runtime::timeout(ttl, call)
                .await
                .unwrap_or(Err(PeerError::Timeout));
            (id, response.and_then(|body| Consent::decode(&body)))
        }
    }

    /// Returns the reason that this server would refuse a candidate whose log ends at `last`, if any.
    pub(crate) fn objection(&self, current: &CoreState, last: Option<LogId>) -> Option<String> {
        if let Some(reason) = self.bound_to(current) {
            return Some(reason);
        }
        (last < current.last).then(|| "the candidate's log is behind".to_owned())
    }

    /// Returns the reason that this server is bound to its current leader, if it is.
    fn bound_to(&self, current: &CoreState) -> Option<String> {
        let leader = current.vote.leader_id.node_id;
        if !current.vote.committed {
            return self
                .clock
                .voted_recently()
                .then(|| format!("this server recently voted for server {leader}"));
        }
        let lease_is_valid = match leader == self.id {
            true => *self.is_leader.borrow(),
            false => self.clock.lease_holds(current.vote),
        };
        lease_is_valid.then(|| format!("server {leader} is the leader"))
    }

    /// Permits one vote for `target` within `ttl`, despite the lease of `leader`.
    pub(crate) fn allow(&self, leader: Vote, target: u64, ttl: Duration) {
        let allowed = TransferPermission {
            leader,
            target,
            until: self.clock.now() + ttl,
        };
        *self.transfer_permission.lock() = Some(allowed);
    }

    /// Consumes the permission from `leader` for `target`, if there is one.
    fn take_permission(&self, leader: Vote, target: u64) -> bool {
        let now = self.clock.now();
        let mut allowed = self.transfer_permission.lock();
        allowed
            .take_if(|a| a.leader == leader && a.target == target && now <= a.until)
            .is_some()
    }

    /// Records a message from `leader`, which counts as being processed until the guard is dropped.
    pub(crate) fn on_leader_message(&self, leader: Vote) -> Option<LeaderMessageGuard<'_>> {
        if leader < self.raft.metrics().borrow().vote {
            return None; // deposed; the response will tell it so
        }
        self.clock.record_leader_contact(leader);
        Some(LeaderMessageGuard {
            _writing: self.clock.begin_write(),
            clock: &self.clock,
            leader,
        })
    }

    /// Handles a vote request.
    pub(crate) async fn vote(
        &self,
        request: VoteRequest<u64>,
    ) -> Result<VoteResponse<u64>, RaftError<u64>> {
        let current = self.core_state().await.map_err(RaftError::Fatal)?;
        let candidate = request.vote.leader_id.node_id;
        if current.vote.committed && request.vote > current.vote {
            let allowed = self.take_permission(current.vote, candidate);
            if !allowed && let Some(reason) = self.bound_to(&current) {
                tracing::debug!(candidate, reason, "vote rejected");
                return Ok(VoteResponse {
                    vote: current.vote,
                    vote_granted: false,
                    last_log_id: current.last,
                });
            }
            if request.last_log_id >= current.last {
                self.advance_term(request.vote)
                    .await
                    .map_err(RaftError::Fatal)?;
            }
        }
        let response = self.raft.vote(request).await?;
        if response.vote_granted {
            self.clock.record_vote();
        }
        Ok(response)
    }

    /// Moves openraft to a candidate's later term, so that openraft's own lease stops protecting the old leader. That
    /// lease is longer than this module's and allows no exceptions. This follows Raft's rule for any message with a
    /// higher term and grants no vote: openraft decides that next, by log and term.
    ///
    /// The term is delivered in an empty snapshot. openraft adopts the term of every snapshot it is offered, and
    /// ignores one that covers no more than what is committed.
    async fn advance_term(&self, later: Vote) -> Result<(), RaftFatal<u64>> {
        let empty_snapshot = Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::new(SnapshotFile::default()),
        };
        self.raft
            .install_full_snapshot(later, empty_snapshot)
            .await
            .map(drop)
    }

    /// Starts an election immediately, at the leader's request.
    pub(crate) async fn elect_now(&self) -> Result<(), RaftFatal<u64>> {
        self.clock.restart();
        self.raft.trigger().elect().await
    }
}

/// See [`Elector::on_leader_message`]. Dropping it counts as contact with the leader, whose next message could not have
/// arrived earlier.
pub(crate) struct LeaderMessageGuard<'a> {
    _writing: WriteGuard<'a>,
    clock: &'a ElectionClock,
    leader: Vote,
}

impl Drop for LeaderMessageGuard<'_> {
    fn drop(&mut self) {
        self.clock.record_leader_contact(self.leader);
    }
}
