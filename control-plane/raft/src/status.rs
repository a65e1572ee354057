//! A Raft node's status, for display and metrics.

use std::collections::BTreeMap;

use openraft::{RaftMetrics, ServerState};
use serde::Serialize;

use crate::clock::ElectionClock;

/// A server's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Receives the log but has no vote.
    Learner,
    /// Follows a leader.
    Follower,
    /// Is campaigning in an election.
    Candidate,
    /// Is the leader.
    Leader,
    /// Has stopped.
    Stopped,
}

/// A point-in-time view of one Raft node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Status {
    /// This server's id.
    pub node_id: u64,
    /// The server's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<u64>,
    /// Index of the last log entry.
    pub last_log: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Index of the last entry that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    /// The voters, from both configurations during joint consensus.
    pub voters: Vec<u64>,
    /// A change of voters is in progress, so both the old and the new voters must agree to everything.
    pub changing: bool,
    /// Index of the entry that defines the current membership. It is final once applied.
    pub members_since: Option<u64>,
    /// Address of every member, learners included.
    pub members: BTreeMap<u64, String>,
    /// On the leader: the last entry each server is known to hold.
    pub replicated: BTreeMap<u64, Option<u64>>,
    /// On the leader: milliseconds since a quorum last confirmed it.
    pub quorum_age_ms: Option<u64>,
    /// The maximum election timeout in milliseconds. It scales with `append_p99_ms`.
    pub election_timeout_ms: u64,
    /// The p99 of this server's recent log flushes, in milliseconds.
    pub append_p99_ms: u64,
    /// Milliseconds since this server last heard from the leader and had applied everything committed by then. On the
    /// leader, milliseconds since a quorum last confirmed it.
    ///
    /// This is the staleness of an unconfirmed read. The data can be up to two election timeouts older if this server
    /// and its leader were partitioned from the majority together, because the leader keeps going for that long.
    pub leader_age_ms: Option<u64>,
    /// Milliseconds since each other member last responded to this server. Only the leader contacts all of them.
    pub contact_age_ms: BTreeMap<u64, u64>,
    /// The reason that this server must stop, if any.
    pub fatal: Option<String>,
}

impl Status {
    pub(crate) fn new(
        m: &RaftMetrics<u64, openraft::BasicNode>,
        heard_ms: Option<u64>,
        contact_age_ms: BTreeMap<u64, u64>,
        clock: &ElectionClock,
        fatal: Option<String>,
    ) -> Self {
        let membership = m.membership_config.membership();
        let role = match m.state {
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let ms = |d: std::time::Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let leader_age_ms = if m.current_leader != Some(m.id) {
            heard_ms
        } else if membership.voter_ids().eq([m.id]) {
            Some(0)
        } else {
            m.millis_since_quorum_ack
        };
        let index = |id: &openraft::LogId<u64>| id.index;
        Self {
            node_id: m.id,
            role: if m.running_state.is_err() {
                Role::Stopped
            } else {
                role
            },
            term: m.current_term,
            leader: m.current_leader,
            last_log: m.last_log_index,
            applied: m.last_applied.as_ref().map(index),
            snapshot: m.snapshot.as_ref().map(index),
            purged: m.purged.as_ref().map(index),
            voters: membership.voter_ids().collect(),
            changing: membership.get_joint_config().len() > 1,
            members_since: m.membership_config.log_id().as_ref().map(index),
            members: membership
                .nodes()
                .map(|(id, n)| (*id, n.addr.clone()))
                .collect(),
            replicated: m
                .replication
                .iter()
                .flatten()
                .map(|(id, at)| (*id, at.as_ref().map(index)))
                .collect(),
            quorum_age_ms: m.millis_since_quorum_ack,
            election_timeout_ms: ms(clock.timeout_max()),
            append_p99_ms: ms(clock.latency.p99()),
            leader_age_ms,
            contact_age_ms,
            fatal,
        }
    }

    /// Whether this server's applied log shows that it is not a voter. A server that was removed in a single step never
    /// learns this.
    pub fn is_voteless(&self) -> bool {
        self.members_since.is_some()
            && self.members_since <= self.applied
            && !self.voters.contains(&self.node_id)
    }
}
