//! The circuit breaker of one replica. Pure.
//!
//! ```text
//! closed ── failures ──► open ── penalty ends ──► one trial request ── succeeds ──► closed
//!                         ▲                              │ fails, and the penalty doubles
//!                         └──────────────────────────────┘
//! ```

use std::time::{Duration, Instant};

use optimus_common::backoff::Backoff;

/// The number of consecutive failed requests that opens the breaker.
const FAILURES_MAX: u32 = 5;
const PENALTY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The result of a request or connection, as far as it reflects the replica's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Success,
    /// No valid response, or one with status 502, 503 or 504. Status 500 is not a failure: one bad request could
    /// otherwise eject every replica, and canary analysis must see those errors.
    Failure,
    /// The replica could not be connected to. This opens the breaker at once.
    Unreachable,
}

#[derive(Debug, Default)]
pub struct Breaker {
    failures: u32,
    open: Option<Open>,
}

#[derive(Debug, Clone, Copy)]
struct Open {
    until: Instant,
    penalty: Duration,
}

impl Breaker {
    pub fn admits(&self, now: Instant) -> bool {
        self.open.is_none_or(|open| now >= open.until)
    }

    /// Records that a request is being sent. If it is the trial, the breaker stays open for a doubled penalty unless the
    /// trial succeeds.
    pub fn on_request(&mut self, now: Instant) {
        if let Some(open) = self.open.as_mut().filter(|open| now >= open.until) {
            open.penalty = PENALTY.next_delay(open.penalty);
            open.until = now + open.penalty;
        }
    }

    pub fn on_outcome(&mut self, outcome: Outcome, now: Instant) {
        self.failures = match outcome {
            Outcome::Success => return *self = Breaker::default(),
            Outcome::Failure => self.failures.saturating_add(1),
            Outcome::Unreachable => FAILURES_MAX,
        };
        if self.failures >= FAILURES_MAX {
            self.open.get_or_insert(Open {
                until: now + PENALTY.initial,
                penalty: PENALTY.initial,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_after_consecutive_failures_and_closes_after_one_good_trial() {
        let mut breaker = Breaker::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for outcome in [
            [Outcome::Failure; 4].as_slice(),
            &[Outcome::Success],
            &[Outcome::Failure; 4],
        ]
        .concat()
        {
            breaker.on_outcome(outcome, at(0));
            assert!(breaker.admits(at(0)));
        }
        breaker.on_outcome(Outcome::Failure, at(0));
        assert!(!breaker.admits(at(0)) && breaker.admits(at(1)));

        breaker.on_request(at(1));
        assert!(!breaker.admits(at(1)), "only one trial request is admitted");
        breaker.on_outcome(Outcome::Failure, at(1));
        assert!(
            !breaker.admits(at(2)) && breaker.admits(at(3)),
            "the penalty doubles"
        );

        breaker.on_request(at(3));
        breaker.on_outcome(Outcome::Success, at(3));
        assert!(breaker.admits(at(3)));
        breaker.on_outcome(Outcome::Unreachable, at(3));
        assert!(!breaker.admits(at(3)) && breaker.admits(at(4)));
    }
}
