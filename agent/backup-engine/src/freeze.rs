//! Freezes cgroups briefly, and guarantees that they are thawed even if a process dies.
//!
//! Three things thaw them: this process when it has finished reading, a timer in this process, and a helper process
//! that waits for this one to exit.

use std::fs;
use std::io;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use optimus_common::backup::{FreezeParams, FreezeSwitch, WORKER_SUBCOMMAND};

/// Flag that makes the [`WORKER_SUBCOMMAND`] command thaw cgroups instead of running a job.
const THAW_FLAG: &str = "--thaw";
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum wait for the agent's reply. The agent polls several times a second.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error("failed to freeze the workload: {0}")]
    Write(#[from] io::Error),
    #[error("timed out waiting for the workload to freeze")]
    TooSlow,
}

/// Returns the command that runs this binary as the thaw helper.
pub(crate) fn thaw_helper() -> Command {
    let mut helper = Command::new("/proc/self/exe");
    helper.args([WORKER_SUBCOMMAND, THAW_FLAG]);
    helper
}

/// Asks the agent which cgroups must be frozen now, if `freeze` names a query file. Switches that lift this process's
/// own limits are kept.
pub fn refresh_targets(freeze: &FreezeParams) -> io::Result<FreezeParams> {
    let Some(query_file) = &freeze.refresh_path else {
        return Ok(freeze.clone());
    };
    fs::write(query_file, "")?;
    let deadline = Instant::now() + REPLY_TIMEOUT;
    let reply = loop {
        let reply = fs::read(query_file)?;
        if !reply.is_empty() {
            break reply;
        }
        if Instant::now() >= deadline {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the agent to list the running replicas",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let running: Result<Vec<FreezeSwitch>, String> = serde_json::from_slice(&reply)?;
    let own_limit_switches = freeze
        .switches
        .iter()
        .filter(|switch| switch.reached.is_empty())
        .cloned();
    Ok(FreezeParams {
        switches: own_limit_switches
            .chain(running.map_err(io::Error::other)?)
            .collect(),
        ..freeze.clone()
    })
}

/// A helper process that thaws the cgroups when this process exits or drops the handle.
pub struct ThawHelper(Child);

/// Keeps cgroups frozen until it is dropped.
pub struct FreezeGuard {
    since: Instant,
    expired: Arc<AtomicBool>,
    stop: Option<mpsc::Sender<()>>,
    timer: Option<JoinHandle<()>>,
    _helper: ThawHelper,
}

/// Thaws all cgroups, continuing after errors. This process's own limits are restored last, because they could throttle
/// it.
pub fn thaw(switches: &[FreezeSwitch]) -> io::Result<()> {
    let mut result = Ok(());
    for switch in switches.iter().rev() {
        match fs::write(&switch.file, &switch.thawed) {
            // The workload has exited and its cgroup is gone.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => result = Err(error),
            Ok(()) => {}
        }
    }
    result
}

/// Entry point of the helper: waits for stdin to close, which means that the freezing process has finished or died,
/// then thaws.
pub fn thaw_on_stdin_close(switches: &[FreezeSwitch]) -> io::Result<()> {
    io::copy(&mut io::stdin().lock(), &mut io::sink())?;
    thaw(switches)
}

impl ThawHelper {
    /// Starts the helper. `program` is this binary, and must call [`thaw_on_stdin_close`] with the switches in its last
    /// argument (JSON). Starting takes a while, so it is done before anything is frozen.
    pub fn start(freeze: &FreezeParams, mut program: Command) -> io::Result<ThawHelper> {
        let program = program.arg(serde_json::to_string(&freeze.switches)?);
        program
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .map(ThawHelper)
    }
}

impl Drop for ThawHelper {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait(); // thawing twice is harmless
    }
}

impl FreezeGuard {
    pub fn start(freeze: &FreezeParams, helper: ThawHelper) -> Result<FreezeGuard, FreezeError> {
        let FreezeParams {
            switches,
            timeout,
            refresh_path: _,
        } = freeze;
        let since = Instant::now();
        let expired = Arc::new(AtomicBool::new(false));
        let (stop_sender, stop_receiver) = mpsc::channel();
        let timer = std::thread::spawn({
            let switches = switches.clone();
            let timeout = timeout.as_duration();
            let expired = expired.clone();
            move || {
                if stop_receiver.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Timeout) {
                    expired.store(true, Ordering::Release);
                }
                let _ = thaw(&switches); // the helper retries
            }
        });
        let frozen = FreezeGuard {
            since,
            expired,
            stop: Some(stop_sender),
            timer: Some(timer),
            _helper: helper,
        };
        // A cgroup that is gone has no processes that could write.
        let gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        for switch in switches {
            fs::write(&switch.file, &switch.frozen)
                .or_else(|error| if gone(&error) { Ok(()) } else { Err(error) })?;
        }
        let is_frozen = |switch: &FreezeSwitch| match fs::read_to_string(&switch.state) {
            Err(error) if gone(&error) => Ok(true),
            state => state.map(|state| state.contains(&switch.reached)),
        };
        for switch in switches {
            while !is_frozen(switch)? {
                if frozen.is_expired() {
                    return Err(FreezeError::TooSlow);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(frozen)
    }

    /// Whether the time limit has passed and forced a thaw.
    pub fn is_expired(&self) -> bool {
        self.expired.load(Ordering::Acquire)
    }

    /// Thaws the cgroups and returns how long they were frozen. Returns `None` if the time limit thawed them earlier.
    pub fn end(mut self) -> Option<Duration> {
        self.thaw();
        (!self.is_expired()).then(|| self.since.elapsed())
    }

    fn thaw(&mut self) {
        drop(self.stop.take());
        if let Some(timer) = self.timer.take() {
            let _ = timer.join(); // a panic has already been reported
        }
    }
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        self.thaw();
    }
}
