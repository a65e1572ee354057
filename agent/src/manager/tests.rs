//! Tests of the manager with the mock driver: desired sets, exits and agent restarts.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::pin::Pin;

use optimus_common::RunId;
use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, DumpCommands, FailureKind,
};
use optimus_common::env::{Clock, Env};
use optimus_common::protocol::{LogRequest, NodeFingerprint};
use optimus_common::secret::SecretValue;
use optimus_common::spec::Check;
use optimus_common::time::{Span, Timestamp};
use optimus_test_support::{desired, probe, spec, test_env};
use optimus_test_support::{until, until_some};
use tokio::sync::mpsc;

use super::*;
use crate::alloc::reports::Reports;
use crate::backup::Backups;
use crate::driver::StartError;
use crate::driver::mock::MockDriver;
use crate::handlers::backup::BackupRequests;
use crate::handlers::logs::LogRequests;
use crate::ledger;
use crate::link::handler::{BackupHandler, LogHandler};
use crate::logs::LogError;
use crate::runtime::Runtime;

const DEADLINE: Duration = Duration::from_secs(10);

/// An agent with no real processes. `restart` simulates the agent dying and a new one starting.
struct TestNode {
    dir: tempfile::TempDir,
    env: Env,
    mock: MockDriver,
    manager: Option<Arc<Manager>>,
}

impl TestNode {
    async fn new() -> Self {
        TestNode::with_env(test_env()).await
    }
    async fn with_env(env: Env) -> Self {
        let mut node = TestNode {
            dir: tempfile::tempdir().unwrap(),
            mock: MockDriver::new(env.clone()),
            env,
            manager: None,
        };
        node.start().await;
        node
    }
    fn allocs_dir(&self) -> PathBuf {
        self.dir.path().join("allocs")
    }
    async fn start(&mut self) {
        let env = self.env.clone();
        fs::create_dir_all(self.allocs_dir()).unwrap();
        let sealer = Sealer::from_file(
            &self.dir.path().join("ledger.key"),
            Arc::clone(&env.entropy),
        )
        .unwrap();
        let (writer, contents) = ledger::open(self.dir.path(), &sealer, &env).unwrap();
        let ctx = AllocContext {
            runtime: Runtime::new(env),
            reports: Arc::new(Reports::new(contents.epoch)),
            ledger: Arc::new(writer),
            allocs_dir: self.allocs_dir(),
            retention: Default::default(),
            worker_ended: tokio::sync::Notify::new(),
            metrics: None,
            leases: Default::default(),
            run_registry: Default::default(),
            memory: Arc::new(crate::metrics::node_memory::NodeMemory::new(
                "h1".into(),
                optimus_common::Bytes::mib(1024),
            )),
            checks: Default::default(),
            scrapes: Default::default(),
            artifacts: None,
            // No cgroup can have this name.
            backups: Backups::new(
                self.dir.path(),
                &self.dir.path().join("volumes"),
                "\0",
                Default::default(),
            ),
            files: Arc::new(crate::storage::config_files::ConfigFileRenderer::new(
                "optimus-test",
                None,
            )),
            networks: Default::default(),
        };
        let drivers = BTreeMap::from([("process", Arc::new(self.mock.clone()) as Arc<dyn Driver>)]);
        ctx.files.set_node(&NodeFingerprint::default());
        self.manager = Some(Manager::start(Arc::new(ctx), drivers, sealer, contents).await);
    }
    /// Stops the agent and leaves its runs alive.
    async fn detach(&mut self) {
        let manager = self.manager.take().unwrap();
        manager.ctx.runtime.detach.cancel();
        manager.ctx.runtime.tasks.close();
        tokio::time::timeout(DEADLINE, manager.ctx.runtime.tasks.wait())
            .await
            .unwrap();
        assert_eq!(
            Arc::strong_count(&manager.ctx),
            1,
            "a task still holds a reference to the agent context"
        );
    }
    async fn restart(&mut self) {
        self.detach().await;
        self.start().await;
    }
    fn manager(&self) -> &Arc<Manager> {
        self.manager.as_ref().unwrap()
    }
    fn log_handler(&self) -> LogRequests {
        LogRequests {
            manager: Arc::clone(self.manager()),
            ctx: Arc::clone(&self.manager().ctx),
        }
    }
    fn backup_handler(&self) -> BackupRequests {
        BackupRequests {
            manager: Arc::clone(self.manager()),
            ctx: Arc::clone(&self.manager().ctx),
        }
    }
    async fn accept(&self, generation: u64, allocs: Vec<DesiredAlloc>) {
        self.manager()
            .accept(DesiredSetFrame { generation, allocs })
            .await
            .unwrap();
    }
    fn status(&self, id: AllocId) -> Option<AllocStatus> {
        self.manager().ctx.reports.status(id)
    }
    async fn until(
        &self,
        id: AllocId,
        description: &str,
        condition: impl Fn(&AllocStatus) -> bool,
    ) -> AllocStatus {
        let wait = until_some(description, async || self.status(id).filter(&condition));
        let waited = tokio::time::timeout(DEADLINE, wait).await;
        waited.unwrap_or_else(|_| panic!("not {description}: {:?}", self.status(id)))
    }
    async fn until_mock(&self, description: &str, condition: impl Fn(&MockDriver) -> bool) {
        let wait = until(description, || condition(&self.mock));
        let waited = tokio::time::timeout(DEADLINE, wait).await;
        waited.unwrap_or_else(|_| panic!("never: {description}"));
    }
    async fn running(&self, id: AllocId) -> AllocStatus {
        self.until(id, "running", |s| s.phase == Phase::Running)
            .await
    }
}

