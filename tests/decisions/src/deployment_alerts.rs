//! Failures that come after a command has ended reach a user.

use optimus_common::model::notifications::{ReceiverKind, ReceiverSettings};

use super::alert_recovery::{answer, codes, entries};
use super::alerts::{Monitor, NONE, active, running_site, site};
use super::problems::{list, respond};
use super::verdicts::{after_crash_loop, awaiting_promotion, deploy_upload};
use super::*;

const FIRING: [&str; 1] = ["firing deployment-failed shop/dev/web"];
const RESOLVED: [&str; 1] = ["resolved deployment-failed shop/dev/web"];

/// Deploys a release of `web` that never becomes ready, and waits for its rollback.
fn fail_rollout(world: &mut World, release: u32) {
    world.run(5);
    world
        .behaviour
        .insert(release.into(), Behaviour::NeverReady);
    world.deploy("web", site(release));
    world.run(120);
}

fn scale(world: &mut World, replicas: u32) {
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("web"),
        replicas,
        deployment,
    });
    world.run(5);
}

/// Returns a version of `web` that calls `api`.
fn client(version: u32) -> WorkloadSpec {
    let mut spec = site(version);
    spec.env.insert("UPSTREAM".into(), "http://api".into());
    spec
}

#[test]
fn each_rollback_alerts_until_a_deploy_or_for_half_an_hour() {
    let (mut world, mut monitor) = running_site();
    fail_rollout(&mut world, 2);
    assert_eq!(monitor.watch(&mut world, 10), FIRING);
    fail_rollout(&mut world, 3);
    assert_eq!(monitor.watch(&mut world, 20), [RESOLVED, FIRING].concat());
    let summary = active(&world, "deployment-failed").summary;
    assert!(
        summary.starts_with("release 3 was rolled back"),
        "{summary}"
    );

    scale(&mut world, 2);
    let deployment = DeploymentId(world.next_id());
    let key = key("web");
    world.apply(Command::Restart { key, deployment });
    world.run(20);
    assert_eq!(monitor.watch(&mut world, 1200), NONE);
    assert_eq!(codes(&world, &monitor, "web"), ["deployment_failed"]);
    assert_eq!(monitor.watch(&mut world, 600), RESOLVED);

    fail_rollout(&mut world, 5);
    assert_eq!(monitor.watch(&mut world, 10), FIRING);
    world.deploy("web", site(6));
    world.run(20);
    assert_eq!(monitor.watch(&mut world, 10), RESOLVED);
}

#[test]
fn unit_that_is_rolled_back_in_its_watch_period_has_one_alert() {
    let mut world = World::new(1);
    let mut monitor = Monitor::new();
    for n in [1, 2] {
        let specs = vec![("api", spec_version(n)), ("web", site(n))];
        deploy_upload(&mut world, n as u8, specs);
    }
    scale(&mut world, 2);
    let step = DeploymentStep::Judge {
        key: key("web"),
        release: 2,
        finding: ReleaseFinding::Regressed {
            what: "its requests fail".into(),
        },
    };
    world.apply(Command::Plan(Plan {
        deployments: vec![step],
        ..Plan::default()
    }));
    world.run(20);
    assert_eq!(monitor.watch(&mut world, 60), FIRING);
    let summary = active(&world, "deployment-failed").summary;
    assert!(summary.ends_with("also rolled back: api"), "{summary}");
}

fn also_rolled_back(world: &World, name: &str) -> Vec<String> {
    optimus_insight::view::deployment(&world.state, &world.deployment(name)).also_rolled_back
}

