//! Leadership transfer.
//!
//! ```text
//! leader                                   voters                     target
//!   | 1. wait: target nearly caught up        |                          |
//!   | 2. Allow(target) ---------------------->| permit one vote -------->| the same, and connect to the other voters
//!   |    a quorum with the target has agreed; |                          |
//!   |    the rest had a moment to respond     |                          |
//!   | 3. pause proposals, wait: caught up     |                          |
//!   | 4. Lead(vote, last log id) ----------------------------------------| elect
//!   |    <------------------------------------|<-- vote request ---------|
//!   | 5. deposed: queued proposals go to the next leader                 |
//!   | 6. the new leader is known              |                          |
//! ```
//! Nothing is paused until the target and a quorum have agreed, so a transfer that cannot succeed costs nothing. From
//! step 3 on, [`MAX_PAUSE`] bounds the transfer. Whatever fails, proposals then resume, here or on the elected server.
//! The election itself is an ordinary one; see docs/development/adr/02-leadership-transfer.md.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::{AsyncRuntime, BasicNode, RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::election::{CoreState, Elector};
use crate::error::TransferError;
use crate::network::{Peer, PeerError, PeerRpc};
use crate::record::{Damage, Kind};
use crate::runtime::Runtime;
use crate::stored::{LogIdV1, VoteV1, decode, encode};
use crate::type_config::Raft;
use crate::types::{LogId, Vote};

/// Timeout for the target to come within [`MAX_LAG`] entries of the leader, while proposals continue.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of entries that the target may lag when proposals pause. One message carries this many.
const MAX_LAG: u64 = 256;
/// Longest time that a transfer delays proposals.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How long to wait for voters beyond the quorum to agree and to respond to the target. Proposals continue meanwhile,
/// and the more servers may vote, the less a slow one delays the election.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);
/// Lifetime of a transfer permission. It outlasts the pause.
const PERMISSION_TTL: Duration = Duration::from_secs(2);

/// Election messages other than openraft's own requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ElectionMessage {
    /// Pre-vote from a server that has lost its leader. It changes no state.
    #[serde(rename = "would_vote")]
    PreVote {
        /// The sender's last entry.
        last: Option<LogIdV1>,
    },
    /// From the leader: permit one vote for `target` despite the leader's lease.
    #[serde(rename = "allow")]
    AllowVote {
        /// The leader's vote.
        leader: VoteV1,
        /// The intended new leader.
        target: u64,
        /// Lifetime of the permission in milliseconds.
        ttl_ms: u64,
    },
    /// From the leader to the target: start an election now.
    #[serde(rename = "lead")]
    StartElection {
        /// The leader's vote.
        leader: VoteV1,
        /// The leader's last entry. No more follow in its term.
        last: Option<LogIdV1>,
    },
}

#[derive(Serialize, Deserialize)]
struct EnvelopeV1 {
    to: u64,
    message: ElectionMessage,
}

impl ElectionMessage {
    pub(crate) fn encode(&self, to: u64) -> Bytes {
        encode(
            Kind::Request,
            PeerRpc::Transfer as u64,
            &EnvelopeV1 {
                to,
                message: self.clone(),
            },
        )
        .into()
    }

    /// Decodes a message addressed to server `me` from the authenticated server `from`.
    pub(crate) fn decode(me: u64, from: u64, body: &[u8]) -> Result<Self, PeerError> {
        let damaged =
            |d: Damage| PeerError::Refused(format!("Transfer request from server {from}: {d}"));
        let EnvelopeV1 { to, message } =
            decode(Kind::Request, PeerRpc::Transfer as u64, body).map_err(damaged)?;
        if to != me {
            return Err(PeerError::Refused(format!(
                "Transfer request for server {to} reached server {me}"
            )));
        }
        match &message {
            Self::AllowVote { leader, .. } | Self::StartElection { leader, .. }
                if leader.node != from || !leader.committed =>
            {
                Err(PeerError::Refused(format!(
                    "server {from} sent a Transfer request that claims to be from server {}",
                    leader.node
                )))
            }
            _ => Ok(message),
        }
    }
}

/// The response to every [`ElectionMessage`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Consent {
    pub agreed: bool,
    /// The reason for a refusal.
    pub reason: String,
}

