//! Starts runners, recovers those of a previous agent, and sends them requests.
//!
//! A runner is identified by its run directory, and the lock it holds there proves that it is alive. Boot id, start
//! time and a pidfd confirm its pid, so a reused pid is never mistaken for it. All functions block, for a bounded time.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use optimus_common::env::Clock;
use optimus_common::reason::{EXECUTE_STEP, Reason};
use optimus_common::time::{Span, Timestamp};
use optimus_host::failpoint;
use optimus_runner::{
    ExitRecord, LOCK_FILE, Request, RunOutcome, RunRecord, SOCKET, START_FILE, StartFile, Status,
    Step, boot_id, start_time,
};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};

use crate::driver::StartError;

/// Timeout for a new runner to report that the program has started.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the response to a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for a runner that is found in the middle of starting.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of bytes read from the stderr of a failed runner.
const STDERR_MAX: u64 = 400;

/// A live runner.
#[derive(Debug)]
pub struct RunnerHandle {
    /// Readable once the runner has exited.
    pub pidfd: OwnedFd,
    /// The workload's main process.
    pub pid: u32,
    pub started_at: Timestamp,
    /// Uptime of the run.
    pub up: Duration,
}

/// State of a run directory.
#[derive(Debug)]
pub enum RunDirState {
    Alive(RunnerHandle),
    Ended(ExitRecord),
    /// There was a run, but its runner is gone and left no exit record.
    Lost(String),
    /// Nothing is running and nothing will: any runner that was about to start has been blocked.
    Nothing,
}

/// Child runners that were still alive when the agent stopped waiting for them, to be reaped later.
static UNREAPED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Starts a runner and waits until the program has been executed or has failed to start. On error, no runner remains.
pub fn launch(
    runner: &Path,
    run_dir: &Path,
    start: &StartFile,
) -> Result<RunnerHandle, StartError> {
    reap_pending();
    start
        .write(run_dir)
        .map_err(|e| StartError::step("write the start file", e))?;
    failpoint::hit("agent.filed");
    let mut command = Command::new(runner);
    command
        .arg(run_dir)
        .env_clear()
        .envs(crate::systemd::supervisor_env());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .map_err(|e| StartError::step(&format!("start {}", runner.display()), e))?;
    failpoint::hit("agent.spawned");
    let status_line = read_status_line(&mut child);
    match status_line.as_deref() {
        Ok("started") => {
            failpoint::hit("agent.started");
            // The start file holds the workload's environment, which may contain secrets. The runner has read it, and
            // most runners have deleted it.
            match fs::remove_file(run_dir.join(START_FILE)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(run_dir = %run_dir.display(), %error, "failed to delete the start file");
                }
                _ => {}
            }
            find_started(run_dir, &child).map_err(|error| {
                // Kill the runner, since nothing would supervise it.
                let _ = child.kill();
                let _ = child.wait();
                StartError::step("find the started process", error)
            })
        }
        Ok("failed") => {
            let _ = child.wait();
            Err(match ExitRecord::read(run_dir) {
                Ok(Some(ExitRecord {
                    end:
                        RunOutcome::NotStarted {
                            step,
                            errno,
                            detail,
                        },
                    ..
                })) => StartError::retryable(start_failure_reason(start, step, errno, detail)),
                Ok(_) => {
                    StartError::step("start the process", "the runner failed and left no record")
                }
                Err(error) => StartError::step("read the runner's record", error),
            })
        }
        unexpected => {
            let _ = child.kill();
            let _ = child.wait();
            let message = match unexpected {
                Ok(other) => format!("unexpected output from the runner: {other:?}"),
                Err(error) => error.to_string(),
            };
            Err(StartError::step("start the runner", message))
        }
    }
}

fn find_started(run_dir: &Path, child: &Child) -> io::Result<RunnerHandle> {
    let run = RunRecord::read(run_dir)?.ok_or(io::ErrorKind::NotFound)?;
    if let Some(handle) = open_runner(&run) {
        return Ok(handle);
    }
    // The program and its runner exited immediately. The runner is still an unreaped child, so its pid is valid.
    let pidfd = rustix::process::pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
    Ok(RunnerHandle {
        pidfd,
        pid: run.pid,
        started_at: Timestamp(run.started_at_ms),
        up: Duration::ZERO,
    })
}

