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

/// The number of consecutive failures that open the breaker.
pub const FAILURES: u32 = 5;
/// The initial pause. Each failed probe doubles it, up to [`PAUSE_MAX`].
pub const PAUSE: Duration = Duration::from_secs(1);
pub const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A probe whose result is not recorded within this time is considered lost.
pub const PROBE_MAX: Duration = Duration::from_secs(60);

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
pub enum Stand {
    Closed,
    HalfOpen,
    Open,
}

impl Stand {
    pub fn word(self) -> &'static str {
        match self {
            Stand::Closed => "closed",
            Stand::HalfOpen => "half-open",
            Stand::Open => "open",
        }
    }
}

/// The breaker rejected the request. Retry after this duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait(pub Duration);

impl Default for Breaker {
    fn default() -> Self {
        Breaker { phase: Phase::Closed { failures: 0 }, pause: PAUSE }
    }
}

impl Breaker {
    /// Checks whether a request may be sent now. After an `Ok`, the caller must call [`Breaker::record`] or
    /// [`Breaker::abandon`].
    pub fn ask(&mut self, now: Duration) -> Result<(), Wait> {
        match self.phase {
            Phase::Closed { .. } => return Ok(()),
            Phase::Open { until } if now < until => return Err(Wait(until - now)),
            Phase::HalfOpen { since } if now < since + PROBE_MAX => return Err(Wait(PAUSE)),
            Phase::Open { .. } | Phase::HalfOpen { .. } => {}
        }
        self.phase = Phase::HalfOpen { since: now };
        Ok(())
    }

    /// Records whether a request succeeded.
    pub fn tell(&mut self, answered: bool, now: Duration) {
        self.phase = match (&self.phase, answered) {
            (_, true) => {
                self.pause = PAUSE;
                Phase::Closed { failures: 0 }
            }
            (Phase::Closed { failures }, false) if failures + 1 < FAILURES => Phase::Closed { failures: failures + 1 },
            (Phase::Closed { .. }, false) => Phase::Open { until: now + self.pause },
            (Phase::HalfOpen { .. }, false) => {
                self.pause = (self.pause * 2).min(PAUSE_MAX);
                Phase::Open { until: now + self.pause }
            }
            // The request was sent before the breaker opened.
            (Phase::Open { until }, false) => Phase::Open { until: *until },
        };
    }

    /// Abandons a request without a result, so that the next caller can send the probe.
    pub fn give_up(&mut self, now: Duration) {
        if let Phase::HalfOpen { .. } = self.phase {
            self.phase = Phase::Open { until: now };
        }
    }

    pub fn stand(&self) -> Stand {
        match self.phase {
            Phase::Closed { .. } => Stand::Closed,
            Phase::Open { .. } => Stand::Open,
            Phase::HalfOpen { .. } => Stand::HalfOpen,
        }
    }

    /// Returns whether the breaker is closed and has no recorded failures.
    pub fn is_fine(&self) -> bool {
        self.phase == Phase::Closed { failures: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed() -> Breaker {
        let mut breaker = Breaker::default();
        for _ in 0..FAILURES {
            assert_eq!(breaker.ask(Duration::ZERO), Ok(()));
            breaker.tell(false, Duration::ZERO);
        }
        breaker
    }

    #[test]
    fn it_opens_after_failures_in_a_row_only() {
        let mut breaker = Breaker::default();
        for _ in 0..3 * FAILURES {
            breaker.tell(false, Duration::ZERO);
            breaker.tell(false, Duration::ZERO);
            breaker.tell(true, Duration::ZERO);
        }
        assert_eq!(breaker.stand(), Stand::Closed);
        assert_eq!(failed().ask(Duration::ZERO), Err(Wait(PAUSE)));
    }

    #[test]
    fn one_probe_decides() {
        let mut breaker = failed();
        assert_eq!(breaker.ask(PAUSE), Ok(()));
        assert_eq!(breaker.stand(), Stand::HalfOpen);
        assert!(breaker.ask(PAUSE).is_err(), "a second one beside the probe");
        breaker.tell(false, PAUSE);
        assert_eq!(breaker.ask(PAUSE), Err(Wait(2 * PAUSE)), "longer than before");
        assert_eq!(breaker.ask(3 * PAUSE), Ok(()));
        breaker.tell(true, 3 * PAUSE);
        assert!(breaker.is_fine());
    }

    #[test]
    fn a_probe_that_is_given_up_is_anothers_turn() {
        let mut breaker = failed();
        assert_eq!(breaker.ask(PAUSE), Ok(()));
        breaker.give_up(PAUSE);
        assert_eq!(breaker.ask(PAUSE), Ok(()));
        breaker.tell(true, PAUSE);
        breaker.give_up(PAUSE);
        assert!(breaker.is_fine(), "it says nothing against it");
    }

    #[test]
    fn a_probe_that_is_lost_does_not_keep_it_closed_for_ever() {
        let mut breaker = failed();
        assert_eq!(breaker.ask(PAUSE), Ok(()));
        assert!(breaker.ask(PAUSE + PROBE_MAX - Duration::from_secs(1)).is_err());
        assert_eq!(breaker.ask(PAUSE + PROBE_MAX), Ok(()));
    }

    #[test]
    fn pauses_do_not_grow_without_end() {
        let (mut breaker, mut now) = (failed(), Duration::ZERO);
        for _ in 0..20 {
            now += PAUSE_MAX;
            assert_eq!(breaker.ask(now), Ok(()));
            breaker.tell(false, now);
        }
        assert_eq!(breaker.ask(now), Err(Wait(PAUSE_MAX)));
    }
}