#[test]
fn rollback_past_an_earlier_deploy_names_its_workloads() {
    // The second deploy of `web` is superseded, or replaced before it has proved itself.
    for is_superseded in [true, false] {
        let mut world = World::new(1);
        let mut monitor = Monitor::new();
        let project = |web| vec![("api", spec_version(1)), ("web", web)];
        deploy_upload(&mut world, 1, project(site(1)));
        answer(&mut world, 200, 50);
        world.run(400);
        let second = match is_superseded {
            true => awaiting_promotion(),
            false => site(2),
        };
        deploy_upload(&mut world, 2, project(second));
        if is_superseded {
            world.behaviour.insert(3, Behaviour::NeverReady);
            deploy_upload(&mut world, 3, vec![("web", site(3))]);
            world.run(120);
        } else {
            deploy_upload(&mut world, 3, vec![("web", site(3))]);
            world = after_crash_loop(world);
            world.run(20);
        }
        assert_eq!(world.deployment("api").phase, DeploymentPhase::RolledBack);
        assert_eq!(also_rolled_back(&world, "web"), ["api"]);
        assert_eq!(also_rolled_back(&world, "api"), NONE);
        assert_eq!(monitor.watch(&mut world, 10), FIRING);
        let summary = active(&world, "deployment-failed").summary;
        assert!(summary.ends_with("also rolled back: api"), "{summary}");
        let notice = entries(&world, &monitor, "api").remove(0).summary;
        assert!(!notice.contains("not rolled back"), "{notice}");

        // The next failure takes nothing along.
        world.behaviour.insert(4, Behaviour::NeverReady);
        deploy_upload(&mut world, 4, vec![("web", site(4))]);
        world.run(120);
        assert_eq!(world.deployment("web").phase, DeploymentPhase::RolledBack);
        assert_eq!(also_rolled_back(&world, "web"), NONE);
    }
}

#[test]
fn unfinished_deploy_is_undone_whichever_member_of_the_next_one_fails() {
    let failures: [fn(&mut World); 3] = [
        |world| world.run(120),
        |world| {
            world.deployment_action("api", DeploymentAction::Reject { release: 3 });
        },
        |world| {
            world.deployment_action("api", DeploymentAction::Abort);
        },
    ];
    for (case, fail) in failures.into_iter().enumerate() {
        let mut world = World::new(2);
        let project = |web| vec![("api", spec()), ("web", web), ("worker", spec())];
        deploy_upload(&mut world, 1, project(site(1)));
        deploy_upload(&mut world, 2, project(awaiting_promotion()));
        let mut last = project(awaiting_promotion())[..2].to_vec();
        last[1].1.update.deadline = Span::secs(900);
        if case != 1 {
            world.behaviour.insert(3, Behaviour::NeverReady);
        }
        deploy_upload(&mut world, 3, last);
        fail(&mut world);
        world.run(30);
        for name in ["api", "web", "worker"] {
            let releases: Vec<_> = (world.replicas(name).iter())
                .map(|replica| replica.release)
                .collect();
            assert!(
                !releases.is_empty() && releases.iter().all(|n| *n == 1),
                "{case} {name} {releases:?}"
            );
            assert!(world.deployment(name).phase.is_final());
        }
        if case != 2 {
            assert_eq!(also_rolled_back(&world, "api"), ["web", "worker"]);
        }
    }
}

#[test]
fn rollback_on_request_raises_no_alert() {
    let (mut world, mut monitor) = running_site();
    world.behaviour.insert(2, Behaviour::NeverReady);
    world.deploy("web", site(2));
    world.run(5);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::RollBack { to: None },
        reason: None,
        deployment,
    });
    world.run(20);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::RolledBack);
    monitor.assert_quiet(&mut world, 600);
}

#[test]
fn service_without_a_ready_replica_alerts_during_any_rollout() {
    for strategy in [Strategy::Rolling, Strategy::BlueGreen] {
        let (mut world, mut monitor) = running_site();
        let mut spec = site(2);
        spec.update.deadline = Span::secs(900);
        spec.update.strategy = strategy;
        if strategy == Strategy::BlueGreen {
            spec.update.hold = Span::secs(3600);
        } else {
            // As with a volume, the old replica stops first.
            spec.placement.exclusive = true;
            world.behaviour.insert(2, Behaviour::NeverReady);
        }
        world.deploy("web", spec);
        world.run(20);
        world.behaviour = [1, 2].map(|n| (n, Behaviour::NeverReady)).into();
        world.run(2);
        assert_eq!(
            monitor.watch(&mut world, 100),
            ["firing workload-unavailable shop/dev/web"],
            "{strategy:?}"
        );
        assert!(world.deployment("web").phase.is_forward());
    }
}

