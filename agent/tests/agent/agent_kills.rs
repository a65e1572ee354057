//! Stress tests: repeated agent kills under many workloads, and misbehaving workloads. Needs root and cgroups.
//!
//! Set `OPTIMUS_AGENT_KILLS=1000` for the long run.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use optimus_agent::agent::AgentConfig;
use optimus_agent::alloc::backoff::LOOP_DELAY_MIN;
use optimus_common::attach::AttachRequest;
use optimus_common::model::checks::CheckResults;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, DesiredSetFrame, Phase};
use optimus_common::reason::Reason;
use optimus_common::spec::{Check, CommandLine, Kind, Probe, Sidecar, WorkloadSpec};
use optimus_common::time::Span;
use optimus_common::units::Bytes;
use optimus_test_support::wait_for;
use optimus_test_support::{desired, probe};

use crate::subprocess::AGENT_ENV;
use crate::support::{CleanUp, Node, count_cgroups, runner, shell};

const WORKLOADS: u128 = 50;
/// Initial open file limit of the agent and its workloads.
const OPEN_FILES_LIMIT: u32 = 256;
/// Default number of kills.
const KILLS: u32 = 25;

fn replica(n: u128, spec: &WorkloadSpec) -> DesiredAlloc {
    DesiredAlloc {
        index: n as u32,
        ..desired(n, spec)
    }
}

/// Returns a workload that prints numbered lines, and exits with status 7 once a file exists.
fn counter(dir: &Path) -> WorkloadSpec {
    let end = dir.join("end");
    shell(&format!(
        "n=0; while [ ! -e {} ]; do n=$((n+1)); echo $n; sleep 0.1; done; exit 7",
        end.display()
    ))
}

/// Returns a workload that exits immediately, with the shortest restart delay that a spec allows.
fn looping() -> WorkloadSpec {
    let mut spec = shell("exit 1");
    spec.restart.delay = Span(0);
    spec.restart.delay_max = Span(0);
    spec
}

/// The agent process that other tests spawn. It runs all counters, or one crash-looping workload, and
/// prints each status until it is killed.
pub fn agent_process() {
    let dir = env::var("OPTIMUS_TEST_DIR").unwrap();
    let dir = Path::new(&dir);
    let config = config(dir, &env::var("OPTIMUS_TEST_OWNER").unwrap());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let agent = crate::support::agent(config).await;
        let handlers = agent.handlers();
        let allocs = match env::var_os("OPTIMUS_TEST_LOOP") {
            Some(_) => vec![replica(1, &looping())],
            None => (1..=WORKLOADS).map(|n| replica(n, &counter(dir))).collect(),
        };
        handlers
            .allocs
            .accept(DesiredSetFrame {
                generation: 1,
                allocs,
            })
            .await
            .unwrap();
        let mut report = handlers.allocs.full_report();
        loop {
            for status in &report.statuses {
                println!(
                    "status {}",
                    serde_json::to_string(&status.decode::<AllocStatus>().unwrap()).unwrap()
                );
            }
            report = handlers.allocs.next_report().await;
        }
    });
}

fn config(dir: &Path, owner: &str) -> AgentConfig {
    AgentConfig {
        data_dir: dir.join("agent"),
        runner: runner(),
        ports: (9_000, 9_001),
        allow_unenforced: false,
        workload_user: None,
        address: "127.0.0.1".into(),
        name: None,
        cgroup_owner: owner.to_owned(),
        labels: Default::default(),
        mock: false,
        container_engine: Some("/nonexistent/docker.sock".into()),
        proxy: None,
    }
}

/// An agent process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it may be dead
        let _ = self.0.wait();
    }
}

fn start_agent(dir: &Path, owner: &str) -> Process {
    start_agent_with(dir, owner, &[])
}

fn start_agent_with(dir: &Path, owner: &str, env: &[(&str, &str)]) -> Process {
    // Start with too few open files for this many workloads, so that the agent must raise its limit.
    let mut command = Command::new("prlimit");
    command
        .arg(format!("--nofile={OPEN_FILES_LIMIT}:4096"))
        .arg(env::current_exe().unwrap());
    command
        .env(AGENT_ENV, "agent_kills")
        .env("OPTIMUS_TEST_DIR", dir)
        .env("OPTIMUS_TEST_OWNER", owner);
    command.envs(env.iter().copied());
    Process(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    )
}