#[tokio::test]
async fn desired_set_starts_stops_and_forgets_allocations() {
    let node = TestNode::new().await;
    let a = desired(1, &spec(&["a"]));
    let b = desired(2, &spec(&["b"]));
    node.accept(1, vec![a.clone(), b.clone()]).await;
    assert!(
        node.running(a.id).await.ready,
        "a running allocation without a readiness check must be ready"
    );
    node.running(b.id).await;
    node.accept(
        2,
        vec![
            a.clone(),
            DesiredAlloc {
                run: false,
                ..b.clone()
            },
        ],
    )
    .await;
    let stopped = node
        .until(b.id, "stopped", |s| s.phase == Phase::Stopped)
        .await;
    assert_eq!(
        (stopped.reason, stopped.ready),
        (Some(Reason::StopRequested), false)
    );
    node.accept(3, vec![a.clone()]).await;
    let deadline = tokio::time::Instant::now() + DEADLINE;
    while node.status(b.id).is_some() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the removed allocation must be forgotten"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let full = node.manager().full_report();
    assert_eq!(
        (full.generation, full.statuses.len(), full.gone),
        (3, 1, vec![b.id])
    );
    let older = node
        .manager()
        .accept(DesiredSetFrame {
            generation: 2,
            allocs: vec![],
        })
        .await;
    assert_eq!(
        older,
        Err(OlderGeneration {
            offered: 2,
            held: 3
        })
    );
    assert_eq!(node.mock.starts(), 2);
}

#[tokio::test]
async fn restarted_agent_restarts_nothing_and_reports_missed_exits() {
    let mut node = TestNode::new().await;
    let a = desired(1, &spec(&["a"]));
    let b = desired(2, &spec(&["b"]));
    node.accept(7, vec![a.clone(), b.clone()]).await;
    let before = node.running(a.id).await;
    node.running(b.id).await;
    node.detach().await;
    assert_eq!(
        node.mock.alive(),
        2,
        "a detached agent must leave its runs alive"
    );
    node.mock.exit(b.id, 42);
    node.start().await;
    assert_eq!(
        node.manager().generation(),
        7,
        "the generation must be restored from the ledger"
    );
    let after = node
        .until(a.id, "found", |s| s.phase == Phase::Running)
        .await;
    assert_eq!(
        (after.pid, after.restarts, after.ready),
        (before.pid, 0, true)
    );
    assert!(
        after.seq > before.seq,
        "the sequence number must increase, or the server ignores the status"
    );
    let missed = node
        .until(b.id, "running again", |s| {
            s.phase == Phase::Running && s.restarts == 1
        })
        .await;
    assert_eq!(missed.last_exit.unwrap().code, Some(42));
    assert_eq!(node.mock.starts(), 3);
}

