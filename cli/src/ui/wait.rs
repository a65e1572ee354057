//! Reports on stderr what a command is waiting for, so that no wait is silent for more than 10 seconds.

use std::pin::pin;
use std::sync::OnceLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::output::{Terminal, format_elapsed};

/// Time before the first notice, and between notices. Longer than a long poll, which is expected to be slow.
const NOTICE_INTERVAL: Duration = Duration::from_secs(8);

/// Where notices go. It is process-wide because requests are also made far from any [`Terminal`].
static OUTPUT: OnceLock<Terminal> = OnceLock::new();

/// Turns notices on. They stay off for `--quiet`.
pub fn enable_notices(terminal: Terminal) {
    OUTPUT.get_or_init(|| terminal);
}

/// Times one wait, which may consist of several steps such as the attempts of a request.
pub struct WaitNotice {
    started: Instant,
    due: Instant,
}

impl WaitNotice {
    pub fn start() -> Self {
        let started = Instant::now();
        WaitNotice {
            started,
            due: started + NOTICE_INTERVAL,
        }
    }

    /// Prints `message` if a notice is due. For polling loops.
    pub fn report(&mut self, message: &str) {
        if Instant::now() >= self.due {
            self.print(message, true);
        }
    }

    /// Awaits `work`, and prints `message` whenever a notice is due.
    pub async fn during<T>(&mut self, message: &str, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            match tokio::time::timeout_at(self.due.into(), &mut work).await {
                Ok(output) => return output,
                Err(_) => self.print(message, true),
            }
        }
    }

    /// Like [`WaitNotice::during`], for blocking work. The current line is kept, because a child process may be
    /// showing a prompt on it.
    pub fn during_blocking<T>(&mut self, message: &str, work: impl FnOnce() -> T) -> T {
        let (running, finished) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while finished.recv_timeout(self.due.saturating_duration_since(Instant::now()))
                    == Err(RecvTimeoutError::Timeout)
                {
                    self.print(message, false);
                }
            });
            let _running = running;
            work()
        })
    }

    fn print(&mut self, message: &str, replace_progress_line: bool) {
        self.due = Instant::now() + NOTICE_INTERVAL;
        if let Some(terminal) = OUTPUT.get() {
            let clear = if replace_progress_line && terminal.stderr_tty {
                "\r\x1b[K"
            } else {
                ""
            };
            terminal.note(&format!(
                "{clear}{message} ({})",
                format_elapsed(self.started.elapsed().into())
            ));
        }
    }
}