impl Process {
    /// Returns the allocation statuses that the agent prints, as they arrive.
    fn statuses(&mut self) -> impl Iterator<Item = AllocStatus> + use<> {
        let lines = BufReader::new(self.0.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        lines.filter_map(|line| Some(serde_json::from_str(line.strip_prefix("status ")?).unwrap()))
    }
}

/// Reads statuses until all counters satisfy `good`, and returns them.
fn wait_for_all(
    process: &mut Process,
    good: impl Fn(&AllocStatus) -> bool,
) -> BTreeMap<String, AllocStatus> {
    let mut latest = BTreeMap::new();
    for status in process.statuses() {
        latest.insert(status.id.to_string(), status);
        if latest.len() == WORKLOADS as usize && latest.values().all(&good) {
            return latest;
        }
    }
    panic!("the agent ended: {:?}", process.0.wait());
}

#[test]
fn many_kills_of_the_agent_restart_nothing_and_lose_no_line() {
    let kills = env::var("OPTIMUS_AGENT_KILLS").map_or(KILLS, |n| n.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-fire", std::process::id());
    let _clean_up = CleanUp(owner.clone());
    let mut agent = start_agent(dir.path(), &owner);
    let before = wait_for_all(&mut agent, |s| s.phase == Phase::Running);
    let limits = fs::read_to_string(format!(
        "/proc/{}/limits",
        before.values().next().unwrap().pid.unwrap()
    ))
    .unwrap();
    let open_files_limit = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))
        .unwrap();
    assert_eq!(
        open_files_limit.split_whitespace().next(),
        Some(&*OPEN_FILES_LIMIT.to_string()),
        "workloads must not inherit the agent's raised limit"
    );
    let descriptors = |agent: &Process| {
        fs::read_dir(format!("/proc/{}/fd", agent.0.id()))
            .unwrap()
            .count()
    };
    // The metrics collector opens its files shortly after the runs start.
    let open = wait_for("the agent's descriptor count is stable", || {
        let open = descriptors(&agent);
        std::thread::sleep(Duration::from_millis(500));
        (descriptors(&agent) == open).then_some(open)
    });
    let is_runner = |process: &procfs::process::Process| {
        let argv = process.cmdline().unwrap_or_default();
        argv.len() == 2
            && argv[0].ends_with("optimus-runner")
            && Path::new(&argv[1]).starts_with(dir.path())
    };
    let count_resources = || {
        (
            procfs::process::all_processes()
                .unwrap()
                .filter_map(Result::ok)
                .filter(is_runner)
                .count(),
            count_cgroups(&owner),
        )
    };
    let initial_resources = count_resources();
    assert_eq!(initial_resources.0, WORKLOADS as usize);
    let mut rng_state = 1u64;
    let started = Instant::now();
    for _ in 0..kills {
        drop(agent);
        agent = start_agent(dir.path(), &owner);
        // Kill at any moment: while the agent opens its ledger, recovers runs, reads their logs, or is idle.
        rng_state = rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        std::thread::sleep(Duration::from_millis((rng_state >> 33) % 300));
    }
    println!("{kills} kills in {:?}", started.elapsed());
    drop(agent);
    let mut agent = start_agent(dir.path(), &owner);
    let after = wait_for_all(&mut agent, |s| s.phase == Phase::Running);
    for (id, status) in &after {
        assert_eq!((status.pid, status.restarts), (before[id].pid, 0), "{id}");
    }
    // Some descriptors are only open briefly.
    wait_for("the descriptor count is back to its initial level", || {
        (descriptors(&agent) <= open + 10).then_some(())
    });
    wait_for(
        "the runner and cgroup counts are back to their initial values",
        || (count_resources() == initial_resources).then_some(()),
    );

