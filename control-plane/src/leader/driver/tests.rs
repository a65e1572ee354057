//! Tests of the driver's timing, on a paused clock.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use optimus_core::state::Command;
use optimus_host::env::HostEnv;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::*;
use crate::memory_store::memory_store;

const PERIOD: Duration = Duration::from_secs(10);

/// The calls that the driver made, each with its time in seconds since the start.
type Calls = Arc<Mutex<Vec<(u64, &'static str)>>>;

/// Records the driver's calls. With `WATCHES`, it wakes one second after a state change.
struct RecordingTask<const WATCHES: bool> {
    started: Instant,
    calls: Calls,
    is_leader: Arc<AtomicBool>,
    next: NextPass,
    jobs: JoinSet<()>,
}

impl<const WATCHES: bool> RecordingTask<WATCHES> {
    fn new(next: NextPass) -> Self {
        RecordingTask {
            started: Instant::now(),
            calls: Calls::default(),
            is_leader: Arc::new(true.into()),
            next,
            jobs: JoinSet::new(),
        }
    }

    fn record(&self, call: &'static str) {
        self.calls
            .lock()
            .push((self.started.elapsed().as_secs(), call));
    }

    fn start(self) -> RunningTask {
        let store = memory_store(HostEnv::new());
        let calls = self.calls.clone();
        let shutdown = CancellationToken::new();
        RunningTask {
            driver: tokio::spawn(run(store.clone(), self, shutdown.clone())),
            store,
            calls,
            shutdown,
        }
    }
}

impl<const WATCHES: bool> LeaderTask for RecordingTask<WATCHES> {
    const NAME: &'static str = "test";
    const WAKE: Wake = if WATCHES {
        Wake::StateChange {
            coalesce: Duration::from_secs(1),
        }
    } else {
        Wake::Timer
    };
    const PERIOD: Duration = PERIOD;
    type Job = ();

    fn is_active(&self, _: &Store) -> bool {
        self.is_leader.load(Ordering::Relaxed)
    }

    async fn pass(&mut self, _: &Store) -> NextPass {
        self.record("pass");
        self.next
    }

    fn reset(&mut self) {
        self.record("reset");
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<()>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, _: &Store, _: Result<(), JoinError>) {
        self.record("job");
    }
}

struct RunningTask {
    store: Store,
    calls: Calls,
    shutdown: CancellationToken,
    driver: JoinHandle<()>,
}

impl RunningTask {
    async fn change_state_after(&self, seconds: u64) {
        sleep(Duration::from_secs(seconds)).await;
        self.store
            .propose(Command::AckEvents {
                subscriber: "root/test".to_owned(),
                seq: 0,
            })
            .await
            .unwrap();
    }

    /// Shuts the driver down and returns its calls.
    async fn stop_after(self, seconds: u64) -> Vec<(u64, &'static str)> {
        sleep(Duration::from_secs(seconds)).await;
        self.shutdown.cancel();
        self.driver.await.unwrap();
        self.calls.lock().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn timer_task_ignores_state_changes() {
    let running = RecordingTask::<false>::new(NextPass::within(PERIOD)).start();
    running.change_state_after(3).await;
    assert_eq!(
        running.stop_after(22).await,
        [(0, "pass"), (10, "pass"), (20, "pass")]
    );
}

#[tokio::test(start_paused = true)]
async fn burst_of_state_changes_triggers_one_pass() {
    let running = RecordingTask::<true>::new(NextPass::within(PERIOD)).start();
    running.change_state_after(3).await;
    running.change_state_after(0).await;
    assert_eq!(
        running.stop_after(13).await,
        [(0, "pass"), (4, "pass"), (14, "pass")]
    );
}

#[tokio::test(start_paused = true)]
async fn state_change_during_a_pause_takes_effect_after_it() {
    let running = RecordingTask::<true>::new(NextPass {
        pause: Duration::from_secs(5),
        timeout: PERIOD,
    })
    .start();
    running.change_state_after(2).await;
    assert_eq!(running.stop_after(6).await, [(0, "pass"), (6, "pass")]);
}

#[tokio::test(start_paused = true)]
async fn task_is_reset_while_another_server_leads() {
    let task = RecordingTask::<false>::new(NextPass::within(PERIOD));
    let is_leader = task.is_leader.clone();
    let running = task.start();
    sleep(Duration::from_secs(5)).await;
    is_leader.store(false, Ordering::Relaxed);
    sleep(PERIOD).await;
    is_leader.store(true, Ordering::Relaxed);
    assert_eq!(
        running.stop_after(10).await,
        [(0, "pass"), (10, "reset"), (20, "pass")]
    );
}

#[tokio::test(start_paused = true)]
async fn end_of_a_job_triggers_a_pass() {
    let mut task = RecordingTask::<false>::new(NextPass::within(PERIOD));
    task.jobs.spawn(sleep(Duration::from_secs(3)));
    assert_eq!(
        task.start().stop_after(5).await,
        [(0, "pass"), (3, "job"), (3, "pass")]
    );
}
