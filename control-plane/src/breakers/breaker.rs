//! A circuit breaker. After repeated failures it blocks requests for a while, then allows one probe before closing
//! again.
//!
//! ```text
//!   closed ── FAILURE_THRESHOLD in a row ──► open ── pause elapsed ──► half-open ── probe succeeds ──► closed
//!                                             ▲                            │
//!                                             └─ probe fails: pause × 2 ───┘
//! ```
//! The breaker reads no clock. Callers pass a monotonic time with any origin.

use std::time::Duration;

use optimus_common::backoff::Backoff;

/// The number of consecutive failures that open the breaker.
pub const FAILURE_THRESHOLD: u32 = 5;
/// The initial pause. Each failed probe doubles it, up to [`PAUSE_MAX`].
pub const PAUSE: Duration = Duration::from_secs(1);
pub const PAUSE_MAX: Duration = Duration::from_secs(30);
const BACKOFF: Backoff = Backoff::new(PAUSE, PAUSE_MAX);
/// A probe whose result is not recorded within this time is considered lost.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Breaker {
    phase: Phase,
    pause: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Closed { failures: u32 },
    Open { until: Duration },
    HalfOpen { since: Duration },
}

/// The externally visible state of a breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BreakerState {
    Closed,
    HalfOpen,
    Open,
}

impl BreakerState {
    pub fn as_str(self) -> &'static str {
        match self {
            BreakerState::Closed => "closed",
            BreakerState::HalfOpen => "half-open",
            BreakerState::Open => "open",
        }
    }
}

/// The breaker rejected the request. Retry after this duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BreakerOpen(pub Duration);

impl Default for Breaker {
    fn default() -> Self {
        Breaker {
            phase: Phase::Closed { failures: 0 },
            pause: PAUSE,
        }
    }
}

impl Breaker {
    /// Checks whether a request may be sent now. After an `Ok`, the caller must call [`Breaker::record`] or
    /// [`Breaker::abandon`].
    pub fn try_acquire(&mut self, now: Duration) -> Result<(), BreakerOpen> {
        match self.phase {
            Phase::Closed { .. } => return Ok(()),
            Phase::Open { until } if now < until => return Err(BreakerOpen(until - now)),
            Phase::HalfOpen { since } if now < since + PROBE_TIMEOUT => {
                return Err(BreakerOpen(PAUSE));
            }
            Phase::Open { .. } | Phase::HalfOpen { .. } => {}
        }
        self.phase = Phase::HalfOpen { since: now };
        Ok(())
    }

    /// Records whether a request succeeded.
    pub fn record(&mut self, succeeded: bool, now: Duration) {
        self.phase = match (&self.phase, succeeded) {
            (_, true) => {
                self.pause = PAUSE;
                Phase::Closed { failures: 0 }
            }
            (Phase::Closed { failures }, false) if failures + 1 < FAILURE_THRESHOLD => {
                Phase::Closed {
                    failures: failures + 1,
                }
            }
            (Phase::Closed { .. }, false) => Phase::Open {
                until: now + self.pause,
            },
            (Phase::HalfOpen { .. }, false) => {
                self.pause = BACKOFF.next_delay(self.pause);
                Phase::Open {
                    until: now + self.pause,
                }
            }
            // The request was sent before the breaker opened.
            (Phase::Open { until }, false) => Phase::Open { until: *until },
        };
    }

    /// Abandons a request without a result, so that the next caller can send the probe.
    pub fn abandon(&mut self, now: Duration) {
        if let Phase::HalfOpen { .. } = self.phase {
            self.phase = Phase::Open { until: now };
        }
    }

    pub fn state(&self) -> BreakerState {
        match self.phase {
            Phase::Closed { .. } => BreakerState::Closed,
            Phase::Open { .. } => BreakerState::Open,
            Phase::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Returns whether the breaker is closed and has no recorded failures.
    pub fn is_healthy(&self) -> bool {
        self.phase == Phase::Closed { failures: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_breaker() -> Breaker {
        let mut breaker = Breaker::default();
        for _ in 0..FAILURE_THRESHOLD {
            assert_eq!(breaker.try_acquire(Duration::ZERO), Ok(()));
            breaker.record(false, Duration::ZERO);
        }
        breaker
    }

    #[test]
    fn opens_only_after_consecutive_failures() {
        let mut breaker = Breaker::default();
        for _ in 0..3 * FAILURE_THRESHOLD {
            breaker.record(false, Duration::ZERO);
            breaker.record(false, Duration::ZERO);
            breaker.record(true, Duration::ZERO);
        }
        assert_eq!(breaker.state(), BreakerState::Closed);
        assert_eq!(
            open_breaker().try_acquire(Duration::ZERO),
            Err(BreakerOpen(PAUSE))
        );
    }

    #[test]
    fn single_probe_closes_or_reopens() {
        let mut breaker = open_breaker();
        assert_eq!(breaker.try_acquire(PAUSE), Ok(()));
        assert_eq!(breaker.state(), BreakerState::HalfOpen);
        assert!(
            breaker.try_acquire(PAUSE).is_err(),
            "only one probe may be in flight"
        );
        breaker.record(false, PAUSE);
        assert_eq!(
            breaker.try_acquire(PAUSE),
            Err(BreakerOpen(2 * PAUSE)),
            "a failed probe must double the pause"
        );
        assert_eq!(breaker.try_acquire(3 * PAUSE), Ok(()));
        breaker.record(true, 3 * PAUSE);
        assert!(breaker.is_healthy());
    }

    #[test]
    fn abandoned_probe_allows_another() {
        let mut breaker = open_breaker();
        assert_eq!(breaker.try_acquire(PAUSE), Ok(()));
        breaker.abandon(PAUSE);
        assert_eq!(breaker.try_acquire(PAUSE), Ok(()));
        breaker.record(true, PAUSE);
        breaker.abandon(PAUSE);
        assert!(
            breaker.is_healthy(),
            "abandoning a request must not affect a closed breaker"
        );
    }

    #[test]
    fn lost_probe_times_out() {
        let mut breaker = open_breaker();
        assert_eq!(breaker.try_acquire(PAUSE), Ok(()));
        assert!(
            breaker
                .try_acquire(PAUSE + PROBE_TIMEOUT - Duration::from_secs(1))
                .is_err()
        );
        assert_eq!(breaker.try_acquire(PAUSE + PROBE_TIMEOUT), Ok(()));
    }

    #[test]
    fn pause_is_capped() {
        let mut breaker = open_breaker();
        let mut now = Duration::ZERO;
        for _ in 0..20 {
            now += PAUSE_MAX;
            assert_eq!(breaker.try_acquire(now), Ok(()));
            breaker.record(false, now);
        }
        assert_eq!(breaker.try_acquire(now), Err(BreakerOpen(PAUSE_MAX)));
    }
}
