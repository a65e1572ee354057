//! Each default alert rule fires and resolves, and none reacts to normal operation.

use optimus_common::alert::AlertRuleSpec;
use optimus_common::gauge::Gauge;
use optimus_common::model::alerts::AlertScope;
use optimus_common::reason::Oom;
use optimus_common::spec::network::NetworkSpec;

use super::alerts::{Monitor, NONE, active, running, set_rule};
use super::backups::{BackupHarness, policy};
use super::*;

/// Reports a new status of the replica of `web`.
pub(super) fn report(world: &mut World, change: impl FnOnce(&mut AllocStatus)) {
    let replica = world.replicas("web")[0].clone();
    let mut status = AllocStatus::clone(replica.status.as_ref().unwrap());
    world.seq += 1;
    status.seq = world.seq;
    change(&mut status);
    world.apply(Command::Report {
        node: replica.node,
        statuses: vec![status],
        gone: vec![],
    });
}

#[test]
fn normal_operation_writes_nothing() {
    let (mut world, mut monitor) = running(1);
    monitor.assert_quiet(&mut world, 3600);

    // The error rate of a single interval with three requests.
    monitor.workload = monitor
        .workload
        .with(Gauge::RequestRate, 0.3)
        .with(Gauge::ErrorPercent, 33.0);
    monitor.assert_quiet(&mut world, 3600);

    // A first deployment that is slow to start, and a brief update that stops the only replica first.
    let update = UpdatePolicy {
        deadline: Span::secs(900),
        ..UpdatePolicy::default()
    };
    let ports = vec![Port {
        name: Name::new("http").unwrap(),
        fixed: Some(80),
    }];
    for version in [1, 2] {
        world
            .behaviour
            .insert(version.into(), Behaviour::NeverReady);
        world.deploy(
            "db",
            WorkloadSpec {
                replicas: Some(1),
                ports: ports.clone(),
                update: update.clone(),
                ..spec_version(version)
            },
        );
        world.apply(Command::StopWorkload { key: key("web") });
        world.run(30);
        assert_eq!(world.ready("db"), 0);
        monitor.assert_quiet(&mut world, if version == 1 { 600 } else { 10 });
        world.behaviour.clear();
        world.run(30);
        assert_eq!(world.deployment("db").phase, DeploymentPhase::Succeeded);
    }

    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("db"),
        replicas: 0,
        deployment,
    });
    world.run(30);
    monitor.assert_quiet(&mut world, 3600);
}

#[test]
fn dead_node_fires_its_alerts_together_in_one_group() {
    let (mut world, mut monitor) = running(1);
    world.deploy("api", spec());
    world.run(20);
    // The replica of `web` fails half a minute before the node is declared down.
    report(&mut world, |status| status.ready = false);
    assert_eq!(monitor.watch(&mut world, 30), NONE);
    let node = NodeId(id(100));
    world.apply(Command::NodeDown { node });
    assert_eq!(monitor.watch(&mut world, 60), NONE);
    let alerts = [
        "node-down node/host-0",
        "workload-unavailable shop/dev/api",
        "workload-unavailable shop/dev/web",
    ];
    assert_eq!(
        monitor.watch(&mut world, 10),
        alerts.map(|alert| format!("firing {alert}"))
    );
    assert!(
        world
            .state
            .alerts
            .all()
            .all(|alert| alert.group == "node/host-0")
    );
    assert_eq!(
        active(&world, "workload-unavailable").summary,
        "0 of 3 replicas are ready: node host-0 is down"
    );
    monitor.assert_quiet(&mut world, 3600);

    world.apply(Command::NodeUp {
        node,
        facts: facts("host-0"),
    });
    world.run(20);
    assert_eq!(
        monitor.watch(&mut world, 70),
        alerts.map(|alert| format!("resolved {alert}"))
    );
}

