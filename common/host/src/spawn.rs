//! Background tasks that can be joined at shutdown, and loops that restart after a panic.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use optimus_common::backoff::Backoff;
use optimus_common::env::{Clock, Spawn};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Initial and maximum backoff before restarting a loop that panicked. The backoff resets once the loop has run for
/// longer than the maximum.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Returns the number of panics in this process's background tasks. Each one is a bug.
pub fn panic_count() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// Runs an essential loop until it returns, restarting it with backoff after a panic unless `end` is cancelled.
/// In-memory state is lost on a restart, so use this only for loops that recompute their decisions from the current
/// state.
pub async fn restart_on_panic<F: Future<Output = ()>>(
    name: &'static str,
    clock: &dyn Clock,
    end: &CancellationToken,
    mut begin: impl FnMut() -> F,
) {
    let mut pause = BACKOFF.initial;
    loop {
        let began = clock.monotonic();
        if AssertUnwindSafe(Box::pin(begin()))
            .catch_unwind()
            .await
            .is_ok()
        {
            return;
        }
        PANICS.fetch_add(1, Ordering::Relaxed);
        if clock.monotonic().saturating_sub(began) > BACKOFF.max {
            pause = BACKOFF.initial;
        }
        tracing::error!(
            task = name,
            ?pause,
            "background loop panicked (this is a bug); restarting it after a delay"
        );
        if end.run_until_cancelled(clock.sleep(pause)).await.is_none() {
            return;
        }
        pause = BACKOFF.next_delay(pause);
    }
}

/// Tracks all tasks spawned through an [`optimus_common::env::Env`].
#[derive(Debug, Clone, Default)]
pub struct Tasks(TaskTracker);

impl Tasks {
    pub fn new() -> Self {
        Self::default()
    }

    /// Waits for all tasks to finish, and returns false if the timeout expires first. This cancels nothing: each task's
    /// owner must stop it.
    pub async fn join(&self, max_wait: Duration) -> bool {
        self.0.close();
        tokio::time::timeout(max_wait, self.0.wait()).await.is_ok()
    }

    /// Returns the number of running tasks.
    pub fn running(&self) -> usize {
        self.0.len()
    }
}

impl Spawn for Tasks {
    /// Spawns `task`. A panic is logged and ends only that task.
    fn spawn(&self, name: &'static str, mut task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(std::future::poll_fn(move |cx| {
            match catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx))) {
                Ok(poll) => poll,
                Err(_) => {
                    PANICS.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(task = name, "background task panicked");
                    Poll::Ready(())
                }
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;
    use crate::clock::HostClock;

    #[tokio::test]
    async fn panicking_loop_restarts_until_it_returns_or_is_cancelled() {
        let end = CancellationToken::new();
        let runs = AtomicU32::new(0);
        let before = panic_count();
        let flaky = || async {
            assert!(runs.fetch_add(1, Ordering::Relaxed) >= 2, "on purpose");
        };
        restart_on_panic("shaky", &HostClock, &end, flaky).await;
        assert_eq!(runs.load(Ordering::Relaxed), 3);
        assert!(panic_count() >= before + 2);
        async fn broken() {
            panic!("on purpose");
        }
        end.cancel();
        restart_on_panic("broken", &HostClock, &end, broken).await;
    }

    #[tokio::test]
    async fn tasks_are_joined_and_panics_are_contained() {
        let tasks = Tasks::new();
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("boom", Box::pin(async { panic!("on purpose") }));
        tasks.spawn(
            "waits",
            Box::pin(async move {
                let _ = receiver.await;
            }),
        );
        assert!(
            !tasks.join(Duration::from_millis(20)).await,
            "join should time out while a task is still running"
        );
        let _ = sender.send(());
        assert!(tasks.join(Duration::from_secs(10)).await);
        assert_eq!(tasks.running(), 0);
    }
}
