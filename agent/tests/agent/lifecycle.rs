//! Tests of the agent with real processes, limits and health checks. Needs root and cgroups (v1, v2 or hybrid).

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use optimus_agent::agent::{Agent, AgentError};
use optimus_agent::driver::dynamic_user::WorkloadUser;
use optimus_agent::driver::process::{ProcessConfig, ProcessDriver};
use optimus_agent::driver::{Driver, StartRequest};
use optimus_agent::isolation::cgroup_of;
use optimus_agent::ledger::{self, Sealer};
use optimus_agent::storage::artifacts::Artifacts;
use optimus_common::attach::AttachRequest;
use optimus_common::model::checks::CheckResults;
use optimus_common::protocol::{AllocStatus, Blob, DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_common::spec::{Check, Kind, Port, Probe, WorkloadSpec};
use optimus_common::time::Span;
use optimus_runner::RunRecord;
use optimus_test_support::wait_for;
use optimus_test_support::{desired, probe, spec, test_env};
use tokio_util::sync::CancellationToken;

use crate::support::{CleanUp, Node, runner, shell};

fn replica(n: u128, spec: &WorkloadSpec, port: Option<u16>) -> DesiredAlloc {
    let ports = port.map(|p| ("http".to_owned(), p)).into_iter().collect();
    DesiredAlloc {
        index: n as u32,
        ports,
        ..desired(n, spec)
    }
}

/// A tiny web server on `$PORT`, ready when it answers.
fn web() -> WorkloadSpec {
    let mut spec = shell("exec busybox httpd -f -p $PORT -h /");
    spec.ports = vec![Port {
        name: "http".parse().unwrap(),
        fixed: None,
    }];
    spec.health.readiness = Some(probe(Check::Http {
        path: "/proc/version".into(),
    }));
    spec
}

fn kill(pid: u32, signal: rustix::process::Signal) {
    rustix::process::kill_process(rustix::process::Pid::from_raw(pid as i32).unwrap(), signal)
        .unwrap();
}

#[test]
fn three_replicas_become_ready_and_a_killed_one_restarts_immediately() {
    let mut node = Node::new();
    let allocs: Vec<_> = (0..3)
        .map(|n| replica(n + 1, &web(), Some(node.ports.0 + n as u16)))
        .collect();
    let started = Instant::now();
    node.add_desired(allocs.clone());
    for alloc in &allocs {
        node.ready(alloc.id);
    }
    let to_ready = started.elapsed();
    let victim = node.ready(allocs[1].id);
    let killed = Instant::now();
    kill(victim.pid.unwrap(), rustix::process::Signal::KILL);
    let restarted = node.until(allocs[1].id, "running again", |s| {
        s.restarts == 1 && s.phase == Phase::Running
    });
    println!(
        "3 copies ready in {to_ready:?}; a killed one ran again after {:?}",
        killed.elapsed()
    );
    assert_ne!(restarted.pid, victim.pid);
    assert_eq!(restarted.last_exit.unwrap().signal, Some(9));
    assert_eq!(node.ready(allocs[0].id).restarts, 0);
    node.ready(allocs[1].id);
}

#[test]
fn hundred_replicas_start_and_stop_together() {
    let mut node = Node::new();
    let allocs: Vec<_> = (0..100)
        .map(|n| replica(n + 1, &shell("exec sleep 1000"), None))
        .collect();
    let started = Instant::now();
    node.add_desired(allocs.clone());
    for alloc in &allocs {
        node.ready(alloc.id);
    }
    println!("100 processes run after {:?}", started.elapsed());
    let start_file = node
        .config
        .data_dir
        .join("allocs")
        .join(allocs[0].id.to_string())
        .join("1/start");
    assert!(
        !start_file.exists(),
        "the start file, which holds the environment, must be deleted"
    );
    let started = Instant::now();
    assert!(node.stop_all());
    println!("and are gone after {:?}", started.elapsed());
    assert!(allocs.iter().all(|c| node.processes(c.id).is_empty()));
}

#[test]
fn agent_crash_affects_no_workload_and_loses_no_exit_code() {
    let mut node = Node::new();
    let stable = replica(1, &web(), Some(node.ports.0));
    let exiting = replica(
        2,
        &shell("echo up; trap 'echo bye; exit 42' TERM; while :; do sleep 0.05; done"),
        None,
    );
    node.add_desired([stable.clone(), exiting.clone()]);
    let before = node.ready(stable.id);
    let exiting_status = node.ready(exiting.id);
    wait_for("the workload has started", || {
        node.logs(exiting.id, None)
            .contains(&"up".to_owned())
            .then_some(())
    });
    node.crash();
    kill(exiting_status.pid.unwrap(), rustix::process::Signal::TERM);
    wait_for("the workload has exited", || {
        node.processes(exiting.id).is_empty().then_some(())
    });
    node.start();
    let after = node.ready(stable.id);
    assert_eq!(
        (after.pid, after.restarts, after.started_at),
        (before.pid, 0, before.started_at)
    );
    let missed = node.until(exiting.id, "running again", |s| {
        s.phase == Phase::Running && s.restarts == 1
    });
    assert_eq!(missed.last_exit.unwrap().code, Some(42));
    assert!(
        node.logs(exiting.id, None)
            .starts_with(&["up".into(), "bye".into()])
    );
    assert_eq!(
        node.handlers().allocs.generation(),
        1,
        "the generation must be restored from the ledger"
    );
}

#[test]
fn run_whose_directory_is_gone_is_killed_without_affecting_others() {
    let mut node = Node::new();
    let sleeps = shell("exec sleep 1000");
    let stable = replica(1, &web(), Some(node.ports.0));
    let service = replica(2, &sleeps, None);
    let job = replica(
        3,
        &WorkloadSpec {
            kind: Kind::Job,
            ..sleeps
        },
        None,
    );
    node.add_desired([stable.clone(), service.clone(), job.clone()]);
    let neighbour = node.ready(stable.id);
    let before = node.ready(service.id);
    node.until(job.id, "running", |s| s.phase == Phase::Running);
    node.crash();
    for gone in [&service, &job] {
        fs::remove_dir_all(
            node.config
                .data_dir
                .join("allocs")
                .join(gone.id.to_string()),
        )
        .unwrap();
    }
    node.start();
    // The outcome of the run is unknown. A job therefore fails, and only the control plane may rerun it.
    let failed = node.until(job.id, "reported as failed", |s| s.phase == Phase::Failed);
    assert!(
        matches!(failed.reason, Some(Reason::ExitUnknown { .. })),
        "{failed:?}"
    );
    node.until(service.id, "started anew", |s| {
        s.phase == Phase::Running && s.pid != before.pid
    });
    let running = |node: &Node| {
        (
            node.processes(service.id).len(),
            node.processes(job.id).len(),
        )
    };
    wait_for("the previous runs have been killed", || {
        (running(&node) == (1, 0)).then_some(())
    });
    let after = node.ready(stable.id);
    assert_eq!((after.pid, after.restarts), (neighbour.pid, 0));
}

/// Simulates a reboot: all previous processes are dead, and their pids belong to other processes.
#[test]
fn after_host_reboot_stale_pids_are_ignored_and_services_restart() {
    let mut node = Node::new();
    let sleeps = shell("exec sleep 1000");
    let service = replica(1, &sleeps, None);
    let job = replica(
        2,
        &WorkloadSpec {
            kind: Kind::Job,
            ..sleeps
        },
        None,
    );
    node.add_desired([service.clone(), job.clone()]);
    let before = [&service, &job]
        .map(|alloc| node.until(alloc.id, "running", |s| s.phase == Phase::Running));
    node.crash();
    let mut unrelated = Command::new("sleep").arg("100").spawn().unwrap();
    for status in &before {
        let run_dir = node
            .config
            .data_dir
            .join("allocs")
            .join(status.id.to_string())
            .join("1");
        let run = RunRecord::read(&run_dir).unwrap().unwrap();
        kill(run.runner_pid, rustix::process::Signal::KILL);
        wait_for("the process has exited", || {
            optimus_runner::start_time(run.pid)
                .is_none_or(|(_, state)| state == 'Z')
                .then_some(())
        });
        let (start_time, _) = optimus_runner::start_time(unrelated.id()).unwrap();
        let pid = unrelated.id();
        let runner_pid = unrelated.id();
        let boot_id = "of the boot before".to_owned();
        let stale_record = RunRecord {
            pid,
            runner_pid,
            start_time,
            runner_start_time: start_time,
            boot_id,
            ..run
        };
        fs::write(
            run_dir.join(optimus_runner::RUN_FILE),
            stale_record.encode(),
        )
        .unwrap();
    }
    node.start();
    let restarted = node.until(service.id, "running again", |s| {
        s.phase == Phase::Running && s.restarts == 1
    });
    assert!(restarted.pid != before[0].pid && restarted.pid != Some(unrelated.id()));
    assert_eq!(node.processes(service.id), [restarted.pid.unwrap() as i32]);
    // Only the control plane may decide to rerun a job.
    let lost = node.until(job.id, "lost", |s| s.phase == Phase::Failed);
    assert!(
        lost.reason
            .as_ref()
            .is_some_and(|reason| reason.to_string().contains("the node was rebooted")),
        "{lost:?}"
    );
    assert!(
        unrelated.try_wait().unwrap().is_none(),
        "the unrelated process must not be killed"
    );
    unrelated.kill().unwrap();
    unrelated.wait().unwrap();
}

#[test]
fn a_wall_clock_that_jumps_restarts_nothing_and_delays_nothing() {
    const HOUR: i64 = 3_600_000;
    let mut node = Node::new();
    let mut checked = web();
    checked.health.liveness = checked.health.readiness.clone().map(|probe| Probe {
        unhealthy_after: 20,
        timeout: Span::secs(10),
        ..probe
    });
    checked.restart.delay = Span::millis(100);
    let stable = replica(1, &checked, Some(node.ports.0));
    let crashing = replica(2, &checked, Some(node.ports.0 + 1));
    node.add_desired([stable.clone(), crashing.clone()]);
    let before = node.ready(stable.id);
    let to_1970 = -(test_env().clock.now().0 as i64);
    for (n, ahead) in [HOUR, -HOUR, to_1970, 20 * 365 * 24 * HOUR]
        .into_iter()
        .enumerate()
    {
        let victim = node.ready(crashing.id);
        node.ahead.store(ahead, Ordering::Relaxed);
        kill(victim.pid.unwrap(), rustix::process::Signal::KILL);
        // The exit, the backoff, the start and the checks all happen after the jump.
        node.until(crashing.id, "ready again", |s| {
            s.restarts == n as u32 + 1 && s.phase == Phase::Running && s.ready
        });
        if ahead == to_1970 {
            node.crash();
            node.start();
        }
        let now = node.ready(stable.id);
        assert_eq!((now.pid, now.restarts), (before.pid, 0), "{ahead} ms ahead");
    }
}

/// Bind-mounts a directory read-only over itself until dropped. Files that are already open stay writable.
struct ReadOnly(std::ffi::CString);

impl ReadOnly {
    fn new(dir: &Path) -> Self {
        let at = std::ffi::CString::new(dir.to_str().unwrap()).unwrap();
        let path = at.as_ptr();
        let none = std::ptr::null::<libc::c_char>();
        // SAFETY: the string ends with a NUL and outlives the calls.
        let mounted = unsafe {
            libc::mount(path, path, none, libc::MS_BIND, none.cast()) == 0
                && libc::mount(
                    none,
                    path,
                    none,
                    libc::MS_BIND | libc::MS_REMOUNT | libc::MS_RDONLY,
                    none.cast(),
                ) == 0
        };
        assert!(mounted, "{}", std::io::Error::last_os_error());
        ReadOnly(at)
    }
}

impl Drop for ReadOnly {
    fn drop(&mut self) {
        // SAFETY: as above.
        unsafe { libc::umount2(self.0.as_ptr(), libc::MNT_DETACH) };
    }
}

#[test]
fn read_only_disk_keeps_workloads_running_and_agent_reports_start_error() {
    let mut node = Node::new();
    let mut spec = shell("exec sleep 1000");
    spec.restart.delay = Span::millis(100);
    let stable = replica(1, &spec, None);
    let crashing = replica(2, &spec, None);
    node.add_desired([stable.clone(), crashing.clone()]);
    let before = node.ready(stable.id);
    let victim = node.ready(crashing.id);
    let disk = ReadOnly::new(&node.config.data_dir);
    kill(victim.pid.unwrap(), rustix::process::Signal::KILL);
    let is_read_only_error = |reason: &Reason| {
        reason
            .root_cause()
            .to_string()
            .contains("Read-only file system")
    };
    node.until(crashing.id, "told", |s| {
        s.reason.as_ref().is_some_and(is_read_only_error)
    });
    node.crash();
    let started = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(Agent::start(node.config.clone(), test_env()));
    let refused = started
        .err()
        .expect("the agent must fail to start on a read-only disk");
    assert!(
        matches!(&refused, AgentError::File { source, .. } if source.kind() == ErrorKind::ReadOnlyFilesystem),
        "{refused:?}"
    );
    drop(disk);
    node.start();
    let now = node.ready(stable.id);
    assert_eq!((now.pid, now.restarts), (before.pid, 0));
    assert_ne!(node.ready(crashing.id).pid, victim.pid);
}

/// A tmpfs of a fixed size, until it is dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn new(size: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = format!("size={size}");
        let done = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "optimus-test"])
            .arg(dir.path())
            .status()
            .unwrap();
        assert!(done.success(), "mounting a tmpfs needs root");
        SmallDisk(dir)
    }
    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