/// Reads the status line from the runner's stdout. If it exits without one, its stderr becomes the error.
fn read_status_line(child: &mut Child) -> io::Result<String> {
    let (Some(mut out), Some(err)) = (child.stdout.take(), child.stderr.take()) else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    let deadline = Instant::now() + LAUNCH_TIMEOUT;
    let mut status_line = Vec::new();
    while !status_line.ends_with(b"\n") {
        if !readable(out.as_fd(), deadline)? {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no response within {LAUNCH_TIMEOUT:?}"),
            ));
        }
        let mut buffer = [0; 32];
        match out.read(&mut buffer)? {
            0 => {
                let mut message = String::new();
                if readable(err.as_fd(), deadline)? {
                    err.take(STDERR_MAX).read_to_string(&mut message)?;
                }
                let message = message.trim().trim_start_matches("optimus-runner: ");
                return Err(io::Error::other(
                    if message.is_empty() {
                        "the runner exited without output"
                    } else {
                        message
                    }
                    .to_owned(),
                ));
            }
            n => status_line.extend_from_slice(&buffer[..n]),
        }
    }
    Ok(String::from_utf8_lossy(&status_line).trim_end().to_owned())
}

/// Waits until the descriptor is readable. Returns false if the deadline passes first.
pub(crate) fn readable(fd: BorrowedFd<'_>, deadline: Instant) -> io::Result<bool> {
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = rustix::event::Timespec::try_from(remaining).map_err(io::Error::other)?;
        match rustix::event::poll(
            &mut [PollFd::from_borrowed_fd(fd, PollFlags::IN)],
            Some(&timeout),
        ) {
            Ok(n) => return Ok(n > 0),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Maps a runner's start failure to the same reason that the agent's preflight checks report.
fn start_failure_reason(start: &StartFile, step: Step, errno: i32, detail: String) -> Reason {
    let command = || start.argv.first().cloned().unwrap_or_default();
    if matches!(step, Step::Exec)
        && let Some(error) = super::inspect::exec_failure(start, errno)
    {
        let step = format!("{EXECUTE_STEP} `{}`", command());
        return Reason::StartFailed { step, error };
    }
    match (step, errno) {
        (Step::Exec, libc::ENOENT | libc::ENOTDIR) => {
            Reason::CommandNotFound { command: command() }
        }
        (Step::Exec, libc::EACCES | libc::ENOEXEC) => Reason::NotExecutable { command: command() },
        (Step::Directory, _) => Reason::DirMissing {
            dir: start.cwd.clone(),
        },
        (step, errno) => {
            let step = match step {
                Step::Prepare => "prepare the process",
                Step::Cgroup => "enter the cgroup",
                Step::Limits => "set resource limits",
                Step::User => "switch to the workload's user",
                Step::Mount => "mount volumes",
                Step::Sandbox => "apply the sandbox",
                Step::Directory | Step::Exec => "execute the command",
            };
            let cause = if errno == 0 {
                String::new()
            } else {
                io::Error::from_raw_os_error(errno).to_string()
            };
            let error = [detail, cause]
                .into_iter()
                .filter(|t| !t.is_empty())
                .collect::<Vec<_>>()
                .join(": ");
            Reason::StartFailed {
                step: step.to_owned(),
                error,
            }
        }
    }
}

/// Opens the runner of a record, if it is alive and its pid has not been reused.
fn open_runner(run: &RunRecord) -> Option<RunnerHandle> {
    if run.boot_id != boot_id() {
        return None;
    }
    let pid = Pid::from_raw(i32::try_from(run.runner_pid).ok()?)?;
    let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty()).ok()?;
    // Check the start time after opening the pidfd: if it matches now, the pidfd refers to the runner.
    let (ticks, _) = start_time(run.runner_pid)?;
    if ticks != run.runner_start_time {
        return None;
    }
    Some(RunnerHandle {
        pidfd,
        pid: run.pid,
        started_at: Timestamp(run.started_at_ms),
        up: uptime_since(run.runner_start_time),
    })
}

/// Converts a time on the agent's monotonic clock to the runners' clock: milliseconds since boot, including suspend.
/// Errs on the early side.
pub fn since_boot(at: Duration, clock: &dyn Clock) -> u64 {
    let boot = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let boot = Duration::new(boot.tv_sec.max(0) as u64, boot.tv_nsec.max(0) as u32);
    (boot + at.saturating_sub(clock.monotonic())).as_millis() as u64
}

/// Returns the uptime of a process, given its start time in clock ticks since boot.
fn uptime_since(start_ticks: u64) -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let now = Duration::new(now.tv_sec.max(0) as u64, now.tv_nsec.max(0) as u32);
    let started = Duration::from_secs_f64(start_ticks as f64 / procfs::ticks_per_second() as f64);
    now.saturating_sub(started)
}

