//! Tests in which the agent dies or the engine stops at arbitrary moments.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use optimus_agent::agent::AgentConfig;
use optimus_common::lease::LEASE_RENEW_INTERVAL;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, DesiredSetFrame, Phase};
use optimus_common::reason::Reason;
use optimus_common::units::Bytes;
use optimus_test_support::test_env;
use optimus_test_support::wait_for;

use super::engine::{Engine, IMAGE};
use super::{container_name, container_spec, leftover_cgroups, node, replica, web};
use crate::subprocess::AGENT_ENV;
use crate::support::{agent_in, runner};

const LINES: usize = 30_000;
/// A real server grants 8 s. This is longer, so that the next agent starts before expiry even on a busy machine.
pub const LEASE: Duration = Duration::from_secs(12);

/// The agent process that the tests below spawn. It runs one allocation that prints numbered lines, until
/// it is killed.
pub fn agent_process() {
    run_agent_process(replica(77, &line_printer(), None));
}

/// In a process started by [`spawn_agent`], runs an agent with this allocation until it is killed or its stdin closes.
/// It prints each status to stdout, and renews the lease as if a server had granted it.
pub fn run_agent_process(alloc: DesiredAlloc) {
    let dir = std::env::var("OPTIMUS_TEST_DIR").unwrap();
    let config = AgentConfig {
        data_dir: Path::new(&dir).join("agent"),
        runner: runner(),
        ports: (18_000, 18_009),
        allow_unenforced: false,
        workload_user: None,
        address: "127.0.0.1".into(),
        name: None,
        cgroup_owner: std::env::var("OPTIMUS_TEST_OWNER").unwrap(),
        labels: Default::default(),
        mock: false,
        container_engine: Some(std::env::var("OPTIMUS_TEST_ENGINE").unwrap().into()),
        proxy: None,
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let env = test_env();
        let agent = agent_in(config, env.clone()).await;
        let handlers = agent.handlers();
        // Wait for the engine, as a server would: a start without it would count as a restart.
        while !handlers
            .facts
            .facts()
            .drivers
            .contains(&"container".to_owned())
        {
            handlers.facts.facts_changed().await;
        }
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
        let renew = async {
            loop {
                handlers
                    .lease
                    .on_lease_granted(env.clock.monotonic() + LEASE);
                env.clock.sleep(LEASE_RENEW_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = closed => {}
            () = report => {}
            () = renew => {}
        }
        assert!(agent.stop_all(Duration::from_secs(60)).await);
    });
}

/// A workload that prints numbered lines on both streams, with pauses, and then keeps running.
fn line_printer() -> optimus_common::spec::WorkloadSpec {
    let line = format!(
        "i=0; while [ $i -lt {LINES} ]; do echo line $i; [ $((i % 100)) = 0 ] && echo err $i >&2; \
         [ $((i % 1000)) = 0 ] && sleep 0.1; i=$((i+1)); done; echo end; exec sleep 1000"
    );
    let mut spec = container_spec(&line);
    spec.logs.size = Bytes::mib(64);
    spec
}

/// Spawns an agent process. `agent` is the value of [`AGENT_ENV`].
pub fn spawn_agent(agent: &str, engine: &Engine, dir: &Path, owner: &str) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.env(AGENT_ENV, agent).env("OPTIMUS_TEST_DIR", dir);
    command
        .env("OPTIMUS_TEST_OWNER", owner)
        .env("OPTIMUS_TEST_ENGINE", engine.socket());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

fn lines_of(dir: &Path) -> Vec<String> {
    let id = replica(77, &line_printer(), None).id;
    let segments =
        optimus_agent::logs::segments::list(&dir.join("agent/allocs").join(id.to_string()))
            .unwrap();
    let text: String = segments
        .iter()
        .map(|s| std::fs::read_to_string(&s.path).unwrap())
        .collect();
    let (complete, _) = text.rsplit_once('\n').unwrap_or_default(); // the last one may be half written
    complete
        .lines()
        .map(|l| l.split_once(' ').unwrap().1.to_owned())
        .collect()
}

#[test]
fn repeated_agent_kills_duplicate_no_container_and_no_log_line() {
    let engine = Engine::new();
    let dir = tempfile::tempdir().unwrap();
    let owner = format!("optimus-test-{}-ckill", std::process::id());
    // Kill later in each round: before anything exists, during create, during start, and while logs are copied.
    for round in 0..24u64 {
        let mut process = spawn_agent("container::survival", &engine, dir.path(), &owner);
        std::thread::sleep(Duration::from_millis(20 + round * 25)); // chooses the moment of the kill; it does not wait for anything
        process.kill().unwrap();
        process.wait().unwrap();
    }
    // The engine may still create a container for a killed agent's request. Nothing starts it, and the next agent
    // removes it.
    assert!(
        engine.docker(&["ps", "--quiet"]).lines().count() <= 1,
        "{:?}",
        engine.containers()
    );
    let mut last = spawn_agent("container::survival", &engine, dir.path(), &owner);
    let mut statuses = BufReader::new(last.stdout.take().unwrap()).lines();
    let status = statuses.find_map(|line| {
        let status: AllocStatus =
            serde_json::from_str(line.unwrap().strip_prefix("status ")?).unwrap();
        (status.phase == Phase::Running).then_some(status)
    });
    let status = status.unwrap();
    let all = wait_for("the last line has been logged", || {
        Some(lines_of(dir.path())).filter(|l| l.iter().any(|l| l == "O end"))
    });
    let stream_lines = |stream: &str| {
        all.iter()
            .filter_map(|l| l.strip_prefix(stream))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let wanted: Vec<String> = (0..LINES)
        .map(|n| format!("line {n}"))
        .chain(["end".to_owned()])
        .collect();
    let got = stream_lines("O ");
    let errors = stream_lines("E ");
    let first_wrong = got.iter().zip(&wanted).find(|(a, b)| a != b);
    assert!(
        got == wanted,
        "{} lines, first wrong {first_wrong:?}; {status:?}",
        got.len()
    );
    assert_eq!(
        errors,
        (0..LINES)
            .step_by(100)
            .map(|n| format!("err {n}"))
            .collect::<Vec<_>>()
    );
    assert_eq!((engine.containers().len(), status.restarts), (1, 0));
    drop(last.stdin.take());
    for line in statuses {
        drop(line);
    }
    assert!(last.wait().unwrap().success());
    assert!(
        engine.containers().is_empty() && leftover_cgroups(&owner).is_empty(),
        "{:?}",
        leftover_cgroups(&owner)
    );
}

#[test]
fn next_agent_learns_what_happened_while_none_was_running() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let survivor = replica(1, &web(), Some(node.ports.0));
    let mut exiting =
        container_spec("while [ ! -e /tmp/end ]; do sleep 0.05; done; echo last words; exit 42");
    exiting.restart.delay = optimus_common::time::Span::secs(20);
    let exiting = replica(2, &exiting, None);
    node.add_desired([survivor.clone(), exiting.clone()]);
    let before = node.ready(survivor.id);
    node.until(exiting.id, "running", |s| s.phase == Phase::Running);
    node.crash();
    // The file ends the container, and with it a command that has not exited yet.
    engine.docker(&[
        "exec",
        "--detach",
        &container_name(exiting.id, 1),
        "touch",
        "/tmp/end",
    ]);
    wait_for("the container has exited", || {
        (engine.docker(&[
            "inspect",
            "--format",
            "{{.State.Running}}",
            &container_name(exiting.id, 1),
        ]) == "false")
            .then_some(())
    });
    // Add a container with this agent's label but an unknown allocation, and one of another owner.
    let label = engine.docker(&[
        "inspect",
        "--format",
        "{{index .Config.Labels \"optimus.owner\"}}",
        &container_name(survivor.id, 1),
    ]);
    engine.docker(&[
        "run",
        "--detach",
        "--name",
        "leaked",
        "--label",
        &format!("optimus.owner={label}"),
        IMAGE,
        "sleep",
        "1000",
    ]);
    engine.docker(&[
        "run",
        "--detach",
        "--name",
        "stranger",
        "--label",
        "optimus.owner=another",
        IMAGE,
        "sleep",
        "1000",
    ]);
    node.start();
    let after = node.ready(survivor.id);
    assert_eq!(
        (after.pid, after.restarts, after.started_at),
        (before.pid, 0, before.started_at)
    );
    let status = node.until(exiting.id, "restarted with its end known", |s| {
        s.last_exit.is_some()
    });
    assert_eq!(status.last_exit.unwrap().code, Some(42));
    assert_eq!(
        node.logs(exiting.id, None)
            .iter()
            .filter(|l| *l == "last words")
            .count(),
        1
    );
    assert!(
        !engine.containers().contains(&"leaked".to_owned())
            && engine.containers().contains(&"stranger".to_owned())
    );
}

#[test]
fn engine_outage_is_reported_and_containers_return_with_it() {
    let mut engine = Engine::new();
    let mut node = node(&engine);
    let web = replica(1, &web(), Some(node.ports.0));
    let plain = replica(2, &crate::support::shell("sleep 1000"), None);
    node.add_desired([web.clone(), plain.clone()]);
    node.ready(web.id);
    let process = node.until(plain.id, "running", |s| s.phase == Phase::Running);
    let has_driver = |node: &crate::support::Node| {
        node.handlers()
            .facts
            .facts()
            .drivers
            .contains(&"container".to_owned())
    };
    assert!(has_driver(&node));
    engine.stop();
    while has_driver(&node) {
        let handlers = node.handlers();
        node.block_on(async { handlers.facts.facts_changed().await }); // also wakes for unrelated changes
    }
    assert!(
        node.handlers()
            .facts
            .facts()
            .unenforced
            .iter()
            .any(|u| u.starts_with("container: ")),
        "{:?}",
        node.handlers().facts.facts()
    );
    let reports_engine_down = |node: &crate::support::Node| {
        node.handlers()
            .facts
            .facts()
            .conditions
            .iter()
            .any(|c| c.kind == "engine_down")
    };
    wait_for("the node reports the engine_down condition", || {
        reports_engine_down(&node).then_some(())
    });
    // Whether the container ended with the engine or is merely unknown, the reason names the engine and nothing hangs.
    let down = |s: &AllocStatus| {
        matches!(
            s.reason.as_ref().map(Reason::root_cause),
            Some(Reason::EngineDown { .. })
        )
    };
    node.until(web.id, "of a stopped engine", down);
    let late = replica(3, &container_spec("sleep 1000"), None);
    node.add_desired([late.clone()]);
    node.until(late.id, "waiting for the engine", down);
    // An agent that starts without the engine neither assumes its containers are gone nor starts duplicates.
    node.crash();
    let started = Instant::now();
    node.start();
    assert!(
        started.elapsed() < Duration::from_secs(20),
        "{:?}",
        started.elapsed()
    );
    engine.start();
    node.ready(web.id);
    node.until(late.id, "running", |s| s.phase == Phase::Running);
    wait_for("the engine_down condition is cleared", || {
        (has_driver(&node) && !reports_engine_down(&node)).then_some(())
    });
    assert_eq!(
        node.until(plain.id, "running", |s| s.phase == Phase::Running)
            .pid,
        process.pid,
        "process workloads must not be affected by the outage"
    );
    wait_for("each replica has exactly one container", || {
        (engine.containers().len() == 2).then_some(())
    });
}

#[test]
fn externally_removed_container_is_recreated() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let web = replica(1, &web(), Some(node.ports.0));
    node.add_desired([web.clone()]);
    node.ready(web.id);
    engine.docker(&["rm", "--force", &container_name(web.id, 1)]);
    let status = node.until(web.id, "made again", |s| s.ready && s.restarts == 1);
    assert_eq!(status.phase, Phase::Running);
    assert!(engine.containers().contains(&container_name(web.id, 2)));
}