/// Otherwise the next agent would stop the allocations started meanwhile, because its ledger would not list them.
#[test]
fn desired_set_is_persisted_after_disk_space_returns() {
    let disk = SmallDisk::new("32m");
    let env = test_env();
    let sealer =
        Sealer::from_file(&disk.path().join("ledger.key"), Arc::clone(&env.entropy)).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (writer, _) = ledger::open(disk.path(), &sealer, &env).unwrap();
    let sized = |n: u128, bytes: usize| DesiredAlloc {
        spec: Blob(vec![0; bytes]),
        ..desired(n, &spec(&["true"]))
    };
    let accept = |n: u128, bytes: usize| {
        runtime.block_on(writer.write_desired(n as u64, vec![sized(n, bytes)], vec![]))
    };
    assert!(accept(1, 1));
    let ballast = disk.path().join("ballast");
    let mut file = fs::File::create(&ballast).unwrap();
    while file.write_all(&[7; 4096]).is_ok() {}
    assert!(!accept(2, 1 << 20), "the write must fail on a full disk");
    fs::remove_file(ballast).unwrap();
    drop(file);
    assert!(accept(3, 1));
    drop(writer);
    let (_writer, contents) = ledger::open(disk.path(), &sealer, &env).unwrap();
    assert_eq!(
        (
            contents.generation,
            contents.rebuilt,
            contents.desired.len()
        ),
        (3, false, 3)
    );
    assert!(
        [sized(1, 1), sized(2, 1 << 20), sized(3, 1)]
            .iter()
            .all(|sent| contents.desired.get(&sent.id) == Some(sent))
    );
}

