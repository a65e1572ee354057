//! `optimus-runner DIR`: the parent of one workload process. It starts the process, stores its output and records its
//! exit, even if no agent is running. The crate root documents the files and the protocol.
//!
//! It uses one thread, one `poll` loop and no async runtime, because hundreds of runners share a host with their
//! workloads.
//!
//! ```text
//!   start file ─► fork ─► child: cgroups, limits, user, sandbox, directory, exec
//!                  └────► poll: output, requests, SIGCHLD, stop timer
//!                           └─ main process exited ─► stop sidecars ─► kill group ─► drain output ─► exit record ─► exit
//! ```
//! A container is started by its engine, so its runner only enforces the lease: see [`lease_watchdog`].

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::group::RunGroup;
use crate::output::Output;
use crate::report::{ExitFile, notify_starter, write_run};
use crate::serve::{Action, Server};
use crate::sidecars::Sidecars;
use crate::{
    EXEC_MAX, EXIT_FILE, ExecSpec, LOCK_FILE, RunOutcome, START_FILE, StartFile, Step,
    acquire_locks, child, lease_watchdog, record, shell, sys,
};

/// Maximum time to keep reading output after the whole group has been killed.
const DRAIN_MAX: Duration = Duration::from_secs(1);
/// Grace period for sidecars after the main process has exited.
const SIDECAR_GRACE: Duration = Duration::from_secs(3);

/// The entry point of the `optimus-runner` binary.
pub fn main() {
    let mut args = std::env::args_os().skip(1);
    let (Some(dir), None) = (args.next(), args.next()) else {
        eprintln!(
            "usage: optimus-runner DIR\nStarted by the Optimus agent; see its library for the run directory."
        );
        std::process::exit(2);
    };
    match run(&PathBuf::from(dir)) {
        Ok(()) => {}
        Err(error) => {
            eprintln!("optimus-runner: {error}");
            std::process::exit(1);
        }
    }
}

fn run(dir: &Path) -> io::Result<()> {
    // Use paths relative to the run directory, which keeps socket paths short.
    std::env::set_current_dir(dir)?;
    let lock = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(LOCK_FILE)?;
    lock.try_lock().map_err(|_| {
        io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!("{} is locked by another runner", dir.display()),
        )
    })?;
    if Path::new(EXIT_FILE).exists() {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!("the run in {} has already ended", dir.display()),
        ));
    }
    let bytes = record::read(Path::new(START_FILE))?
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no start file"))?;
    let start = StartFile::decode(&bytes)?;
    drop(bytes);

    sys::detach(lock.as_raw_fd())?;
    crate::leave_service();
    let signals = sys::ChildSignals::block()?;
    let server = Server::listen()?;
    let exit = ExitFile::reserve(start.attempt)?;
    // The start file holds the workload's environment, which may contain secrets. If removal fails, the agent retries.
    let _ = fs::remove_file(START_FILE);
    let group = RunGroup::new(&start);
    let ooms_before = group.oom_kills();
    let starter = sys::detach_stdio()?;
    if start.container.is_some() {
        return lease_watchdog::run(&start, &group, server, exit, starter);
    }

    // The locks are released when the runner exits, after all processes of the run are gone.
    let locks = acquire_locks(&start.lock_files).map_err(|why| child::StartError {
        step: Step::Mount,
        errno: 0,
        detail: why.to_string(),
    });
    let started = locks.and_then(|locks| Ok((locks, start_programs(&start)?)));
    let (_locks, (child, output, sidecars)) = match started {
        Ok(started) => started,
        Err(failure) => {
            exit.write(failure_outcome(failure), 0, false)?;
            notify_starter(starter, "failed\n");
            return Ok(());
        }
    };
    let started = Instant::now();
    if let Err(error) = write_run(start.attempt, child) {
        // Without a run record the process could not be found again, so kill it.
        group.kill_all();
        sys::reap_others();
        exit.write(failure_outcome(child::StartError::prepare(error)), 0, false)?;
        notify_starter(starter, "failed\n");
        return Ok(());
    }
    notify_starter(starter, "started\n");

    let lease = start.lease_until_ms.map(sys::BootTimer::at).transpose()?;
    let mut supervisor = Supervisor {
        start,
        child,
        group,
        signals,
        server,
        output,
        kill_at: None,
        not_stopping: None,
        lease,
        lease_expired: false,
        sidecars,
    };
    let status = supervisor.watch();
    let ran_for = started.elapsed();
    supervisor.stop_sidecars();
    supervisor.group.kill_all();
    supervisor.drain();
    let Supervisor {
        start,
        group,
        mut server,
        output,
        lease_expired: lease_over,
        ..
    } = supervisor;
    let outcome = RunOutcome::Exited {
        code: sys::exit_code(status),
        signal: sys::exit_signal(status),
        oom_kills: group.oom_kills().saturating_sub(ooms_before),
        peak: group.peak(),
        limit: start.memory_limit,
        ran_for_ms: ran_for.as_millis() as u64,
    };
    exit.write(outcome, output.dropped(), lease_over)?;
    server.notify_exit();
    Ok(())
}

