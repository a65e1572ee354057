//! Tests of the agent as a separate process: killed at any moment, and without root.

use std::io::{BufRead, BufReader, Lines};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use optimus_agent::agent::AgentConfig;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, DesiredSetFrame, Phase};
use optimus_common::reason::Reason;
use optimus_common::spec::Check;
use optimus_test_support::wait_for;
use optimus_test_support::{Ports, desired, probe};

use crate::subprocess::AGENT_ENV;
use crate::support::{CleanUp, runner, shell};

const ALLOC: u128 = 77;

/// The agent process that the other tests spawn. It runs one allocation and prints its statuses until it is
/// killed, or until its stdin closes, which stops everything.
pub fn agent_process() {
    let dir = env::var("OPTIMUS_TEST_DIR").unwrap();
    let port: u16 = env::var("OPTIMUS_TEST_PORT").unwrap().parse().unwrap();
    let config = AgentConfig {
        data_dir: Path::new(&dir).join("agent"),
        runner: runner(),
        ports: (port, port),
        allow_unenforced: env::var_os("OPTIMUS_TEST_STRICT").is_none()
            && !rustix::process::geteuid().is_root(),
        workload_user: None,
        address: "127.0.0.1".into(),
        name: None,
        cgroup_owner: env::var("OPTIMUS_TEST_OWNER").unwrap(),
        labels: Default::default(),
        mock: false,
        container_engine: Some("/nonexistent/docker.sock".into()),
        proxy: None,
    };
    let mut spec = shell("echo up; exec busybox httpd -f -p $PORT -h /");
    spec.health.readiness = Some(probe(Check::Http {
        path: "/proc/version".into(),
    }));
    let alloc = DesiredAlloc {
        ports: vec![("http".into(), port)],
        ..desired(ALLOC, &spec)
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let agent = crate::support::agent(config).await;
        let handlers = agent.handlers();
        handlers
            .allocs
            .accept(DesiredSetFrame {
                generation: 1,
                allocs: vec![alloc],
            })
            .await
            .unwrap();
        let closed = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
        let report = async {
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
        };
        tokio::select! {
            _ = closed => {}
            () = report => {}
        }
        assert!(agent.stop_all(Duration::from_secs(60)).await);
    });
}

struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    fn start(dir: &Path, owner: &str, port: u16, uid: Option<u32>) -> Self {
        Process::start_with(dir, owner, port, uid, &[])
    }
    fn start_with(
        dir: &Path,
        owner: &str,
        port: u16,
        uid: Option<u32>,
        env: &[(&str, &str)],
    ) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.env(AGENT_ENV, "survival");
        command
            .env("OPTIMUS_TEST_DIR", dir)
            .env("OPTIMUS_TEST_OWNER", owner)
            .env("OPTIMUS_TEST_PORT", port.to_string());
        command
            .envs(env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        if let Some(uid) = uid {
            command.uid(uid).gid(uid);
        }
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Process { child, lines }
    }
    fn ready(&mut self) -> AllocStatus {
        self.until(|status| status.ready && status.phase == Phase::Running)
    }
    /// Reads statuses until one satisfies `good`. The test harness kills a test that hangs.
    fn until(&mut self, good: impl Fn(&AllocStatus) -> bool) -> AllocStatus {
        for line in &mut self.lines {
            let Some(json) = line.unwrap().strip_prefix("status ").map(str::to_owned) else {
                continue;
            };
            let status: AllocStatus = serde_json::from_str(&json).unwrap();
            if good(&status) {
                return status;
            }
        }
        panic!("the agent ended: {:?}", self.child.wait());
    }
    fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
    /// Closes the agent's stdin, which makes it stop everything.
    fn stop(mut self) {
        drop(self.child.stdin.take());
        for line in &mut self.lines {
            drop(line);
        }
        assert!(self.child.wait().unwrap().success());
    }
}

fn logs(dir: &Path) -> String {
    let alloc = dir
        .join("agent/allocs")
        .join(desired(ALLOC, &shell("")).id.to_string());
    let segments = optimus_agent::logs::segments::list(&alloc).unwrap();
    segments
        .iter()
        .map(|s| fs::read_to_string(&s.path).unwrap())
        .collect()
}

#[test]
fn an_agent_killed_at_any_moment_starts_nothing_twice_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-kill", std::process::id());
    let _clean_up = CleanUp(owner.clone());
    let ports = Ports::claim();
    let port = ports.first;
    // Kill later in each round: before the ledger exists, and while the run is prepared, started, checked and running.
    for round in 0..30u64 {
        let process = Process::start(dir.path(), &owner, port, None);
        std::thread::sleep(Duration::from_millis(round * 3 / 2));
        process.kill();
    }
    let mut last = Process::start(dir.path(), &owner, port, None);
    let status = last.ready();
    let count_starts = || {
        logs(dir.path())
            .lines()
            .filter(|l| l.ends_with(" up"))
            .count()
    };
    wait_for("the workload has logged its start", || {
        (count_starts() > 0).then_some(())
    }); // the runner may write the log line after the run is ready
    assert_eq!(count_starts(), 1, "started more than once: {status:?}");
    last.kill();
    let mut restarted = Process::start(dir.path(), &owner, port, None);
    assert_eq!(restarted.ready().pid, status.pid);
    restarted.stop();
    let pid = status.pid.unwrap();
    wait_for("the workload is gone", || {
        optimus_runner::start_time(pid)
            .is_none_or(|(_, state)| state == 'Z')
            .then_some(())
    });
}

#[test]
fn unprivileged_agent_runs_workloads_and_reports_unenforced_limits() {
    const NOBODY: u32 = 65534;
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let owner = format!("optimus-test-{}-user", std::process::id());
    let ports = Ports::claim();
    let mut process = Process::start(dir.path(), &owner, ports.first, Some(NOBODY));
    let status = process.ready();
    for limit in ["cpu", "memory", "pids"] {
        assert!(
            status.unenforced.iter().any(|u| u.starts_with(limit)),
            "{limit}: {:?}",
            status.unenforced
        );
    }
    let workload = procfs::process::Process::new(status.pid.unwrap() as i32).unwrap();
    assert_eq!(workload.uid().unwrap(), NOBODY);
    process.stop();
    let pid = status.pid.unwrap();
    wait_for("the workload is gone", || {
        optimus_runner::start_time(pid)
            .is_none_or(|(_, state)| state == 'Z')
            .then_some(())
    });
}

#[test]
fn unenforceable_limits_prevent_start_unless_allowed() {
    const NOBODY: u32 = 65534;
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let owner = format!("optimus-test-{}-strict", std::process::id());
    let ports = Ports::claim();
    let mut process = Process::start_with(
        dir.path(),
        &owner,
        ports.first,
        Some(NOBODY),
        &[("OPTIMUS_TEST_STRICT", "1")],
    );
    let refused = process.until(|s| {
        matches!(
            s.reason.as_ref().map(Reason::root_cause),
            Some(Reason::LimitNotEnforceable { .. })
        )
    });
    assert_eq!(
        (refused.pid, refused.started_at),
        (None, None),
        "{refused:?}"
    );
    assert_eq!(logs(dir.path()), "");
    process.stop();
}