#[test]
fn quorum_is_at_risk_when_one_more_failure_would_lose_it() {
    let mut world = World::new(0);
    let mut monitor = Monitor::new();
    let token = TokenId(id(3));
    let expires_at = world.now + Span::secs(60);
    world.apply(Command::CreateToken {
        id: token,
        secret_hash: vec![],
        expires_at,
        uses: 4,
        role: Role::Server,
    });
    for n in 2..=5 {
        let name = format!("s{n}");
        let address = format!("h{n}:1");
        let api = format!("h{n}:2");
        let server = ServerFacts {
            name,
            address,
            api,
            version: "1".into(),
            level: LEVEL,
        };
        world.apply(Command::AdmitServer {
            token: Some(token),
            server,
            key_fingerprint: vec![n],
        });
    }
    monitor.silent_servers = 1;
    monitor.assert_quiet(&mut world, 300);
    monitor.silent_servers = 2;
    assert_eq!(
        monitor.watch(&mut world, 70),
        ["firing quorum-at-risk cluster"]
    );
    assert!(
        active(&world, "quorum-at-risk")
            .summary
            .starts_with("3 of 5 servers respond")
    );
    monitor.silent_servers = 0;
    assert_eq!(
        monitor.watch(&mut world, 70),
        ["resolved quorum-at-risk cluster"]
    );
}

#[test]
fn crash_loop_fires_even_if_the_replica_is_ready_between_crashes() {
    let (mut world, mut monitor) = running(1);
    let mut transitions = vec![];
    for _ in 0..10 {
        let exit = Exit {
            code: Some(1),
            signal: None,
            oom: None,
            at: world.now,
            ran_for: Span::secs(30),
        };
        report(&mut world, |status| {
            status.restarts += 1;
            status.last_exit = Some(exit);
        });
        transitions.extend(monitor.watch(&mut world, 30));
    }
    assert_eq!(transitions, ["firing crash-loop shop/dev/web"]);
    assert!(
        active(&world, "crash-loop")
            .summary
            .starts_with("web-0 has restarted 7 times: exited with status 1")
    );
    assert_eq!(
        monitor.watch(&mut world, 120),
        ["resolved crash-loop shop/dev/web"]
    );
}

#[test]
fn replica_that_crashes_at_every_start_is_one_alarm_and_one_recovery() {
    let killed = Oom {
        limit: Bytes::mib(64),
        peak: Bytes::mib(64),
        kills: 1,
        by_host: false,
    };
    for oom in [None, Some(killed)] {
        let (mut world, mut monitor) = running(1);
        let mut transitions = vec![];
        for _ in 0..12 {
            let exit = Exit {
                code: Some(1),
                signal: None,
                oom,
                at: world.now,
                ran_for: Span::secs(1),
            };
            report(&mut world, |status| {
                status.restarts += 1;
                status.ready = false;
                status.phase = Phase::Backoff;
                status.last_exit = Some(exit);
            });
            transitions.extend(monitor.watch(&mut world, 20));
        }
        report(&mut world, |status| {
            status.phase = Phase::Running;
            status.ready = true;
        });
        transitions.extend(monitor.watch(&mut world, 900));
        let expected = ["firing", "resolved"]
            .map(|state| format!("{state} workload-unavailable shop/dev/web"));
        assert_eq!(transitions, expected);
    }
}

#[test]
fn first_deploy_that_fits_nowhere_is_one_alarm() {
    let mut world = World::new(1);
    let mut large = spec();
    large.resources.memory_request = Bytes::mib(1 << 19);
    large.resources.memory_limit = large.resources.memory_request;
    world.deploy("web", large);
    world.run(5);
    let transitions = Monitor::new().watch(&mut world, 600);
    assert_eq!(transitions, ["firing deployment-failed shop/dev/web"]);
}