#[test]
fn repeated_agent_crashes_leave_exactly_one_run() {
    let mut node = Node::new();
    let a = replica(1, &web(), Some(node.ports.0));
    node.add_desired([a.clone()]);
    for round in 0..8 {
        // Crash immediately, then later in each round: during the start, and before and after the first check.
        std::thread::sleep(std::time::Duration::from_millis(round * 7));
        node.crash();
        node.start();
    }
    let status = node.ready(a.id);
    assert_eq!(status.restarts, 0, "{status:?}");
    wait_for(
        "exactly one process remains, apart from those that serve checks",
        || (node.processes(a.id).len() == 1).then_some(()),
    );
}

#[test]
fn a_stop_ends_all_processes_also_those_that_ignore_it_and_removes_the_cgroups() {
    let mut node = Node::new();
    let mut spec = shell("trap '' TERM; setsid sleep 1000 & sleep 1000 & wait; sleep 1000");
    spec.stop.grace = Span::millis(300);
    let a = replica(1, &spec, None);
    node.add_desired([a.clone()]);
    node.ready(a.id);
    wait_for("the child processes have started", || {
        (node.processes(a.id).len() >= 3).then_some(())
    });
    assert!(!node.cgroups().is_empty());
    node.stop(a.id);
    let stopped = node.until(a.id, "stopped", |s| s.phase == Phase::Stopped);
    assert_eq!(stopped.reason, Some(Reason::StopRequested));
    assert_eq!(node.processes(a.id), Vec::<i32>::new());
    let id = a.id.to_string();
    wait_for("its cgroups are gone", || {
        node.cgroups()
            .iter()
            .all(|c| !c.to_string_lossy().contains(&id))
            .then_some(())
    });
    node.drop_all();
    wait_for("forgotten", || {
        node.handlers()
            .allocs
            .full_report()
            .gone
            .contains(&a.id)
            .then_some(())
    });
}

