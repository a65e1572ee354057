//! The loop that runs every leader task.
//!
//! A [`LeaderTask`] declares when it runs and implements one pass. The driver does the rest:
//!
//! ```text
//!    +--> is this server the leader? -- yes --> pass --+
//!    |                               -- no ---> reset -+
//!    +--- wait for a timer, a state change or a job <--+--> shutdown
//! ```
//! A wake-up carries no data and each pass reads the whole state, so a lost wake-up costs at most one period. The driver
//! uses only the store's clock, so the simulator can run it deterministically.

#[cfg(test)]
mod tests;

use std::future::{pending, ready};
use std::sync::atomic::Ordering;
use std::time::Duration;

use optimus_common::Timestamp;
use optimus_core::state::BucketMode;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::store::Store;

/// Recurring work that only the leader does.
pub trait LeaderTask: Send + 'static {
    /// Identifies the task in logs.
    const NAME: &'static str;
    /// The events that start a pass early.
    const WAKE: Wake;
    /// The usual maximum time between passes. An inactive task is checked for leadership at least this often.
    const PERIOD: Duration;
    /// Delay before the first pass after startup.
    const INITIAL_DELAY: Duration = Duration::ZERO;
    /// Whether shutdown cancels a running pass. By default, shutdown waits for the pass.
    const CANCEL_PASS_ON_SHUTDOWN: bool = false;
    /// Whether the task runs during a restore from the bucket. That may be a test, which must have no effect outside.
    const RUNS_DURING_RESTORE: bool = false;
    /// Whether the task runs while the cluster awaits an upgrade. No other task knows the state of an older release.
    const RUNS_BEFORE_UPGRADE: bool = false;
    /// What the task must know about the owner of the cluster's bucket.
    const OWNERSHIP: Ownership = Ownership::Ignored;
    /// The output of the task's background jobs, or `()` if it has none.
    type Job: Send + 'static;

    /// Whether passes run on this server now.
    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader
    }

    /// Reads the state, does one bounded batch of work and returns when to run again.
    fn pass(&mut self, store: &Store) -> impl Future<Output = NextPass> + Send;

    /// Drops the state that is valid for only one period of leadership. Called instead of each pass while the task is
    /// inactive.
    fn reset(&mut self);

    /// The background jobs that passes have started. The end of a job triggers a pass.
    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        None
    }

    /// Handles the end of a job, even if the task has become inactive since.
    fn on_job_end(
        &mut self,
        _store: &Store,
        _ended: Result<Self::Job, JoinError>,
    ) -> impl Future<Output = ()> + Send {
        ready(())
    }
}

/// How a task avoids conflicts with a cluster that was restored from this one's bucket, such as while its hosts were off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    Ignored,
    /// The task waits for the first check of the owner, and handles another owner itself.
    Checked,
    /// The task waits for that check, and stops if there is another owner.
    Required,
}

/// Returns whether the cluster's version or the mode of its bucket keeps a task from running.
fn is_paused<T: LeaderTask>(store: &Store) -> bool {
    let state = store.state();
    if state.awaits_upgrade() {
        return !T::RUNS_BEFORE_UPGRADE;
    }
    match state.bucket.as_ref().map(|bucket| bucket.mode) {
        None => false,
        Some(BucketMode::Restoring { .. } | BucketMode::Testing) => !T::RUNS_DURING_RESTORE,
        Some(BucketMode::Superseded) => T::OWNERSHIP == Ownership::Required,
        Some(BucketMode::Active) => {
            T::OWNERSHIP != Ownership::Ignored
                && !store.bucket_owner_checked.load(Ordering::Relaxed)
        }
    }
}

/// The events that start a pass, in addition to the end of a job.
#[derive(Debug, Clone, Copy)]
pub enum Wake {
    /// Only the timer.
    Timer,
    /// The timer and every state change. The pass starts `coalesce` after the change, so that it covers a whole burst.
    StateChange { coalesce: Duration },
}

/// When the next pass starts.
#[derive(Debug, Clone, Copy)]
pub struct NextPass {
    /// No pass starts during this time. A wake-up takes effect afterwards.
    pub pause: Duration,
    /// The maximum wait for a wake-up after the pause.
    pub timeout: Duration,
}

impl NextPass {
    /// Without waiting.
    pub const NOW: NextPass = NextPass::after(Duration::ZERO);

    /// At the next wake-up, or after `timeout` at the latest.
    pub const fn within(timeout: Duration) -> Self {
        NextPass {
            pause: Duration::ZERO,
            timeout,
        }
    }

    /// After exactly `pause`, regardless of wake-ups.
    pub const fn after(pause: Duration) -> Self {
        NextPass {
            pause,
            timeout: Duration::ZERO,
        }
    }

    /// At the next wake-up or at `deadline`. The time until the deadline is limited to between `min` and `max`.
    pub fn by_deadline(
        deadline: Option<Timestamp>,
        now: Timestamp,
        min: Duration,
        max: Duration,
    ) -> Self {
        NextPass::within(deadline.map_or(max, |at| at.since(now).as_duration().clamp(min, max)))
    }
}

/// Runs `task` until `shutdown`.
pub async fn run<T: LeaderTask>(store: Store, mut task: T, shutdown: CancellationToken) {
    let clock = &store.env.clock;
    let mut applied = store.applied();
    let coalesce = match T::WAKE {
        Wake::Timer => None,
        Wake::StateChange { coalesce } => Some(coalesce),
    };
    let mut next = NextPass::after(T::INITIAL_DELAY);
    loop {
        if !next.pause.is_zero()
            && shutdown
                .run_until_cancelled(clock.sleep(next.pause))
                .await
                .is_none()
        {
            return;
        }
        if !next.timeout.is_zero() {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                ended = next_job_end(task.jobs()) => task.on_job_end(&store, ended).await,
                changed = applied.changed(), if coalesce.is_some() => {
                    if changed.is_err() {
                        return; // consensus has stopped
                    }
                    if let Some(delay) = coalesce.filter(|delay| !delay.is_zero()) {
                        clock.sleep(delay).await;
                    }
                }
                () = clock.sleep(next.timeout) => {}
            }
        }
        // This comes before the pass reads the state, so that a change during the pass triggers another one.
        applied.mark_unchanged();
        next = if !task.is_active(&store) || is_paused::<T>(&store) {
            task.reset();
            NextPass::within(T::PERIOD)
        } else if T::CANCEL_PASS_ON_SHUTDOWN {
            let Some(next) = shutdown.run_until_cancelled(task.pass(&store)).await else {
                return;
            };
            next
        } else {
            task.pass(&store).await
        };
    }
}

/// Waits for a job to end. Never resolves if there is none.
async fn next_job_end<J: 'static>(jobs: Option<&mut JoinSet<J>>) -> Result<J, JoinError> {
    if let Some(jobs) = jobs
        && let Some(ended) = jobs.join_next().await
    {
        return ended;
    }
    pending().await
}
