//! Request routing: finding the leader, waiting for one, and retrying with backoff.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::AsyncRuntime;
use optimus_common::backoff::Backoff;
use parking_lot::{Mutex, MutexGuard};
use rand_core_06::RngCore;
use serde::Serialize;

use crate::network::{Peer, PeerError, PeerRpc, PeerTransport};
use crate::runtime::Runtime;
use crate::tuning::Tuning;
use crate::type_config::Raft;

pub(crate) type Instant = <Runtime as AsyncRuntime>::Instant;

/// Longest wait for a leader to appear, within the request's own timeout. An election takes one or two election
/// timeouts; after that, it is better to return an error.
const LEADER_WAIT: Duration = Duration::from_secs(3);
/// Initial and maximum backoff before retrying the same server. The actual pause is random below it (full jitter), so
/// that a lost leader's callers do not all retry at once.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(200));

/// Counts of the traffic between this server and the leader since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    /// Proposals forwarded to the leader, including retries.
    pub forwarded: u64,
    /// Requests that carried those proposals.
    pub forwards: u64,
    /// Proposals received from other servers.
    #[serde(rename = "taken")]
    pub received: u64,
    /// Rounds that confirmed a read index, on the leader or through it.
    pub read_rounds: u64,
    /// Reads that those rounds served.
    pub reads: u64,
    /// Retries of proposals and reads.
    pub retries: u64,
}

/// The counters behind [`Traffic`].
#[derive(Default)]
pub(crate) struct Counters {
    pub forwarded: AtomicU64,
    pub forwards: AtomicU64,
    pub received: AtomicU64,
    pub read_rounds: AtomicU64,
    pub reads: AtomicU64,
    pub retries: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, n: usize) {
        counter.fetch_add(n as u64, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> Traffic {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Self {
            forwarded,
            forwards,
            received: taken,
            read_rounds,
            reads,
            retries,
        } = self;
        Traffic {
            forwarded: load(forwarded),
            forwards: load(forwards),
            received: load(taken),
            read_rounds: load(read_rounds),
            reads: load(reads),
            retries: load(retries),
        }
    }
}

/// Tracks a follower's staleness: the time since which its state may lack entries that the leader has committed.
#[derive(Default)]
pub(crate) struct Staleness(Mutex<CommitMarks>);

#[derive(Default)]
struct CommitMarks {
    /// Arrival time of the last commit index from the leader that the state has reached.
    caught_up: Option<Instant>,
    /// Arrival time and value of the next commit index.
    next: Option<(Instant, u64)>,
}

impl Staleness {
    /// Records that the leader reported commit index `committed` at time `at`. `applied` is the state's current index.
    pub(crate) fn record_commit(&self, at: Instant, committed: u64, applied: u64) {
        let mut marks = self.advance(applied);
        marks.next = marks.next.or(Some((at, committed)));
    }

    pub(crate) fn age_ms(&self, applied: u64) -> Option<u64> {
        let at = self.advance(applied).caught_up;
        at.map(|at| u64::try_from((Instant::now() - at).as_millis()).unwrap_or(u64::MAX))
    }

    fn advance(&self, applied: u64) -> MutexGuard<'_, CommitMarks> {
        let mut marks = self.0.lock();
        if let Some((at, _)) = marks.next.filter(|(_, committed)| *committed <= applied) {
            *marks = CommitMarks {
                caught_up: Some(at),
                next: None,
            };
        }
        marks
    }
}

/// Finds the current leader, as far as this server knows, and sends requests to it.
#[derive(Clone)]
pub(crate) struct LeaderLocator {
    pub id: u64,
    pub raft: Raft,
    pub transport: Arc<dyn PeerTransport>,
}

impl LeaderLocator {
    pub(crate) fn leader(&self) -> Option<u64> {
        self.raft.server_metrics().borrow().current_leader
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader() == Some(self.id)
    }

    /// Returns member `id`, unless it is this server.
    pub(crate) fn peer(&self, id: u64) -> Option<Peer> {
        let metrics = self.raft.server_metrics();
        let m = metrics.borrow();
        let node = m
            .membership_config
            .membership()
            .get_node(&id)
            .filter(|_| id != self.id)?;
        Some(Peer {
            id,
            addr: node.addr.clone(),
        })
    }