    let logged_numbers = |id: &String| -> Vec<u64> {
        let segments =
            optimus_agent::logs::segments::list(&dir.path().join("agent/allocs").join(id)).unwrap();
        let text: String = segments
            .iter()
            .map(|s| fs::read_to_string(&s.path).unwrap())
            .collect();
        text.lines()
            .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
            .collect()
    };
    // On a busy host the kills can be over before a counter has printed enough lines to check their order.
    wait_for("each counter has logged six lines", || {
        after
            .keys()
            .all(|id| logged_numbers(id).len() > 5)
            .then_some(())
    });

    // The workloads exit while no agent is running, and their exit status is still reported.
    drop(agent);
    fs::write(dir.path().join("end"), "").unwrap();
    let pids: Vec<u32> = after.values().filter_map(|s| s.pid).collect();
    let gone = |pid: &u32| optimus_runner::start_time(*pid).is_none_or(|(_, state)| state == 'Z');
    wait_for("all workloads have exited", || {
        pids.iter().all(gone).then_some(())
    });
    let mut agent = start_agent(dir.path(), &owner);
    let ended = wait_for_all(&mut agent, |s| s.last_exit.is_some());
    assert!(
        ended
            .values()
            .all(|s| s.last_exit.as_ref().unwrap().code == Some(7))
    );
    drop(agent);

    for id in ended.keys() {
        let numbers = logged_numbers(id);
        // Restarted workloads count from 1 again. Up to that point the numbers are consecutive.
        let consecutive = numbers
            .iter()
            .zip(1..)
            .take_while(|(found, expected)| *found == expected)
            .count();
        assert!(
            consecutive > 5 && numbers[consecutive..].iter().all(|n| *n <= 2),
            "{id}: {consecutive} of {} lines in order: {:?}",
            numbers.len(),
            &numbers[consecutive..]
        );
    }
}