/// A bug in the agent must not leave an allocation without a worker.
#[tokio::test]
async fn panicked_worker_is_replaced() {
    let node = TestNode::new().await;
    node.mock.panic_on_next_start();
    let alloc = desired(1, &spec(&["a"]));
    node.accept(1, vec![alloc.clone()]).await;
    node.running(alloc.id).await;
    node.accept(
        2,
        vec![DesiredAlloc {
            run: false,
            ..alloc.clone()
        }],
    )
    .await;
    node.until(alloc.id, "stopped", |s| s.phase == Phase::Stopped)
        .await;
    assert_eq!((node.mock.starts(), node.mock.alive()), (2, 0));
}

/// A clock on Tokio's paused time, which advances whenever all tasks are idle.
struct VirtualClock(tokio::time::Instant);

impl Clock for VirtualClock {
    fn now(&self) -> Timestamp {
        Timestamp(1_700_000_000_000 + self.0.elapsed().as_millis() as u64)
    }
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

#[tokio::test(start_paused = true)]
async fn agent_runs_for_a_day_without_a_server_and_reports_afterwards() {
    let clock = Arc::new(VirtualClock(tokio::time::Instant::now()));
    let mut node = TestNode::with_env(Env {
        clock,
        ..test_env()
    })
    .await;
    let stable = desired(1, &spec(&["a"]));
    let crashing = desired(2, &spec(&["b"]));
    node.accept(7, vec![stable.clone(), crashing.clone()]).await;
    let before = node.running(stable.id).await;
    node.running(crashing.id).await;
    for hour in 1..=24 {
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(node.mock.exit(crashing.id, hour));
        node.until(crashing.id, "running again", |s| {
            s.phase == Phase::Running && s.restarts == hour as u32
        })
        .await;
        if hour == 12 {
            node.restart().await; // also without a server
        }
    }
    // A server returns with the same desired set.
    node.accept(8, vec![stable.clone(), crashing.clone()]).await;
    let report = node.manager().full_report();
    let reported = |id: AllocId| {
        report
            .statuses
            .iter()
            .map(|s| s.decode::<AllocStatus>().unwrap())
            .find(|s| s.id == id)
            .unwrap()
    };
    assert_eq!(
        (reported(stable.id).pid, reported(stable.id).restarts),
        (before.pid, 0)
    );
    assert_eq!(
        (
            reported(crashing.id).restarts,
            reported(crashing.id).last_exit.unwrap().code
        ),
        (24, Some(24))
    );
    assert_eq!(node.mock.starts(), 2 + 24);
}

#[tokio::test]
async fn dropped_log_lines_are_reported_until_the_loss_stops() {
    let clock = Arc::new(VirtualClock(tokio::time::Instant::now()));
    let node = TestNode::with_env(Env {
        clock,
        ..test_env()
    })
    .await;
    let alloc = desired(1, &spec(&["a"]));
    node.accept(1, vec![alloc.clone()]).await;
    node.running(alloc.id).await;
    // The start needs real time, because it waits for the ledger's thread.
    tokio::time::pause();
    let mut reported = Vec::new();
    for lines in [3, 4, 0, 0] {
        node.mock.drop_log_lines(alloc.id, lines);
        tokio::time::sleep(Duration::from_millis(15_100)).await;
        reported.push(match node.status(alloc.id).unwrap().reason {
            Some(Reason::LogDiskFull { dropped_lines, .. }) => Some(dropped_lines),
            _ => None,
        });
    }
    assert_eq!(reported, [Some(3), Some(7), Some(7), None]);
}

#[tokio::test]
async fn lost_ledger_is_rebuilt_from_live_runs() {
    lost_ledger(|path| fs::write(path, vec![0xA5; 10_000])).await;
    lost_ledger(|path| fs::remove_file(path)).await;
}

async fn lost_ledger(damage_ledger: fn(&std::path::Path) -> std::io::Result<()>) {
    let mut node = TestNode::new().await;
    let a = desired(1, &spec(&["a"]));
    let b = desired(2, &spec(&["b"]));
    node.accept(7, vec![a.clone(), b.clone()]).await;
    let pid = node.running(a.id).await.pid;
    node.running(b.id).await;
    node.detach().await;
    damage_ledger(&node.dir.path().join("ledger.redb")).unwrap();
    // The second allocation also loses its fallback file.
    fs::remove_file(node.allocs_dir().join(b.id.to_string()).join(ALLOC_FILE)).unwrap();
    node.start().await;
    assert_eq!(node.running(a.id).await.pid, pid);
    assert_eq!(node.status(b.id), None);
    assert_eq!(node.mock.alive(), 2);
    node.accept(8, vec![a.clone()]).await;
    let deadline = tokio::time::Instant::now() + DEADLINE;
    while node.mock.alive() != 1 {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the orphaned run must be killed"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert_eq!((node.running(a.id).await.pid, node.mock.starts()), (pid, 2));
}

#[tokio::test]
async fn pending_stop_is_completed_after_agent_restart() {
    let mut node = TestNode::new().await;
    let a = desired(1, &spec(&["a"]));
    node.accept(1, vec![a.clone()]).await;
    node.running(a.id).await;
    node.detach().await;
    // The set without the allocation became durable, but the agent died before acting on it.
    let env = test_env();
    let sealer = Sealer::from_file(
        &node.dir.path().join("ledger.key"),
        Arc::clone(&env.entropy),
    )
    .unwrap();
    let (writer, _) = ledger::open(node.dir.path(), &sealer, &env).unwrap();
    assert!(writer.write_desired(2, vec![], vec![a.id]).await);
    drop(writer);
    node.start().await;
    let deadline = tokio::time::Instant::now() + DEADLINE;
    while node.mock.alive() != 0 || !node.manager().full_report().gone.contains(&a.id) {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the allocation must be stopped and reported as gone"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test]
async fn crash_loop_and_failed_start_are_reported() {
    let node = TestNode::new().await;
    let mut looping = spec(&["a"]);
    looping.restart.delay = Span(0); // the minimum backoff
    let a = desired(1, &looping);
    node.accept(1, vec![a.clone()]).await;
    for restarts in 0..4 {
        node.until(a.id, "running", |s| {
            s.phase == Phase::Running && s.restarts == restarts
        })
        .await;
        assert!(node.mock.exit(a.id, 3));
    }
    let status = node
        .until(a.id, "in a crash loop", |s| {
            matches!(s.reason, Some(Reason::CrashLoop { .. }))
        })
        .await;
    assert_eq!(
        (status.phase, status.last_exit.unwrap().code),
        (Phase::Backoff, Some(3))
    );

    let b = desired(2, &spec(&["b"]));
    let port_taken = Reason::PortTaken {
        port: 20_000,
        holder: None,
    };
    node.mock.fail_next(StartError {
        reason: port_taken.clone(),
        elsewhere: true,
    });
    node.accept(2, vec![b.clone()]).await;
    let failed = node
        .until(b.id, "failed", |s| s.phase == Phase::Failed)
        .await;
    assert_eq!(failed.reason, Some(port_taken));
}

#[tokio::test]
async fn readiness_marks_ready_and_liveness_failure_restarts() {
    let node = TestNode::new().await;
    let mut checked = spec(&["a"]);
    checked.health.readiness = Some(probe(Check::Tcp));
    checked.health.liveness = Some(probe(Check::Tcp));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let a = DesiredAlloc {
        ports: vec![("http".into(), listener.local_addr().unwrap().port())],
        ..desired(1, &checked)
    };
    node.accept(1, vec![a.clone()]).await;
    let ready = node.until(a.id, "ready", |s| s.ready).await;
    assert!(ready.ready_since.is_some() && ready.reason.is_none());
    drop(listener);
    let restarted = node.until(a.id, "restarted", |s| s.restarts >= 1).await;
    assert_eq!(restarted.last_exit.unwrap().signal, Some(libc::SIGTERM));
    let unready = node
        .until(a.id, "not ready", |s| {
            matches!(
                s.reason,
                Some(Reason::NotReady { .. } | Reason::LivenessFailed { .. })
            )
        })
        .await;
    assert!(!unready.ready);
}

#[tokio::test]
async fn unrunnable_spec_fails_with_a_reason() {
    let node = TestNode::new().await;
    let mut container = spec(&["a"]);
    container.driver = spec::Driver::Container(Box::new(spec::Container::from_image("x")));
    let a = desired(1, &container);
    let b = DesiredAlloc {
        spec: optimus_common::protocol::Blob(vec![0xC1]),
        ..desired(2, &container)
    };
    node.accept(1, vec![a.clone(), b.clone()]).await;
    for id in [a.id, b.id] {
        let failed = node.until(id, "failed", |s| s.phase == Phase::Failed).await;
        assert!(matches!(failed.reason, Some(Reason::StartFailed { .. })));
    }
}

#[tokio::test]
async fn logs_of_unknown_allocation_are_refused() {
    let node = TestNode::new().await;
    let (out, _lines) = mpsc::channel(1);
    let request = LogRequest {
        alloc: AllocId(uuid::Uuid::from_u128(9)),
        since: None,
        tail: None,
        follow: false,
        grep: None,
    };
    assert!(matches!(
        node.log_handler().logs(request, out).await,
        Err(LogError::NoSuchAlloc(_))
    ));
}

fn spec_with_after_stop(kind: spec::Kind) -> WorkloadSpec {
    let mut spec = WorkloadSpec {
        kind,
        ..spec(&["a"])
    };
    spec.runtime.after_stop = Some(spec::CommandLine::Argv(vec!["clean-up".into()]));
    spec
}

#[tokio::test]
async fn after_stop_runs_once_before_final_status_is_reported() {
    let mut node = TestNode::new().await;
    let a = desired(1, &spec_with_after_stop(spec::Kind::Service));
    node.accept(1, vec![a.clone()]).await;
    node.running(a.id).await;
    node.mock.exit(a.id, 1);
    node.until(a.id, "started again, and not cleaned up after", |s| {
        s.phase == Phase::Running && s.restarts == 1
    })
    .await;
    node.accept(
        2,
        vec![DesiredAlloc {
            run: false,
            ..a.clone()
        }],
    )
    .await;
    let runs_after_stop = |s: &AllocStatus| {
        s.phase == Phase::Stopping && matches!(s.reason, Some(Reason::AfterStopRunning { .. }))
    };
    let reported = node.until(a.id, "cleaning up", runs_after_stop).await;
    assert_eq!(
        (
            reported.reason.as_ref().map(Reason::root_cause),
            reported.started_at
        ),
        (Some(&Reason::StopRequested), None)
    );
    let hook_started = |mock: &MockDriver| mock.starts() == 3 && mock.alive() == 1;
    node.until_mock("it has begun", hook_started).await;
    // The next agent recognizes the run as the hook.
    node.restart().await;
    node.until(a.id, "cleaning up", runs_after_stop).await;
    assert!(hook_started(&node.mock) && node.mock.exit(a.id, 9));
    let stopped = node
        .until(a.id, "stopped", |s| s.phase == Phase::Stopped)
        .await;
    assert_eq!(
        (stopped.reason, stopped.restarts),
        (Some(Reason::StopRequested), 1)
    );
    assert_eq!(
        stopped.last_exit.unwrap().signal,
        Some(libc::SIGTERM),
        "the last exit must be that of the replica, not the hook"
    );
    node.restart().await;
    node.until(a.id, "stopped", |s| s.phase == Phase::Stopped)
        .await;
    assert_eq!(node.mock.starts(), 3, "once");
}

#[tokio::test]
async fn after_stop_runs_for_job_that_ended_while_agent_was_down() {
    let mut node = TestNode::new().await;
    let a = desired(1, &spec_with_after_stop(spec::Kind::Job));
    node.accept(1, vec![a.clone()]).await;
    node.running(a.id).await;
    node.detach().await;
    node.mock.exit(a.id, 3);
    node.start().await;
    node.until(a.id, "cleaning up", |s| {
        matches!(s.reason, Some(Reason::AfterStopRunning { .. }))
    })
    .await;
    // Neither a stop request nor the hook's success changes the job's result.
    node.accept(
        2,
        vec![DesiredAlloc {
            run: false,
            ..a.clone()
        }],
    )
    .await;
    node.until_mock("it has begun", |mock| {
        mock.starts() == 2 && mock.exit(a.id, 0)
    })
    .await;
    let failed = node.until(a.id, "failed", |s| s.phase.is_terminal()).await;
    assert!(
        matches!(&failed.reason, Some(Reason::Exited { exit }) if exit.code == Some(3)),
        "{failed:?}"
    );
    assert_eq!(failed.phase, Phase::Failed);

    // The hook does not run for an allocation that never ran.
    let b = desired(2, &spec_with_after_stop(spec::Kind::Job));
    node.mock.fail_next(StartError::step("start it", "no"));
    node.accept(3, vec![b.clone()]).await;
    node.until(b.id, "failed", |s| s.phase == Phase::Failed)
        .await;
    assert_eq!(node.mock.starts(), 3);
}

#[tokio::test]
async fn ended_allocation_stays_ended_across_agent_restart() {
    let mut node = TestNode::new().await;
    let a = desired(1, &spec(&["a"]));
    node.accept(1, vec![a.clone()]).await;
    node.running(a.id).await;
    node.accept(
        2,
        vec![DesiredAlloc {
            run: false,
            ..a.clone()
        }],
    )
    .await;
    node.until(a.id, "stopped", |s| s.phase == Phase::Stopped)
        .await;
    node.restart().await;
    node.until(a.id, "stopped", |s| s.phase == Phase::Stopped)
        .await;
    assert_eq!(node.mock.starts(), 1);
}

/// Builds a backup request that is already cancelled, so that it is answered immediately.
fn cancelled_request(task: BackupOperation) -> BackupRequest {
    BackupRequest {
        id: RunId(uuid::Uuid::from_u128(7)),
        number: 1,
        workload: desired(1, &spec(&["a"])).key,
        to: None,
        access: None,
        wal_destination: None,
        first: false,
        password: SecretValue::new("x".to_owned()).unwrap(),
        previous_passwords: vec![],
        recovery: None,
        attached: Default::default(),
        limits: Default::default(),
        abandoned_runs: vec![],
        cancelled: true,
        fetch_only: false,
        new_database_volume: None,
        replaced_database: None,
        must_reach: None,
        granted_directories: vec![],
        before: None,
        timeline: None,
        spares_disk: None,
        has_moved_away: false,
        expected_wal: None,
        task,
    }
}

#[tokio::test]
async fn backup_does_not_start_while_an_allocation_is_starting() {
    let node = TestNode::new().await;
    let env = BTreeMap::from([("MOCK".to_owned(), "start=1h".to_owned())]);
    let running_alloc = desired(1, &spec(&["a"]));
    let starting_alloc = desired(
        2,
        &WorkloadSpec {
            env,
            ..spec(&["a"])
        },
    );
    let request_backup = async || {
        let backup = BackupOperation::Backup {
            volumes: vec![],
            directories: vec![],
            pre: vec![],
            post: vec![],
            freeze: None,
            continuous: false,
            dump: vec![],
            tolerate: vec![],
            suspect: false,
            exclude: vec![],
        };
        let handler = node.backup_handler();
        let (out, mut events) = mpsc::channel(1);
        tokio::join!(
            handler.backup(cancelled_request(backup), out),
            events.recv()
        )
        .1
    };
    node.accept(1, vec![running_alloc.clone()]).await;
    node.running(running_alloc.id).await;
    assert!(
        matches!(request_backup().await, Some(BackupEvent::Failed(_))),
        "the cancelled request must be answered with a failure"
    );
    node.accept(2, vec![running_alloc, starting_alloc.clone()])
        .await;
    node.until(starting_alloc.id, "starting", |s| {
        s.phase == Phase::Starting
    })
    .await;
    assert_eq!(
        request_backup().await,
        None,
        "the request must be dropped, so that the server retries it"
    );
}

#[tokio::test]
async fn restore_completed_by_previous_agent_is_not_cancelled() {
    let node = TestNode::new().await;
    let request = cancelled_request(BackupOperation::Restore {
        snapshot: "1".into(),
        paths: vec![],
        volumes: vec!["data".parse().unwrap()],
        directories: vec![],
        in_place: true,
        dry_run: false,
        until: Some(Timestamp(1)),
        load: None,
        into: None,
    });
    let volumes = node.dir.path().join("volumes");
    fs::create_dir_all(volumes.join(format!("p/dev/.before-web.{}", request.id))).unwrap();
    let backups = Backups::new(node.dir.path(), &volumes, "\0", Default::default()); // as above
    let mut events = backups.begin(
        request,
        vec![],
        None,
        &node.manager().ctx.for_backups(vec![]),
    );
    let last = tokio::time::timeout(
        DEADLINE,
        events.wait_for(|line| !matches!(line, BackupEvent::Progress(_))),
    )
    .await
    .unwrap()
    .unwrap()
    .clone();
    assert!(
        matches!(&last, BackupEvent::Done(BackupTaskOutput::Restored(done)) if done.location.contains("in place")),
        "{last:?}"
    );
    let log = node.dir.path().join("backups/p/dev/wal/web");
    assert!(
        log.join("restored-1").exists(),
        "a restore must start a new WAL timeline, whichever agent completed it"
    );
}

#[tokio::test]
async fn cancelling_interrupted_dump_load_restores_previous_data() {
    let node = TestNode::new().await;
    let executed = node.mock.enable_exec();
    let a = desired(1, &spec(&["a"]));
    node.accept(1, vec![a.clone()]).await;
    node.running(a.id).await;
    let request = cancelled_request(BackupOperation::Restore {
        snapshot: "1".into(),
        paths: vec![],
        volumes: vec![],
        directories: vec![],
        in_place: true,
        dry_run: false,
        until: None,
        load: Some(DumpCommands {
            dump: vec!["dump".into()],
            load: vec!["load".into()],
        }),
        into: None,
    });
    let pre_restore_dir = node.dir.path().join("backups/p/dev/before/web");
    fs::create_dir_all(&pre_restore_dir).unwrap();
    fs::write(pre_restore_dir.join("dump"), "before").unwrap();
    fs::write(pre_restore_dir.join("of"), request.id.to_string()).unwrap();
    let ctx = &node.manager().ctx.for_backups(vec![]);
    let replica_runs = || vec![ctx.run_registry.get(a.id).unwrap()];
    let cases = [
        (vec![], "needs a running replica", true),
        (replica_runs(), "the previous data was restored", true),
        (replica_runs(), "cancelled", false),
    ];
    for (runs, expected, mentions_dump_dir) in cases {
        let next = Backups::new(
            node.dir.path(),
            &node.dir.path().join("volumes"),
            "\0",
            Default::default(),
        ); // as above
        let mut events = next.begin(request.clone(), runs, None, ctx);
        let last = tokio::time::timeout(
            DEADLINE,
            events.wait_for(|line| !matches!(line, BackupEvent::Progress(_))),
        )
        .await
        .unwrap()
        .unwrap()
        .clone();
        let BackupEvent::Failed(failure) = last else {
            panic!("{last:?}")
        };
        assert!(
            failure.message.contains(expected)
                && failure
                    .message
                    .contains(&pre_restore_dir.display().to_string())
                    == mentions_dump_dir,
            "{failure}"
        );
        assert_eq!(failure.kind, FailureKind::Cancelled);
    }
    assert_eq!(
        *executed.lock(),
        [(vec!["load".to_owned()], b"before".to_vec())],
        "the previous data must be loaded exactly once"
    );
}