#[test]
fn oom_kill_of_a_replica_or_its_child_fires_for_ten_minutes() {
    let (mut world, mut monitor) = running(1);
    let oom = Some(Oom {
        limit: Bytes::mib(64),
        peak: Bytes::mib(64),
        kills: 1,
        by_host: false,
    });
    let exit = Exit {
        code: None,
        signal: Some(9),
        oom,
        at: world.now,
        ran_for: Span::secs(300),
    };
    for is_child in [false, true] {
        report(&mut world, |status| match is_child {
            false => {
                status.restarts = 1;
                status.last_exit = Some(exit.clone());
            }
            true => status.child_oom_kills = Some(1),
        });
        assert_eq!(
            monitor.watch(&mut world, 590),
            ["firing out-of-memory shop/dev/web"]
        );
        assert!(
            active(&world, "out-of-memory")
                .summary
                .ends_with("the limit is 64 MiB")
        );
        assert_eq!(
            monitor.watch(&mut world, 10),
            ["resolved out-of-memory shop/dev/web"]
        );
    }
}

#[test]
fn summary_of_repeated_oom_kills_counts_from_the_last_kill() {
    let (mut world, mut monitor) = running(1);
    let log_summary = |world: &mut World, n: u32, last_at: Timestamp| {
        let last = Box::new(EventDetail::ChildOomKill {
            kills: 1,
            limit: None,
        });
        let what = Some(EventDetail::Repeated {
            count: 2,
            last_at,
            last,
        });
        let index = world.state.index;
        let subject = "shop/dev/web-0".to_owned();
        let event = Event {
            index,
            n,
            at: world.now,
            kind: EventKind::ReplicaOomKill,
            subject,
            message: String::new(),
            reason: None,
            detail: what,
        };
        world.state.events.insert((index, n), Arc::new(event));
    };
    let released_at = world.state.release(&key("web"), 1).unwrap().created_at;
    log_summary(&mut world, 1000, released_at - Span::secs(1));
    assert_eq!(monitor.watch(&mut world, 10), NONE);
    log_summary(&mut world, 1001, released_at + Span::secs(1));
    assert_eq!(
        monitor.watch(&mut world, 10),
        ["firing out-of-memory shop/dev/web"]
    );
}

#[test]
fn crash_loop_names_an_oom_kill_while_the_replica_runs_again() {
    let (mut world, mut monitor) = running(1);
    // The first kill's own alert would stand for the whole incident.
    let disabled = AlertRuleSpec {
        disabled: true,
        ..AlertRuleSpec::default()
    };
    set_rule(&mut world, AlertScope::WORKLOADS, "out-of-memory", disabled);
    let oom = Some(Oom {
        limit: Bytes::mib(64),
        peak: Bytes::mib(64),
        kills: 1,
        by_host: false,
    });
    for _ in 0..10 {
        let exit = Exit {
            code: None,
            signal: Some(9),
            oom,
            at: world.now,
            ran_for: Span::secs(30),
        };
        report(&mut world, |status| {
            status.restarts += 1;
            status.last_exit = Some(exit);
        });
        monitor.watch(&mut world, 30);
    }
    let summary = active(&world, "crash-loop").summary;
    assert!(summary.contains("times: out of memory"), "{summary}");
}

#[test]
fn metric_rules_fire_after_their_duration() {
    let (mut world, mut monitor) = running(1);
    monitor.workload.set(Gauge::RequestRate, 20.0);
    for (alert, gauge, seconds) in [
        ("cpu-throttled shop/dev/web", Gauge::ThrottledPercent, 900),
        ("high-5xx-rate shop/dev/web", Gauge::ErrorPercent, 300),
        ("disk-nearly-full shop/dev/web", Gauge::DiskPercent, 300),
        ("disk-nearly-full node/host-0", Gauge::DiskPercent, 300),
    ] {
        let set = |monitor: &mut Monitor, value| {
            let gauges = if alert.contains("node/") {
                &mut monitor.node
            } else {
                &mut monitor.workload
            };
            gauges.set(gauge, value);
        };
        set(&mut monitor, 95.0);
        assert_eq!(monitor.watch(&mut world, seconds), NONE);
        assert_eq!(monitor.watch(&mut world, 10), [format!("firing {alert}")]);
        set(&mut monitor, 1.0);
        assert_eq!(monitor.watch(&mut world, 70), [format!("resolved {alert}")]);
    }
}

