//! Each diagnosis rule, with the similar situation that it must not match.

use optimus_api_types::diagnosis::Diagnosis;
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::metric::Metric;
use optimus_common::model::diagnosis::{Cause, Confidence, Remedy};
use optimus_common::protocol::{LogLine, NodeCondition};
use optimus_common::reason::Oom;
use optimus_core::observation::Observation;
use optimus_core::request_failures::RequestFailures;
use optimus_insight::diagnosis::{self, Case, Replica, is_suspect};

use super::*;

const MIB: u64 = 1 << 20;

fn web() -> WorkloadSpec {
    let interval = Span::secs(2);
    let timeout = Span::secs(1);
    let grace = Span::secs(10);
    let probe = Probe {
        check: Check::Tcp,
        port: None,
        host: None,
        interval,
        timeout,
        grace,
        connect_only: false,
        first_request: None,
        healthy_after: 1,
        unhealthy_after: 3,
    };
    WorkloadSpec {
        replicas: Some(1),
        health: Health {
            readiness: Some(probe.clone()),
            liveness: Some(probe),
        },
        ..spec()
    }
}

/// Returns a cluster in which `web` has been ready for two minutes.
fn healthy() -> World {
    let mut world = World::new(1);
    world.deploy("web", web());
    world.run(5);
    world.now = world.now + Span::secs(120);
    world
}

fn report(world: &mut World, alloc: &Alloc, change: impl FnOnce(&mut AllocStatus)) {
    world.seq += 1;
    let mut status = AllocStatus {
        seq: world.seq,
        ..AllocStatus::clone(alloc.status.as_ref().unwrap())
    };
    change(&mut status);
    world.apply(Command::Report {
        node: alloc.node,
        statuses: vec![status],
        gone: vec![],
    });
}

fn exit(world: &World, code: i32, seconds: u64) -> Exit {
    Exit {
        code: Some(code),
        signal: None,
        oom: None,
        at: world.now,
        ran_for: Span::secs(seconds),
    }
}

fn end(world: &mut World, alloc: &Alloc, exit: Exit, reason: Reason) {
    report(world, alloc, |s| {
        s.phase = Phase::Backoff;
        s.ready = false;
        s.restarts = 1;
        s.last_exit = Some(exit);
        s.reason = Some(reason);
    });
}

fn crash(world: &mut World, name: &str, code: i32) {
    let alloc = world.replicas(name).remove(0);
    let exit = exit(world, code, 1);
    end(world, &alloc, exit.clone(), Reason::Exited { exit });
}

fn crashed(code: i32) -> World {
    let mut world = healthy();
    crash(&mut world, "web", code);
    world
}

fn with_reason(ready: bool, reason: Reason) -> World {
    let mut world = healthy();
    let alloc = world.replicas("web").remove(0);
    report(&mut world, &alloc, |status| {
        status.ready = ready;
        status.reason = Some(reason);
    });
    world
}

fn not_ready(last: &str, listening: &[u16]) -> World {
    with_reason(
        false,
        Reason::NotReady {
            probe: "GET /".into(),
            last: last.into(),
            listening: listening.to_vec(),
            port: Some(80),
        },
    )
}

fn oom_killed(peak_mib: u64) -> World {
    let mut world = healthy();
    let oom = Oom {
        limit: Bytes::mib(64),
        peak: Bytes::mib(peak_mib),
        kills: 1,
        by_host: false,
    };
    let alloc = world.replicas("web").remove(0);
    let exit = Exit {
        oom: Some(oom),
        ..exit(&world, 137, 70)
    };
    end(
        &mut world,
        &alloc,
        exit.clone(),
        Reason::OutOfMemory { exit, oom },
    );
    world
}

fn raise_condition(world: &mut World, kind: &str) {
    let conditions = vec![NodeCondition {
        kind: kind.into(),
        message: kind.into(),
    }];
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts: NodeFingerprint {
            conditions,
            ..facts("host-0")
        },
    });
}

