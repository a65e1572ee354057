//! Adaptive busy polling: keeps a runtime's thread awake while the next step of an exchange is imminent.
//!
//! A sleeping thread lets its core halt. Waking it costs an inter-processor interrupt, and in a virtual machine also a
//! VM exit. A single write pays this at every hop, which adds up to a quarter of its latency. So while calls to
//! [`record_step`] follow each other closely, the thread polls instead of sleeping and yields its core between polls.
//! Linux does the same for sockets (`SO_BUSY_POLL`) and for halted guests (`haltpoll`).
//!
//! ```text
//!              two steps in quick succession              a yield took too long
//! asleep ----------------------------------> polling ---------------------------------> paused
//!    ^------------- no further step ------------+                                          |
//!    ^------------------------------- after a pause that doubles --------------------------+
//! ```
//! Polling is meant for otherwise idle cores. Next to a CPU-bound program, a thread that yields waits for that
//! program's whole time slice, while a woken thread does not. Polling would make a write four times slower there, hence
//! the pause.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// Steps less than this far apart start polling. Polling also stops this long after the last step.
const POLL_WINDOW: Duration = Duration::from_millis(2);
/// A yield that takes longer means the core is contended. Another server's step takes less, and a time slice takes
/// more.
const CONTENTION_THRESHOLD: Duration = Duration::from_millis(1);
/// Minimum and maximum pause. The maximum bounds the cost of retrying on a busy host to one time slice every two
/// seconds.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Contention within this time after a pause doubles the next pause.
const BACKOFF_WINDOW: Duration = Duration::from_millis(20);

thread_local! {
    static POLICY: RefCell<PollPolicy> = RefCell::default();
}

/// Records a step of a latency-critical exchange, one whose sender is waiting for nothing else. This has an effect only
/// on the thread of a [`DedicatedRuntime`](crate::dedicated_runtime::DedicatedRuntime).
pub fn record_step() {
    POLICY.with_borrow_mut(|policy| policy.step(Instant::now()));
}

/// Builds a runtime that polls between closely spaced [`record_step`] calls. It never polls with a single core or a CPU
/// quota below two.
///
/// # Errors
/// Returns the errors of [`Builder::build`].
pub(crate) fn build(builder: &mut Builder) -> std::io::Result<Runtime> {
    match std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 1) {
        true => build_polling_runtime(builder, || POLICY.with_borrow_mut(yield_if_polling)),
        false => builder.build(),
    }
}

/// Builds a runtime that calls `polls` whenever it is idle, and sleeps only if that returns false.
fn build_polling_runtime(builder: &mut Builder, polls: impl Fn() -> bool + Send + Sync + 'static) -> std::io::Result<Runtime> {
    // A worker with a runnable task does not sleep, and it polls sockets and timers before resuming a task that
    // yielded.
    let again = Arc::new(Notify::new());
    let wanted = again.clone();
    let runtime = builder
        .on_thread_park(move || {
            if polls() {
                again.notify_one();
            }
        })
        .build()?;
    runtime.spawn(async move {
        loop {
            wanted.notified().await;
            tokio::task::yield_now().await;
        }
    });
    Ok(runtime)
}

/// Returns whether this thread should poll. If so, yields to other threads first.
fn yield_if_polling(policy: &mut PollPolicy) -> bool {
    let before = Instant::now();
    let polls = policy.should_poll(before);
    if polls {
        std::thread::yield_now();
        policy.record_yield(before, Instant::now());
    }
    polls
}

/// Decides when to poll. Does no I/O.
#[derive(Debug, Default)]
struct PollPolicy {
    /// Time of the last step, and whether it was within [`POLL_WINDOW`] of the previous step.
    last: Option<(Instant, bool)>,
    /// End time and length of the last pause.
    pause: Option<(Instant, Duration)>,
}

impl PollPolicy {
    fn step(&mut self, now: Instant) {
        self.last = Some((now, self.last.is_some_and(|(before, _)| now - before < POLL_WINDOW)));
    }

    fn should_poll(&self, now: Instant) -> bool {
        self.last.is_some_and(|(at, close)| close && now - at < POLL_WINDOW) && self.pause.is_none_or(|(end, _)| now >= end)
    }

    /// Records a yield that lasted from `before` until `now`.
    fn record_yield(&mut self, before: Instant, now: Instant) {
        if now - before > CONTENTION_THRESHOLD {
            let again = self.pause.filter(|(end, _)| before < *end + BACKOFF_WINDOW);
            let length = again.map_or(PAUSE_MIN, |(_, length)| (length * 2).min(PAUSE_MAX));
            self.pause = Some((now + length, length));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);
    const MOMENT: Duration = Duration::from_micros(500);
    const SLICE: Duration = Duration::from_millis(3);

    /// Returns `policy` after two steps at `now`, which start polling.
    fn polling(mut policy: PollPolicy, now: Instant) -> PollPolicy {
        policy.step(now);
        policy.step(now);
        policy
    }

    #[test]
    fn polls_between_close_steps_and_briefly_after_the_last() {
        let (mut policy, start) = (PollPolicy::default(), Instant::now());
        policy.step(start);
        assert!(!policy.should_poll(start), "one step is no exchange");
        policy.step(start + POLL_WINDOW);
        assert!(!policy.should_poll(start + POLL_WINDOW), "nor are rare ones");
        let last = start + POLL_WINDOW + MOMENT;
        policy.step(last);
        policy.record_yield(last, last + MOMENT);
        assert!(policy.should_poll(last + MOMENT), "others may have the core for a moment");
        assert!(!policy.should_poll(last + POLL_WINDOW));
    }

    #[test]
    fn pause_doubles_under_contention_and_resets_afterwards() {
        let (mut policy, mut now) = (PollPolicy::default(), Instant::now());
        for pause in [10, 20, 40, 80, 160, 320, 640, 1280, 2000, 2000].map(Duration::from_millis) {
            policy.record_yield(now, now + SLICE);
            now += SLICE + pause;
            policy = polling(policy, now - MOMENT);
            assert!(!policy.should_poll(now - MOMENT) && policy.should_poll(now), "{pause:?}");
        }
        now += BACKOFF_WINDOW;
        policy.record_yield(now, now + SLICE);
        now += SLICE + PAUSE_MIN;
        assert!(polling(policy, now).should_poll(now));
    }

    fn runtime(polls: impl Fn() -> bool + Send + Sync + 'static) -> Runtime {
        build_polling_runtime(Builder::new_multi_thread().worker_threads(1).enable_all(), polls).unwrap()
    }

    #[test]
    fn idle_runtime_keeps_polling_while_callback_returns_true() {
        let (ask, asked) = mpsc::sync_channel(1);
        let _runtime = runtime(move || ask.send(()).is_ok());
        for _ in 0..100 {
            asked.recv_timeout(TIMEOUT).expect("it has not gone to sleep");
        }
        drop(asked);
    }

    #[test]
    fn polling_runtime_handles_tasks_timers_packets_and_shutdown() {
        let (runtime, (sender, receiver)) = (runtime(|| true), mpsc::channel());
        runtime.spawn(async move {
            tokio::time::sleep(MOMENT).await;
            let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
            socket.send_to(b"x", socket.local_addr().unwrap()).await.unwrap();
            sender.send(socket.recv(&mut [0]).await.unwrap())
        });
        assert_eq!(receiver.recv_timeout(TIMEOUT), Ok(1));
    }
}