/// Starts the sidecars and then the main program. Returns its PID, its output and the sidecars.
fn start_programs(start: &StartFile) -> Result<(u32, Output, Sidecars), child::StartError> {
    let prepared = child::SpawnPlan::new(start)?;
    let (out_read, out_write) = sys::pipe().map_err(child::StartError::prepare)?;
    let (err_read, err_write) = sys::pipe().map_err(child::StartError::prepare)?;
    let clone_pipes = || Ok::<_, io::Error>((out_write.try_clone()?, err_write.try_clone()?));
    let sidecars = Sidecars::start(start, clone_pipes().map_err(child::StartError::prepare)?)?;
    let started = child::fork(
        start,
        &prepared,
        &child::Stdio {
            input: None,
            output: &out_write,
            errors: &err_write,
            terminal: false,
        },
    );
    let pid = started.inspect_err(|_| sidecars.signal(libc::SIGKILL))?;
    sys::nonblocking(out_read.as_raw_fd()).map_err(child::StartError::prepare)?;
    sys::nonblocking(err_read.as_raw_fd()).map_err(child::StartError::prepare)?;
    Ok((
        pid,
        Output::new(
            out_read,
            err_read,
            start.log_segment,
            start.log_segments,
            start.log_age_ms,
            &start.log_masks,
        ),
        sidecars,
    ))
}

fn failure_outcome(failure: child::StartError) -> RunOutcome {
    let child::StartError {
        step,
        errno,
        detail,
    } = failure;
    RunOutcome::NotStarted {
        step,
        errno,
        detail,
    }
}

struct Supervisor {
    start: StartFile,
    child: u32,
    group: RunGroup,
    signals: sys::ChildSignals,
    server: Server,
    output: Output,
    /// End of a stop's grace period.
    kill_at: Option<Instant>,
    /// The processes that ignored the stop signal, once it has been sent. Nothing waits for them.
    not_stopping: Option<Vec<u32>>,
    /// Fires when the lease expires. `None` if there is no lease or it has already expired.
    lease: Option<sys::BootTimer>,
    lease_expired: bool,
    sidecars: Sidecars,
}

impl Supervisor {
    /// Runs until the main process has exited, and after a stop signal its whole process group. Returns the wait status of the main process.
    fn watch(&mut self) -> i32 {
        let mut main_status = None;
        loop {
            let mut wait = self
                .kill_at
                .map(|at| at.saturating_duration_since(Instant::now()));
            for next_timer in [self.output.retry_in(), self.sidecars.next_restart_in()]
                .into_iter()
                .flatten()
            {
                wait = Some(wait.map_or(next_timer, |w| w.min(next_timer)));
            }
            let mut set = sys::PollSet::new();
            set.add(Some(self.signals.fd()));
            self.output.register(&mut set);
            self.server.register(&mut set);
            set.add(self.lease.as_ref().map(sys::BootTimer::fd));
            set.wait(wait);

            // Check the lease first: the allocation may soon be started on another node.
            if self.lease.as_ref().is_some_and(sys::BootTimer::is_expired) {
                self.lease = None;
                self.lease_expired = true;
                self.group.kill_all();
            }

            if set.ready(0) {
                self.signals.clear();
            }
            self.output.pump(&set);
            main_status = self.reap().or(main_status);
            if let Some(status) = main_status
                && !self.is_group_stopping()
            {
                return status;
            }
            self.sidecars.restart_due(&self.start);
            let status = crate::Status {
                pid: self.child,
                attempt: self.start.attempt,
                dropped_lines: self.output.dropped(),
            };
            for action in self.server.poll_actions(&set, &status) {
                match action {
                    Action::Handle(request) => self.handle_request(request),
                    Action::Mask(secrets) => self.output.add_masks(&secrets),
                    Action::Exec { files } => {
                        let started = self.exec(files);
                        self.server.reply_exec(started);
                    }
                    // Kill the whole session, so that a shell's background jobs end with the terminal.
                    Action::KillExec { pid } => self.group.kill_session(pid),
                }
            }
            if self.kill_at.is_some_and(|at| at <= Instant::now()) {
                self.kill_at = None;
                self.group.kill_all();
                if let Some(status) = main_status {
                    return status;
                }
            }
        }
    }