#[test]
fn backup_is_overdue_after_its_rpo_or_a_failed_scheduled_run() {
    let with_rpo = BackupPolicy {
        rpo: Some(Span::secs(2 * 3600)),
        ..policy()
    };
    let scheduled = BackupPolicy {
        schedule: Some(Schedule::from_cron("0 * * * *")),
        ..policy()
    };
    for policy in [with_rpo, scheduled] {
        let mut harness = BackupHarness::new(policy);
        let mut monitor = Monitor::new();
        harness.request(BackupTask::Backup);
        monitor.assert_quiet(&mut harness.world, 1000);
        harness.fails = true;
        harness.advance_hours(3);
        harness.request(BackupTask::Backup);
        assert_eq!(
            monitor.watch(&mut harness.world, 910),
            ["firing backup-overdue shop/dev/db"]
        );
        harness.fails = false;
        harness.request(BackupTask::Backup);
        assert_eq!(
            monitor.watch(&mut harness.world, 70),
            ["resolved backup-overdue shop/dev/db"]
        );
    }
}

#[test]
fn failed_restore_test_fires_until_one_passes() {
    let drill = DrillPolicy {
        every: Span::secs(48 * 3600),
        ..DrillPolicy::default()
    };
    let mut harness = BackupHarness::new(BackupPolicy {
        restore_test: Some(drill),
        ..policy()
    });
    let mut monitor = Monitor::new();
    harness.request(BackupTask::Backup);
    monitor.assert_quiet(&mut harness.world, 60);
    harness.fails = true;
    harness.advance_hours(49);
    assert_eq!(
        monitor.watch(&mut harness.world, 10),
        ["firing restore-test-failed shop/dev/db"]
    );
    assert_eq!(
        active(&harness.world, "restore-test-failed").summary,
        "the last restore test failed: the disk is full"
    );
    harness.fails = false;
    harness.advance_hours(7);
    assert_eq!(
        monitor.watch(&mut harness.world, 10),
        ["resolved restore-test-failed shop/dev/db"]
    );
}

#[test]
fn certificate_in_use_fires_two_weeks_before_it_expires() {
    const DAY: u64 = 24 * 3600;
    let mut world = World::new(1);
    let mut monitor = Monitor::new();
    let network = NetworkSpec {
        domains: vec!["shop.test".parse().unwrap()],
        ..NetworkSpec::default()
    };
    world.deploy("web", WorkloadSpec { network, ..spec() });
    world.run(20);
    let supply = |world: &mut World, name: &str, host: &str| {
        let not_before = world.now;
        let not_after = world.now + Span::secs(90 * DAY);
        let hosts = vec![host.to_owned()];
        let issuer = "Test CA".to_owned();
        let certificate = StoredCertificate {
            chain: vec![vec![1]],
            key_sealed: vec![2],
            hosts,
            issuer,
            not_before,
            not_after,
            directory: None,
        };
        let data_key = WrappedDataKey {
            id: vec![1],
            key_sealed: vec![2],
            root_key: vec![],
        };
        world.apply(Command::Ingress(IngressChange::SetCertificate {
            name: Name::new(name).unwrap(),
            certificate,
            data_key,
        }));
    };
    supply(&mut world, "old", "shop.test");
    supply(&mut world, "unused", "blog.test");
    world.now = world.now + Span::secs(75 * DAY);
    monitor.assert_quiet(&mut world, 600);
    world.now = world.now + Span::secs(DAY);
    assert_eq!(
        monitor.watch(&mut world, 310),
        ["firing certificate-expiring shop/dev/web"]
    );
    assert_eq!(
        active(&world, "certificate-expiring").next_step,
        "optimus domains show shop.test"
    );
    supply(&mut world, "new", "shop.test");
    assert_eq!(
        monitor.watch(&mut world, 70),
        ["resolved certificate-expiring shop/dev/web"]
    );
}
