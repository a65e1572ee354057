//! A runtime's thread stays awake while the next step of an exchange is a moment away.
//!
//! A thread that sleeps lets its core halt, and whoever wakes it pays for an interrupt between cores, in a virtual machine
//! for a trip through the host too. A lone write meets that at each of its hops, a quarter of its time in all. So while
//! [`step`]s follow each other closely the thread polls instead, as Linux does for sockets (`SO_BUSY_POLL`) and for halted
//! guests (`haltpoll`), and offers its core to others between two polls.
//!
//! ```text
//!          a step close to the one before               its core was taken for long
//! asleep ----------------------------------> polling ---------------------------------> paused
//!    ^------------- no further step ------------+                                          |
//!    ^------------------------------- after a pause that doubles --------------------------+
//! ```
//! It is for cores that would be idle. Beside a program that computes, a thread that has yielded waits out that one's time
//! slice, and one that was woken does not: polling would make a write four times slower there, hence the pause.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// Steps are close when less than this is between them. Also how long the thread polls in vain after the last.
const CLOSE: Duration = Duration::from_millis(2);
/// A core that was gone for longer is needed by others: the step of another server takes less, a time slice more.
const TAKEN: Duration = Duration::from_millis(1);
/// Shortest and longest pause. The longest bounds what trying again costs on a busy host: a time slice in two seconds.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// So long after a pause a core that is taken again doubles it.
const TRIAL: Duration = Duration::from_millis(20);

thread_local! {
    static POLICY: RefCell<Policy> = RefCell::default();
}

/// Tells that an exchange has made a step whose sender waits for nothing else. It has an effect only on the thread of a
/// [`Home`](crate::home::Home).
pub fn step() {
    POLICY.with_borrow_mut(|policy| policy.step(Instant::now()));
}

/// The runtime of `builder`, which polls between close [`step`]s. With one core, or a quota of less than two, it never does.
///
/// # Errors
/// Those of [`Builder::build`].
pub(crate) fn build(builder: &mut Builder) -> std::io::Result<Runtime> {
    match std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 1) {
        true => polling_while(builder, || POLICY.with_borrow_mut(offer_the_core)),
        false => builder.build(),
    }
}

/// A runtime that asks `polls` whenever it has nothing to do, and sleeps only at a no.
fn polling_while(builder: &mut Builder, polls: impl Fn() -> bool + Send + Sync + 'static) -> std::io::Result<Runtime> {
    // A worker that has a task does not sleep, and before it goes on with one that has yielded it polls sockets and timers.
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

/// Lets other threads run if this one is to poll, and tells whether it is.
fn offer_the_core(policy: &mut Policy) -> bool {
    let before = Instant::now();
    let polls = policy.polls(before);
    if polls {
        std::thread::yield_now();
        policy.yielded(before, Instant::now());
    }
    polls
}

/// When to poll. Pure.
#[derive(Debug, Default)]
struct Policy {
    /// The last step, and whether it was close to the one before.
    last: Option<(Instant, bool)>,
    /// End and length of the last pause.
    pause: Option<(Instant, Duration)>,
}

impl Policy {
    fn step(&mut self, now: Instant) {
        self.last = Some((now, self.last.is_some_and(|(before, _)| now - before < CLOSE)));
    }

    fn polls(&self, now: Instant) -> bool {
        self.last.is_some_and(|(at, close)| close && now - at < CLOSE) && self.pause.is_none_or(|(end, _)| now >= end)
    }

    /// The core was with others from `before` until `now`.
    fn yielded(&mut self, before: Instant, now: Instant) {
        if now - before > TAKEN {
            let again = self.pause.filter(|(end, _)| before < *end + TRIAL);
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

    const PATIENCE: Duration = Duration::from_secs(60);
    const MOMENT: Duration = Duration::from_micros(500);
    const SLICE: Duration = Duration::from_millis(3);

    /// After two close steps, the second at `now`.
    fn polling(mut policy: Policy, now: Instant) -> Policy {
        policy.step(now);
        policy.step(now);
        policy
    }

    #[test]
    fn it_polls_between_close_steps_and_for_a_moment_after_the_last() {
        let (mut policy, start) = (Policy::default(), Instant::now());
        policy.step(start);
        assert!(!policy.polls(start), "one step is no exchange");
        policy.step(start + CLOSE);
        assert!(!policy.polls(start + CLOSE), "nor are rare ones");
        let last = start + CLOSE + MOMENT;
        policy.step(last);
        policy.yielded(last, last + MOMENT);
        assert!(policy.polls(last + MOMENT), "others may have the core for a moment");
        assert!(!policy.polls(last + CLOSE));
    }

    #[test]
    fn on_a_busy_host_it_pauses_ever_longer_and_forgets_that_on_a_calm_one() {
        let (mut policy, mut now) = (Policy::default(), Instant::now());
        for pause in [10, 20, 40, 80, 160, 320, 640, 1280, 2000, 2000].map(Duration::from_millis) {
            policy.yielded(now, now + SLICE);
            now += SLICE + pause;
            policy = polling(policy, now - MOMENT);
            assert!(!policy.polls(now - MOMENT) && policy.polls(now), "{pause:?}");
        }
        now += TRIAL;
        policy.yielded(now, now + SLICE);
        now += SLICE + PAUSE_MIN;
        assert!(polling(policy, now).polls(now));
    }

    fn runtime(polls: impl Fn() -> bool + Send + Sync + 'static) -> Runtime {
        polling_while(Builder::new_multi_thread().worker_threads(1).enable_all(), polls).unwrap()
    }

    #[test]
    fn a_runtime_that_nobody_wakes_asks_again_after_each_yes() {
        let (ask, asked) = mpsc::sync_channel(1);
        let _runtime = runtime(move || ask.send(()).is_ok());
        for _ in 0..100 {
            asked.recv_timeout(PATIENCE).expect("it has not gone to sleep");
        }
        drop(asked);
    }

    #[test]
    fn a_runtime_that_polls_sees_tasks_timers_and_packets_and_ends() {
        let (runtime, (tell, told)) = (runtime(|| true), mpsc::channel());
        runtime.spawn(async move {
            tokio::time::sleep(MOMENT).await;
            let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
            socket.send_to(b"x", socket.local_addr().unwrap()).await.unwrap();
            tell.send(socket.recv(&mut [0]).await.unwrap())
        });
        assert_eq!(told.recv_timeout(PATIENCE), Ok(1));
    }
}
