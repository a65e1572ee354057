//! Every surface agrees with the problem list, for broken and for healthy workloads.

use optimus_api_types::problems::{ProblemList, ProblemSeverity};
use optimus_common::alert::{AlertRuleSpec, Condition};
use optimus_common::gauge::Gauge;
use optimus_common::model::alerts::AlertScope;
use optimus_common::model::council::{CouncilAction, CouncilSnapshot, CouncilSubject};
use optimus_common::protocol::NodeCondition;
use optimus_common::reason::Oom;
use optimus_common::spec::OverlapPolicy;
use optimus_core::request_failures::Responses;
use optimus_insight::diagnosis::{Case, Suspicion, diagnose, urgency};
use optimus_insight::problems::Health;
use optimus_insight::view::SummaryCache;

use super::alert_defaults::report;
use super::alerts::{Monitor, NONE, active, busy, running, running_site};
use super::backups::{BackupHarness, policy};
use super::fleet::{Fleet, Script, cron};
use super::*;

fn health<'a>(world: &'a World, monitor: &'a Monitor) -> Health<'a> {
    Health::new(&world.state, Some(&monitor.latest), world.now)
}

pub(super) fn list(world: &World, monitor: &Monitor) -> ProblemList {
    view::problems(
        &health(world, monitor),
        &SummaryCache::new(&world.state),
        100,
        |_| true,
    )
}

fn diagnosis_of(world: &World, monitor: &Monitor) -> optimus_api_types::diagnosis::Diagnosis {
    diagnose(
        &Case::new(
            &world.state,
            Some(&monitor.latest),
            &key("web"),
            &|_| true,
            world.now,
        )
        .unwrap(),
    )
}

fn council_snapshot(world: &World, monitor: &Monitor) -> CouncilSnapshot {
    let sources = optimus_insight::council::Sources {
        state: &world.state,
        observation: Some(&monitor.latest),
        history: &|_, _, _, _, _| vec![],
        now: world.now,
    };
    optimus_insight::council::snapshot(
        sources,
        CouncilSubject::Workload(key("web")),
        diagnosis_of(world, monitor).findings,
    )
}

