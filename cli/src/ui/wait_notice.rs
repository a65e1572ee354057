//! Reminders of what a command is waiting for, so that a long wait does not look like a hang.

use std::time::Duration;

use optimus_common::Span;
use tokio::time::Instant;

use super::error::escape_control;
use super::output::{Terminal, format_elapsed};

/// Interval between reminders. It leaves time for one more poll within the 10 seconds that a command may be silent.
const INTERVAL: Duration = Duration::from_secs(8);

/// Tracks one wait and prints its reminders to stderr.
pub struct WaitNotice {
    terminal: Terminal,
    started: Instant,
    due: Instant,
}

impl WaitNotice {
    pub fn start(terminal: Terminal) -> Self {
        let started = Instant::now();
        WaitNotice { terminal, started, due: started + INTERVAL }
    }

    /// Formats the wait, such as `waiting for host-1 to drain (16s)`.
    pub fn describe(&self, what: &str) -> String {
        format!("waiting for {} ({})", escape_control(what), format_elapsed(Span::secs(self.started.elapsed().as_secs())))
    }

    /// Prints a reminder if one is due. A polling loop calls this on every pass.
    pub fn remind(&mut self, what: &str) {
        if self.take_due(Instant::now()) {
            self.terminal.note(&self.describe(what));
        }
    }

    /// Awaits `work`, such as a long poll, and prints reminders meanwhile.
    pub async fn during<T>(&mut self, what: &str, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = tokio::time::sleep_until(self.due) => self.remind(what),
            }
        }
    }

    fn take_due(&mut self, now: Instant) -> bool {
        let due = now >= self.due;
        if due {
            self.due = now + INTERVAL;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ui::output::ColorChoice;

    #[test]
    fn a_reminder_is_due_once_per_interval() {
        let mut notice = WaitNotice::start(Terminal::detect(ColorChoice::Never, false));
        let started = notice.started;
        let printed: Vec<u64> = (0..30).filter(|second| notice.take_due(started + Duration::from_secs(*second))).collect();
        assert_eq!(printed, [8, 16, 24]);
    }
}
