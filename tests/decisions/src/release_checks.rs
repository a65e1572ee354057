//! The checks that keep a broken release from counting as deployed.

use optimus_common::routing::{self, RequestCounts};
use optimus_core::deployments::ErrorWatch;

use super::*;

fn checking_world() -> World {
    let mut world = World::new(2);
    world.observations.checks_startup_since = Some(world.now);
    world
}

fn worker(kind: Kind, version: u32) -> WorkloadSpec {
    let mut spec = spec_version(version);
    spec.kind = kind;
    spec.replicas = (kind == Kind::Service).then_some(1);
    spec.update.min_ready = MIN_READY_UNCHECKED;
    spec
}

fn assert_fails_with(world: &World, name: &str, phase: DeploymentPhase, text: &str) {
    let deployment = world.deployment(name);
    assert_eq!(deployment.phase, phase);
    let reason = deployment.reason.unwrap().to_string();
    assert!(reason.contains(text), "{reason}");
}

#[test]
fn startup_check_delays_success_even_past_a_short_deadline() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = checking_world();
        let mut spec = worker(kind, 1);
        spec.update.deadline = Span::secs(3);
        world.deploy("web", spec);
        world.run(9);
        let waiting = view::deployment(&world.state, &world.deployment("web"));
        assert!(waiting.phase.is_forward(), "{waiting:?}");
        assert!(
            waiting
                .reason
                .unwrap()
                .message
                .contains("must stay healthy")
        );
        world.run(3);
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    }
}

#[test]
fn crash_during_the_startup_check_rolls_back() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = checking_world();
        world.deploy("web", worker(kind, 1));
        world.run(15);
        world.deploy("web", worker(kind, 2));
        world.run(6);
        world.behaviour.insert(2, Behaviour::Crashes);
        world.run(10);
        assert_fails_with(&world, "web", DeploymentPhase::RolledBack, "status 1");
    }
}

#[test]
fn new_leader_does_not_pass_the_startup_check_on_old_reports() {
    let mut world = checking_world();
    world.deploy("web", worker(Kind::Service, 1));
    world.run(2);
    world.now = world.now + Span::secs(20);
    world.observations.checks_startup_since = Some(world.now);
    world.run(5);
    assert!(world.deployment("web").phase.is_forward());
    world.run(7);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn failed_dependency_fails_the_deployment_at_once() {
    let mut world = World::new(1);
    world.behaviour.insert(1, Behaviour::Crashes);
    let mut web = spec();
    web.update.after = vec![key("db").workload];
    world.deploy("db", spec());
    world.deploy("web", web);
    world.run(2);
    assert_fails_with(
        &world,
        "web",
        DeploymentPhase::Failed,
        "db, listed in `after`, has failed",
    );
    assert!(world.replicas("web").is_empty());
    world.behaviour.clear();
    world.run(5);
    assert_eq!(world.ready("web"), 3);
}

#[test]
fn only_a_release_that_can_never_fit_fails_before_its_deadline() {
    let sized = |replicas, memory| {
        let mut spec = spec();
        spec.replicas = Some(replicas);
        spec.resources.memory_request = Bytes::mib(memory);
        spec.resources.memory_limit = Bytes::mib(memory);
        spec
    };
    let mut world = World::new(1);
    world.deploy("many", sized(9, 64));
    world.run(6);
    assert_fails_with(&world, "many", DeploymentPhase::Failed, "insufficient CPU");
    // No CPU is free now, but only the lack of memory is permanent.
    world.deploy("huge", sized(1, 65_536));
    world.deploy("small", sized(1, 64));
    world.run(6);
    assert_fails_with(
        &world,
        "huge",
        DeploymentPhase::Failed,
        "insufficient memory",
    );
    assert!(world.deployment("small").phase.is_forward());
}

/// Sends one request a second to each replica of `web` for 30 seconds. Those to release 2 fail.
fn serve(world: &mut World, watch: &mut ErrorWatch) {
    for _ in 0..30 {
        world.run(1);
        for replica in world.replicas("web") {
            let mut counts = RequestCounts::default();
            counts.record(
                if replica.release == 2 { 500 } else { 200 },
                std::time::Duration::ZERO,
            );
            let row = routing::Traffic {
                service: key("web"),
                alloc: Some(replica.id),
                counts,
            };
            watch.count(&[row], &world.state, world.now);
        }
        let deployments = watch.evaluate(&world.state, world.now);
        world.observations.suspects = watch.suspects();
        world.apply(Command::Plan(Plan {
            deployments,
            ..Plan::default()
        }));
    }
}

/// Deploys a release whose requests fail, and returns the final phase. `change` runs just before the deploy.
fn phase_after_errors(change: impl FnOnce(&mut World, &mut WorkloadSpec)) -> DeploymentPhase {
    let mut world = World::new(2);
    let mut watch = ErrorWatch::default();
    world.deploy("db", spec());
    world.deploy("web", spec_version(1));
    serve(&mut world, &mut watch);
    let mut bad = spec_version(2);
    change(&mut world, &mut bad);
    world.deploy("web", bad);
    serve(&mut world, &mut watch);
    world.deployment("web").phase
}

#[test]
fn release_of_only_errors_is_rolled_back_with_every_strategy() {
    for strategy in [Strategy::Rolling, Strategy::Canary, Strategy::BlueGreen] {
        for wait in [Span::secs(1), Span::secs(600)] {
            let phase = phase_after_errors(|_, spec| {
                spec.update.strategy = strategy;
                spec.update.hold = wait;
                spec.update.steps = vec![CanaryStep {
                    weight: 100,
                    bake: wait,
                }];
            });
            assert_eq!(phase, DeploymentPhase::RolledBack, "{strategy:?} {wait}");
        }
    }
}

#[test]
fn errors_cause_no_rollback_if_it_is_off_or_cannot_help() {
    let is_off = phase_after_errors(|_, spec| spec.update.auto_rollback = false);
    let has_old_servers =
        phase_after_errors(|world, _| world.state.cluster.as_mut().unwrap().version = 6);
    let lacks_database = phase_after_errors(|world, spec| {
        spec.env
            .insert("DATABASE_URL".into(), "postgres://db:5432".into());
        world.behaviour.insert(1, Behaviour::NeverReady);
    });
    assert_eq!(
        [is_off, has_old_servers, lacks_database],
        [DeploymentPhase::Succeeded; 3]
    );
}

#[test]
fn outage_of_a_service_that_was_deployed_at_the_same_time_causes_no_rollback() {
    let phase = phase_after_errors(|world, spec| {
        spec.env.insert("API".into(), "http://db".into());
        // Release 3 of db never becomes ready, while web gets release 2.
        world.deploy("db", spec_version(2));
        world.deploy("db", spec_version(3));
        world
            .behaviour
            .extend([(1, Behaviour::NeverReady), (3, Behaviour::NeverReady)]);
        Arc::make_mut(world.state.workloads.get_mut(&key("db")).unwrap()).stable = Some(3);
    });
    assert_eq!(phase, DeploymentPhase::Succeeded);
}

#[test]
fn deployment_does_not_succeed_while_its_first_requests_fail() {
    let mut world = checking_world();
    let mut watch = ErrorWatch::default();
    for version in [1, 2] {
        world.deploy("web", worker(Kind::Service, version));
        serve(&mut world, &mut watch);
    }
    assert_fails_with(&world, "web", DeploymentPhase::RolledBack, "100.0%");
    let history = world.deployment("web").phase_history;
    assert!(
        history
            .iter()
            .all(|entry| entry.phase != DeploymentPhase::Succeeded)
    );
}