#[test]
fn crash_loop_costs_agent_under_one_percent_of_a_core() {
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-loop", std::process::id());
    let _clean_up = CleanUp(owner.clone());
    let mut agent = start_agent_with(dir.path(), &owner, &[("OPTIMUS_TEST_LOOP", "1")]);
    let process = procfs::process::Process::new(agent.0.id() as i32).unwrap();
    // The restart count, and the agent's CPU time so far.
    let mut reported = agent.statuses().map(|status| {
        let stat = process.stat().unwrap();
        (
            status.restarts,
            Duration::from_secs_f64(
                (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64,
            ),
        )
    });
    let first = reported.find(|(restarts, _)| *restarts >= 5).unwrap();
    let last = reported.find(|(restarts, _)| *restarts >= 19).unwrap();
    let cpu_per_restart = (last.1 - first.1) / (last.0 - first.0);
    println!("a restart costs the agent {cpu_per_restart:?}");
    assert!(
        cpu_per_restart < LOOP_DELAY_MIN / 100,
        "a restart costs {cpu_per_restart:?}, which is over 1% of the minimum restart delay of {LOOP_DELAY_MIN:?}"
    );
}

#[test]
fn misbehaving_workloads_are_contained_and_neighbour_is_unaffected() {
    let mut node = Node::new();
    let mut neighbour = shell("n=0; while :; do n=$((n+1)); echo $n; sleep 0.05; done");
    neighbour.health.readiness = Some(Probe {
        timeout: Span::secs(10),
        ..probe(Check::Command {
            argv: vec!["true".into()],
        })
    });
    node.add_desired([replica(1, &neighbour)]);
    let baseline = node.ready(replica(1, &neighbour).id);

    let bomb = shell("bomb() { bomb | bomb & }; bomb; sleep 1000");
    let mut ignores_signals = shell("trap '' TERM INT HUP; echo deaf; while :; do sleep 1; done");
    ignores_signals.stop.grace = Span(300);
    let detached = shell(
        "setsid sh -c 'setsid sleep 1000 & sleep 1000' >/dev/null 2>&1 & echo gone; exec sleep 1000",
    );
    let silent = shell("exec >&- 2>&-; sleep 1000");
    // Use long lines, so that the shell's speed is not what is measured.
    let mut log_flood =
        shell("yes $(printf %01000d 0) | head -c 1000000000; echo; echo done; exec sleep 1000");
    log_flood.resources.cpu = optimus_common::Millicores(2000);
    log_flood.logs.size = Bytes::mib(4);
    let exits_137 = shell("exit 137");
    let mut leaky =
        shell("leak=$(printf %0500000d 0); while :; do all=$all$leak; sleep 0.02; done");
    leaky.resources.memory_limit = Bytes::mib(32);
    let misbehaving = [
        &bomb,
        &ignores_signals,
        &detached,
        &silent,
        &log_flood,
        &exits_137,
        &leaky,
    ];
    let allocs: Vec<_> = misbehaving
        .into_iter()
        .zip(2..)
        .map(|(spec, n)| replica(n, spec))
        .collect();
    node.add_desired(allocs.clone());
    for alloc in &allocs[..5] {
        node.until(alloc.id, "running", |s| s.phase == Phase::Running);
    }
    let ended = node.until(allocs[5].id, "ended", |s| s.last_exit.is_some());
    let exit = ended.last_exit.unwrap();
    assert_eq!(
        (exit.code, exit.signal, exit.oom),
        (Some(137), None, None),
        "exit code 137 must not be reported as an OOM kill"
    );
    assert!(!matches!(
        ended.reason.as_ref().map(Reason::root_cause),
        Some(Reason::OutOfMemory { .. })
    ));
    node.until(allocs[6].id, "out of memory", |s| {
        s.last_exit.as_ref().is_some_and(|exit| exit.oom.is_some())
    });
    wait_for("a gigabyte of output has been logged", || {
        node.logs(allocs[4].id, Some(1))
            .last()
            .is_some_and(|line| line == "done")
            .then_some(())
    });
    let (_, checks) = node.attach(baseline.id, AttachRequest::Checks, &[]);
    let checks: CheckResults = serde_json::from_slice(&checks).unwrap();
    assert!(
        !checks.items.is_empty() && checks.items.iter().all(|check| check.good),
        "the neighbour's health checks must all pass: {checks:?}"
    );
    let dir = node
        .config
        .data_dir
        .join("allocs")
        .join(allocs[4].id.to_string());
    let log_bytes: u64 = optimus_agent::logs::segments::list(&dir)
        .unwrap()
        .iter()
        .map(|s| fs::metadata(&s.path).unwrap().len())
        .sum();
    assert!(
        log_bytes <= Bytes::mib(5).0,
        "the logs take {log_bytes} bytes, which exceeds the limit"
    );

    for alloc in &allocs {
        node.stop(alloc.id);
    }
    for alloc in &allocs {
        node.until(alloc.id, "stopped", |s| s.phase == Phase::Stopped);
        wait_for("all processes of the replica have exited", || {
            node.processes(alloc.id).is_empty().then_some(())
        });
    }
    let now = node.ready(replica(1, &neighbour).id);
    assert_eq!((now.pid, now.restarts), (baseline.pid, 0));
    let numbers: Vec<u64> = node
        .logs(now.id, None)
        .iter()
        .filter_map(|line| line.parse().ok())
        .collect();
    assert!(
        numbers
            .iter()
            .zip(1..)
            .all(|(found, expected)| *found == expected),
        "the neighbour lost lines"
    );
}

#[test]
fn disk_usage_near_limit_is_reported_and_above_limit_restarts() {
    let mut node = Node::new();
    let writes = |n, bytes: u64| {
        let mut spec = shell(&format!(
            "echo found $(ls $TMPDIR | wc -l); head -c {bytes} /dev/zero > $TMPDIR/big; exec sleep 1000"
        ));
        spec.placement.disk = Bytes::mib(2);
        replica(n, &spec)
    };
    let near = writes(1, 1_990_000);
    let beyond = writes(2, 3_000_000);
    node.add_desired([near.clone(), beyond.clone()]);
    let reported = node.until(near.id, "told", |s| {
        matches!(
            s.reason.as_ref().map(Reason::root_cause),
            Some(Reason::DiskNearlyFull { .. })
        )
    });
    assert_eq!((reported.phase, reported.restarts), (Phase::Running, 0));
    node.until(beyond.id, "restarted", |s| s.restarts > 0);
    let looked = wait_for("the restarted replica has logged again", || {
        Some(node.logs(beyond.id, None)).filter(|lines| lines.len() > 1)
    });
    assert!(looked.iter().all(|line| line == "found 0"), "{looked:?}");
    assert_eq!(
        node.logs(near.id, None),
        ["found 0"],
        "the replica below its limit must not be restarted"
    );
}

#[test]
fn sidecars_start_before_and_stop_after_workload_then_after_stop_runs() {
    let mut node = Node::new();
    let flag = node.dir.path().join("up");
    let up = flag.display();
    let command = |text: &str| Some(shell(text).run);
    let mut spec =
        shell("trap 'echo main ends; exit 0' TERM; echo main; while :; do sleep 0.05; done");
    spec.health.readiness = Some(probe(Check::Command {
        argv: vec!["true".into()],
    }));
    let proxy = format!(
        "trap 'echo proxy ends; exit 0' TERM; echo proxy; sleep 0.3; touch {up}; while :; do sleep 0.05; done"
    );
    let crashes_once =
        format!("echo again; [ -e {up}2 ] || {{ touch {up}2; exit 1; }}; exec sleep 1000");
    let sidecar = |name: &str, run: &str, ready: Option<CommandLine>| Sidecar {
        name: name.parse().unwrap(),
        run: shell(run).run,
        ready,
    };
    spec.runtime.sidecars = vec![
        sidecar("proxy", &proxy, command(&format!("[ -e {up} ]"))),
        sidecar("restless", &crashes_once, None),
    ];
    spec.runtime.after_stop = Some(shell(&format!("echo cleans up; rm {up} {up}2; exit 5")).run);
    let alloc = replica(1, &spec);
    node.add_desired([alloc.clone()]);
    let read_logs = |node: &Node| node.logs(alloc.id, None);
    wait_for("the exited sidecar is restarted", || {
        (read_logs(&node)
            .iter()
            .filter(|line| *line == "again")
            .count()
            == 2)
            .then_some(())
    });
    let index_of = |lines: &[String], text: &str| lines.iter().position(|line| line == text);
    let lines = wait_for("the main program has started", || {
        Some(read_logs(&node)).filter(|lines| index_of(lines, "main").is_some())
    });
    assert!(
        flag.exists() && index_of(&lines, "proxy") < index_of(&lines, "main"),
        "{lines:?}"
    );
    node.stop(alloc.id);
    let status = node.until(alloc.id, "stopped", |s| s.phase == Phase::Stopped);
    assert_eq!(
        (status.last_exit.unwrap().code, status.restarts),
        (Some(0), 0),
        "the exit status must be that of the replica, not the hook"
    );
    let lines = read_logs(&node);
    let order =
        ["main ends", "proxy ends", "cleans up"].map(|text| index_of(&lines, text).unwrap());
    assert!(
        order.is_sorted() && order[2] == lines.len() - 1 && !flag.exists(),
        "{lines:?}"
    );
    wait_for("all processes of the replica have exited", || {
        node.processes(alloc.id).is_empty().then_some(())
    });
}

#[test]
fn sidecars_end_when_the_main_program_exits() {
    let mut node = Node::new();
    let up = node.dir.path().join("up");
    let mut spec = WorkloadSpec {
        kind: Kind::Job,
        ..shell("echo main")
    };
    let run =
        shell(&format!("exec 2>/dev/null; trap 'echo beside ends; exit 0' TERM; touch {}; while :; do sleep 0.05; done", up.display())).run;
    let ready = Some(shell(&format!("[ -e {} ]", up.display())).run);
    spec.runtime.sidecars = vec![Sidecar {
        name: "beside".parse().unwrap(),
        run,
        ready,
    }];
    let alloc = replica(1, &spec);
    node.add_desired([alloc.clone()]);
    let ended = node.until(alloc.id, "done", |s| s.phase == Phase::Stopped);
    assert_eq!(
        (ended.last_exit.unwrap().code, node.logs(alloc.id, None)),
        (Some(0), vec!["main".to_owned(), "beside ends".into()])
    );
    wait_for("all processes of the replica have exited", || {
        node.processes(alloc.id).is_empty().then_some(())
    });
}

#[test]
fn after_stop_runs_for_failed_and_lost_jobs() {
    let mut node = Node::new();
    let job = |n, line: &str| {
        let mut spec = WorkloadSpec {
            kind: Kind::Job,
            ..shell(line)
        };
        spec.runtime.after_stop = Some(shell("echo cleans up").run);
        replica(n, &spec)
    };
    let fails = job(1, "exit 3");
    let lost = job(2, "exec sleep 1000");
    node.add_desired([fails.clone(), lost.clone()]);
    let failed = node.until(fails.id, "failed", |s| s.phase == Phase::Failed);
    assert_eq!(
        (failed.last_exit.unwrap().code, node.logs(fails.id, None)),
        (Some(3), vec!["cleans up".to_owned()])
    );
    let pid = node
        .until(lost.id, "running", |s| s.phase == Phase::Running)
        .pid
        .unwrap();
    let runner = procfs::process::Process::new(pid as i32)
        .unwrap()
        .stat()
        .unwrap()
        .ppid;
    // The agent and the runner are both gone, so the exit status is unknown.
    node.crash();
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(runner).unwrap(),
        rustix::process::Signal::KILL,
    )
    .unwrap();
    wait_for("the process has exited", || {
        optimus_runner::start_time(pid)
            .is_none_or(|(_, state)| state == 'Z')
            .then_some(())
    });
    node.start();
    let told = node.until(lost.id, "failed", |s| s.phase == Phase::Failed);
    assert!(
        matches!(told.reason, Some(Reason::ExitUnknown { .. })),
        "{told:?}"
    );
    assert_eq!(node.logs(lost.id, None), ["cleans up"]);
}