#[test]
fn stop_all_stops_workloads_and_next_agent_restarts_them() {
    let mut node = Node::new();
    let a = replica(1, &web(), Some(node.ports.0));
    node.add_desired([a.clone()]);
    node.ready(a.id);
    assert!(node.stop_all());
    assert_eq!(node.processes(a.id), Vec::<i32>::new());
    assert_eq!(node.cgroups(), Vec::<std::path::PathBuf>::new());
    node.crash();
    node.start();
    let resumed = node.ready(a.id);
    assert_eq!(
        (resumed.restarts, resumed.last_exit),
        (0, None),
        "a shutdown is not a failure"
    );
}

#[test]
fn failed_starts_report_their_reason() {
    let mut node = Node::new();
    let plain = node.dir.path().join("not-executable");
    fs::write(&plain, "#!/bin/sh\n").unwrap();
    fs::set_permissions(&plain, fs::Permissions::from_mode(0o644)).unwrap();
    let plain = plain.to_str().unwrap();
    let with = |argv: &[&str], change: fn(&mut WorkloadSpec)| {
        let mut spec = spec(argv);
        change(&mut spec);
        spec
    };
    let cases = [
        (
            with(&["no-such-program"], |_| {}),
            Reason::CommandNotFound {
                command: "no-such-program".into(),
            },
        ),
        (
            with(&[plain], |_| {}),
            Reason::NotExecutable {
                command: plain.into(),
            },
        ),
        (
            with(&["true"], |s| s.dir = Some("/no/such/dir".into())),
            Reason::DirMissing {
                dir: "/no/such/dir".into(),
            },
        ),
        (
            with(&["true"], |s| s.user = Some("nobody-of-that-name".into())),
            Reason::UserUnknown {
                user: "nobody-of-that-name".into(),
            },
        ),
    ];
    for (n, (spec, reason)) in cases.into_iter().enumerate() {
        let a = replica(n as u128 + 1, &spec, None);
        node.add_desired([a.clone()]);
        // The problem may get fixed, so the start is retried and keeps reporting the same reason.
        node.until(a.id, "told", |s| {
            s.phase == Phase::Backoff
                && s.reason.as_ref().is_some_and(|r| *r.root_cause() == reason)
        });
    }
}