fn examine(
    world: &World,
    observation: Option<&Observation>,
    add: impl Fn(&mut Replica<'_>),
) -> Diagnosis {
    let mut case = Case::new(
        &world.state,
        observation,
        &key("web"),
        &|_| false,
        world.now,
    )
    .unwrap();
    case.replicas.iter_mut().for_each(add);
    diagnosis::diagnose(&case)
}

fn first(world: &World, add: impl Fn(&mut Replica<'_>)) -> Option<(Cause, Option<Remedy>)> {
    examine(world, None, add)
        .findings
        .into_iter()
        .next()
        .map(|finding| (finding.cause, finding.remedy))
}

fn cause(world: &World, add: impl Fn(&mut Replica<'_>)) -> Option<Cause> {
    first(world, add).map(|(cause, _)| cause)
}

fn nothing(_: &mut Replica<'_>) {}

fn logs(lines: &[&str]) -> impl Fn(&mut Replica<'_>) {
    move |replica| {
        replica.logs = lines
            .iter()
            .map(|text| LogLine {
                at: replica.run.end,
                stderr: true,
                text: (*text).into(),
            })
            .collect()
    }
}

fn usage(values: &[(Metric, u64)]) -> impl Fn(&mut Replica<'_>) {
    move |replica| {
        replica.usage.0 = values
            .iter()
            .map(|(metric, value)| (*metric, vec![*value; 30]))
            .collect()
    }
}

fn memory(mib_at: fn(u64) -> u64) -> impl Fn(&mut Replica<'_>) {
    move |replica| {
        replica.memory = (
            (0..70).map(|second| mib_at(second) * MIB).collect(),
            Span::secs(1),
        )
    }
}

#[test]
fn healthy_workload_has_no_finding_whatever_it_logs() {
    let world = healthy();
    assert!(!is_suspect(&world.state, None, &key("web"), world.now));
    for line in [
        "ERROR: connection refused",
        "ERROR: upload 7 of a customer failed: no space left on device",
        "ERROR: remote agent: too many open files",
        "ERROR: remote agent: can't start new thread",
    ] {
        assert_eq!(cause(&world, logs(&[line; 5])), None, "{line}");
    }
    assert_eq!(
        cause(
            &world,
            logs(&[
                "No module named 'x'",
                "no space left on device",
                "KeyError: 'A'"
            ])
        ),
        None
    );
}

#[test]
fn unexplained_failure_has_an_unknown_cause_and_keeps_text_out_of_the_finding() {
    let world = not_ready("HTTP 500: token hunter2", &[80]);
    assert!(is_suspect(&world.state, None, &key("web"), world.now));
    let diagnosis = examine(&world, None, logs(&["password hunter2"]));
    assert_eq!(diagnosis.findings[0].cause, Cause::Unknown);
    let findings = format!("{:?}", diagnosis.findings);
    assert!(
        findings.contains("HTTP 500") && !findings.contains("hunter2"),
        "{findings}"
    );
    assert_eq!(diagnosis.log_lines, ["password hunter2"]);
}

#[test]
fn out_of_memory_needs_a_kill_at_the_replicas_own_limit() {
    let raise = Remedy::RaiseMemory {
        limit: Bytes::mib(128),
    };
    assert_eq!(
        first(&oom_killed(64), nothing),
        Some((Cause::OutOfMemory, Some(raise)))
    );
    assert_eq!(cause(&crashed(137), nothing), Some(Cause::Unknown));
    let mut starved_host = oom_killed(20);
    raise_condition(&mut starved_host, "memory_pressure");
    assert_eq!(cause(&starved_host, nothing), Some(Cause::UnhealthyNode));
}

#[test]
fn killed_children_count_only_at_the_current_limit() {
    let mut world = healthy();
    let alloc = world.replicas("web").remove(0);
    report(&mut world, &alloc, |status| {
        status.child_oom_kills = Some(2)
    });
    assert_eq!(
        first(&world, usage(&[(Metric::MemoryPeak, 64 * MIB)])),
        Some((
            Cause::OutOfMemory,
            Some(Remedy::RaiseMemory {
                limit: Bytes::mib(128)
            })
        ))
    );
    assert_eq!(
        first(&world, usage(&[(Metric::MemoryPeak, 32 * MIB)])),
        Some((Cause::OutOfMemory, None)),
        "the kill is listed, but does not call for a higher limit"
    );
}

#[test]
fn leak_is_steady_growth_and_not_a_sawtooth_plateau_or_step() {
    let world = healthy();
    assert_eq!(
        first(&world, memory(|t| 25 + t / 2)),
        Some((Cause::MemoryLeak, Some(Remedy::Restart)))
    );
    assert_eq!(
        cause(&oom_killed(64), memory(|t| 28 + t / 2)),
        Some(Cause::MemoryLeak)
    );
    assert_eq!(
        cause(&oom_killed(64), memory(|t| 2 + t / 4)),
        Some(Cause::OutOfMemory)
    );
    assert_eq!(cause(&world, memory(|t| 40 + t % 24)), None);
    assert_eq!(cause(&world, memory(|t| (10 + t).min(55))), None);
    assert_eq!(
        cause(&world, memory(|t| if t < 40 { 20 } else { 60 })),
        None
    );
    assert_eq!(
        cause(&world, memory(|t| 5 + t / 3)),
        None,
        "a warm-up far below the limit"
    );
}

#[test]
fn throttling_explains_slowness_but_not_a_crash() {
    let throttled = [(Metric::Cpu, 500), (Metric::CpuThrottled, 450)];
    assert_eq!(
        first(&healthy(), usage(&throttled)),
        Some((
            Cause::CpuThrottling,
            Some(Remedy::RaiseCpu {
                cpu: Millicores(1000)
            })
        ))
    );
    assert_eq!(
        cause(
            &healthy(),
            usage(&[(Metric::Cpu, 450), (Metric::CpuThrottled, 20)])
        ),
        None
    );
    assert_eq!(cause(&crashed(1), usage(&throttled)), Some(Cause::Unknown));
}

#[test]
fn only_the_last_logged_error_explains_a_crash() {
    let world = crashed(1);
    assert_eq!(
        cause(
            &world,
            logs(&["connection refused", "No module named 'flask'"])
        ),
        Some(Cause::MissingDependency)
    );
    assert_eq!(
        cause(
            &world,
            logs(&["No module named 'flask'", "KeyError: 'API_KEY'"])
        ),
        Some(Cause::BadConfiguration)
    );
    assert_eq!(
        cause(&world, logs(&["KeyError: 'user'"])),
        Some(Cause::Unknown)
    );
    assert_eq!(
        cause(&crashed(127), nothing),
        Some(Cause::MissingDependency)
    );
}

#[test]
fn exhausted_limits_need_an_error_and_not_only_a_high_count() {
    let raise = Remedy::RaisePids { pids: 200 };
    assert_eq!(
        first(&crashed(1), logs(&["can't start new thread"])),
        Some((Cause::PidsExhausted, Some(raise)))
    );
    assert_eq!(
        cause(
            &crashed(1),
            logs(&["recv: Resource temporarily unavailable"])
        ),
        Some(Cause::Unknown)
    );
    assert_eq!(
        cause(&healthy(), |replica| {
            logs(&["accept: too many open files"; 3])(replica);
            usage(&[(Metric::Fds, 1024)])(replica);
        }),
        Some(Cause::FileDescriptorsExhausted)
    );
    assert_eq!(
        cause(
            &healthy(),
            usage(&[(Metric::Pids, 100), (Metric::Fds, 50_000)])
        ),
        None
    );
}

#[test]
fn full_disk_is_blamed_only_for_a_failed_write() {
    let volume = Reason::VolumeFull {
        volume: "data".into(),
        used: Bytes::mib(10),
        size: Bytes::mib(10),
    };
    assert_eq!(
        first(&with_reason(true, volume), nothing),
        Some((Cause::DiskFull, None))
    );
    let mut world = crashed(1);
    raise_condition(&mut world, "disk_full");
    let cordon = Remedy::CordonNode {
        node: NodeId(id(100)),
    };
    assert_eq!(
        first(&world, logs(&["No space left on device"])),
        Some((Cause::DiskFull, Some(cordon)))
    );
    assert_eq!(cause(&world, nothing), Some(Cause::Unknown));
}

#[test]
fn failing_check_is_a_wrong_port_a_wrong_check_or_a_slow_start() {
    assert_eq!(
        cause(&not_ready("connection refused", &[3000]), logs(&["up"])),
        Some(Cause::WrongPort)
    );
    assert_eq!(
        cause(&not_ready("HTTP 404", &[80]), nothing),
        Some(Cause::WrongHealthCheck)
    );
    assert_eq!(
        cause(&not_ready("HTTP 503", &[80]), nothing),
        Some(Cause::Unknown)
    );
    assert_eq!(
        cause(&not_ready("connection refused", &[]), logs(&["loading"])),
        Some(Cause::SlowStart)
    );
    assert_eq!(
        cause(&not_ready("connection refused", &[]), nothing),
        Some(Cause::Unknown),
        "a silent, idle program may be stuck"
    );
    let mut starting = not_ready("connection refused", &[]);
    starting.now = starting.now - Span::secs(115);
    assert_eq!(
        cause(&starting, logs(&["loading"])),
        Some(Cause::Unknown),
        "the outage is listed, but the start is not slow within the grace period"
    );
}

#[test]
fn crash_that_names_a_removed_api_suggests_an_older_node() {
    let fix = |lines: &[&str]| {
        let mut findings = examine(&crashed(1), None, logs(lines)).findings;
        findings.remove(0).fix
    };
    let error = "TypeError: Cannot read properties of undefined (reading 'prototype')";
    let source = "var equal = SlowBuffer.prototype.equal;";
    assert!(fix(&[source, "      ^", "", error]).contains("Node.js 24"));
    assert!(fix(&["TypeError: util.isDate is not a function"]).contains("Node.js 22"));
    assert!(!fix(&[error]).contains("Node.js"));
    assert!(!fix(&["TypeError: logger.log is not a function"]).contains("Node.js"));
}

#[test]
fn crash_loop_under_a_process_manager_is_no_slow_start() {
    let round = [
        "12:00:01 0|app  | TypeError: settings.load is not a function",
        "12:00:01 0|app  |     at Object.<anonymous> (/app/index.js:3:10)",
        "12:00:01 PM2    | App [app:0] exited with code [1] via signal [SIGINT]",
        "12:00:01 0|app  | Worker started",
    ];
    let world = not_ready("connection refused", &[]);
    let mut findings = examine(&world, None, logs(&round.repeat(3))).findings;
    let subcause = findings.remove(0).subcause;
    assert_eq!(subcause.as_deref(), Some("application_error"));
    assert_eq!(cause(&world, logs(&round)), Some(Cause::SlowStart));
}

#[test]
fn liveness_kill_is_a_slow_start_only_at_the_first_verdict_and_is_remembered_after_the_restart() {
    for (seconds, expected) in [(16, Cause::SlowStart), (100, Cause::Unknown)] {
        let mut world = healthy();
        let alloc = world.replicas("web").remove(0);
        let exit = exit(&world, 143, seconds);
        end(
            &mut world,
            &alloc,
            exit,
            Reason::LivenessFailed {
                probe: "GET /".into(),
                last: "connection refused".into(),
            },
        );
        let alloc = world.replicas("web").remove(0);
        report(&mut world, &alloc, |status| {
            status.phase = Phase::Running;
            status.ready = true;
            status.reason = None;
        });
        assert_eq!(cause(&world, logs(&["loading"])), Some(expected));
    }
}

#[test]
fn dependency_is_blamed_only_while_it_is_down() {
    let mut world = World::new(1);
    world.deploy("db", web());
    world.deploy(
        "web",
        WorkloadSpec {
            env: [("URL".to_owned(), "postgres://db:5432/shop".to_owned())].into(),
            ..web()
        },
    );
    world.run(5);
    crash(&mut world, "web", 1);
    assert_eq!(cause(&world, nothing), Some(Cause::Unknown));
    crash(&mut world, "db", 1);
    let finding = examine(&world, None, logs(&["connection refused"]))
        .findings
        .remove(0);
    assert_eq!(
        (finding.cause, finding.remedy),
        (Cause::DependencyDown, None)
    );
    assert!(finding.fix.contains("shop/dev/db"), "{}", finding.fix);
}

#[test]
fn release_is_blamed_only_if_it_changed_something() {
    let variable = WorkloadSpec {
        env: [("MODE".to_owned(), "hunter2".to_owned())].into(),
        ..web()
    };
    let command = WorkloadSpec {
        run: CommandLine::Argv(vec!["other".into()]),
        ..web()
    };
    let limit = WorkloadSpec {
        resources: Resources {
            cpu: Millicores(600),
            ..web().resources
        },
        ..web()
    };
    let back = || Some(Remedy::RollBack { release: 1 });
    for (spec, expected) in [
        (command, (Cause::BadRelease, back())),
        (variable, (Cause::BadConfiguration, back())),
        (limit, (Cause::Unknown, None)),
    ] {
        let mut world = healthy();
        world.deploy("web", spec);
        world.run(20);
        assert_eq!(cause(&world, nothing), None);
        crash(&mut world, "web", 1);
        assert_eq!(first(&world, nothing), Some(expected));
        assert!(!format!("{:?}", examine(&world, None, nothing)).contains("hunter2"));
        world.now = world.now + Span::secs(3600);
        assert_eq!(
            cause(&world, nothing),
            Some(Cause::Unknown),
            "the deployment is too old"
        );
    }
}

#[test]
fn rolled_back_release_is_reported_without_a_remedy() {
    let mut world = healthy();
    world.behaviour.insert(2, Behaviour::NeverReady);
    world.deploy(
        "web",
        WorkloadSpec {
            run: CommandLine::Argv(vec!["other".into()]),
            ..web()
        },
    );
    world.run(70);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::RolledBack);
    assert_eq!(first(&world, nothing), Some((Cause::BadRelease, None)));
}

#[test]
fn node_is_blamed_if_several_workloads_fail_only_there() {
    let mut world = World::new(2);
    for name in ["web", "api"] {
        world.deploy(
            name,
            WorkloadSpec {
                kind: Kind::Daemon,
                replicas: None,
                ..web()
            },
        );
    }
    world.run(5);
    let node = NodeId(id(100));
    for (name, on_node, expected) in [
        ("web", true, Cause::Unknown),
        ("api", true, Cause::UnhealthyNode),
        ("web", false, Cause::Unknown),
    ] {
        let alloc = world
            .replicas(name)
            .into_iter()
            .find(|alloc| (alloc.node == node) == on_node)
            .unwrap();
        let exit = exit(&world, 1, 1);
        end(&mut world, &alloc, exit.clone(), Reason::Exited { exit });
        assert_eq!(
            cause(&world, nothing),
            Some(expected),
            "after {name} failed"
        );
    }
}

#[test]
fn lost_node_is_blamed_until_the_replica_is_replaced() {
    let mut world = World::new(2);
    world.deploy("web", web());
    world.run(5);
    let node = world.replicas("web")[0].node;
    world.apply(Command::NodeDown { node });
    assert_eq!(first(&world, nothing), Some((Cause::UnhealthyNode, None)));
    world.run(120);
    assert_eq!(cause(&world, nothing), None);
}

#[test]
fn neighbor_is_blamed_for_a_starved_replica_and_named_only_if_visible() {
    let mut world = not_ready("timed out after 1s", &[80]);
    let hog = WorkloadKey {
        project: Name::new("other").unwrap(),
        ..key("hog")
    };
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Deploy {
        items: vec![DeployItem {
            key: hog.clone(),
            spec: Arc::new(web()),
            source: None,
            file: None,
            deployment,
            provenance: Default::default(),
        }],
    });
    (0..5).for_each(|_| _ = world.reconcile());
    let replicas = [(
        world.state.allocs_of(&hog).next().unwrap().id,
        Gauges::default().with(Gauge::Cpu, 3000.0),
    )]
    .into();
    let observation = Observation {
        replicas,
        ..Observation::default()
    };
    let finding = |may_name: bool, own_cpu: u64| {
        let mut case = Case::new(
            &world.state,
            Some(&observation),
            &key("web"),
            &|_| may_name,
            world.now,
        )
        .unwrap();
        usage(&[(Metric::Cpu, own_cpu)])(&mut case.replicas[0]);
        case.replicas[0].host.0 = [
            (Metric::Cpu, vec![4000; 30]),
            (Metric::PressureCpu, vec![700; 30]),
        ]
        .into();
        diagnosis::diagnose(&case).findings.remove(0)
    };
    assert_eq!(finding(false, 200).cause, Cause::NoisyNeighbor);
    assert!(finding(true, 200).summary.contains("other/dev/hog"));
    assert!(!format!("{:?}", finding(false, 200)).contains("hog"));
    assert_eq!(
        finding(true, 0).cause,
        Cause::Unknown,
        "a replica that uses no CPU is stuck"
    );
}

#[test]
fn oversized_workload_is_unschedulable() {
    let mut world = World::new(1);
    world.deploy(
        "web",
        WorkloadSpec {
            resources: Resources {
                cpu: Millicores(64_000),
                ..web().resources
            },
            ..web()
        },
    );
    world.run(5);
    assert_eq!(cause(&world, nothing), Some(Cause::Unschedulable));
}

#[test]
fn failed_pull_is_told_apart_from_other_start_failures() {
    let failed = |step: &str| {
        with_reason(
            false,
            Reason::StartFailed {
                step: step.into(),
                error: "denied".into(),
            },
        )
    };
    assert_eq!(
        cause(&failed("pull image shop:9"), nothing),
        Some(Cause::ImagePullFailed)
    );
    assert_eq!(
        cause(&failed("open the log"), nothing),
        Some(Cause::Unknown)
    );
}

fn title(diagnosis: &Diagnosis) -> String {
    diagnosis
        .findings
        .first()
        .map(|finding| finding.title())
        .unwrap_or_default()
}

fn requests(world: &World, errors: u64) -> RequestFailures {
    RequestFailures {
        requests: 20,
        errors,
        last_good_at: None,
        since: Some(world.now),
        last_error_at: world.now,
    }
}

#[test]
fn unknown_exception_is_the_cause_despite_an_earlier_known_error() {
    let diagnosis = examine(
        &crashed(1),
        None,
        logs(&[
            "cache: connection refused",
            "TypeError: hunter2",
            "[ERROR] Shutting down: Master",
        ]),
    );
    assert_eq!(title(&diagnosis), "application error");
    assert_eq!(diagnosis.error.as_deref(), Some("TypeError: hunter2"));
    assert_eq!(diagnosis.findings[0].confidence, Confidence::Medium);
    assert!(!format!("{:?}", diagnosis.findings).contains("hunter2"));
    assert_eq!(title(&examine(&crashed(0), None, nothing)), "early exit");
}

#[test]
fn failing_requests_are_explained_only_by_an_error_of_the_same_time() {
    let world = healthy();
    let observation = Observation {
        failing_requests: [(key("web"), requests(&world, 20))].into(),
        ..Observation::default()
    };
    for (age, expected) in [(1, Confidence::Medium), (100, Confidence::Low)] {
        let diagnosis = examine(&world, Some(&observation), |replica| {
            logs(&["OperationalError: no such table: orders"])(replica);
            replica.logs[0].at = world.now - Span::secs(age);
        });
        assert_eq!(title(&diagnosis), "missing migration");
        assert_eq!(diagnosis.findings[0].confidence, expected);
    }
}

#[test]
fn client_errors_are_a_finding_only_if_every_request_gets_one() {
    let world = healthy();
    for (errors, line, expected) in [
        (20, "Invalid HTTP_HOST header", "host rejected"),
        (20, "connection refused", "requests rejected"),
        (19, "Invalid HTTP_HOST header", ""),
    ] {
        let observation = Observation {
            rejected_requests: [(key("web"), requests(&world, errors))].into(),
            ..Observation::default()
        };
        assert_eq!(
            title(&examine(&world, Some(&observation), logs(&[line]))),
            expected
        );
    }
}

#[test]
fn timeout_is_a_hang_after_a_response_and_a_slow_start_before_the_first() {
    let busy = [(Metric::Cpu, 500), (Metric::CpuThrottled, 450)];
    let command = Check::Command {
        argv: vec!["true".into()],
    };
    for (check, expected) in [(command, "not responding"), (Check::Tcp, "slow start")] {
        let mut spec = web();
        spec.health.readiness.as_mut().unwrap().check = check;
        let mut world = World::new(1);
        world.deploy("web", spec);
        world.run(5);
        let alloc = world.replicas("web").remove(0);
        let exit = exit(&world, 143, 16);
        end(
            &mut world,
            &alloc,
            exit,
            Reason::LivenessFailed {
                probe: "GET /".into(),
                last: "timed out after 1s".into(),
            },
        );
        assert_eq!(title(&examine(&world, None, usage(&busy))), expected);
    }
}

#[test]
fn listed_problem_is_a_finding_although_the_replicas_work() {
    use optimus_api_types::problems::{Problem, ProblemSeverity};
    let world = healthy();
    for (code, expected) in [
        ("alert", "alert"),
        ("job_failed", "unknown cause"),
        ("volume_node_down", "unhealthy node"),
    ] {
        let mut case = Case::new(&world.state, None, &key("web"), &|_| false, world.now).unwrap();
        case.listed.push(Problem::new(
            code,
            ProblemSeverity::Warning,
            "summary".into(),
            "step".into(),
        ));
        assert_eq!(title(&diagnosis::diagnose(&case)), expected);
    }
}

#[test]
fn busy_host_alone_does_not_explain_a_program_that_completes_no_request() {
    let diagnosis = examine(&not_ready("timed out after 1s", &[80]), None, |replica| {
        usage(&[(Metric::Cpu, 100)])(replica);
        replica.host.0 = [
            (Metric::Cpu, vec![4000; 30]),
            (Metric::PressureCpu, vec![1000; 30]),
        ]
        .into();
    });
    assert_eq!(title(&diagnosis), "not responding");
}

#[test]
fn metrics_port_of_a_program_that_waits_for_its_database_is_not_a_wrong_port() {
    let world = not_ready("connection refused", &[9464]);
    assert_eq!(
        cause(
            &world,
            logs(&["metrics on 9464", "connect ECONNREFUSED 127.0.0.1:5432"])
        ),
        Some(Cause::DependencyDown)
    );
}

#[test]
fn throttling_advice_keeps_the_request_of_a_cpu_range() {
    let mut world = World::new(1);
    let mut spec = web();
    spec.resources.cpu_request = Some(Millicores(100));
    world.deploy("web", spec);
    world.run(5);
    world.now = world.now + Span::secs(120);
    let throttled = [(Metric::Cpu, 500), (Metric::CpuThrottled, 450)];
    let diagnosis = examine(&world, None, usage(&throttled));
    assert!(diagnosis.findings[0].fix.contains("--cpu 0.1..1`"));
}

#[test]
fn memory_limit_below_usage_does_not_blame_the_node() {
    let refused = |why: &str| {
        let reason = Reason::LimitNotEnforceable {
            what: "the memory limit".into(),
            why: why.into(),
        };
        with_reason(true, reason)
    };
    let in_use = refused("cannot set memory.max to 4194304: 9437184 bytes are in use");
    assert_eq!(first(&in_use, nothing), Some((Cause::OutOfMemory, None)));
    let unsupported = refused("this node has no `memory` cgroup controller");
    assert_eq!(cause(&unsupported, nothing), Some(Cause::UnhealthyNode));
}

fn fix(world: &World, line: &str) -> String {
    examine(world, None, logs(&[line])).findings.remove(0).fix
}

#[test]
fn stopped_dependency_is_named_whatever_the_error() {
    let mut world = World::new(1);
    let mut client = web();
    client.update.after = vec![key("db").workload];
    world.deploy("db", web());
    world.deploy("web", client);
    world.run(5);
    crash(&mut world, "web", 1);
    let reset = "ConnectionResetError: [Errno 104] Connection reset by peer";
    assert_eq!(
        title(&examine(&world, None, logs(&[reset]))),
        "connection lost"
    );
    world.apply(Command::StopWorkload { key: key("db") });
    for line in [reset, "StoreError: no backend"] {
        assert_eq!(fix(&world, line), "start db: `optimus restart shop/dev/db`");
    }
}

#[test]
fn migrations_are_advised_only_if_none_has_run() {
    let error = "sqlite3.OperationalError: no such table: orders";
    assert!(fix(&crashed(1), error).starts_with("run the database migrations"));
    let migrating = || {
        let mut spec = web();
        spec.run = spec_version(2).run;
        spec.update.release = Some(ReleaseStep::new(
            CommandLine::Argv(vec!["migrate".into()]),
            Span::secs(60),
        ));
        spec
    };
    for (exit, behaviour, crashes, expected) in [
        (1, Behaviour::Ready, false, "correct the migration"),
        (0, Behaviour::Ready, true, "add the migration"),
        (
            0,
            Behaviour::NeverReady,
            true,
            "deploy a release that matches",
        ),
    ] {
        let mut world = healthy();
        world.release_command_exit = Some(exit);
        world.behaviour.insert(2, behaviour);
        world.deploy("web", migrating());
        world.run(70);
        if crashes {
            crash(&mut world, "web", 1);
        }
        let fix = fix(&world, error);
        assert!(fix.starts_with(expected), "{fix}");
    }
}

#[test]
fn unavailable_toolchain_is_not_an_unknown_cause() {
    let reason = Reason::StartFailed {
        step: "provide the toolchain".into(),
        error: "python >= 4 is not available".into(),
    };
    let diagnosis = examine(&with_reason(false, reason), None, nothing);
    assert_eq!(title(&diagnosis), "missing toolchain");
}

#[test]
fn evidence_belongs_to_its_release() {
    let mut migrating = web();
    migrating.run = spec_version(2).run;
    migrating.update.release = Some(ReleaseStep::new(
        CommandLine::Argv(vec!["migrate".into()]),
        Span::secs(60),
    ));
    let mut never_worked = World::new(1);
    never_worked.behaviour.insert(1, Behaviour::Crashes);
    never_worked.deploy("web", web());
    never_worked.run(70);
    let error_of = |world: &World, release| {
        let case = Case::of_release(
            &world.state,
            None,
            &key("web"),
            release,
            &|_| false,
            world.now,
        );
        let mut case = case.unwrap();
        for replica in &mut case.replicas {
            logs(&[&format!("ValueError: release {}", replica.alloc.release)])(replica);
        }
        diagnosis::diagnose(&case).error.unwrap()
    };
    // Without a release, the outage of one that has worked comes first, but a corrected first attempt does not.
    for (mut world, by_default) in [(never_worked, 2), (healthy(), 1)] {
        world.release_command_exit = Some(1);
        world.deploy("web", migrating.clone());
        world.run(10);
        crash(&mut world, "web", 1);
        for (release, expected) in [(Some(1), 1), (Some(2), 2), (None, by_default)] {
            let expected = format!("ValueError: release {expected}");
            assert_eq!(error_of(&world, release), expected, "{release:?}");
        }
    }
}

#[test]
fn restored_release_is_not_blamed_for_the_kills_of_the_failed_one() {
    let mut world = healthy();
    world.behaviour.insert(2, Behaviour::NeverReady);
    let run = spec_version(2).run;
    world.deploy("web", WorkloadSpec { run, ..web() });
    world.run(3);
    let replicas = world.replicas("web");
    let new = replicas.iter().find(|alloc| alloc.release == 2).unwrap();
    let limit = Bytes::mib(64);
    let oom = Oom {
        limit,
        peak: limit,
        kills: 1,
        by_host: false,
    };
    let exit = Exit {
        oom: Some(oom),
        ..exit(&world, 137, 1)
    };
    end(
        &mut world,
        new,
        exit.clone(),
        Reason::OutOfMemory { exit, oom },
    );
    world.run(100);
    let workload = world.state.workload(&key("web")).unwrap();
    assert_eq!(workload.release, 1);
    let problems = optimus_insight::problems::of_workload(&world.state, None, workload, world.now);
    let codes: Vec<&str> = problems.iter().map(|found| found.code.as_str()).collect();
    assert_eq!(codes, ["deployment_failed"]);
}

#[test]
fn standard_fix_is_not_given_if_it_is_already_in_place() {
    let mut world = World::new(1);
    let mut spec = web();
    spec.env.insert("API_KEY".into(), String::new());
    world.deploy("web", spec);
    world.run(5);
    crash(&mut world, "web", 1);
    for (line, expected) in [
        ("API_KEY must be set", "check that its value is not empty"),
        ("SMTP_URL must be set", "set the variable"),
        (
            "listen EADDRINUSE: address already in use :::9229",
            "listen on $PORT",
        ),
        (
            "connect ECONNREFUSED 127.0.0.1:6379",
            "the address in the error is local",
        ),
    ] {
        assert!(fix(&world, line).starts_with(expected), "{line}");
    }
}

#[test]
fn refused_connection_to_a_standard_port_suggests_a_database() {
    let world = crashed(1);
    let advice = fix(&world, "connect ECONNREFUSED 127.0.0.1:6379");
    assert!(
        advice.contains("--engine valkey") && advice.contains("REDIS_URL="),
        "{advice}"
    );
    assert!(!fix(&world, "connect ECONNREFUSED 127.0.0.1:16379").contains("database"));
}

#[test]
fn last_message_explains_an_error_status_but_not_a_signal() {
    let message = "The licence for this host expired on 2026-01-01";
    let world = crashed(1);
    let diagnosis = examine(&world, None, logs(&[message]));
    assert_eq!(diagnosis.error.as_deref(), Some(message));
    assert_eq!(diagnosis.findings[0].confidence, Confidence::Medium);
    assert!(!format!("{:?}", diagnosis.findings).contains("licence"));
    let after_old_error = examine(&world, None, |replica| {
        logs(&["ERROR cache: connection refused", message])(replica);
        replica.logs[0].at = world.now - Span::secs(100);
    });
    assert_eq!(after_old_error.error.as_deref(), Some(message));
    assert_eq!(examine(&crashed(137), None, logs(&[message])).error, None);
}

#[test]
fn failed_attempt_is_examined_while_the_next_one_starts_slowly() {
    for code in [0, 1] {
        let mut world = crashed(code);
        let failed_at = world.now;
        let alloc = world.replicas("web").remove(0);
        report(&mut world, &alloc, |status| {
            status.phase = Phase::Running;
            status.restarts = 2;
            status.started_at = Some(failed_at);
            status.reason = Some(Reason::NotReady {
                probe: "GET /".into(),
                last: "connection refused".into(),
                listening: vec![],
                port: Some(80),
            });
        });
        world.now = world.now + Span::secs(25);
        examine(&world, None, |replica| {
            assert_eq!(replica.run.end, failed_at);
            assert_eq!(replica.next_run_at(), Some(failed_at));
        });
    }
}
