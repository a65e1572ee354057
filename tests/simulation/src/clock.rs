//! The clocks of a simulated machine: virtual time with its own skew, drift and jumps.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::Timestamp;
use optimus_common::env::{Clock, Entropy};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::entropy::Rng;

/// Wall time at which every run starts.
pub const EPOCH_MS: i64 = 1_800_000_000_000;

/// One machine's clocks.
#[derive(Clone, Debug)]
pub struct SimClock {
    start: Instant,
    skew: Arc<Mutex<Skew>>,
}

#[derive(Debug, Default)]
struct Skew {
    /// Offset of the wall clock from true time, in milliseconds.
    offset_ms: i64,
    /// Parts per million by which both clocks run fast.
    drift_ppm: i64,
}

impl SimClock {
    /// A clock of a run that began at `start`.
    pub fn new(start: Instant, offset_ms: i64, drift_ppm: i64) -> Self {
        Self {
            start,
            skew: Arc::new(Mutex::new(Skew {
                offset_ms,
                drift_ppm,
            })),
        }
    }

    /// Steps the wall clock by `by_ms`.
    pub fn jump(&self, by_ms: i64) {
        self.skew.lock().offset_ms += by_ms;
    }

    /// Resets the wall clock to `off_ms` from true time.
    pub fn set_offset(&self, off_ms: i64) {
        self.skew.lock().offset_ms = off_ms;
    }

    fn apply_drift(&self, d: Duration, inverse: bool) -> Duration {
        let ppm = self.skew.lock().drift_ppm * if inverse { -1 } else { 1 };
        // Saturate, because an endless wait passes the maximum duration.
        Duration::try_from_secs_f64(d.as_secs_f64() * (1.0 + ppm as f64 / 1e6))
            .unwrap_or(Duration::MAX)
    }
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let elapsed = self.monotonic().as_millis() as i64;
        Timestamp((EPOCH_MS + elapsed + self.skew.lock().offset_ms).max(0) as u64)
    }

    fn monotonic(&self) -> Duration {
        self.apply_drift(self.start.elapsed(), false)
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(self.apply_drift(duration, true)))
    }
}

/// Randomness of one machine.
#[derive(Debug)]
pub struct SimEntropy(Mutex<Rng>);

impl SimEntropy {
    pub fn new(rng: Rng) -> Self {
        Self(Mutex::new(rng))
    }
}

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        let mut rng = self.0.lock();
        bytes.iter_mut().for_each(|b| *b = rng.u64() as u8);
    }
}
