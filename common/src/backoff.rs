//! Exponential backoff, for retries, polls and timeouts that grow.

use std::time::Duration;

/// A sequence of delays that starts at `initial` and doubles up to `max`.
///
/// The type has no state and no jitter. A caller keeps either its number of retries or its previous delay, and applies
/// jitter from its own source of randomness, so that a simulation can replay it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The first delay.
    pub initial: Duration,
    /// The longest delay. This limit also applies to a longer `initial`.
    pub max: Duration,
    factor: u32,
}

impl Backoff {
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Backoff {
            initial,
            max,
            factor: 2,
        }
    }

    /// Multiplies each delay by `factor` instead of doubling it.
    ///
    /// # Panics
    /// Panics if `factor` is less than 2, because the delays would not grow.
    pub const fn with_factor(self, factor: u32) -> Self {
        assert!(factor >= 2, "a backoff factor must be at least 2");
        Backoff { factor, ..self }
    }

    /// Returns the delay after `retries` earlier delays, so zero gives the first delay.
    pub fn delay(self, retries: u32) -> Duration {
        let mut delay = self.initial.min(self.max);
        for _ in 0..retries {
            let next = self.next_delay(delay);
            if next == delay {
                break;
            }
            delay = next;
        }
        delay
    }

    /// Returns the delay that follows `previous`. A `previous` of zero gives the first delay.
    pub fn next_delay(self, previous: Duration) -> Duration {
        let grown = previous.saturating_mul(self.factor);
        grown.max(self.initial).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

    fn first_delays(backoff: Backoff) -> [u64; 7] {
        [0, 1, 2, 3, 4, 5, 6].map(|retries| backoff.delay(retries).as_secs())
    }

    #[test]
    fn delay_grows_by_the_factor_up_to_the_maximum() {
        assert_eq!(first_delays(BACKOFF), [1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(
            first_delays(BACKOFF.with_factor(4)),
            [1, 4, 16, 30, 30, 30, 30]
        );
    }

    #[test]
    fn next_delay_from_zero_gives_the_same_sequence() {
        let mut delay = Duration::ZERO;
        for retries in 0..10 {
            delay = BACKOFF.next_delay(delay);
            assert_eq!(delay, BACKOFF.delay(retries));
        }
    }

    #[test]
    fn maximum_also_limits_the_initial_delay() {
        let backoff = Backoff::new(Duration::from_secs(60), BACKOFF.max);
        assert_eq!(first_delays(backoff), [30; 7]);
        assert_eq!(backoff.next_delay(Duration::ZERO), BACKOFF.max);
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        assert_eq!(BACKOFF.delay(u32::MAX), BACKOFF.max);
        assert_eq!(BACKOFF.next_delay(Duration::MAX), BACKOFF.max);
        let unlimited = Backoff::new(Duration::from_nanos(1), Duration::MAX);
        assert_eq!(unlimited.delay(u32::MAX), Duration::MAX);
        let immediate = Backoff::new(Duration::ZERO, BACKOFF.max);
        assert_eq!(immediate.delay(u32::MAX), Duration::ZERO);
    }

    #[test]
    #[should_panic(expected = "at least 2")]
    fn factor_that_does_not_grow_is_refused() {
        BACKOFF.with_factor(1);
    }
}