#[test]
fn before_and_before_stop_hooks_run_and_strict_sandbox_limits_writes() {
    let mut node = Node::new();
    let hook_output = node.dir.path().join("said");
    let mut spec = shell("echo main; exec sleep 1000");
    spec.runtime.before = vec![
        shell("echo first").run,
        shell("echo second; [ $(id -u) = 0 ]").run,
    ];
    spec.runtime.before_stop =
        Some(shell(&format!("echo goodbye > {}", hook_output.display())).run);
    spec.health.readiness = Some(probe(Check::Command {
        argv: vec!["true".into()],
    }));
    let with_hooks = replica(1, &spec);
    let mut strict = shell(
        "touch $TMPDIR/mine && echo wrote its own; touch /var/tmp/optimus-test 2>&1; unshare -U true 2>&1; exec sleep 1000",
    );
    strict.runtime.sandbox = Some(optimus_common::spec::SandboxProfile::Strict);
    let strict = replica(2, &strict);
    let mut failing = shell("echo never");
    failing.runtime.before = vec![shell("echo no luck; exit 9").run];
    let failing = replica(3, &failing);
    node.add_desired([with_hooks.clone(), strict.clone(), failing.clone()]);
    node.ready(with_hooks.id);
    wait_for("all three have run, in order", || {
        (node.logs(with_hooks.id, None) == ["first", "second", "main"]).then_some(())
    });
    let lines = wait_for("the sandboxed workload has logged its attempts", || {
        Some(node.logs(strict.id, None)).filter(|lines| lines.len() >= 3)
    });
    assert!(
        lines[0] == "wrote its own" && lines[1].contains("denied") && lines[2].contains("unshare"),
        "{lines:?}"
    );
    assert!(!Path::new("/var/tmp/optimus-test").exists());
    let failed = node.until(failing.id, "ended", |s| s.last_exit.is_some());
    assert_eq!(failed.last_exit.unwrap().code, Some(9));
    let lines = node.logs(failing.id, None);
    assert!(
        lines[0] == "no luck"
            && lines[1].contains("`before` command `")
            && lines[1].ends_with("` failed"),
        "{lines:?}"
    );
    node.stop(with_hooks.id);
    node.until(with_hooks.id, "stopped", |s| s.phase == Phase::Stopped);
    assert_eq!(fs::read_to_string(hook_output).unwrap(), "goodbye\n");
}
