//! Reports what a command is waiting for, so that a long wait does not look like a hang.

use std::time::Duration;

use optimus_common::Span;
use tokio::time::Instant;

use crate::ui::output::Terminal;

/// Time without output after which a waiting command reports. The margin keeps every silence under 10 seconds.
pub const SILENCE_MAX: Duration = Duration::from_secs(8);

/// Formats the report of a wait that has lasted `waited`.
pub fn still_waiting(waited: Span, message: &str) -> String {
    format!("still waiting ({}): {message}", whole_seconds(waited))
}

pub(super) fn whole_seconds(span: Span) -> Span {
    Span(span.0 / 1000 * 1000)
}

/// Tracks the silence across the requests of one wait.
pub struct Heartbeat {
    terminal: Terminal,
    started: Instant,
    due: Instant,
}

impl Heartbeat {
    pub fn new(terminal: Terminal) -> Self {
        let started = Instant::now();
        Heartbeat {
            terminal,
            started,
            due: started + SILENCE_MAX,
        }
    }

    /// Records that the command has printed something.
    pub fn reset(&mut self) {
        self.due = Instant::now() + SILENCE_MAX;
    }

    /// Awaits `work`, and prints `message` to stderr whenever the command has been silent for [`SILENCE_MAX`].
    pub async fn during<T>(&mut self, message: &str, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            if let Ok(result) = tokio::time::timeout_at(self.due, &mut work).await {
                return result;
            }
            self.terminal.note(&still_waiting(
                Span(self.started.elapsed().as_secs() * 1000),
                message,
            ));
            self.reset();
        }
    }
}
