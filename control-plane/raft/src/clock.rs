//! The election clock: measures the leader's silence, and adapts the timeouts to disk and network latency.
//!
//! Raft's safety never depends on it. A wrong clock costs an election or a delay, never a write.
//!
//! - It advances only while this server runs. A late tick (a paused process, a starved machine) counts as at most
//!   [`MAX_TICKS_PER_ADVANCE`] ticks, because a server that was not running could not have heard the leader.
//! - Every election timer scales with the p99 of this server's flushes, because a heartbeat waits behind a flush on
//!   both the leader and the follower. It also scales with the round trip to the farthest connected server.
//! - The leader counts as heard while one of its appends is being written here.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::tuning::{SCALE_MAX, Tuning};
use crate::types::Vote;

/// A late tick counts as at most this many ticks.
const MAX_TICKS_PER_ADVANCE: u32 = 2;
/// Ticks in one heartbeat interval.
const TICKS_PER_HEARTBEAT: u32 = 2;
/// The election timeout stays above this many p99 flushes: "an order of magnitude" (Raft paper, 5.6).
const FLUSHES_PER_TIMEOUT: u32 = 10;
/// The election timeout also stays above this many round trips. A call may take half of it
/// ([`ElectionClock::call_ttl`]), which must be enough to detect and resend a lost packet.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 8;
/// 1.0 in the fixed-point format of the scale and the random draws.
const ONE: u32 = 1000;

/// A decaying histogram of flush latency. Its bucket bounds are powers of the square root of two.
#[derive(Debug, Default)]
pub(crate) struct LatencyHistogram(Mutex<Buckets>);

/// Number of buckets, covering 16 us to beyond 60 s.
const BUCKETS: usize = 48;
/// When the histogram holds this many samples, all counts are halved, so that a slow minute is forgotten in the next.
const DECAY_AT: u32 = 1024;

#[derive(Debug)]
struct Buckets {
    counts: [u32; BUCKETS],
    total: u32,
}

impl Default for Buckets {
    fn default() -> Self {
        Self {
            counts: [0; BUCKETS],
            total: 0,
        }
    }
}

/// Returns a bucket's upper bound.
fn upper_bound(bucket: usize) -> Duration {
    let whole = 16u64 << (bucket / 2);
    Duration::from_micros(if bucket.is_multiple_of(2) {
        whole
    } else {
        whole + whole * 2 / 5
    })
}

impl LatencyHistogram {
    /// Records one flush.
    pub(crate) fn record(&self, took: Duration) {
        let bucket = (0..BUCKETS - 1)
            .find(|b| took <= upper_bound(*b))
            .unwrap_or(BUCKETS - 1);
        let mut b = self.0.lock();
        b.counts[bucket] += 1;
        b.total += 1;
        if b.total >= DECAY_AT {
            for c in &mut b.counts {
                *c /= 2;
            }
            b.total = b.counts.iter().sum();
        }
    }

    /// Returns the p99 of recent flushes, rounded up to a bucket bound. Zero before the first flush.
    pub(crate) fn p99(&self) -> Duration {
        let b = self.0.lock();
        // With fewer than 100 samples this is the second slowest, so that the flush that creates the file is ignored.
        let mut to_skip = (b.total / 100).max(1);
        for bucket in (0..BUCKETS).rev() {
            if b.counts[bucket] > to_skip {
                return upper_bound(bucket);
            }
            to_skip -= b.counts[bucket];
        }
        Duration::ZERO
    }
}

/// One server's election clock, shared by the append handler, the vote handler and the election driver.
#[derive(Debug)]
pub(crate) struct ElectionClock {
    tick: Duration,
    min: Duration,
    max: Duration,
    pub latency: Arc<LatencyHistogram>,
    state: Mutex<ClockState>,
}

#[derive(Debug, Default)]
struct ClockState {
    /// Counted running time of this server.
    now: Duration,
    /// The leader that was last heard, and when.
    last_contact: Option<(Vote, Duration)>,
    /// Start of the election timer: the last message from a leader, the last granted vote or this server's last
    /// candidacy.
    timer_start: Duration,
    /// When this server last granted its vote.
    voted_at: Option<Duration>,
    /// Random position between the minimum and maximum timeout, in thousandths. `None` until it is drawn.
    draw: Option<u32>,
    /// Earliest time for an election, regardless of the draw.
    not_before: Duration,
    /// Number of the leader's appends that are being written.
    appends_in_progress: u32,
    /// The timers' scale factor minus one, in thousandths.
    stretch: u32,
}