    /// A launcher such as npm or a shell exits at once on the stop signal, while its program is still shutting down.
    fn is_group_stopping(&self) -> bool {
        let (Some(ignored), Some(_)) = (&self.not_stopping, self.kill_at) else {
            return false;
        };
        let members = self.group.process_group(self.child);
        members.iter().any(|pid| !ignored.contains(pid))
    }

    /// Reaps all exited children. Returns the wait status of the main process if it has exited.
    fn reap(&mut self) -> Option<i32> {
        let server = &mut self.server;
        let sidecars = &mut self.sidecars;
        sys::reap(self.child, |pid, status| {
            sidecars.on_child_exit(pid);
            server.on_child_exit(pid, status);
        })
    }

    /// Asks the sidecars to stop after the main process has exited. Those that remain are killed with the group.
    fn stop_sidecars(&mut self) {
        self.sidecars.signal(libc::SIGTERM);
        let deadline = Instant::now() + SIDECAR_GRACE;
        let deadline = self.kill_at.map_or(deadline, |at| at.min(deadline));
        while self.sidecars.any_running() && !self.lease_expired && Instant::now() < deadline {
            let mut set = sys::PollSet::new();
            set.add(Some(self.signals.fd()));
            self.output.register(&mut set);
            set.wait(Some(deadline.saturating_duration_since(Instant::now())));
            self.signals.clear();
            self.output.pump(&set);
            self.reap();
        }
        self.sidecars.close();
    }

    fn handle_request(&mut self, request: crate::Request) {
        use crate::Request::*;
        match request {
            Status | Exec | ExecSignal { .. } | Mask => {} // handled by the socket server
            Signal { signal } => {
                let recipients = shell::signal_recipients(self.child, signal);
                if recipients.is_empty() {
                    sys::kill(self.child as i32, signal);
                }
                for pid in recipients {
                    sys::kill(pid as i32, signal);
                }
            }
            Kill => self.group.kill_all(),
            Lease { until_ms } => {
                if let Some(lease) = &mut self.lease {
                    lease.set(until_ms);
                }
            }
            Stop { signal, grace_ms } => {
                self.not_stopping.get_or_insert_with(|| {
                    let mut members = self.group.process_group(self.child);
                    members.retain(|&pid| shell::ignores(pid, signal));
                    members
                });
                // Signal the process group, which includes children that did not detach.
                sys::kill(-(self.child as i32), signal);
                let at = Instant::now() + Duration::from_millis(grace_ms);
                self.kill_at = Some(self.kill_at.map_or(at, |before| before.min(at)));
            }
        }
    }

    /// Starts a program alongside the main process. The error is one human-readable line.
    fn exec(&self, files: Vec<OwnedFd>) -> Result<u32, String> {
        let [spec_fd, input, output, errors] = <[OwnedFd; 4]>::try_from(files)
            .map_err(|_| "an exec request needs exactly four file descriptors".to_owned())?;
        let mut bytes = Vec::new();
        let read = File::from(spec_fd)
            .take(EXEC_MAX)
            .read_to_end(&mut bytes)
            .and_then(|_| ExecSpec::decode(&bytes));
        let ExecSpec {
            argv,
            env,
            terminal,
        } = read.map_err(|e| e.to_string())?;
        let mut start = StartFile {
            argv,
            ..self.start.clone()
        };
        start
            .env
            .retain(|(key, _)| env.iter().all(|(other, _)| other != key));
        start.env.extend(env);
        let stdio = child::Stdio {
            input: Some(&input),
            output: &output,
            errors: &errors,
            terminal,
        };
        child::spawn_exec(&start, self.child, &stdio).map_err(|failure| {
            let child::StartError {
                step,
                errno,
                detail,
            } = failure;
            let cause = if errno == 0 {
                String::new()
            } else {
                format!(": {}", io::Error::from_raw_os_error(errno))
            };
            format!("{}: {detail}{cause}", step.name()).replace('\n', " ")
        })
    }

    /// Reads the remaining output, with a time limit: a process that escaped the group could hold the pipes open
    /// forever.
    fn drain(&mut self) {
        let deadline = Instant::now() + DRAIN_MAX;
        while self.output.is_open() && Instant::now() < deadline {
            let mut set = sys::PollSet::new();
            self.output.register(&mut set);
            set.wait(Some(deadline.saturating_duration_since(Instant::now())));
            self.output.pump(&set);
            sys::reap_others();
        }
        self.output.finish();
    }
}