#[test]
fn cancelled_start_leaves_no_process() {
    let dir = tempfile::tempdir().unwrap();
    let env = test_env();
    let owner = format!("optimus-test-{}-given-up", std::process::id());
    let _clean_up = CleanUp(owner.clone());
    let allocs_dir = dir.path().join("allocs");
    fs::create_dir(&allocs_dir).unwrap();
    let config = ProcessConfig {
        toolchains: optimus_agent::toolchains::Toolchains::open(
            Default::default(),
            dir.path(),
            &owner,
        ),
        runner: runner(),
        allocs_dir: allocs_dir.clone(),
        allow_unenforced: false,
        workload_user: None,
        node: "test-node".into(),
        cgroup_owner: owner,
        reserved: Default::default(),
        devices: Default::default(),
        volumes_dir: dir.path().join("volumes"),
        artifacts: Artifacts::open(&dir.path().join("artifacts"), env.clone()).unwrap(),
    };
    let spec = shell("exec sleep 1000");
    let alloc = Arc::new(desired(1, &spec));
    let spec = Arc::new(spec);
    let cancelled = CancellationToken::new();
    cancelled.cancel(); // the start is abandoned, but its blocking thread keeps running
    let request = StartRequest {
        alloc,
        spec,
        attempt: 1,
        files: None,
        lease: None,
        cancel: cancelled,
        network: Default::default(),
    };
    let driver = ProcessDriver::new(config, env);
    let started = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(driver.start(request));
    assert!(
        started.is_err_and(|refused| refused.reason.to_string().contains("the start was aborted"))
    );
    let belongs_to_run = |process: procfs::process::Process| {
        optimus_test_support::process_environment(process.pid())
            .get("TMPDIR")
            .is_some_and(|tmp| Path::new(tmp).starts_with(&allocs_dir))
    };
    wait_for("no process of the run remains", || {
        (!procfs::process::all_processes()
            .unwrap()
            .filter_map(Result::ok)
            .any(belongs_to_run))
        .then_some(())
    });
}

#[test]
fn taken_port_is_reported_with_its_holder() {
    let mut node = Node::new();
    let port_holder = TcpListener::bind(("127.0.0.1", node.ports.0)).unwrap();
    let dynamic = replica(1, &web(), Some(node.ports.0));
    let mut spec = web();
    spec.ports[0].fixed = Some(node.ports.0);
    let fixed = replica(2, &spec, Some(node.ports.0));
    node.add_desired([dynamic.clone(), fixed.clone()]);
    let failed = node.until(dynamic.id, "failed", |s| s.phase == Phase::Failed);
    let Some(Reason::PortTaken {
        port,
        holder: Some(holder),
    }) = failed.reason
    else {
        panic!("{failed:?}")
    };
    assert_eq!(port, node.ports.0);
    assert!(
        holder.ends_with(&format!("(pid {})", std::process::id())),
        "{holder}"
    );
    node.until(fixed.id, "waiting for its port", |s| {
        s.phase == Phase::Backoff
            && matches!(
                s.reason.as_ref().map(Reason::root_cause),
                Some(Reason::PortTaken { .. })
            )
    });
    drop(port_holder);
    node.ready(fixed.id);
}

