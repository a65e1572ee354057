//! Exponential backoff between restarts of an allocation.

use std::time::Duration;

use optimus_common::backoff::Backoff;
use optimus_common::spec::Restart;

/// Minimum delay from the second consecutive restart on, regardless of the spec. Keeps a workload that exits
/// immediately from occupying a core.
pub const DELAY_MIN: Duration = Duration::from_millis(100);

/// Number of consecutive restarts from which the delay is at least [`LOOP_DELAY_MIN`], regardless of the spec. Keeps a
/// crash loop from loading the agent.
const LOOP_THRESHOLD: u32 = 20;

/// Minimum delay in a crash loop, and the minimum uptime that resets the count of consecutive restarts. A start costs
/// the agent well under 50 ms of CPU time, so a crash loop uses under 1% of a core.
pub const LOOP_DELAY_MIN: Duration = Duration::from_secs(5);

/// Random fraction of the delay. Less than one half, so that delays never shrink from one restart to the next.
const JITTER: f64 = 0.2;

/// Returns the restart delay after `streak` consecutive restarts. `jitter` is in `0.0..1.0`.
///
/// The first restart is immediate. Later ones start at the spec's delay and double, with up to 20% jitter, capped at
/// `delay_max`. In a crash loop, [`LOOP_DELAY_MIN`] overrides that cap.
pub fn delay(policy: &Restart, streak: u32, jitter: f64) -> Duration {
    let Some(doublings) = streak.checked_sub(1) else {
        return Duration::ZERO;
    };
    let first = policy.delay.as_duration().max(DELAY_MIN);
    let max = policy.delay_max.as_duration().max(DELAY_MIN);
    // 2^20 times the smallest delay is over a day, which is beyond any limit.
    let base = Backoff::new(first, max).delay(doublings.min(20));
    let pause = base.mul_f64(1.0 + JITTER * jitter.clamp(0.0, 1.0)).min(max);
    if streak < LOOP_THRESHOLD {
        pause
    } else {
        pause.max(LOOP_DELAY_MIN)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::time::Span;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn first_restart_is_immediate_then_delay_doubles_up_to_max() {
        let policy = Restart {
            delay: Span::secs(1),
            delay_max: Span::secs(10),
            reset_after: Span::secs(60),
            when: Default::default(),
        };
        let seconds: Vec<u64> = (0..7)
            .map(|streak| delay(&policy, streak, 0.0).as_secs())
            .collect();
        assert_eq!(seconds, [0, 1, 2, 4, 8, 10, 10]);
    }

    proptest! {
        #[test]
        fn delays_never_shrink_or_exceed_max(
            first in 0u64..100_000_000, max in 0u64..100_000_000, jitters in prop::collection::vec(0.0f64..1.0, 1..80),
        ) {
            let policy = Restart { delay: Span(first), delay_max: Span(max), reset_after: Span(0), when: Default::default() };
            let mut before = Duration::ZERO;
            for (streak, jitter) in jitters.into_iter().enumerate() {
                let pause = delay(&policy, streak as u32, jitter);
                prop_assert!(pause >= before, "{pause:?} after {before:?}");
                let min_delay = if streak < LOOP_THRESHOLD as usize { DELAY_MIN } else { LOOP_DELAY_MIN };
                prop_assert!(pause <= Duration::from_millis(max).max(min_delay));
                prop_assert!(streak == 0 || pause >= DELAY_MIN.min(Duration::from_millis(max).max(DELAY_MIN)));
                before = pause;
            }
        }
    }
}
