//! Sidecars: programs that start before the main one, are restarted when they exit, and are stopped after it exits.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use crate::StartFile;
use crate::child::{self, StartError, Stdio};
use crate::sys;

/// Initial restart delay. It doubles after each restart.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Uptime after which the restart delay is reset.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

struct Sidecar {
    argv: Vec<String>,
    pid: Option<u32>,
    since: Instant,
    backoff: Duration,
}

pub struct Sidecars {
    all: Vec<Sidecar>,
    /// The sidecars' stdout and stderr. `None` without sidecars, so that the pipes close with the main program's
    /// output.
    output: Option<(OwnedFd, OwnedFd)>,
}

impl Sidecars {
    /// Starts all sidecars. If one fails, the others are killed.
    pub fn start(start: &StartFile, output: (OwnedFd, OwnedFd)) -> Result<Self, StartError> {
        if start.sidecars.is_empty() {
            return Ok(Sidecars {
                all: vec![],
                output: None,
            });
        }
        let mut sidecars = Sidecars {
            all: vec![],
            output: Some(output),
        };
        for argv in &start.sidecars {
            let pid = match sidecars.spawn(start, argv) {
                Ok(pid) => Some(pid),
                Err(failure) => {
                    sidecars.signal(libc::SIGKILL);
                    return Err(failure);
                }
            };
            sidecars.all.push(Sidecar {
                argv: argv.clone(),
                pid,
                since: Instant::now(),
                backoff: BACKOFF_MIN,
            });
        }
        Ok(sidecars)
    }

    fn spawn(&self, start: &StartFile, argv: &[String]) -> Result<u32, StartError> {
        let Some((output, errors)) = &self.output else {
            return Err(StartError::prepare(std::io::ErrorKind::BrokenPipe.into()));
        };
        let sidecar_start = StartFile {
            argv: argv.to_vec(),
            before: vec![],
            ..start.clone()
        };
        child::spawn_sidecar(
            &sidecar_start,
            &Stdio {
                input: None,
                output,
                errors,
                terminal: false,
            },
        )
    }

    /// Schedules a restart if `pid` was a sidecar.
    pub fn on_child_exit(&mut self, pid: u32) {
        if let Some(sidecar) = self.all.iter_mut().find(|sidecar| sidecar.pid == Some(pid)) {
            let was_stable = sidecar.since.elapsed() >= BACKOFF_RESET_AFTER;
            sidecar.backoff = if was_stable {
                BACKOFF_MIN
            } else {
                sidecar.backoff
            };
            sidecar.pid = None;
            sidecar.since = Instant::now();
        }
    }

    /// Returns the time until the next restart.
    pub fn next_restart_in(&self) -> Option<Duration> {
        let waiting = self.all.iter().filter(|sidecar| sidecar.pid.is_none());
        waiting
            .map(|sidecar| sidecar.backoff.saturating_sub(sidecar.since.elapsed()))
            .min()
    }

    /// Restarts the sidecars whose delay has passed.
    pub fn restart_due(&mut self, start: &StartFile) {
        for n in 0..self.all.len() {
            let Sidecar {
                argv,
                pid: None,
                since,
                backoff: pause,
            } = &self.all[n]
            else {
                continue;
            };
            if since.elapsed() < *pause {
                continue;
            }
            let pid = self.spawn(start, argv).ok(); // a failed start is retried
            let sidecar = &mut self.all[n];
            sidecar.pid = pid;
            sidecar.since = Instant::now();
            sidecar.backoff = (sidecar.backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Sends a signal to each sidecar's process group.
    pub fn signal(&self, signal: i32) {
        for pid in self.all.iter().filter_map(|sidecar| sidecar.pid) {
            sys::kill(-(pid as i32), signal);
        }
    }

    pub fn any_running(&self) -> bool {
        self.all.iter().any(|sidecar| sidecar.pid.is_some())
    }

    /// Stops restarting sidecars and releases their output pipes.
    pub fn close(&mut self) {
        self.all = vec![];
        self.output = None;
    }
}
