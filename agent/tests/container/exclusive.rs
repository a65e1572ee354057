//! Tests of exclusive containers whose agent is stopped or killed, so that only the lease watchdog can end them.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::Child;
use std::time::{Duration, Instant};

use optimus_common::protocol::{AllocStatus, DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_runner::start_time;
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::Engine;
use crate::support::until;
use crate::survival::{self, LEASE};
use crate::{contained, copy, groups, name, node};

/// Time between the lease expiry on a silent node and the start of a replacement elsewhere.
const SPARE: Duration = Duration::from_secs(7);

fn exclusive() -> DesiredAlloc {
    let mut spec = contained("exec sleep 1000");
    spec.placement.exclusive = true;
    copy(78, &spec, None)
}

/// Not a test: the agent process that the tests below spawn.
#[test]
fn agent_process() {
    survival::be_agent_of(exclusive());
}

/// An agent process that is killed on drop, even if stopped. A failing test prints its unread output.
struct Agent(Child);

impl Agent {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
    /// Shuts the agent down together with its allocation.
    fn leave(mut self) {
        drop(self.0.stdin.take());
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        if let Some(mut told) = self.0.stdout.take().filter(|_| std::thread::panicking()) {
            let mut text = String::new();
            let _ = told.read_to_string(&mut text);
            println!("what its agent told:\n{text}");
        }
    }
}

/// Waits until an attempt is running and returns its pid.
fn runs(engine: &Engine, attempt: u32) -> u32 {
    until("it runs", || {
        let found = engine.docker_try(&["inspect", "--format", "{{.State.Pid}}", &name(exclusive().id, attempt)]);
        String::from_utf8(found.stdout).unwrap().trim().parse::<u32>().ok().filter(|&pid| pid != 0)
    })
}

fn lives(pid: u32) -> bool {
    start_time(pid).is_some_and(|(_, state)| state != 'Z')
}

/// Asserts that the container ends before a replacement could start, and that it cannot be restarted.
fn ends_with_its_lease(engine: &Engine, attempt: u32, pid: u32) {
    let begun = Instant::now();
    until("it is ended without its agent", || (!lives(pid)).then_some(()));
    assert!(begun.elapsed() < LEASE + SPARE, "{:?}", begun.elapsed());
    let container = name(exclusive().id, attempt);
    let runs = || engine.docker(&["inspect", "--format", "{{.State.Running}}", &container]) == "true";
    until("its engine has noticed", || (!runs()).then_some(()));
    let again = engine.docker_try(&["start", &container]);
    assert!(!again.status.success(), "{again:?}");
}

#[test]
fn an_exclusive_container_ends_with_its_lease_whether_its_agent_is_stopped_or_killed() {
    let engine = Engine::new();
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-lease", std::process::id());
    let start = || Agent(survival::agent("exclusive::agent_process", &engine, dir.path(), &owner));
    let first = start();
    let pid = runs(&engine, 1);
    drop(first);
    let (killed, mut second) = (Instant::now(), start());
    until("the lease of the first is over", || (killed.elapsed() > LEASE + Duration::from_secs(1)).then_some(()));
    assert!(lives(pid), "the next agent has found who keeps the lease, and renews it");

    // Pause the agent. When it resumes, it learns why the container ended.
    let mut statuses = BufReader::new(second.0.stdout.take().unwrap()).lines();
    second.signal(Signal::STOP);
    until("it is ended without its agent", || (!lives(pid)).then_some(()));
    second.signal(Signal::CONT);
    let exit = statuses.find_map(|line| {
        let status: AllocStatus = serde_json::from_str(line.unwrap().strip_prefix("status ")?).unwrap();
        status.last_exit
    });
    assert_eq!(exit.expect("the agent has ended").code, Some(128 + libc::SIGKILL));
    // The container restarts immediately, so the reason is only in its exit record.
    let record = fs::read_to_string(dir.path().join("agent/allocs").join(exclusive().id.to_string()).join("1/container-end")).unwrap();
    assert!(record.contains("lease_ended"), "{record}");
    let pid = runs(&engine, 2);
    drop(second);
    ends_with_its_lease(&engine, 2, pid);

    // A new agent has a new lease, so the next attempt may run.
    let third = start();
    runs(&engine, 3);
    third.leave();
    assert!(engine.containers().is_empty() && groups(&owner).is_empty(), "{:?}", groups(&owner));
}

#[test]
fn so_does_one_of_podman() {
    let engine = Engine::podman();
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-podlease", std::process::id());
    let agent = Agent(survival::agent("exclusive::agent_process", &engine, dir.path(), &owner));
    let pid = runs(&engine, 1);
    agent.signal(Signal::STOP);
    ends_with_its_lease(&engine, 1, pid);
    agent.signal(Signal::CONT);
    runs(&engine, 2);
    agent.leave();
    assert!(engine.containers().is_empty() && groups(&owner).is_empty(), "{:?}", groups(&owner));
}

/// The process is gone before it can be looked up, and the engine notices a moment later.
#[test]
fn one_that_ends_at_once_is_told_as_it_ended() {
    let engine = Engine::new();
    let mut node = node(&engine);
    until("the engine is there", || node.workloads().facts().drivers.contains(&"container".to_owned()).then_some(()));
    node.workloads().leased(Duration::from_secs(600)); // the monotonic clock started with this agent
    let mut spec = contained("exit 3");
    spec.placement.exclusive = true;
    let copy = copy(79, &spec, None);
    node.want([copy.clone()]);
    let ended = node.until(copy.id, "waiting for its next start", |s| s.phase == Phase::Backoff);
    assert!(matches!(ended.reason.as_ref().map(Reason::root), Some(Reason::Exited { exit }) if exit.code == Some(3)), "{ended:?}");
}
