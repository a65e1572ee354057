//! Sidecars: programs that start before the main one, are restarted when they exit, and are stopped after it exits.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use optimus_runner::StartFile;

use crate::child::{self, Failure, Stdio};
use crate::sys;

/// Initial restart delay. It doubles after each restart.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Uptime after which the restart delay is reset.
const STEADY: Duration = Duration::from_secs(60);

struct Sidecar {
    argv: Vec<String>,
    pid: Option<u32>,
    since: Instant,
    pause: Duration,
}

pub struct Sidecars {
    all: Vec<Sidecar>,
    /// The sidecars' stdout and stderr. `None` without sidecars, so that the pipes close with the main program's
    /// output.
    output: Option<(OwnedFd, OwnedFd)>,
}

impl Sidecars {
    /// Starts all sidecars. If one fails, the others are killed.
    pub fn start(start: &StartFile, output: (OwnedFd, OwnedFd)) -> Result<Self, Failure> {
        if start.sidecars.is_empty() {
            return Ok(Sidecars { all: vec![], output: None });
        }
        let mut sidecars = Sidecars { all: vec![], output: Some(output) };
        for argv in &start.sidecars {
            let pid = match sidecars.begin(start, argv) {
                Ok(pid) => Some(pid),
                Err(failure) => {
                    sidecars.signal(libc::SIGKILL);
                    return Err(failure);
                }
            };
            sidecars.all.push(Sidecar { argv: argv.clone(), pid, since: Instant::now(), pause: PAUSE_FIRST });
        }
        Ok(sidecars)
    }

    fn begin(&self, start: &StartFile, argv: &[String]) -> Result<u32, Failure> {
        let Some((output, errors)) = &self.output else { return Err(Failure::prepare(std::io::ErrorKind::BrokenPipe.into())) };
        let own = StartFile { argv: argv.to_vec(), before: vec![], ..start.clone() };
        child::apart(&own, &Stdio { input: None, output, errors, terminal: false })
    }

    /// Schedules a restart if `pid` was a sidecar.
    pub fn ended(&mut self, pid: u32) {
        if let Some(sidecar) = self.all.iter_mut().find(|sidecar| sidecar.pid == Some(pid)) {
            let steady = sidecar.since.elapsed() >= STEADY;
            sidecar.pause = if steady { PAUSE_FIRST } else { sidecar.pause };
            (sidecar.pid, sidecar.since) = (None, Instant::now());
        }
    }

    /// Returns the time until the next restart.
    pub fn next_in(&self) -> Option<Duration> {
        let waiting = self.all.iter().filter(|sidecar| sidecar.pid.is_none());
        waiting.map(|sidecar| sidecar.pause.saturating_sub(sidecar.since.elapsed())).min()
    }

    /// Restarts the sidecars whose delay has passed.
    pub fn look(&mut self, start: &StartFile) {
        for n in 0..self.all.len() {
            let Sidecar { argv, pid: None, since, pause } = &self.all[n] else { continue };
            if since.elapsed() < *pause {
                continue;
            }
            let pid = self.begin(start, argv).ok(); // a failed start is retried
            let sidecar = &mut self.all[n];
            (sidecar.pid, sidecar.since, sidecar.pause) = (pid, Instant::now(), (sidecar.pause * 2).min(PAUSE_MAX));
        }
    }

    /// Sends a signal to each sidecar's process group.
    pub fn signal(&self, signal: i32) {
        for pid in self.all.iter().filter_map(|sidecar| sidecar.pid) {
            sys::kill(-(pid as i32), signal);
        }
    }

    pub fn any_lives(&self) -> bool {
        self.all.iter().any(|sidecar| sidecar.pid.is_some())
    }

    /// Stops restarting sidecars and releases their output pipes.
    pub fn close(&mut self) {
        (self.all, self.output) = (vec![], None);
    }
}
