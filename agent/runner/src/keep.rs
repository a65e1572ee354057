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

use optimus_runner::{End, GATE, Request, StartFile, Status};

use crate::group::Group;
use crate::serve::{Order, Server};
use crate::{ExitFile, sys};

pub fn keep(start: &StartFile, group: &Group, mut server: Server, exit: ExitFile, starter: OwnedFd) -> io::Result<()> {
    let begun = Instant::now();
    let mut lease = sys::BootTimer::at(start.lease_until_ms.unwrap_or(0))?;
    let pid = std::process::id();
    crate::write_run(start.attempt, pid)?;
    crate::tell(starter, "started\n");

    let status = Status { pid, attempt: start.attempt, dropped_lines: 0 };
    let lease_over = loop {
        let mut set = sys::PollSet::new();
        server.register(&mut set);
        set.add(Some(lease.fd()));
        set.wait(None);
        if lease.is_over() {
            break true; // too late for a renewal
        }
        let mut told = false;
        for order in server.orders(&set, &status) {
            match order {
                Order::Obey(Request::Lease { until_ms }) => lease.set(until_ms),
                Order::Obey(Request::Kill) => told = true,
                Order::Exec { .. } => server.started(Err("its engine starts programs in a container".to_owned())),
                Order::Obey(_) | Order::EndExec { .. } => {} // the engine handles everything else
            }
        }
        if told {
            break false;
        }
    };
    let _ = fs::remove_file(GATE); // it may already be gone
    group.kill_all();
    let ran_for_ms = begun.elapsed().as_millis() as u64;
    let end = End::Exited { code: None, signal: None, oom_kills: 0, peak: None, limit: None, ran_for_ms };
    exit.write(end, 0, lease_over)?;
    server.say_exit();
    Ok(())
}