#[test]
fn next_agent_removes_the_containers_of_interrupted_stops_and_starts() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let mut spec = container_spec("trap '' TERM; echo up; exec sleep 1000");
    spec.stop.grace = optimus_common::time::Span::secs(600);
    let stopping = replica(1, &spec, None);
    node.add_desired([stopping.clone()]);
    node.logged(stopping.id, "up");
    let name = container_name(stopping.id, 1);
    let format = "optimus.owner={{index .Config.Labels \"optimus.owner\"}}";
    let label = engine.docker(&["inspect", "--format", format, &name]);
    node.drop_all();
    node.crash();
    engine.docker(&["kill", &name]);
    engine.docker(&["wait", &name]);
    node.start();
    wait_for("the stopped container is removed", || {
        engine.containers().is_empty().then_some(())
    });

    // Without its allocation file, a run is kept until the next desired set.
    let orphan = replica(2, &spec, None);
    node.add_desired([orphan.clone()]);
    node.logged(orphan.id, "up");
    node.drop_all();
    node.crash();
    let file = format!("allocs/{}/alloc", orphan.id);
    std::fs::remove_file(node.config.data_dir.join(file)).unwrap();
    node.start();
    assert_eq!(engine.containers(), [container_name(orphan.id, 1)]);
    node.drop_all();
    wait_for("the orphan is removed", || {
        engine.containers().is_empty().then_some(())
    });

    // The engine may complete a request of the dead agent after the next one has started.
    node.crash();
    node.start();
    engine.docker(&["create", "--label", &label, IMAGE, "true"]);
    wait_for("the late container is removed", || {
        engine.containers().is_empty().then_some(())
    });
}