impl ElectionClock {
    pub(crate) fn new(tuning: &Tuning, latency: Arc<LatencyHistogram>) -> Self {
        Self {
            tick: (tuning.heartbeat / TICKS_PER_HEARTBEAT).max(Duration::from_millis(1)),
            min: tuning.election_min,
            max: tuning.election_max,
            latency,
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, ClockState> {
        self.state.lock()
    }

    /// The interval between ticks.
    pub(crate) fn tick(&self) -> Duration {
        self.tick
    }

    /// Advances the clock. `rtt` is the current longest round trip to a peer. The scale grows within a few ticks and
    /// shrinks within a few hundred.
    pub(crate) fn advance(&self, elapsed: Duration, rtt: Duration) {
        let wanted = (self.latency.p99() * FLUSHES_PER_TIMEOUT).max(rtt * ROUND_TRIPS_PER_TIMEOUT);
        let wanted = (wanted.as_micros() * u128::from(ONE) / self.min.as_micros().max(1))
            .min(u128::from(SCALE_MAX * ONE));
        let wanted = (wanted as u32).saturating_sub(ONE); // at most SCALE_MAX * ONE, by the previous line
        let mut s = self.state();
        s.now += elapsed.min(self.tick * MAX_TICKS_PER_ADVANCE);
        if wanted > s.stretch {
            s.stretch += (wanted - s.stretch).div_ceil(4);
        } else {
            s.stretch -= (s.stretch - wanted).div_ceil(100);
        }
        if s.appends_in_progress > 0 {
            s.timer_start = s.now;
            let now = s.now;
            if let Some((_, at)) = &mut s.last_contact {
                *at = now;
            }
        }
    }

    fn scaled(&self, d: Duration) -> Duration {
        d * (ONE + self.state().stretch) / ONE
    }

    /// Returns this server's counted running time.
    pub(crate) fn now(&self) -> Duration {
        self.state().now
    }

    /// Records a message from the leader with this vote. A leader older than the last one heard is ignored.
    pub(crate) fn record_leader_contact(&self, leader: Vote) {
        let mut s = self.state();
        let now = s.now;
        match &mut s.last_contact {
            Some((last_leader, _)) if leader.leader_id < last_leader.leader_id => return,
            Some((last_leader, at)) if leader.leader_id == last_leader.leader_id => *at = now,
            other => {
                *other = Some((leader, now));
                // Draw again in each term, so that two servers with similar draws do not keep colliding.
                s.draw = None;
            }
        }
        s.timer_start = now;
        s.not_before = Duration::ZERO;
    }

    /// Marks one of the leader's appends as being written until the guard is dropped.
    pub(crate) fn begin_write(&self) -> WriteGuard<'_> {
        self.state().appends_in_progress += 1;
        WriteGuard(self)
    }

    /// Records that this server voted for another server.
    pub(crate) fn record_vote(&self) {
        self.restart();
        let mut s = self.state();
        s.voted_at = Some(s.now);
    }

    /// Whether the candidate that this server last voted for may still be about to announce its leadership.
    pub(crate) fn voted_recently(&self) -> bool {
        let lease = self.lease();
        let s = self.state();
        s.voted_at
            .is_some_and(|at| s.now.saturating_sub(at) < lease)
    }

    /// The leader lease: four fifths of the minimum timeout, to allow for tick granularity.
    fn lease(&self) -> Duration {
        self.scaled(self.min) * 4 / 5
    }

    /// Restarts the election timer after granting a vote or starting a candidacy.
    pub(crate) fn restart(&self) {
        let mut s = self.state();
        s.timer_start = s.now;
        s.draw = None;
    }

    /// Delays the next attempt, because the others still hear the leader or have longer logs.
    pub(crate) fn postpone(&self, by: Duration) {
        let mut s = self.state();
        s.not_before = s.now + by;
    }

    /// Returns the time until an election is due. `random` is called if a new draw is needed.
    pub(crate) fn due_in(&self, random: impl FnOnce() -> u64) -> Duration {
        let mut s = self.state();
        let draw = *s
            .draw
            .get_or_insert_with(|| (random() % u64::from(ONE)) as u32);
        let timeout = self.min + (self.max - self.min) * draw / ONE;
        let due = s.timer_start + timeout * (ONE + s.stretch) / ONE;
        due.max(s.not_before).saturating_sub(s.now)
    }

    /// Whether `leader` was heard so recently that no other server's election timeout can have expired.
    pub(crate) fn lease_holds(&self, leader: Vote) -> bool {
        let lease = self.lease();
        let s = self.state();
        s.last_contact.is_some_and(|(by, at)| {
            by.leader_id == leader.leader_id && s.now.saturating_sub(at) < lease
        })
    }

    /// The maximum election timeout at the current scale. A leader that has not reached a quorum for this long has
    /// probably been replaced.
    pub(crate) fn timeout_max(&self) -> Duration {
        self.scaled(self.max)
    }

    /// Timeout for an append or vote request. It is half the minimum election timeout, so that one lost message is
    /// resent before the peer's timer expires.
    pub(crate) fn call_ttl(&self) -> Duration {
        self.scaled(self.min) / 2
    }
}

/// See [`ElectionClock::begin_write`].
pub(crate) struct WriteGuard<'a>(&'a ElectionClock);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.0.state().appends_in_progress -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> ElectionClock {
        let ms = Duration::from_millis;
        ElectionClock::new(
            &Tuning {
                heartbeat: ms(50),
                election_min: ms(200),
                election_max: ms(400),
                ..Tuning::default()
            },
            Arc::default(),
        )
    }

    fn advance_ms(clock: &ElectionClock, ms: u64) {
        advance_ms_with_rtt(clock, ms, Duration::ZERO);
    }

    fn advance_ms_with_rtt(clock: &ElectionClock, ms: u64, rtt: Duration) {
        for _ in 0..ms / 25 {
            clock.advance(Duration::from_millis(25), rtt);
        }
    }

    #[test]
    fn election_is_due_between_min_and_max_timeout_after_last_contact() {
        for random in [0, 400, 999] {
            let clock = clock();
            clock.record_leader_contact(Vote::new_committed(3, 1));
            advance_ms(&clock, 150);
            clock.record_leader_contact(Vote::new_committed(3, 1));
            let due = clock.due_in(|| random);
            assert_eq!(
                due,
                Duration::from_millis(200) + Duration::from_micros(200 * random)
            );
            advance_ms(&clock, 400);
            assert_eq!(clock.due_in(|| 0), Duration::ZERO);
        }
    }

    #[test]
    fn deposed_leader_does_not_reset_the_election_timer() {
        let clock = clock();
        clock.record_leader_contact(Vote::new_committed(3, 1));
        advance_ms(&clock, 200);
        clock.record_leader_contact(Vote::new_committed(2, 2));
        assert_eq!(clock.due_in(|| 0), Duration::ZERO);
        assert!(!clock.lease_holds(Vote::new_committed(3, 1)));
    }

    /// SIGSTOP, a suspended machine or a starved runtime: the silence was this server's own.
    #[test]
    fn paused_server_waits_for_the_leader_before_campaigning() {
        let clock = clock();
        clock.record_leader_contact(Vote::new_committed(3, 1));
        clock.advance(Duration::from_secs(3600), Duration::ZERO);
        assert!(clock.due_in(|| 0) >= Duration::from_millis(150));
        assert!(clock.lease_holds(Vote::new_committed(3, 1)));
    }

    #[test]
    fn a_leader_whose_append_is_being_written_is_not_silent() {
        let clock = clock();
        clock.record_leader_contact(Vote::new_committed(3, 1));
        let writing = clock.begin_write();
        advance_ms(&clock, 2000);
        assert!(clock.lease_holds(Vote::new_committed(3, 1)));
        drop(writing);
        advance_ms(&clock, 200);
        assert_eq!(clock.due_in(|| 0), Duration::ZERO);
    }

    #[test]
    fn timers_scale_with_disk_latency_within_bounds_and_recover() {
        let clock = clock();
        advance_ms(&clock, 1000);
        assert_eq!(clock.timeout_max(), Duration::from_millis(400));
        for _ in 0..200 {
            clock.latency.record(Duration::from_millis(50));
        }
        let mut before = clock.timeout_max();
        for _ in 0..100 {
            advance_ms(&clock, 25);
            assert!(
                clock.timeout_max() >= before && clock.timeout_max() <= before * 2,
                "the timeout must grow gradually"
            );
            before = clock.timeout_max();
        }
        assert!(
            (Duration::from_millis(1000)..Duration::from_millis(1500)).contains(&before),
            "{before:?}"
        );
        for _ in 0..200 {
            clock.latency.record(Duration::from_secs(30));
        }
        advance_ms(&clock, 10_000);
        assert_eq!(clock.timeout_max(), Duration::from_millis(400) * SCALE_MAX);
        for _ in 0..20_000 {
            clock.latency.record(Duration::from_millis(1));
        }
        advance_ms(&clock, 60_000);
        assert_eq!(clock.timeout_max(), Duration::from_millis(400));
    }

    /// Otherwise servers more than half an election timeout apart would never get a response in time, and never elect a
    /// leader.
    #[test]
    fn a_call_has_time_for_several_round_trips_to_the_farthest_server() {
        let clock = clock();
        advance_ms_with_rtt(&clock, 1000, Duration::from_millis(5));
        assert_eq!(clock.call_ttl(), Duration::from_millis(100));
        advance_ms_with_rtt(&clock, 1000, Duration::from_millis(180));
        assert!(
            clock.call_ttl() >= Duration::from_millis(180) * 3,
            "{:?}",
            clock.call_ttl()
        );
        advance_ms(&clock, 60_000);
        assert_eq!(clock.call_ttl(), Duration::from_millis(100));
    }

    #[test]
    fn p99_is_accurate_to_one_bucket() {
        let latency = LatencyHistogram::default();
        assert_eq!(latency.p99(), Duration::ZERO);
        for i in 1..=1000u64 {
            latency.record(Duration::from_micros(if i % 50 == 0 {
                80_000
            } else {
                2_000
            }));
        }
        let p99 = latency.p99();
        assert!(
            (Duration::from_millis(80)..Duration::from_millis(120)).contains(&p99),
            "{p99:?}"
        );
        let one = LatencyHistogram::default();
        one.record(Duration::from_secs(1));
        one.record(Duration::from_millis(1));
        assert!(
            one.p99() < Duration::from_millis(2),
            "a single slow flush must not affect the p99"
        );
    }
}