#[test]
fn replica_on_wrong_port_reports_the_port_it_listens_on() {
    let mut node = Node::new();
    let right = node.ports.0;
    let wrong = node.ports.0 + 1;
    let mut spec = web();
    // It starts listening long after its checks have first failed.
    spec.run = shell(&format!(
        "echo starting on the wrong port; sleep 1; exec busybox httpd -f -p {wrong} -h /"
    ))
    .run;
    let a = replica(1, &spec, Some(right));
    node.add_desired([a.clone()]);
    let unready = node.until(
        a.id,
        "told",
        |s| matches!(&s.reason, Some(Reason::NotReady { listening, .. }) if !listening.is_empty()),
    );
    let Some(Reason::NotReady {
        probe,
        last,
        listening,
        port,
    }) = unready.reason
    else {
        panic!()
    };
    assert_eq!(probe, format!("GET http://127.0.0.1:{right}/proc/version"));
    assert_eq!(
        (last.as_str(), listening, port),
        ("connection refused", vec![wrong], Some(right))
    );
    assert_eq!(unready.last_lines, ["starting on the wrong port"]);
    assert_eq!((unready.phase, unready.ready), (Phase::Running, false));
}

#[test]
fn a_crash_loop_is_visible_with_its_last_lines() {
    let mut node = Node::new();
    let mut spec = shell("echo cannot find the database >&2; exit 7");
    spec.restart.delay = Span::millis(100);
    let a = replica(1, &spec, None);
    node.add_desired([a.clone()]);
    // The crash loop reason is also reported while it restarts.
    let looping = node.until(a.id, "in a crash loop", |s| {
        s.phase == Phase::Backoff && matches!(s.reason, Some(Reason::CrashLoop { .. }))
    });
    let Some(Reason::CrashLoop { restarts, last, .. }) = &looping.reason else {
        panic!()
    };
    assert!(*restarts >= 3 && matches!(**last, Reason::Exited { .. }));
    assert_eq!(looping.last_exit.unwrap().code, Some(7));
    assert_eq!(looping.last_lines, ["cannot find the database"]);
}

/// Returns a web server with a liveness check that fails when it hangs, but tolerates a busy machine.
fn web_with_liveness() -> WorkloadSpec {
    let mut spec = web();
    let tolerance = Span::secs(3);
    spec.health.liveness = Some(Probe {
        timeout: tolerance,
        grace: tolerance,
        ..probe(Check::Http {
            path: "/proc/version".into(),
        })
    });
    spec
}

#[test]
fn stuck_replica_is_restarted() {
    let mut node = Node::new();
    let a = replica(1, &web_with_liveness(), Some(node.ports.0));
    node.add_desired([a.clone()]);
    let pid = node.ready(a.id).pid.unwrap();
    kill(pid, rustix::process::Signal::STOP);
    let reported = node.until(a.id, "found stuck", |s| {
        matches!(s.reason, Some(Reason::LivenessFailed { .. })) || s.restarts == 1
    });
    assert!(reported.restarts <= 1);
    let restarted = node.until(a.id, "ready again", |s| s.ready && s.restarts == 1);
    assert_ne!(restarted.pid, Some(pid));
}

#[test]
fn replica_frozen_for_backup_does_not_fail_liveness() {
    let mut node = Node::new();
    let a = replica(1, &web_with_liveness(), Some(node.ports.0));
    node.add_desired([a.clone()]);
    let pid = node.ready(a.id).pid.unwrap();
    let last = |node: &Node, count: usize| {
        let results: CheckResults =
            serde_json::from_slice(&node.attach(a.id, AttachRequest::Checks, &[]).1).unwrap();
        let alive = results
            .items
            .into_iter()
            .rev()
            .filter(|result| result.check == "liveness");
        alive
            .take(count)
            .map(|result| result.good)
            .collect::<Vec<_>>()
    };
    let group = cgroup_of(pid).unwrap();
    group.freeze(true);
    wait_for(
        "more liveness checks have failed than the threshold allows",
        || (last(&node, 4) == [false; 4]).then_some(()),
    );
    group.freeze(false);
    wait_for("the liveness checks pass again", || {
        (last(&node, 4) == [true; 4]).then_some(())
    });
    let now = node.ready(a.id);
    assert_eq!((now.pid, now.restarts), (Some(pid), 0));
}

