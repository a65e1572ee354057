//! The host's wall clock and monotonic clock.

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use optimus_common::Timestamp;
use optimus_common::env::Clock;

/// The system wall clock, and a monotonic clock that includes time spent in suspend.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostClock;

impl Clock for HostClock {
    fn now(&self) -> Timestamp {
        // A time before 1970 is clamped to 1970. Certificates then fail as "not yet valid", which points to the cause.
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    fn monotonic(&self) -> Duration {
        // Use CLOCK_BOOTTIME, because a host that was suspended for an hour has also been unreachable for an hour.
        #[cfg(target_os = "linux")]
        let clock = rustix::time::ClockId::Boottime;
        #[cfg(not(target_os = "linux"))]
        let clock = rustix::time::ClockId::Monotonic;
        let at = rustix::time::clock_gettime(clock);
        Duration::new(
            u64::try_from(at.tv_sec).unwrap_or(0),
            u32::try_from(at.tv_nsec).unwrap_or(0),
        )
    }

    /// Uses Tokio's timer, which does not advance during suspend. Use [`Clock::monotonic`] to measure elapsed time.
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clocks_run_forward() {
        let clock = HostClock;
        let first = clock.monotonic();
        let second = clock.monotonic();
        assert!(second >= first && first > Duration::ZERO);
        assert!(clock.now() > Timestamp(1_700_000_000_000));
    }
}