/// Returns each surface, and whether it reports that something is wrong with `web`.
fn surfaces(world: &World, monitor: &Monitor) -> [(&'static str, bool); 6] {
    let health = health(world, monitor);
    let summaries = SummaryCache::new(&world.state);
    let row = world.state.workload(&key("web")).unwrap();
    let status = view::status(&health, Some(1), 1, 1, &summaries, |_| true).unwrap();
    let explained = view::with_problems(
        view::explain_workload(&world.state, row, world.now),
        &health.workload(row),
    );
    [
        ("list", !list(world, monitor).problems.is_empty()),
        ("status", status.summary.contains("has a problem")),
        (
            "fleet",
            !view::fleet(&health, &summaries, |_| true)
                .unhealthy
                .is_empty(),
        ),
        (
            "explain",
            explained
                .evidence
                .iter()
                .any(|line| line.starts_with("problem:")),
        ),
        (
            "diagnose",
            !diagnosis_of(world, monitor).findings.is_empty(),
        ),
        (
            "council",
            urgency(&health, &row.key) == Some(Suspicion::Failing),
        ),
    ]
}

fn crash(world: &mut World, ran_for: Span, oom: Option<Oom>) {
    let at = world.now;
    report(world, |status| {
        status.restarts += 1;
        status.started_at = Some(at);
        status.last_exit = Some(Exit {
            code: Some(1),
            signal: None,
            oom,
            at,
            ran_for,
        });
    });
}

pub(super) fn respond(monitor: &mut Monitor, requests: u64, errors: u64) {
    monitor.responses = Responses { requests, errors };
}

fn behave(world: &mut World, behaviour: Behaviour) {
    world.behaviour.insert(1, behaviour);
    world.run(1);
}

fn stall_job(world: &mut World, overlap: OverlapPolicy) {
    let mut fleet = Fleet::new(1);
    fleet.set_script(
        "web",
        Script {
            takes: Span::secs(86_400),
            ..Script::default()
        },
    );
    let mut job = cron("* * * * *");
    job.schedule.as_mut().unwrap().overlap = overlap;
    fleet.deploy("web", job);
    fleet.advance_by(390, 1);
    world.now = fleet.now;
    world.state = fleet.state;
}

fn fail_job(world: &mut World, job: WorkloadSpec, ago: Span) {
    let mut fleet = Fleet::new(1);
    let script = Script {
        exits: vec![1],
        ..Script::default()
    };
    fleet.set_script("web", script);
    fleet.deploy("web", job);
    fleet.advance_by(3600, 10);
    world.now = fleet.now + ago;
    world.state = fleet.state;
}

/// A way to break `web`, with the problem and the default alert that must follow within `seconds`.
struct Fault {
    name: &'static str,
    code: &'static str,
    rule: &'static str,
    seconds: u64,
    inject: fn(&mut World, &mut Monitor),
}

const FAULTS: [Fault; 14] = [
    Fault {
        name: "is a job whose run blocks its schedule",
        code: "job_failed",
        rule: "job-failed",
        seconds: 10,
        inject: |world, _| stall_job(world, OverlapPolicy::Forbid),
    },
    Fault {
        name: "is a job whose runs are always replaced",
        code: "job_failed",
        rule: "job-failed",
        seconds: 10,
        inject: |world, _| stall_job(world, OverlapPolicy::Replace),
    },
    Fault {
        name: "crashes at once",
        code: "crash_loop",
        rule: "workload-unavailable",
        seconds: 130,
        inject: |world, _| behave(world, Behaviour::Crashes),
    },
    Fault {
        name: "crashes every hour",
        code: "crash_loop",
        rule: "crash-loop",
        seconds: 1800,
        inject: |world, _| {
            for _ in 0..3 {
                world.now = world.now + Span::secs(3600);
                crash(world, Span::secs(3600), None);
            }
        },
    },
    Fault {
        name: "fails its health check",
        code: "unavailable",
        rule: "workload-unavailable",
        seconds: 70,
        inject: |world, _| behave(world, Behaviour::NeverReady),
    },
    Fault {
        name: "loses its node",
        code: "unavailable",
        rule: "workload-unavailable",
        seconds: 70,
        inject: |world, _| {
            world.apply(Command::NodeDown {
                node: NodeId(id(100)),
            });
        },
    },
    Fault {
        name: "has more replicas than fit",
        code: "replicas_not_ready",
        rule: "replicas-not-ready",
        seconds: 1000,
        inject: |world, _| {
            let deployment = DeploymentId(world.next_id());
            world.apply(Command::Scale {
                key: key("web"),
                replicas: 12,
                deployment,
            });
            world.run(5);
        },
    },
    Fault {
        name: "runs out of memory",
        code: "out_of_memory",
        rule: "out-of-memory",
        seconds: 10,
        inject: |world, _| {
            let limit = Bytes::mib(64);
            crash(
                world,
                Span::secs(20),
                Some(Oom {
                    limit,
                    peak: limit,
                    kills: 1,
                    by_host: false,
                }),
            );
        },
    },
    Fault {
        name: "fails a tenth of many requests",
        code: "requests_failing",
        rule: "high-5xx-rate",
        seconds: 310,
        inject: |_, monitor| respond(monitor, 1000, 100),
    },
    Fault {
        name: "fails a third of few requests",
        code: "requests_failing",
        rule: "high-5xx-rate",
        seconds: 360,
        inject: |_, monitor| respond(monitor, 3, 1),
    },
    Fault {
        name: "fails one request every ten seconds",
        code: "requests_failing",
        rule: "high-5xx-rate",
        seconds: 340,
        inject: |_, monitor| respond(monitor, 1, 1),
    },
    Fault {
        name: "fails one request every ten minutes",
        code: "requests_failing",
        rule: "high-5xx-rate",
        seconds: 3600,
        inject: |_, monitor| {
            monitor.request_interval = Span::secs(600);
            respond(monitor, 1, 1);
        },
    },
    Fault {
        name: "is a job whose run on a deploy failed",
        code: "job_failed",
        rule: "job-failed",
        seconds: 10,
        inject: |world, _| fail_job(world, super::fleet::job(), Span(0)),
    },
    Fault {
        name: "is a monthly job whose run failed",
        code: "job_failed",
        rule: "job-failed",
        seconds: 10,
        inject: |world, _| fail_job(world, cron("1 0 1 * *"), Span::secs(20 * 86_400)),
    },
];

#[test]
fn no_surface_calls_a_broken_workload_healthy() {
    let mut silent = vec![];
    for fault in FAULTS {
        let name = fault.name;
        let (mut world, mut monitor) = running(1);
        (fault.inject)(&mut world, &mut monitor);
        let transitions = monitor.watch(&mut world, fault.seconds);
        assert!(
            transitions.contains(&format!("firing {} shop/dev/web", fault.rule)),
            "{name}: {transitions:?}"
        );
        assert!(
            transitions.iter().all(|line| line.starts_with("firing")),
            "{name}: {transitions:?}"
        );
        let mut problems = list(&world, &monitor).problems;
        problems.retain(|problem| problem.workload.is_some());
        assert!(
            problems.len() == 1 && problems[0].code == fault.code,
            "{name}: {problems:?}"
        );
        assert!(
            problems[0].alerts.contains(&active(&world, fault.rule).id),
            "{name}"
        );
        silent.extend(
            surfaces(&world, &monitor)
                .into_iter()
                .filter(|(_, reports)| !reports)
                .map(|(surface, _)| format!("{surface}: {name}")),
        );
    }
    assert_eq!(silent, NONE);
}

#[test]
fn healthy_cluster_under_steady_deployments_raises_nothing() {
    let (mut world, mut monitor) = running(2);
    for version in 2..30 {
        world.deploy(
            "web",
            WorkloadSpec {
                replicas: Some(1 + version % 3),
                ..spec_version(version)
            },
        );
        for step in 0..20 {
            // A stray error is not a failure.
            respond(&mut monitor, 2, u64::from(step == 5));
            world.reconcile();
            assert_eq!(list(&world, &monitor).problems, []);
            world.step_agents();
            monitor.assert_quiet(&mut world, 10);
            for (surface, reports) in surfaces(&world, &monitor) {
                assert!(!reports, "{surface} in step {step} of release {version}");
            }
        }
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    }
    let notices = list(&world, &monitor).notices;
    let codes = notices.iter().map(|notice| &notice.code);
    assert!(
        codes.eq(["no_heartbeat", "single_point_of_failure"]),
        "{notices:?}"
    );
}

#[test]
fn burst_of_errors_is_shown_but_raises_no_alert() {
    let (mut world, mut monitor) = running(1);
    respond(&mut monitor, 8, 8);
    monitor.watch(&mut world, 10);
    assert_eq!(
        list(&world, &monitor).problems[0].summary,
        "8 of the last 8 requests got a 5xx response"
    );
    respond(&mut monitor, 0, 0);
    assert_eq!(monitor.watch(&mut world, 900), NONE);
    assert_eq!(list(&world, &monitor).problems, []);
}

#[test]
fn council_rolls_back_only_a_release_with_which_the_errors_began() {
    // The errors in each interval before the deployment, and in the two minutes after it.
    for (before, after, is_blamed) in [(0, 1, true), (1, 1, false), (0, 0, false)] {
        let (mut world, mut monitor) = running(1);
        respond(&mut monitor, 1, 0);
        monitor.watch(&mut world, 60);
        respond(&mut monitor, 1, before);
        monitor.watch(&mut world, 60);
        world.deploy("web", spec_version(2));
        world.run(20);
        respond(&mut monitor, 1, after);
        monitor.watch(&mut world, 120);
        respond(&mut monitor, 1, 1);
        monitor.watch(&mut world, 120);
        let snapshot = council_snapshot(&world, &monitor);
        let rollback = Some(CouncilAction::RollBack { from: 2, to: 1 });
        let is_proposed = optimus_insight::council::deliberate(&snapshot)
            .iter()
            .any(|result| result.action == rollback);
        assert_eq!(is_proposed, is_blamed, "{before} {after}: {snapshot:?}");
    }
}

#[test]
fn council_reports_a_failure_without_a_proven_cause() {
    let (mut world, mut monitor) = running(1);
    respond(&mut monitor, 20, 20);
    monitor.watch(&mut world, 60);
    let facts = council_snapshot(&world, &monitor).workload.unwrap();
    assert!(
        facts.findings.len() == 1 && facts.rollback.is_none(),
        "{facts:?}"
    );
}

#[test]
fn error_alert_of_an_idle_service_resolves_only_after_a_good_response() {
    let (mut world, mut monitor) = running_site();
    respond(&mut monitor, 1, 1);
    monitor.watch(&mut world, 400);
    // A restarted server has no counts.
    let mut monitor = Monitor::new();
    monitor.workload.set(Gauge::RequestRate, 0.0);
    monitor.watch(&mut world, 10);
    assert_eq!(monitor.watch(&mut world, 900), NONE);
    assert_eq!(list(&world, &monitor).problems.len(), 1);
    respond(&mut monitor, 1, 0);
    monitor.watch(&mut world, 10);
    respond(&mut monitor, 0, 0);
    assert_eq!(
        monitor.watch(&mut world, 300),
        ["resolved high-5xx-rate shop/dev/web"]
    );
}

#[test]
fn firing_alert_is_a_problem_with_current_values() {
    let (mut world, mut monitor) = busy();
    monitor.watch(&mut world, 70);
    monitor.workload.set(Gauge::CpuPercent, 88.0);
    monitor.assert_quiet(&mut world, 10);
    assert_eq!(
        list(&world, &monitor).problems[0].summary,
        "alert busy is firing: cpu_percent is 88%, above 80%"
    );
}

#[test]
fn crash_loop_alert_has_the_current_restart_count() {
    let (mut world, mut monitor) = running(1);
    for _ in 0..20 {
        crash(&mut world, Span::secs(30), None);
        monitor.watch(&mut world, 30);
    }
    let (key, row) = world.state.alerts.active.get_min().unwrap();
    let alert = health(&world, &monitor).current_alert(key, &row.alert);
    assert!(
        alert.summary.starts_with("web-0 has restarted 20 times"),
        "{alert:?}"
    );
}

#[test]
fn rolled_back_release_is_a_problem_and_later_a_notice() {
    let (mut world, monitor) = running(1);
    world.behaviour.insert(2, Behaviour::NeverReady);
    world.deploy("web", spec_version(2));
    world.run(120);
    assert!(
        list(&world, &monitor).problems[0]
            .summary
            .starts_with("release 2 was rolled back")
    );
    world.now = world.now + Span::secs(1800);
    let later = list(&world, &monitor);
    assert_eq!(later.problems, []);
    assert!(
        later
            .notices
            .iter()
            .any(|notice| notice.code == "deployment_failed")
    );
}

#[test]
fn lost_node_with_a_volume_names_the_move_that_is_possible() {
    for (destination, flag, loss) in [
        (Some("node:spare"), "--from-backup", "a restore would lose"),
        (None, "--adopt", "no backup"),
    ] {
        let mut harness = BackupHarness::new(policy());
        harness.request(BackupTask::Backup);
        let mut world = harness.world;
        let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
        let point = Arc::make_mut(&mut row.points[0]);
        point.to = destination.map(str::to_owned);
        point.volumes = vec![Name::new("data").unwrap()];
        let lost = NodeId(id(100));
        let spare = Node {
            id: NodeId(id(101)),
            facts: facts("spare"),
            ..Node::clone(&world.state.nodes[&lost])
        };
        world.state.nodes.insert(spare.id, Arc::new(spare));
        world.state = State::from_bytes(&world.state.to_bytes()).unwrap();
        let replica = world.replicas("db").remove(0);
        world.apply(Command::NodeDown { node: lost });
        world.run(5);
        let mut monitor = Monitor::new();
        monitor.watch(&mut world, 70);

        let problems = health(&world, &monitor).workload(world.state.workload(&key("db")).unwrap());
        assert_eq!(problems[0].severity, ProblemSeverity::Critical);
        assert!(problems[0].evidence[0].contains(loss), "{problems:?}");
        let explained = view::with_problems(
            view::explain_allocation(&world.state, &replica, world.now),
            &problems,
        );
        let case = Case::new(&world.state, None, &key("db"), &|_| true, world.now).unwrap();
        let command = format!("optimus volume move shop/dev/data --to spare {flag}");
        for advice in [
            problems[0].next_step.clone(),
            explained.hint.unwrap(),
            active(&world, "workload-unavailable").next_step,
            format!("{:?}", diagnose(&case)),
        ] {
            assert!(advice.contains(&command), "{advice}");
        }
    }
}

#[test]
fn rule_needs_the_cluster_version_of_its_condition() {
    for (condition, level) in [
        (Condition::CertificateExpiring, 6),
        (Condition::JobFailed, 7),
        (Condition::TunnelUnreachable, 7),
        (Condition::DeploymentFailed, 8),
    ] {
        let spec = AlertRuleSpec {
            condition: Some(condition),
            ..AlertRuleSpec::default()
        };
        let change = AlertChange::SetRule {
            scope: AlertScope::WORKLOADS,
            name: Name::new("mine").unwrap(),
            spec,
        };
        assert_eq!(Command::Alerts(change).level(), level);
    }
}

#[test]
fn council_does_not_repeat_a_dead_node_for_its_workloads() {
    let (mut world, monitor) = running(1);
    world.apply(Command::NodeDown {
        node: NodeId(id(100)),
    });
    world.run(5);
    assert_eq!(list(&world, &monitor).problems[0].code, "node_down");
    assert_eq!(
        council_snapshot(&world, &monitor)
            .workload
            .unwrap()
            .findings,
        []
    );
}

#[test]
fn status_and_council_ignore_the_jobs_of_pipelines() {
    let mut world = World::new(1);
    let monitor = Monitor::new();
    let mut job = super::fleet::job();
    job.labels
        .insert(optimus_api_types::pipelines::JOB_LABEL.into(), "1".into());
    world.deploy("web", job);
    world.run(5);
    let status = view::status(
        &health(&world, &monitor),
        None,
        1,
        1,
        &SummaryCache::default(),
        |_| true,
    );
    assert_eq!(status.unwrap().workloads, 0);
    assert_eq!(council_snapshot(&world, &monitor).workload, None);
}

#[test]
fn service_that_rejects_every_request_is_a_problem() {
    let (mut world, mut monitor) = running(1);
    respond(&mut monitor, 20, 20);
    monitor.watch(&mut world, 10);
    monitor.latest.rejected_requests = std::mem::take(&mut monitor.latest.failing_requests);
    assert_eq!(list(&world, &monitor).problems[0].code, "requests_rejected");
}

#[test]
fn node_condition_that_affects_no_replica_is_not_a_problem() {
    for (kind, problems) in [("engine_down", 0), ("disk_low", 0), ("disk_full", 1)] {
        let (mut world, monitor) = running(1);
        let mut facts = facts("host-0");
        facts.conditions = vec![NodeCondition {
            kind: kind.into(),
            message: kind.into(),
        }];
        world.apply(Command::NodeUp {
            node: NodeId(id(100)),
            facts,
        });
        assert_eq!(list(&world, &monitor).problems.len(), problems, "{kind}");
    }
}
