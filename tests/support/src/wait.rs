//! Waits for a condition by polling it. A wait that times out panics with a message that names the condition.
//! Timeouts are in real time, even in a test that pauses its clock.
//!
//! The name is formatted only then, so [`std::fmt::from_fn`] can add the state at that moment.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Default timeout for any condition. It is generous because the machine may be busy; a passing test never reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The range of the pause between two polls of a condition.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Blocks until `condition` returns a value.
#[track_caller]
pub fn wait_for<T>(what: &(impl Display + ?Sized), condition: impl FnMut() -> Option<T>) -> T {
    wait_for_within(WAIT_TIMEOUT, what, condition)
}

/// Like [`wait_for`] with a custom timeout.
#[track_caller]
pub fn wait_for_within<T>(
    timeout: Duration,
    what: &(impl Display + ?Sized),
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    let began = Instant::now();
    loop {
        let poll_began = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        std::thread::sleep(next_pause(timeout, what, began, poll_began));
    }
}

/// Sleeps on Tokio's clock until `condition` holds.
pub async fn until(what: &(impl Display + ?Sized), mut condition: impl FnMut() -> bool) {
    until_some(what, async || condition().then_some(())).await;
}

/// Sleeps on Tokio's clock until `condition` returns a value.
pub async fn until_some<T>(
    what: &(impl Display + ?Sized),
    condition: impl AsyncFnMut() -> Option<T>,
) -> T {
    until_some_within(WAIT_TIMEOUT, what, condition).await
}

/// Like [`until_some`] with a custom timeout.
pub async fn until_some_within<T>(
    timeout: Duration,
    what: &(impl Display + ?Sized),
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> T {
    let began = Instant::now();
    loop {
        let poll_began = Instant::now();
        if let Some(value) = condition().await {
            return value;
        }
        let pause = next_pause(timeout, what, began, poll_began);
        tokio::time::sleep(pause).await;
    }
}

/// Waits until a newly written program can be executed, by executing it.
///
/// A child that another test is spawning inherits the open file until it execs. Until then, the kernel reports "text
/// file busy".
pub fn wait_until_executable(program: &Path) {
    wait_for(&format_args!("{} to be closed", program.display()), || {
        let status = Command::new(program)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        let is_busy = status.is_err_and(|error| error.kind() == ErrorKind::ExecutableFileBusy);
        (!is_busy).then_some(())
    });
}

/// A condition that runs the CLI would keep a core busy during a long wait. Cheap conditions and short waits get the
/// shortest pause, so that they see brief states.
#[track_caller]
fn next_pause(
    timeout: Duration,
    what: &(impl Display + ?Sized),
    began: Instant,
    poll_began: Instant,
) -> Duration {
    assert!(began.elapsed() < timeout, "timed out waiting for {what}");
    let pause = (poll_began.elapsed() * 10).min(began.elapsed() / 10);
    pause.clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_returns_the_first_value() {
        let mut polls = 0..;
        assert_eq!(
            wait_for("a third poll", || polls.next().filter(|n| *n >= 2)),
            2
        );
    }

    #[tokio::test]
    #[should_panic(expected = "timed out waiting for the impossible")]
    async fn timeout_names_the_condition() {
        until_some_within(Duration::ZERO, "the impossible", async || None::<()>).await;
    }
}
