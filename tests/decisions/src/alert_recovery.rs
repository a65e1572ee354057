//! A failure lasts until there is evidence of recovery, and its advice ends with it.

use optimus_api_types::problems::Problem;
use optimus_common::gauge::Gauge;
use optimus_common::routing::{self, RequestCounts};
use optimus_core::deployments::ErrorWatch;
use optimus_insight::problems::Health;

use super::alerts::{Monitor, NONE, busy, running_site, site};
use super::backups::{BackupHarness, policy};
use super::problems::{list, respond};
use super::*;

/// Returns the listed problems and notices of a workload.
pub(super) fn entries(world: &World, monitor: &Monitor, name: &str) -> Vec<Problem> {
    let list = list(world, monitor);
    let all = list.problems.into_iter().chain(list.notices);
    all.filter(|entry| entry.subject == key(name).to_string())
        .collect()
}

pub(super) fn codes(world: &World, monitor: &Monitor, name: &str) -> Vec<String> {
    let entries = entries(world, monitor, name).into_iter();
    entries.map(|entry| entry.code).collect()
}

/// Lets the replica of `web` answer requests with `status`, and commits what the error watch finds.
pub(super) fn answer(world: &mut World, status: u16, requests: u32) {
    let mut counts = RequestCounts::default();
    for _ in 0..requests {
        counts.record(status, std::time::Duration::ZERO);
    }
    let row = routing::Traffic {
        service: key("web"),
        alloc: Some(world.replicas("web")[0].id),
        counts,
    };
    let mut watch = ErrorWatch::default();
    watch.count(&[row], &world.state, world.now);
    let deployments = watch.evaluate(&world.state, world.now);
    world.apply(Command::Plan(Plan {
        deployments,
        ..Plan::default()
    }));
}

#[test]
fn cleared_metric_alert_is_recovering_and_resolves_in_the_past_tense() {
    let (mut world, mut monitor) = busy();
    monitor.watch(&mut world, 70);
    monitor.workload.set(Gauge::CpuPercent, 10.0);
    monitor.assert_quiet(&mut world, 10);
    let entry = entries(&world, &monitor, "web").remove(0);
    assert!(entry.is_notice() && entry.next_step.starts_with("none"));
    assert_eq!(
        entry.summary,
        "alert busy is recovering; earlier: cpu_percent was 95%, above 80%"
    );
    monitor.watch(&mut world, 60);
    let (_, resolution) = world.state.alerts.transitions.get_max().unwrap();
    assert_eq!(
        resolution.alert.summary,
        "ended after 2m10s; earlier: cpu_percent was 95%, above 80%"
    );
}

#[test]
fn advice_about_a_dead_node_ends_when_it_returns() {
    for behaviour in [Behaviour::Ready, Behaviour::NeverReady] {
        let mut world = BackupHarness::new(policy()).world;
        let mut monitor = Monitor::new();
        let advice = |world: &World, monitor: &Monitor| {
            let health = Health::new(&world.state, Some(&monitor.latest), world.now);
            let active = world.state.alerts.active.iter();
            let alerts: Vec<_> = active
                .map(|(key, row)| health.current_alert(key, &row.alert))
                .collect();
            let text = format!("{alerts:?} {:?}", list(world, monitor));
            ["volume move", "nodes rm"].map(|command| text.contains(command))
        };
        let node = NodeId(id(100));
        world.apply(Command::NodeDown { node });
        world.run(5);
        assert_eq!(monitor.watch(&mut world, 70).len(), 2);
        assert_eq!(advice(&world, &monitor), [true; 2]);

        world.behaviour.insert(1, behaviour);
        let facts = facts("host-0");
        world.apply(Command::NodeUp { node, facts });
        world.run(5);
        assert_eq!(monitor.watch(&mut world, 10), NONE);
        assert_eq!(advice(&world, &monitor), [false; 2], "{behaviour:?}");
        assert_eq!(
            codes(&world, &monitor, "db").contains(&"recovering".to_owned()),
            behaviour == Behaviour::Ready
        );
    }
}

#[test]
fn release_after_a_failure_is_unverified_until_a_request_succeeds() {
    // Only a release that fails every request has that in its record.
    for errors in [20, 6] {
        let (mut world, mut monitor) = running_site();
        if errors == 20 {
            answer(&mut world, 500, 20);
        }
        respond(&mut monitor, 20, errors);
        assert_eq!(
            monitor.watch(&mut world, 310),
            ["firing high-5xx-rate shop/dev/web"]
        );
        respond(&mut monitor, 0, 0);
        world.run(5);
        world.deploy("web", site(2));
        world.run(20);
        assert_eq!(monitor.watch(&mut world, 900), NONE);
        assert_eq!(codes(&world, &monitor, "web"), ["unverified"]);
        assert_eq!(list(&world, &monitor).problems, []);

        answer(&mut world, 200, 1);
        respond(&mut monitor, 1, 0);
        assert_eq!(
            monitor.watch(&mut world, 80),
            ["resolved high-5xx-rate shop/dev/web"]
        );
        // Neither a new server nor a further release brings the doubt back.
        world.deploy("web", site(3));
        world.run(20);
        assert_eq!(codes(&world, &Monitor::new(), "web"), NONE);
    }
}

#[test]
fn rollback_to_a_release_that_has_served_is_unverified_too() {
    let (mut world, monitor) = running_site();
    answer(&mut world, 200, 50);
    world.deploy("web", site(2));
    world.run(20);
    answer(&mut world, 500, 20);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::RollBack { to: None },
        reason: None,
        deployment,
    });
    world.run(20);
    assert_eq!(codes(&world, &monitor, "web"), ["unverified"]);
    answer(&mut world, 200, 1);
    assert_eq!(codes(&world, &monitor, "web"), NONE);
}

#[test]
fn error_alert_outlasts_scaling_to_zero_but_not_the_last_route() {
    let (mut world, mut monitor) = running_site();
    answer(&mut world, 500, 20);
    respond(&mut monitor, 20, 20);
    monitor.watch(&mut world, 310);
    respond(&mut monitor, 0, 0);
    let awake = world.state.workloads[&key("web")].clone();
    let asleep = Workload {
        replicas: 0,
        autoscaling: Some(Box::default()),
        ..Workload::clone(&awake)
    };
    world.state.workloads.insert(key("web"), Arc::new(asleep));
    assert_eq!(monitor.watch(&mut world, 900), NONE);
    assert_eq!(codes(&world, &monitor, "web"), ["requests_failing"]);

    world.state.workloads.insert(key("web"), awake);
    let mut private = site(2);
    private.network.domains.clear();
    private.network.ingress.default_url = false;
    world.deploy("web", private);
    world.run(20);
    assert_eq!(
        monitor.watch(&mut world, 80),
        ["resolved high-5xx-rate shop/dev/web"]
    );
    assert_eq!(codes(&world, &monitor, "web"), NONE);
}