/// Determines the state of a run directory, waiting for a runner that is still starting.
pub fn find(run_dir: &Path) -> RunDirState {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        match inspect_run_dir(run_dir) {
            Ok(Some(found)) => return found,
            Ok(None) if Instant::now() < deadline => std::thread::sleep(SETTLE_POLL_INTERVAL),
            Ok(None) => {
                return RunDirState::Lost(format!(
                    "the runner did not start within {SETTLE_TIMEOUT:?}"
                ));
            }
            Err(error) => {
                return RunDirState::Lost(format!("its run directory cannot be read: {error}"));
            }
        }
    }
}

/// Inspects a run directory once. Returns `None` if a runner has not yet written its run record, or is exiting.
fn inspect_run_dir(run_dir: &Path) -> io::Result<Option<RunDirState>> {
    if let Some(exit) = ExitRecord::read(run_dir)? {
        return Ok(Some(RunDirState::Ended(exit)));
    }
    if !run_dir.join(START_FILE).exists() && !run_dir.join(LOCK_FILE).exists() {
        return Ok(Some(RunDirState::Nothing));
    }
    let lock = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(run_dir.join(LOCK_FILE))?;
    match lock.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(RunRecord::read(run_dir)?
            .and_then(|run| open_runner(&run))
            .map(RunDirState::Alive)),
        Err(TryLockError::Error(error)) => Err(error),
        // No runner is alive. None can start while this lock is held, and none will start once the start file is gone.
        Ok(()) => {
            match fs::remove_file(run_dir.join(START_FILE)) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                _ => {}
            }
            if let Some(exit) = ExitRecord::read(run_dir)? {
                return Ok(Some(RunDirState::Ended(exit))); // the runner exited between the two reads
            }
            Ok(Some(match RunRecord::read(run_dir)? {
                Some(run) if run.boot_id != boot_id() => {
                    RunDirState::Lost("the node was rebooted".to_owned())
                }
                Some(_) => RunDirState::Lost("its supervisor was killed".to_owned()),
                None => RunDirState::Nothing,
            }))
        }
    }
}

/// Sends a request to a runner. Succeeds if the runner has already exited.
pub fn send_request(run_dir: &Path, request: Request) -> io::Result<()> {
    match round_trip(run_dir, request) {
        Ok(_) => Ok(()),
        Err(e) if is_runner_gone(&e) => Ok(()),
        Err(e) => Err(e),
    }
}

/// Returns the number of log lines that a live runner has dropped, or `None` if it does not answer.
pub fn dropped_lines(run_dir: &Path) -> Option<u64> {
    round_trip(run_dir, Request::Status)
        .ok()
        .and_then(|line| Status::decode(&line))
        .map(|status| status.dropped_lines)
}

fn is_runner_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
    matches!(
        error.kind(),
        NotFound | ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof
    )
}

/// Connects to the runner, with [`REQUEST_TIMEOUT`] on reads and writes.
pub fn connect(run_dir: &Path) -> io::Result<UnixStream> {
    // Connect through the directory's descriptor, because socket paths are limited to 107 bytes.
    let dir = File::open(run_dir)?;
    let stream = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    Ok(stream)
}

fn round_trip(run_dir: &Path, request: Request) -> io::Result<String> {
    let mut stream = connect(run_dir)?;
    stream.write_all(request.encode().as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream.take(256)).read_line(&mut line)?;
    match line.trim_end() {
        "" => Err(io::ErrorKind::UnexpectedEof.into()),
        refused if refused.starts_with("error ") => Err(io::Error::other(refused.to_owned())),
        _ => Ok(line),
    }
}

/// Kills an unresponsive runner. The workload's main process dies with it.
pub fn kill_runner(pidfd: BorrowedFd<'_>) {
    if let Err(error) = rustix::process::pidfd_send_signal(pidfd, Signal::KILL) {
        tracing::debug!(%error, "the runner had already exited");
    }
}

/// Kills a runner and waits briefly for it to exit. Blocking.
pub fn kill_and_reap_runner(pidfd: BorrowedFd<'_>) {
    kill_runner(pidfd);
    let _ = readable(pidfd, Instant::now() + REQUEST_TIMEOUT); // a slower runner is reaped later
    reap(pidfd);
}

/// Reaps a runner that is a child of this agent, so that it does not become a zombie. One that is still alive is reaped
/// when a later runner starts or ends. Runners of a previous agent have another parent.
pub fn reap(pidfd: BorrowedFd<'_>) {
    reap_pending();
    if !try_reap(pidfd)
        && let Ok(later) = pidfd.try_clone_to_owned()
    {
        UNREAPED.lock().push(later);
    }
}

fn reap_pending() {
    UNREAPED.lock().retain(|pidfd| !try_reap(pidfd.as_fd()));
}