#[test]
fn collapse_to_4xx_alerts_but_a_scan_of_an_idle_site_does_not() {
    for (is_deployed, idle_for, alerts) in
        [(true, 600, true), (false, 0, true), (false, 600, false)]
    {
        let (mut world, mut monitor) = running_site();
        respond(&mut monitor, 20, 0);
        monitor.watch(&mut world, 60);
        respond(&mut monitor, 0, 0);
        if is_deployed {
            world.deploy("web", site(2));
            world.run(20);
        }
        monitor.watch(&mut world, idle_for);
        respond(&mut monitor, 20, 0);
        monitor.rejected = 20;
        let expected = |state: &str| {
            Vec::from_iter(alerts.then(|| format!("{state} requests-rejected shop/dev/web")))
        };
        assert_eq!(monitor.watch(&mut world, 330), expected("firing"));
        assert_eq!(codes(&world, &monitor, "web"), ["requests_rejected"]);
        respond(&mut monitor, 0, 0);
        monitor.rejected = 0;
        assert_eq!(monitor.watch(&mut world, 900), NONE);
        respond(&mut monitor, 20, 0);
        assert_eq!(monitor.watch(&mut world, 80), expected("resolved"));
    }
}

#[test]
fn service_that_changed_just_before_its_client_failed_is_the_suspect() {
    // Each case has the workloads of the second deploy, the time until the errors begin, and the advice for `api`.
    let cases: [(&[&str], u64, Option<&str>); 4] = [
        (&["api"], 0, Some("optimus rollback shop/dev/api")),
        (
            &["api", "web"],
            0,
            Some("optimus rollback shop/dev/api --all"),
        ),
        (&["api"], 120, None),
        (&["web"], 0, None),
    ];
    for (changed, delay, advice) in cases {
        let mut world = World::new(1);
        let mut monitor = Monitor::new();
        let project = |n| vec![("api", spec_version(n)), ("web", client(n))];
        deploy_upload(&mut world, 1, project(1));
        answer(&mut world, 200, 50);
        world.run(60);
        let mut specs = project(2);
        specs.retain(|(name, _)| changed.contains(name));
        deploy_upload(&mut world, 2, specs);
        world.run(delay);
        answer(&mut world, 500, 20);
        // A restart of the suspect does not clear it.
        let deployment = DeploymentId(world.next_id());
        let key = key("api");
        world.apply(Command::Restart { key, deployment });
        world.run(20);
        monitor.watch(&mut world, 10);
        let next_step = |name| Some(entries(&world, &monitor, name).pop()?.next_step);
        assert_eq!(next_step("api").as_deref(), advice, "{changed:?} {delay}");
        // After a late failure, `api` is only a guess: `web` has served no request since it changed.
        let own_step = match changed {
            ["api"] => {
                "check `optimus logs shop/dev/web`; if the errors come from api, run `optimus rollback shop/dev/api --to 1`"
            }
            _ => "optimus diagnose shop/dev/web",
        };
        assert_eq!(next_step("web").as_deref(), advice.or(Some(own_step)));
        answer(&mut world, 200, 1);
        assert_eq!(list(&world, &monitor).problems, []);
    }
}

#[test]
fn receiver_that_fails_or_rejects_its_deliveries_alerts() {
    let (mut world, mut monitor) = running_site();
    let name = key("pager").workload;
    let settings = ReceiverSettings {
        kind: ReceiverKind::Webhook,
        route: Default::default(),
        group_wait: None,
        from: None,
        to: vec![],
        interval: None,
        console_url: None,
        include_logs: false,
    };
    world.apply(Command::Receiver(ReceiverChange::Set {
        name: name.clone(),
        sealed: Arc::new(SecretVersion {
            number: 1,
            sealed: vec![1],
            created_at: world.now,
        }),
        host: "pager.test".into(),
        settings: Box::new(settings),
        topics: Default::default(),
        data_key: WrappedDataKey {
            id: vec![1],
            key_sealed: vec![1],
            root_key: vec![],
        },
    }));
    let row = world.state.receivers[&name].clone();
    let record = |world: &mut World, result| {
        world.apply(Command::Receiver(ReceiverChange::Progress {
            name: name.clone(),
            revision: row.revision,
            progress: row.progress,
            result: Some(result),
        }));
    };
    for failure in [DeliveryResult::Failed, DeliveryResult::Dropped] {
        record(
            &mut world,
            failure("mail to ops@example.com was refused".into()),
        );
        assert_eq!(
            list(&world, &monitor).problems[0].summary,
            "deliveries to receiver pager are failing"
        );
        assert_eq!(
            monitor.watch(&mut world, 130),
            ["firing delivery-failing cluster"]
        );
        record(&mut world, DeliveryResult::Delivered);
        assert_eq!(
            monitor.watch(&mut world, 70),
            ["resolved delivery-failing cluster"]
        );
    }
}
