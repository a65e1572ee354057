//! Enforces a container's lease. Container engines have no leases, and the agent may be stopped or dead when one
//! expires.
//!
//! Nothing is started here. The whole container is killed when its lease expires or the agent requests it.
//! [`GATE_FILE`] is deleted first: the container mounts that file, so a late start by the engine fails. A runtime puts
//! a container into its cgroup before it mounts anything, so a container that mounted the file in time is found and
//! killed.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Instant;

use crate::group::RunGroup;
use crate::report::{ExitFile, notify_starter, write_run};
use crate::serve::{Action, Server};
use crate::sys;
use crate::{GATE_FILE, Request, RunOutcome, StartFile, Status};

pub fn run(
    start: &StartFile,
    group: &RunGroup,
    mut server: Server,
    exit: ExitFile,
    starter: OwnedFd,
) -> io::Result<()> {
    let started_at = Instant::now();
    let mut lease = sys::BootTimer::at(start.lease_until_ms.unwrap_or(0))?;
    let pid = std::process::id();
    write_run(start.attempt, pid)?;
    notify_starter(starter, "started\n");

    let status = Status {
        pid,
        attempt: start.attempt,
        dropped_lines: 0,
    };
    let lease_over = loop {
        let mut set = sys::PollSet::new();
        server.register(&mut set);
        set.add(Some(lease.fd()));
        set.wait(None);
        if lease.is_expired() {
            break true; // too late for a renewal
        }
        let mut kill_requested = false;
        for action in server.poll_actions(&set, &status) {
            match action {
                Action::Handle(Request::Lease { until_ms }) => lease.set(until_ms),
                Action::Handle(Request::Kill) => kill_requested = true,
                Action::Exec { .. } => server.reply_exec(Err(
                    "commands in a container must be started through the container engine"
                        .to_owned(),
                )),
                Action::Handle(_) | Action::Mask(_) | Action::KillExec { .. } => {} // the engine handles everything else
            }
        }
        if kill_requested {
            break false;
        }
    };
    let _ = fs::remove_file(GATE_FILE); // it may already be gone
    group.kill_all();
    let ran_for_ms = started_at.elapsed().as_millis() as u64;
    let outcome = RunOutcome::Exited {
        code: None,
        signal: None,
        oom_kills: 0,
        peak: None,
        limit: None,
        ran_for_ms,
    };
    exit.write(outcome, 0, lease_over)?;
    server.notify_exit();
    Ok(())
}