/// Tries to reap a runner. Returns false if it is a child that is still alive.
fn try_reap(pidfd: BorrowedFd<'_>) -> bool {
    !matches!(
        rustix::process::waitid(
            WaitId::PidFd(pidfd),
            WaitIdOptions::EXITED | WaitIdOptions::NOHANG
        ),
        Ok(None)
    )
}

/// Converts an exit record to the user-facing reason, which includes the run's duration.
pub fn exit_reason(record: ExitRecord) -> Reason {
    use optimus_common::reason::{Exit, Oom};
    use optimus_common::units::Bytes;
    let ExitRecord {
        attempt: _,
        ended_at_ms,
        end,
        dropped_lines: _,
        lease_over,
    } = record;
    match end {
        RunOutcome::Exited {
            code,
            signal,
            oom_kills,
            peak,
            limit,
            ran_for_ms,
        } => {
            let limit = Bytes(limit.unwrap_or(0));
            let oom = (oom_kills > 0).then_some(Oom {
                limit,
                peak: peak.map_or(limit, Bytes),
                kills: oom_kills,
                by_host: false,
            });
            let exit = Exit {
                code,
                signal,
                oom,
                at: Timestamp(ended_at_ms),
                ran_for: Span(ran_for_ms),
            };
            match oom {
                // Lease expiry takes precedence. If only a child was OOM-killed and the main process exited with 0, the
                // exit code wins.
                _ if lease_over => Reason::LeaseEnded { exit },
                Some(oom) if code != Some(0) => Reason::OutOfMemory { exit, oom },
                _ => Reason::Exited { exit },
            }
        }
        RunOutcome::NotStarted {
            step,
            errno,
            detail,
        } => start_failure_reason(&StartFile::default(), step, errno, detail),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn reused_pid_is_not_mistaken_for_runner() {
        let (ticks, _) = start_time(std::process::id()).unwrap();
        let own = std::process::id();
        let mut run = RunRecord {
            runner_pid: own,
            runner_start_time: ticks,
            boot_id: boot_id(),
            ..RunRecord::default()
        };
        let found = open_runner(&run).unwrap();
        assert!(found.up < Duration::from_secs(3600));
        run.runner_start_time -= 1;
        assert!(open_runner(&run).is_none(), "a reused pid must not match");
        run.runner_start_time += 1;
        run.boot_id = "an earlier boot".into();
        assert!(open_runner(&run).is_none());
    }

    #[test]
    fn abandoned_runner_is_reaped() {
        let spawn_sleeper = || {
            let child = Command::new("sleep").arg("100").spawn().unwrap();
            let pidfd =
                rustix::process::pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).unwrap();
            (child, pidfd)
        };
        let (abandoned, abandoned_fd) = spawn_sleeper();
        let (killed, killed_fd) = spawn_sleeper();
        reap(abandoned_fd.as_fd());
        assert!(start_time(abandoned.id()).is_some());
        kill_runner(abandoned_fd.as_fd());
        assert!(readable(abandoned_fd.as_fd(), Instant::now() + LAUNCH_TIMEOUT).unwrap());
        kill_and_reap_runner(killed_fd.as_fd());
        assert_eq!(
            (start_time(abandoned.id()), start_time(killed.id())),
            (None, None),
            "no zombie may remain"
        );
    }

    #[test]
    fn interrupted_start_is_blocked_permanently() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(find(dir.path()), RunDirState::Nothing));
        StartFile {
            argv: vec!["true".into()],
            ..StartFile::default()
        }
        .write(dir.path())
        .unwrap();
        assert!(matches!(find(dir.path()), RunDirState::Nothing));
        assert!(!dir.path().join(START_FILE).exists());
    }

    #[test]
    fn a_run_without_its_runner_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        StartFile {
            argv: vec!["true".into()],
            ..StartFile::default()
        }
        .write(dir.path())
        .unwrap();
        let run = RunRecord {
            runner_pid: 1,
            runner_start_time: 5,
            boot_id: boot_id(),
            ..RunRecord::default()
        };
        fs::write(dir.path().join(optimus_runner::RUN_FILE), run.encode()).unwrap();
        assert!(matches!(find(dir.path()), RunDirState::Lost(why) if why.contains("killed")));
        let run = RunRecord {
            boot_id: "before".into(),
            ..run
        };
        fs::write(dir.path().join(optimus_runner::RUN_FILE), run.encode()).unwrap();
        assert!(matches!(find(dir.path()), RunDirState::Lost(why) if why.contains("rebooted")));
        fs::write(dir.path().join(optimus_runner::RUN_FILE), "garbage").unwrap();
        assert!(matches!(find(dir.path()), RunDirState::Lost(_)));
        assert!(
            send_request(dir.path(), Request::Kill).is_ok(),
            "a request to an exited runner must succeed"
        );
    }
}
