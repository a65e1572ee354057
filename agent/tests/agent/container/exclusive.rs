//! Tests of exclusive containers whose agent is stopped or killed, so that only the lease watchdog can end them.

use std::io::{BufRead, BufReader, Read};
use std::process::Child;
use std::time::{Duration, Instant};

use optimus_common::protocol::{AllocStatus, DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_runner::start_time;
use optimus_test_support::wait_for;
use rustix::process::{Pid, Signal, kill_process};

use super::engine::Engine;
use super::survival::{self, LEASE};
use super::{container_name, container_spec, leftover_cgroups, node, replica};

/// Time between the lease expiry on a silent node and the start of a replacement elsewhere.
const REPLACEMENT_MARGIN: Duration = Duration::from_secs(7);

fn exclusive() -> DesiredAlloc {
    let mut spec = container_spec("exec sleep 1000");
    spec.placement.exclusive = true;
    replica(78, &spec, None)
}

/// The agent process that the tests below spawn.
pub fn agent_process() {
    survival::run_agent_process(exclusive());
}

/// An agent process that is killed on drop, even if stopped. A failing test prints its unread output.
struct Agent(Child);

impl Agent {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
    /// Shuts the agent down together with its allocation.
    fn shut_down(mut self) {
        drop(self.0.stdin.take());
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        if let Some(mut output) = self.0.stdout.take().filter(|_| std::thread::panicking()) {
            let mut text = String::new();
            let _ = output.read_to_string(&mut text);
            println!("what its agent told:\n{text}");
        }
    }
}

/// Waits until an attempt is running and returns its pid.
fn wait_for_pid(engine: &Engine, attempt: u32) -> u32 {
    wait_for("the container is running", || {
        let found = engine.docker_try(&[
            "inspect",
            "--format",
            "{{.State.Pid}}",
            &container_name(exclusive().id, attempt),
        ]);
        String::from_utf8(found.stdout)
            .unwrap()
            .trim()
            .parse::<u32>()
            .ok()
            .filter(|&pid| pid != 0)
    })
}

fn is_alive(pid: u32) -> bool {
    start_time(pid).is_some_and(|(_, state)| state != 'Z')
}

/// Asserts that the container ends before a replacement could start, and that it cannot be restarted.
fn assert_ends_with_lease(engine: &Engine, attempt: u32, pid: u32) {
    let started = Instant::now();
    wait_for("the watchdog has killed the container", || {
        (!is_alive(pid)).then_some(())
    });
    assert!(
        started.elapsed() < LEASE + REPLACEMENT_MARGIN,
        "{:?}",
        started.elapsed()
    );
    let container = container_name(exclusive().id, attempt);
    let is_running =
        || engine.docker(&["inspect", "--format", "{{.State.Running}}", &container]) == "true";
    wait_for("the engine reports the container as stopped", || {
        (!is_running()).then_some(())
    });
    let restart = engine.docker_try(&["start", &container]);
    assert!(!restart.status.success(), "{restart:?}");
}

#[test]
fn an_exclusive_container_ends_with_its_lease_whether_its_agent_is_stopped_or_killed() {
    let engine = Engine::new();
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-lease", std::process::id());
    let start = || {
        Agent(survival::spawn_agent(
            "container::exclusive",
            &engine,
            dir.path(),
            &owner,
        ))
    };
    let first = start();
    let pid = wait_for_pid(&engine, 1);
    drop(first);
    let killed = Instant::now();
    let mut second = start();
    wait_for("the first agent's lease has expired", || {
        (killed.elapsed() > LEASE + Duration::from_secs(1)).then_some(())
    });
    assert!(
        is_alive(pid),
        "the next agent must find the watchdog and renew the lease"
    );

    // Pause the agent. When it resumes, it learns why the container ended.
    let mut statuses = BufReader::new(second.0.stdout.take().unwrap()).lines();
    second.signal(Signal::STOP);
    wait_for("the watchdog has killed the container", || {
        (!is_alive(pid)).then_some(())
    });
    second.signal(Signal::CONT);
    let exit = statuses.find_map(|line| {
        let status: AllocStatus =
            serde_json::from_str(line.unwrap().strip_prefix("status ")?).unwrap();
        match status.reason? {
            optimus_common::Reason::LeaseEnded { exit } => Some(exit),
            _ => None,
        }
    });
    assert_eq!(
        exit.expect("the agent exited before it reported the exit")
            .code,
        Some(128 + libc::SIGKILL)
    );
    let pid = wait_for_pid(&engine, 2);
    drop(second);
    assert_ends_with_lease(&engine, 2, pid);

    // A new agent has a new lease, so the next attempt may run.
    let third = start();
    wait_for_pid(&engine, 3);
    third.shut_down();
    assert!(
        engine.containers().is_empty() && leftover_cgroups(&owner).is_empty(),
        "{:?}",
        leftover_cgroups(&owner)
    );
}

#[test]
fn exclusive_podman_container_ends_with_its_lease() {
    let engine = Engine::podman();
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-podlease", std::process::id());
    let agent = Agent(survival::spawn_agent(
        "container::exclusive",
        &engine,
        dir.path(),
        &owner,
    ));
    let pid = wait_for_pid(&engine, 1);
    agent.signal(Signal::STOP);
    assert_ends_with_lease(&engine, 1, pid);
    agent.signal(Signal::CONT);
    wait_for_pid(&engine, 2);
    agent.shut_down();
    assert!(
        engine.containers().is_empty() && leftover_cgroups(&owner).is_empty(),
        "{:?}",
        leftover_cgroups(&owner)
    );
}

/// The process is gone before it can be looked up, and the engine notices a moment later.
#[test]
fn exclusive_container_that_exits_immediately_reports_its_exit_code() {
    let engine = Engine::new();
    let mut node = node(&engine);
    wait_for("the container driver is available", || {
        node.handlers()
            .facts
            .facts()
            .drivers
            .contains(&"container".to_owned())
            .then_some(())
    });
    node.handlers()
        .lease
        .on_lease_granted(Duration::from_secs(600)); // the monotonic clock started with this agent
    let mut spec = container_spec("exit 3");
    spec.placement.exclusive = true;
    let alloc = replica(79, &spec, None);
    node.add_desired([alloc.clone()]);
    let ended = node.until(alloc.id, "waiting for its next start", |s| {
        s.phase == Phase::Backoff
    });
    assert!(
        matches!(ended.reason.as_ref().map(Reason::root_cause), Some(Reason::Exited { exit }) if exit.code == Some(3)),
        "{ended:?}"
    );
}