#[test]
fn environment_is_clean_and_tmpdir_is_private() {
    let mut node = Node::with(|c| c.workload_user = Some("nobody".into()));
    fs::set_permissions(node.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let mut spec = shell(
        "id -un; pwd; echo $PORT $PORT_HTTP $OPTIMUS_WORKLOAD $OPTIMUS_NODE $MINE; touch $TMPDIR/x && echo tmp; env | grep -c CARGO; sleep 1000",
    );
    spec.env.insert("MINE".into(), "mine".into());
    spec.dir = Some("/usr".into());
    let port = node.ports.0;
    let a = replica(1, &spec, Some(port));
    node.add_desired([a.clone()]);
    node.ready(a.id);
    let lines = wait_for("the workload has logged all five lines", || {
        Some(node.logs(a.id, None)).filter(|l| l.len() == 5)
    });
    assert_eq!(
        lines,
        [
            "nobody".to_owned(),
            "/usr".into(),
            format!("{port} {port} web test-node mine"),
            "tmp".into(),
            "0".into()
        ]
    );
    assert_eq!(node.logs(a.id, Some(1)), ["0"]);
}

/// Docker's default capabilities for a root user, as a bit mask.
const DEFAULT_CAPABILITIES: u64 = 0xa804_25fb;

/// Uses the default settings of `optimus agent`.
#[test]
fn workloads_are_isolated_from_each_other_and_the_host() {
    // Workloads get a private /tmp only if the agent's data directory is outside /tmp.
    let data_root = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut node = Node::with(|config| {
        config.workload_user = Some(WorkloadUser::Own);
        config.data_dir = data_root.path().join("agent");
    });
    for dir in [
        data_root.path().to_owned(),
        node.config.data_dir.clone(),
        node.config.data_dir.join("allocs"),
    ] {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o711)).unwrap();
    }
    let host_tmp_file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
    let web = replica(
        1,
        &shell("echo hidden > $TMPDIR/file; echo $TMPDIR; exec sleep 1000"),
        None,
    );
    node.add_desired([web.clone()]);
    let pid = node
        .until(web.id, "running", |s| s.phase == Phase::Running)
        .pid
        .unwrap();
    let tmp = wait_for("the workload has logged its TMPDIR", || {
        node.logs(web.id, None).pop()
    });
    let snoop = shell(&format!(
        "cat /proc/{pid}/environ >/dev/null 2>&1 && echo reads its variables; kill -0 {pid} 2>/dev/null && echo may end it; \
         cat {tmp}/file >/dev/null 2>&1 && echo reads its files; [ -e {} ] && echo sees the tmp of the host; \
         unshare -U true 2>/dev/null && echo is root elsewhere; echo done; exec sleep 1000",
        host_tmp_file.path().display()
    ));
    let mut root = shell(
        "mount -t tmpfs none /mnt 2>/dev/null && echo mounts; grep -E 'Cap(Eff|Bnd)' /proc/self/status; exec sleep 1000",
    );
    root.user = Some("root".into());
    let same = replica(2, &snoop, None);
    let mut other = replica(3, &snoop, None);
    let root = replica(4, &root, None);
    other.key.workload = "other".parse().unwrap();
    node.add_desired([same.clone(), other.clone(), root.clone()]);
    let output = |node: &Node, alloc: &DesiredAlloc, lines: usize| {
        wait_for("the workload has logged its results", || {
            Some(node.logs(alloc.id, None)).filter(|output| output.len() >= lines)
        })
    };
    // Another replica of the same workload has the same user, which shows that the probes work.
    assert_eq!(
        output(&node, &same, 4),
        [
            "reads its variables",
            "may end it",
            "reads its files",
            "done"
        ]
    );
    assert_eq!(output(&node, &other, 1), ["done"]);
    for line in output(&node, &root, 2) {
        let capabilities = line
            .split_once(":\t")
            .map(|(_, capabilities)| u64::from_str_radix(capabilities, 16).unwrap());
        assert!(
            capabilities.is_some_and(|capabilities| capabilities & !DEFAULT_CAPABILITIES == 0),
            "{line}"
        );
    }
}