impl Consent {
    fn new(objection: Option<String>) -> Self {
        Self {
            agreed: objection.is_none(),
            reason: objection.unwrap_or_default(),
        }
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, PeerError> {
        let response = decode(Kind::Reply, PeerRpc::Transfer as u64, body);
        response.map_err(|d| PeerError::Refused(format!("invalid response from the peer: {d}")))
    }

    fn encode(&self) -> Bytes {
        encode(Kind::Reply, PeerRpc::Transfer as u64, self).into()
    }
}

impl Elector {
    /// Handles an [`ElectionMessage`] from server `from`, which the transport has authenticated.
    pub(crate) async fn handle(&self, me: u64, from: u64, body: &[u8]) -> Result<Bytes, PeerError> {
        let message = ElectionMessage::decode(me, from, body)?;
        let stopped = |e: openraft::error::Fatal<u64>| PeerError::Stopped(e.to_string());
        let current = self.core_state().await.map_err(stopped)?;
        let objection = match message {
            ElectionMessage::PreVote { last } => self.objection(&current, last.map(Into::into)),
            ElectionMessage::AllowVote {
                leader,
                target,
                ttl_ms,
            } => {
                let objection = leader_objection(&current, leader);
                if objection.is_none() {
                    self.allow(
                        leader.into(),
                        target,
                        Duration::from_millis(ttl_ms).min(PERMISSION_TTL),
                    );
                    if target == me {
                        self.warm_connections(&current, me).await;
                    }
                }
                objection
            }
            ElectionMessage::StartElection { leader, last } => {
                let objection = leader_objection(&current, leader)
                    .or_else(|| candidacy_objection(&current, me, last.map(Into::into)));
                if objection.is_none() {
                    self.elect_now().await.map_err(stopped)?;
                }
                objection
            }
        };
        Ok(Consent::new(objection).encode())
    }

    /// Sends a harmless pre-vote to all other voters, to open connections before the election. A follower has only
    /// talked to its leader, and handshakes with the others would add milliseconds without a leader.
    async fn warm_connections(&self, current: &CoreState, me: u64) {
        let request = ElectionMessage::PreVote {
            last: current.last.map(Into::into),
        };
        // Keep this short: the leader waits for it even if one of the voters is dead.
        let ttl = (self.clock.call_ttl() / 2).min(STRAGGLER_WAIT);
        let others = current.voters().into_values().filter(|p| p.id != me);
        let responses: FuturesUnordered<_> = others
            .map(|p| self.request_consent(p, &request, ttl))
            .collect();
        responses.count().await;
    }
}

fn leader_objection(current: &CoreState, leader: VoteV1) -> Option<String> {
    (current.vote != Vote::from(leader)).then(|| {
        format!(
            "the server's current vote is {}, not that of server {}",
            current.vote, leader.node
        )
    })
}

fn candidacy_objection(current: &CoreState, me: u64, last: Option<LogId>) -> Option<String> {
    if !current.membership.voter_ids().any(|id| id == me) {
        return Some("the server is not a voter".to_owned());
    }
    (current.last < last).then(|| "the server's log is behind".to_owned())
}

/// Returns how many entries `server` is known to hold, including purged ones.
fn replicated_count(m: &RaftMetrics<u64, BasicNode>, server: u64) -> u64 {
    let matched = m
        .replication
        .as_ref()
        .and_then(|r| r.get(&server).copied().flatten());
    matched.map_or(0, |id| id.index + 1)
}

/// One leadership transfer, run on the leader.
pub(crate) struct LeadershipTransfer<'a> {
    pub id: u64,
    pub raft: &'a Raft,
    pub elector: &'a Elector,
    /// Held by the batcher around each entry it writes.
    pub gate: &'a Arc<Mutex<()>>,
    /// Held during each membership change.
    pub membership: &'a Mutex<()>,
}

