//! Kills the agent between any two steps of starting or stopping an allocation. The next agent must reach the desired
//! state without ever running two instances. Needs root, cgroups and a build with failpoints.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{env, fs};

use optimus_agent::agent::AgentConfig;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, DesiredSetFrame, Phase};
use optimus_host::failpoint::{AGENT_POINTS, FAILPOINTS_ENV};
use optimus_test_support::desired;
use optimus_test_support::wait_for;

use crate::subprocess::AGENT_ENV;
use crate::support::{CleanUp, count_cgroups, runner, shell};

/// The agent process that the test spawns. One allocation is desired as running, stopped or absent, until
/// the process is killed.
pub fn agent_process() {
    let dir = env::var("OPTIMUS_TEST_DIR").unwrap();
    let dir = Path::new(&dir);
    let wanted = env::var("OPTIMUS_TEST_WANTED").unwrap();
    let config = AgentConfig {
        data_dir: dir.join("agent"),
        runner: runner(),
        ports: (9_000, 9_001),
        allow_unenforced: false,
        workload_user: None,
        address: "127.0.0.1".into(),
        name: None,
        cgroup_owner: env::var("OPTIMUS_TEST_OWNER").unwrap(),
        labels: Default::default(),
        mock: false,
        container_engine: Some("/nonexistent/docker.sock".into()),
        proxy: None,
    };
    // The workload records each start, and exits when asked to stop.
    let began = dir.join("began");
    let line = format!(
        "trap 'exit 0' TERM; echo $$ >> {}; while :; do sleep 0.05; done",
        began.display()
    );
    let mut spec = shell(&line);
    spec.runtime.after_stop =
        Some(shell(&format!("echo once >> {}", dir.join("cleaned").display())).run);
    let alloc = DesiredAlloc {
        run: wanted == "run",
        ..desired(1, &spec)
    };
    let allocs = if wanted == "none" {
        vec![]
    } else {
        vec![alloc]
    };
    let generation = ["run", "stop", "none"]
        .iter()
        .position(|w| *w == wanted)
        .unwrap() as u64
        + 1;
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let agent = crate::support::agent(config).await;
        let handlers = agent.handlers();
        handlers
            .allocs
            .accept(DesiredSetFrame { generation, allocs })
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
            report.gone.iter().for_each(|id| println!("gone {id}"));
            report = handlers.allocs.next_report().await;
        }
    });
}

struct Fixture {
    _clean_up: CleanUp,
    dir: tempfile::TempDir,
    owner: String,
}

impl Fixture {
    fn agent(&self, wanted: &str, failpoints: &str) -> Child {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .env(AGENT_ENV, "failpoints")
            .env("OPTIMUS_TEST_DIR", self.dir.path());
        command
            .env("OPTIMUS_TEST_OWNER", &self.owner)
            .env("OPTIMUS_TEST_WANTED", wanted)
            .env(FAILPOINTS_ENV, failpoints);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    }

    /// Runs an agent until it prints a line that satisfies `good`, then kills it.
    fn until(&self, wanted: &str, good: impl Fn(&str) -> bool) {
        let mut agent = self.agent(wanted, "");
        let matched = BufReader::new(agent.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok)
            .any(|line| good(&line));
        let _ = agent.kill();
        let status = agent.wait().unwrap();
        assert!(
            matched,
            "desired state {wanted}: the agent exited before reaching it: {status}"
        );
    }

    /// Returns the pids of all started instances that are still alive.
    fn alive(&self) -> Vec<u32> {
        let began = fs::read_to_string(self.dir.path().join("began")).unwrap_or_default();
        let is_alive = |pid: &u32| {
            let is_workload = fs::read(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|c| String::from_utf8_lossy(&c).contains("began"));
            is_workload && optimus_runner::start_time(*pid).is_some_and(|(_, state)| state != 'Z')
        };
        began
            .lines()
            .filter_map(|pid| pid.parse().ok())
            .filter(is_alive)
            .collect()
    }
}

fn has_phase(line: &str, phase: Phase) -> bool {
    let status = line
        .strip_prefix("status ")
        .map(|json| serde_json::from_str::<AllocStatus>(json).unwrap());
    status.is_some_and(|status| status.phase == phase)
}

#[test]
fn next_agent_recovers_from_a_kill_at_any_failpoint() {
    if !cfg!(debug_assertions) {
        panic!("this build has no failpoints; run it without --release");
    }
    let stops_from = AGENT_POINTS
        .iter()
        .position(|point| *point == "agent.stopping")
        .unwrap();
    // The `after_stop` hook starts like a workload, so a stop also passes the start failpoints.
    let hook_points = AGENT_POINTS[1..stops_from]
        .iter()
        .map(|point| (*point, "stop"));
    let replica_points = AGENT_POINTS
        .into_iter()
        .enumerate()
        .map(|(n, point)| (point, if n < stops_from { "run" } else { "stop" }));
    for (n, (point, armed)) in replica_points.chain(hook_points).enumerate() {
        let owner = format!("optimus-test-{}-step{n}", std::process::id());
        let fixture = Fixture {
            _clean_up: CleanUp(owner.clone()),
            dir: tempfile::tempdir().unwrap(),
            owner,
        };
        if armed == "stop" {
            fixture.until("run", |line| has_phase(line, Phase::Running));
        }
        let mut dying = fixture.agent(armed, &format!("{point}=kill@1"));
        let status = wait_for(point, || dying.try_wait().unwrap());
        assert_eq!(status.signal(), Some(libc::SIGKILL), "{point}: {status}");

        if armed == "run" {
            fixture.until("run", |line| has_phase(line, Phase::Running));
            let alive = wait_for("the workload is running", || {
                Some(fixture.alive()).filter(|alive| !alive.is_empty())
            });
            assert_eq!(
                (alive.len(), count_cgroups(&fixture.owner) > 0),
                (1, true),
                "{point}"
            );
        }
        fixture.until("stop", |line| has_phase(line, Phase::Stopped));
        assert_eq!(
            fixture.alive(),
            Vec::<u32>::new(),
            "{point}: the workload must be stopped"
        );
        let cleaned = fs::read_to_string(fixture.dir.path().join("cleaned")).unwrap_or_default();
        assert_eq!(
            cleaned, "once\n",
            "{point} during {armed}: after_stop must run exactly once"
        );
        fixture.until("none", |line| line.starts_with("gone "));
        assert_eq!(
            count_cgroups(&fixture.owner),
            0,
            "{point}: all cgroups must be removed"
        );
        println!("{point} in a {armed}: made up for");
    }
}
