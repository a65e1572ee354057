//! Tests of hosts that belong to another environment of the project.

use optimus_common::environment::EnvironmentRules;

use super::domains::{configure, deploy_all, routes, web};
use super::*;

fn prod() -> WorkloadKey {
    WorkloadKey {
        environment: Name::new("prod").unwrap(),
        ..key("site")
    }
}

fn set_protected(world: &mut World, workload: &WorkloadKey, protected: bool) {
    let rules = EnvironmentRules {
        protected,
        ..EnvironmentRules::default()
    };
    world.apply(Command::SetEnvironment {
        key: SecretScope::for_workload(workload),
        rules,
        if_revision: None,
    });
}

fn act(world: &mut World, action: DeploymentAction) {
    let deployment = DeploymentId(world.next_id());
    let result = world.apply(Command::ControlDeployment {
        key: key("web"),
        action,
        reason: None,
        deployment,
    });
    assert!(matches!(result, ApplyResult::Done { .. }), "{result:?}");
    world.run(60);
}

fn roll_out(world: &mut World, workload: WorkloadKey, domains: &[&str]) {
    deploy_all(world, vec![(workload, web(domains))]).unwrap();
    world.run(60);
}

fn awaits_prod(world: &World) -> bool {
    let held = world
        .state
        .held_deployment(world.state.workload(&key("web")).unwrap());
    held.is_some_and(|held| {
        held.reason
            .as_ref()
            .unwrap()
            .to_string()
            .ends_with("a host of shop/prod")
    })
}

#[test]
fn owners_cover_paths_wildcards_and_default_urls() {
    let mut world = World::new(1);
    configure(&mut world, serde_json::json!({"base_domain": "apps.test"})).unwrap();
    roll_out(
        &mut world,
        prod(),
        &[
            "www.shop.test",
            "*.users.test",
            "shared.test",
            "api.test/v1",
        ],
    );
    roll_out(&mut world, key("web"), &["shared.test/beta", "api.test/v2"]);
    let has_owner =
        |key: &WorkloadKey, route: &str| !world.state.host_owners(key, &web(&[route])).is_empty();
    for route in [
        "www.shop.test/login",
        "*.shop.test",
        "ana.users.test",
        "*.users.test/x",
        "*.prod.shop.apps.test",
        "shared.test/betas",
        "api.test",
    ] {
        assert!(has_owner(&key("web"), route), "{route}");
    }
    for route in [
        "dev.shop.test",
        "*.dev.shop.apps.test",
        "shared.test/beta",
        "shared.test/beta/x",
    ] {
        assert!(!has_owner(&key("web"), route), "{route}");
    }
    assert!(!has_owner(&prod(), "shared.test/new"));
    assert!(has_owner(&prod(), "shared.test/beta/x"));
}

#[test]
fn deploy_waits_for_the_protected_owner() {
    let mut world = World::new(1);
    roll_out(&mut world, prod(), &["shop.test"]);
    set_protected(&mut world, &prod(), true);
    roll_out(&mut world, key("web"), &["shop.test/login"]);
    assert!(awaits_prod(&world) && routes(&world, "web").is_empty());
    act(&mut world, DeploymentAction::Approve { by: "ana".into() });
    assert_eq!(routes(&world, "web"), ["shop.test/login"]);

    roll_out(&mut world, key("web"), &["dev.test"]);
    roll_out(&mut world, key("web"), &["shop.test/login"]);
    assert!(awaits_prod(&world));
    assert_eq!(routes(&world, "web"), ["dev.test"]);
    roll_out(&mut world, key("web"), &["newer.test"]);
    assert!(
        !awaits_prod(&world),
        "a newer release supersedes the held one"
    );
}

#[test]
fn held_deployment_does_not_start_on_a_host_that_got_an_owner() {
    let mut world = World::new(1);
    set_protected(&mut world, &key("web"), true);
    roll_out(&mut world, key("web"), &["shop.test/login"]);
    roll_out(&mut world, prod(), &["shop.test"]);
    set_protected(&mut world, &key("web"), false);
    world.run(60);
    assert!(awaits_prod(&world) && routes(&world, "web").is_empty());
}

#[test]
fn automatic_rollback_does_not_restore_a_route_on_a_foreign_host() {
    let mut world = World::new(1);
    roll_out(&mut world, key("web"), &["shop.test/login"]);
    roll_out(&mut world, key("web"), &["dev.test"]);
    let mut crashing = Deployment::clone(&world.deployment("web"));
    crashing.crashes.insert(0, 10);
    let target = |world: &World| {
        optimus_core::deployments::watch::rollback_target(&world.state, &crashing, world.now)
    };
    assert_eq!(target(&world), Some(1));
    roll_out(&mut world, prod(), &["shop.test"]);
    assert_eq!(target(&world), None);
}

#[test]
fn deploy_is_not_held_below_cluster_version_7() {
    let mut world = World::new(1);
    world.state.cluster.as_mut().unwrap().version = 6;
    roll_out(&mut world, prod(), &["shop.test"]);
    set_protected(&mut world, &prod(), true);
    roll_out(&mut world, key("web"), &["shop.test/login"]);
    assert_eq!(routes(&world, "web"), ["shop.test/login"]);
}