impl LeadershipTransfer<'_> {
    /// Transfers leadership to `to`, or to the most up-to-date other voter. Returns the new leader.
    pub(crate) async fn run(&self, to: Option<u64>) -> Result<u64, TransferError> {
        let _no_change = self
            .membership
            .try_lock()
            .map_err(|_| TransferError::Busy)?;
        let current = self.core_state().await?;
        self.check_leading(&current)?;
        let target = self.prepare(&current, to).await?;

        let transfer = async {
            let gate_guard = self.gate.lock().await;
            let current = self.core_state().await?;
            self.check_leading(&current)?;
            self.wait_caught_up(target.id, 0, MAX_PAUSE).await?;
            let lead = ElectionMessage::StartElection {
                leader: current.vote.into(),
                last: current.last.map(Into::into),
            };
            self.require_consent(&target, &lead).await?;
            self.wait_deposed().await?;
            // Nothing more is appended here. Release the proposers, which find the next leader faster on their own.
            drop(gate_guard);
            self.wait_for_successor().await
        };
        let result = Runtime::timeout(MAX_PAUSE, transfer)
            .await
            .unwrap_or(Err(TransferError::Timeout { target: target.id }));
        match &result {
            Ok(leader) => tracing::info!(leader, "leadership transferred"),
            Err(e) => tracing::warn!(target = target.id, error = %e, "leadership transfer failed"),
        }
        result
    }

    async fn core_state(&self) -> Result<CoreState, TransferError> {
        self.elector
            .core_state()
            .await
            .map_err(|e| TransferError::Fatal(e.to_string()))
    }

    fn check_leading(&self, current: &CoreState) -> Result<(), TransferError> {
        if current.vote.committed && current.vote.leader_id.node_id == self.id {
            return Ok(());
        }
        let leader = self
            .raft
            .metrics()
            .borrow()
            .current_leader
            .filter(|l| *l != self.id);
        Err(TransferError::NoLeader { leader })
    }

    /// Selects a target that has nearly caught up and that a quorum has permitted.
    async fn prepare(&self, current: &CoreState, to: Option<u64>) -> Result<Peer, TransferError> {
        let mut last_error = TransferError::NoOther;
        for target in self.candidates(current, to)? {
            let ready = async {
                self.wait_caught_up(target.id, MAX_LAG, CATCH_UP_TIMEOUT)
                    .await?;
                self.request_permissions(current, &target).await
            };
            match ready.await {
                Ok(()) => return Ok(target),
                // Try the next candidate: without writes, a dead server appears as caught up as the others.
                Err(e) => last_error = e,
            }
        }
        Err(last_error)
    }

    /// Returns `to`, or all other voters with the longest logs first.
    fn candidates(&self, current: &CoreState, to: Option<u64>) -> Result<Vec<Peer>, TransferError> {
        let mut voters = current.voters();
        if let Some(to) = to {
            let voter = voters.remove(&to).filter(|_| to != self.id);
            return voter
                .map(|peer| vec![peer])
                .ok_or(TransferError::NotVoter(to));
        }
        voters.remove(&self.id);
        let mut others: Vec<Peer> = voters.into_values().collect();
        others.sort_by_key(|p| (std::cmp::Reverse(self.replicated_count(p.id)), p.id));
        Ok(others)
    }

    fn replicated_count(&self, server: u64) -> u64 {
        replicated_count(&self.raft.metrics().borrow(), server)
    }

    /// Waits until the target lags by at most `lag` entries.
    async fn wait_caught_up(
        &self,
        target: u64,
        lag: u64,
        limit: Duration,
    ) -> Result<(), TransferError> {
        let mut metrics = self.raft.metrics();
        let last = || self.elector.last().map_or(0, |id| id.index + 1);
        let caught_up =
            metrics.wait_for(|m| replicated_count(m, target) >= last().saturating_sub(lag));
        let waited = Runtime::timeout(limit, caught_up).await;
        match waited {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(TransferError::Fatal("openraft has stopped".to_owned())),
            Err(_) => Err(TransferError::Behind {
                target,
                held: self.replicated_count(target).saturating_sub(1),
                last: last().saturating_sub(1),
            }),
        }
    }

    /// Asks every voter to waive its lease once for the target. A quorum that includes the target must agree.
    async fn request_permissions(
        &self,
        current: &CoreState,
        target: &Peer,
    ) -> Result<(), TransferError> {
        let leader = current.vote;
        self.elector.allow(leader, target.id, PERMISSION_TTL);
        let ttl_ms = u64::try_from(PERMISSION_TTL.as_millis()).unwrap_or(u64::MAX);
        let allow = ElectionMessage::AllowVote {
            leader: leader.into(),
            target: target.id,
            ttl_ms,
        };
        // The target contacts the other voters before it responds, and may wait for one of them.
        let ttl = self.elector.clock.call_ttl() + STRAGGLER_WAIT;
        let others = current.voters().into_values().filter(|p| p.id != self.id);
        let mut responses: FuturesUnordered<_> = others
            .map(|p| self.elector.request_consent(p, &allow, ttl))
            .collect();
        let mut agreed = vec![self.id];
        let mut reason = "no response".to_owned();
        while let Some((id, response)) = responses.next().await {
            match response {
                Ok(Consent { agreed: true, .. }) => agreed.push(id),
                Ok(Consent { reason: r, .. }) => reason = format!("server {id}: {r}"),
                Err(e) => reason = format!("server {id}: {e}"),
            }
            if agreed.contains(&target.id) && current.is_quorum(&agreed) {
                let _ = Runtime::timeout(STRAGGLER_WAIT, responses.count()).await; // slower voters take no part in this election
                return Ok(());
            }
        }
        Err(TransferError::Refused {
            target: target.id,
            reason,
        })
    }

    async fn require_consent(
        &self,
        target: &Peer,
        message: &ElectionMessage,
    ) -> Result<(), TransferError> {
        let (_, response) = self
            .elector
            .request_consent(target.clone(), message, MAX_PAUSE)
            .await;
        let reason = match response {
            Ok(Consent { agreed: true, .. }) => return Ok(()),
            Ok(Consent { reason, .. }) => reason,
            Err(e) => e.to_string(),
        };
        Err(TransferError::Refused {
            target: target.id,
            reason,
        })
    }

    /// Waits until this server is no longer the leader.
    async fn wait_deposed(&self) -> Result<(), TransferError> {
        let mut metrics = self.raft.metrics();
        let deposed = metrics
            .wait_for(|m| m.state != ServerState::Leader)
            .await
            .map(drop);
        deposed.map_err(|_| TransferError::Fatal("openraft has stopped".to_owned()))
    }

    /// Waits until another server is the leader.
    async fn wait_for_successor(&self) -> Result<u64, TransferError> {
        let mut metrics = self.raft.metrics();
        let succession = metrics
            .wait_for(|m| {
                m.state != ServerState::Leader && m.current_leader.is_some_and(|l| l != self.id)
            })
            .await;
        let leader = succession.ok().and_then(|m| m.current_leader);
        leader.ok_or_else(|| TransferError::Fatal("openraft has stopped".to_owned()))
    }
}