    /// Resolves once the leader differs from `before`, including when there is none.
    pub(crate) async fn leader_changed(&self, before: Option<u64>) {
        let mut metrics = self.raft.server_metrics();
        if metrics
            .wait_for(|m| m.current_leader != before)
            .await
            .is_err()
        {
            std::future::pending::<()>().await; // openraft has stopped; the stop signal ends the waiters
        }
    }

    /// Calls `peer`, giving up `grace` after a leader change, because a partitioned former leader never responds.
    pub(crate) async fn call(
        &self,
        peer: Peer,
        kind: PeerRpc,
        body: Bytes,
        ttl: Duration,
        grace: Duration,
    ) -> Result<Bytes, PeerError> {
        let initial_leader = self.leader();
        let call = self.transport.call(peer, kind, body, ttl);
        let leader_moved = async {
            self.leader_changed(initial_leader).await;
            Runtime::sleep(grace).await;
        };
        tokio::select! {
            biased;
            response = Runtime::timeout(ttl, call) => response.map_err(|_| PeerError::Timeout)?,
            () = leader_moved => Err(PeerError::Unreachable("the server is no longer the leader".to_owned())),
        }
    }
}

/// Random source for backoff. It is seeded once at node startup, because callers run outside the node's simulator
/// scope.
pub(crate) struct Jitter(AtomicU64);

impl Jitter {
    pub(crate) fn new() -> Self {
        Self(AtomicU64::new(Runtime::thread_rng().next_u64()))
    }

    /// Returns a random duration between 0.25 ms and `max`, using SplitMix64.
    fn below(&self, max: Duration) -> Duration {
        let mut z = self.0.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        let micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX).max(251);
        Duration::from_micros(250 + (z ^ (z >> 31)) % (micros - 250))
    }
}

/// The deadline and backoff state of one request.
pub(crate) struct RetryBudget {
    pub deadline: Instant,
    /// The time at which to stop waiting for a leader. Set at the first retry.
    leader_deadline: Option<Instant>,
    leader_wait: Duration,
    pause: Duration,
}

impl RetryBudget {
    pub(crate) fn new(tuning: &Tuning, total: Duration) -> Self {
        Self {
            deadline: Instant::now() + total,
            leader_deadline: None,
            leader_wait: LEADER_WAIT.min(tuning.request_timeout),
            pause: PAUSE.initial,
        }
    }

    pub(crate) fn remaining(&self) -> Duration {
        let now = Instant::now();
        if now >= self.deadline {
            Duration::ZERO
        } else {
            self.deadline - now
        }
    }

    /// Waits before the next attempt, returning early if `leader` changes. Returns false when it is time to give up.
    pub(crate) async fn backoff(
        &mut self,
        locator: &LeaderLocator,
        jitter: &Jitter,
        leader: Option<u64>,
    ) -> bool {
        let now = Instant::now();
        let until =
            (*self.leader_deadline.get_or_insert(now + self.leader_wait)).min(self.deadline);
        if now >= until {
            return false;
        }
        let pause = jitter.below(self.pause).min(until - now);
        self.pause = PAUSE.next_delay(self.pause);
        tokio::select! {
            biased;
            () = locator.leader_changed(leader) => self.pause = PAUSE.initial,
            () = Runtime::sleep(pause) => {}
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn staleness_counts_from_the_oldest_unapplied_commit() {
        let staleness = Staleness::default();
        let second = Duration::from_secs(1);
        assert_eq!(staleness.age_ms(0), None);
        // The server has just started, and the leader is far ahead.
        staleness.record_commit(Instant::now(), 10, 3);
        assert_eq!(staleness.age_ms(9), None);
        tokio::time::advance(7 * second).await;
        staleness.record_commit(Instant::now(), 20, 9);
        assert_eq!(
            staleness.age_ms(10),
            Some(7000),
            "entries committed in the meantime are not applied yet"
        );
        staleness.record_commit(Instant::now(), 20, 12);
        assert_eq!(staleness.age_ms(19), Some(7000));
        assert_eq!(staleness.age_ms(20), Some(0));
        // The leader goes silent.
        tokio::time::advance(second).await;
        assert_eq!(staleness.age_ms(20), Some(1000));
    }
}