#[test]
fn a_lost_supervisor_takes_its_workload_with_it_and_it_is_started_again() {
    let mut node = Node::new();
    // The lock is held as long as any process of the run is alive.
    let lock = node.dir.path().join("lock");
    let line = format!(
        "exec 9>{}; flock -n 9 && echo alone || echo beside another; sleep 1000 & sleep 1000 & wait",
        lock.display()
    );
    let a = replica(1, &shell(&line), None);
    node.add_desired([a.clone()]);
    let before = node.ready(a.id);
    wait_for("all processes have started", || {
        (node.processes(a.id).len() == 3 && node.logs(a.id, None) == ["alone"]).then_some(())
    });
    let parent = procfs::process::Process::new(before.pid.unwrap() as i32)
        .unwrap()
        .stat()
        .unwrap()
        .ppid;
    kill(parent as u32, rustix::process::Signal::KILL);
    let restarted = node.until(a.id, "running again", |s| {
        s.restarts == 1 && s.phase == Phase::Running
    });
    assert_ne!(restarted.pid, before.pid);
    wait_for("only the new run remains", || {
        (node.processes(a.id).len() == 3).then_some(())
    });
    let output = wait_for("the new run has logged its lock attempt", || {
        Some(node.logs(a.id, None)).filter(|lines| lines.len() == 2)
    });
    assert_eq!(
        output,
        ["alone", "alone"],
        "the new run must start only after the old one is gone"
    );
    assert!(
        procfs::process::Process::new(before.pid.unwrap() as i32)
            .and_then(|p| p.stat())
            .is_ok_and(|s| s.state == 'Z')
            || !std::path::Path::new(&format!("/proc/{}", before.pid.unwrap())).exists()
    );
}

#[test]
fn externally_changed_limits_are_restored() {
    let mut node = Node::new();
    let alloc = desired(1, &shell("exec sleep 1000"));
    node.add_desired([alloc.clone()]);
    node.until(alloc.id, "running", |s| s.phase == Phase::Running);
    let group = |node: &Node| {
        node.cgroups()
            .into_iter()
            .find(|dir| dir.join("pids.max").exists() && dir.ends_with(format!("{}.1", alloc.id)))
    };
    let file = wait_for("the cgroup exists", || group(&node)).join("pids.max");
    let before = fs::read_to_string(&file).unwrap();
    fs::write(&file, "7").unwrap();
    wait_for("the original limit is restored", || {
        (fs::read_to_string(&file).unwrap() == before).then_some(())
    });
}

/// Moves a run out of its cgroups to one that no agent watches, and removes the originals.
fn move_out_of_cgroups(node: &Node, status: &AllocStatus) -> CleanUp {
    let owner = format!("{}-elsewhere", node.owner);
    let groups: Vec<_> = node
        .cgroups()
        .into_iter()
        .filter(|dir| dir.ends_with(format!("{}.1", status.id)))
        .collect();
    assert!(!groups.is_empty());
    for group in groups {
        if !group.exists() {
            continue; // some hierarchies have two names
        }
        let elsewhere = group.parent().unwrap().with_file_name(&owner).join("copy");
        fs::create_dir_all(&elsewhere).unwrap();
        fs::write(
            elsewhere.join("cgroup.procs"),
            status.pid.unwrap().to_string(),
        )
        .unwrap();
        wait_for("the group can be removed", || fs::remove_dir(&group).ok());
    }
    CleanUp(owner)
}

fn assert_restarted_in_cgroup(node: &mut Node, before: &AllocStatus) {
    let restarted = node.until(before.id, "started again", |s| {
        s.restarts == 1 && s.phase == Phase::Running
    });
    assert_ne!(restarted.pid, before.pid);
    let contains_run = |dir: std::path::PathBuf| {
        let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        dir.ends_with(format!("{}.2", before.id))
            && pids.lines().any(|pid| pid.parse().ok() == restarted.pid)
    };
    assert!(node.cgroups().into_iter().any(contains_run));
    let ended =
        optimus_runner::start_time(before.pid.unwrap()).is_none_or(|(_, state)| state == 'Z');
    assert!(
        ended,
        "the process that was moved out of the cgroup must be killed"
    );
}

#[test]
fn run_moved_out_of_its_cgroup_is_restarted() {
    let mut node = Node::new();
    let alloc = desired(1, &shell("exec sleep 1000"));
    node.add_desired([alloc.clone()]);
    let before = node.until(alloc.id, "running", |s| s.phase == Phase::Running);
    let _clean_up = move_out_of_cgroups(&node, &before);
    assert_restarted_in_cgroup(&mut node, &before);
}

#[test]
fn run_moved_out_of_its_cgroup_while_agent_was_down_is_restarted() {
    let mut node = Node::new();
    let alloc = desired(1, &shell("exec sleep 1000"));
    node.add_desired([alloc.clone()]);
    let before = node.until(alloc.id, "running", |s| s.phase == Phase::Running);
    node.crash();
    let _clean_up = move_out_of_cgroups(&node, &before);
    node.start();
    assert_restarted_in_cgroup(&mut node, &before);
}

#[test]
fn a_second_agent_on_one_data_directory_is_refused() {
    let node = Node::new();
    let second = node.block_on(Agent::start(node.config.clone(), test_env()));
    assert!(matches!(second, Err(AgentError::InUse(_))));
}
