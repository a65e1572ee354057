//! The real clock, entropy and spawner, for code that takes an [`Env`].

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use optimus_common::env::{Clock, Entropy, Env, Spawn};
use optimus_common::time::Timestamp;

struct RealEnv {
    started: Instant,
    /// Offset of the wall clock, in milliseconds.
    ahead: Arc<AtomicI64>,
}

impl Clock for RealEnv {
    fn now(&self) -> Timestamp {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Timestamp(
            u64::try_from(since.as_millis())
                .unwrap_or(u64::MAX)
                .saturating_add_signed(self.ahead.load(Ordering::Relaxed)),
        )
    }
    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl Entropy for RealEnv {
    fn fill(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }
}

impl Spawn for RealEnv {
    fn spawn(&self, _name: &'static str, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(task);
    }
}

/// Returns an environment backed by the real host.
pub fn test_env() -> Env {
    env_ahead(Arc::default())
}

/// Returns an environment whose wall clock is `ahead` milliseconds ahead. The offset can be changed later.
pub fn env_ahead(ahead: Arc<AtomicI64>) -> Env {
    let real = Arc::new(RealEnv {
        started: Instant::now(),
        ahead,
    });
    Env {
        clock: Arc::clone(&real) as _,
        entropy: Arc::clone(&real) as _,
        spawn: real,
    }
}
