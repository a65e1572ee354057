//! A `psql` session in the database's replica, which the agent relays over a socket.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use super::OnlineError;
use crate::socket;
use crate::source::Counters;

/// Maximum time for one query. The first one waits for a checkpoint.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval between checks for a cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of the output of one query.
const OUTPUT_MAX: u64 = 64 << 10;
/// Maximum number of characters of an error message from the replica.
const MESSAGE_MAX: usize = 200;

pub(super) struct Session<'a> {
    stream: BufReader<UnixStream>,
    counters: &'a Counters,
}

impl<'a> Session<'a> {
    pub fn open(path: &Path, counters: &'a Counters) -> Result<Self, OnlineError> {
        let stream = socket::connect(path)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        Ok(Session {
            stream: BufReader::new(stream),
            counters,
        })
    }

    /// Runs statements, of which the last prints a JSON object. An error ends the session.
    pub fn query<T: DeserializeOwned>(&mut self, sql: &str) -> Result<T, OnlineError> {
        // If the session has ended, its last output has the reason.
        let _ = writeln!(self.stream.get_mut(), "{sql};");
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let mut output = (&mut self.stream).take(OUTPUT_MAX);
        let mut line = Vec::new();
        let mut message = None;
        loop {
            match output.read_until(b'\n', &mut line) {
                Ok(0) => return Err(OnlineError::SessionEnded(message.unwrap_or_default())),
                Ok(_) if line.starts_with(b"{") => {
                    return Ok(serde_json::from_slice(&line).map_err(io::Error::from)?);
                }
                Ok(_) => {
                    let text = String::from_utf8_lossy(&line);
                    if message.is_none() && !text.trim().is_empty() {
                        message = Some(text.trim().chars().take(MESSAGE_MAX).collect::<String>());
                    }
                    line.clear();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if self.counters.is_cancelled() {
                        return Err(OnlineError::Cancelled);
                    }
                    if Instant::now() >= deadline {
                        return Err(OnlineError::TimedOut);
                    }
                }
                Err(error) => {
                    let message = message.unwrap_or_else(|| error.to_string());
                    return Err(OnlineError::SessionEnded(message));
                }
            }
        }
    }
}
