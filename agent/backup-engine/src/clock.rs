//! A clock abstraction for polling loops, so that tests can control time.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use optimus_common::time::Timestamp;

pub trait Clock: Sync {
    /// Monotonic time since an arbitrary start.
    fn now(&self) -> Duration;
    fn sleep(&self, time: Duration);
}

/// The system's monotonic clock.
pub struct SystemClock(Instant);

impl Default for SystemClock {
    fn default() -> Self {
        SystemClock(Instant::now())
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }
    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

/// Returns the current wall-clock time.
pub fn wall_time() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub mod testing {

    use parking_lot::Mutex;

    use super::*;

    /// A clock that advances only on `sleep`, and then instantly. It calls a callback with the new time after each
    /// sleep.
    pub struct FakeClock<F>(Mutex<(Duration, F)>);

    impl<F: FnMut(Duration) + Send> FakeClock<F> {
        pub fn new(on_sleep: F) -> Self {
            FakeClock(Mutex::new((Duration::ZERO, on_sleep)))
        }
    }

    impl<F: FnMut(Duration) + Send> Clock for FakeClock<F> {
        fn now(&self) -> Duration {
            self.0.lock().0
        }
        fn sleep(&self, time: Duration) {
            let (now, on_sleep) = &mut *self.0.lock();
            *now += time;
            on_sleep(*now);
        }
    }
}
