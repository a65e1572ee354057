//! Promotions whose source deploy is rejected or abandoned.

use optimus_common::environment::EnvironmentRules;
use optimus_core::deployments::rollback::partly_deployed;

use super::verdicts::{awaiting_promotion, deploy_upload, version};
use super::*;

const NAMES: [&str; 2] = ["web", "api"];

fn in_qa(name: &str) -> WorkloadKey {
    WorkloadKey {
        environment: optimus_common::Name::new("qa").unwrap(),
        ..key(name)
    }
}

/// Promotes release 2 of both workloads.
fn promote(world: &mut World) {
    let items = NAMES.map(|name| DeployItem {
        key: in_qa(name),
        spec: Arc::new(spec_version(2)),
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
        provenance: Default::default(),
    });
    let origin = ReleaseOriginRecord {
        environment: key("web").environment,
        release: 2,
    };
    world.apply(Command::Promote {
        items: items.into(),
        origins: NAMES
            .map(|name| (key(name).workload, origin.clone()))
            .into(),
        revision: world.state.index,
    });
}

fn held(world: &World) -> [bool; 2] {
    NAMES.map(|name| world.state.workload(&in_qa(name)).unwrap().held.is_some())
}

fn with_held_promotion() -> World {
    let mut world = World::new(2);
    for upload in [1, 2] {
        deploy_upload(
            &mut world,
            upload,
            NAMES.map(|name| (name, version(1))).into(),
        );
    }
    world.apply(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&in_qa("web")),
        rules: EnvironmentRules {
            protected: true,
            ..EnvironmentRules::default()
        },
        if_revision: None,
    });
    promote(&mut world);
    assert_eq!(held(&world), [true, true]);
    world
}

#[test]
fn manual_rollback_of_the_source_cancels_the_held_promotion() {
    let mut world = with_held_promotion();
    world.deployment_action("web", DeploymentAction::RollBack { to: None });
    assert_eq!(held(&world), [false, false]);
}

#[test]
fn rejection_cancels_the_whole_held_promotion() {
    let mut world = with_held_promotion();
    world.deployment_action("web", DeploymentAction::Reject { release: 2 });
    assert_eq!(held(&world), [false, false]);

    // A promotion after the rejection was forced, so it stays.
    promote(&mut world);
    world.deployment_action("web", DeploymentAction::Reject { release: 2 });
    assert_eq!(held(&world), [true, true]);
}

#[test]
fn stop_during_a_rollout_leaves_the_deploy_unfinished() {
    let is_mixed = |world: &World| {
        let rows = NAMES.map(|name| &**world.state.workload(&key(name)).unwrap());
        partly_deployed(&world.state, &rows).is_some()
    };
    let pair = |web| vec![("web", web), ("api", version(1))];
    let mut world = World::new(2);
    deploy_upload(&mut world, 1, pair(version(1)));
    deploy_upload(&mut world, 2, pair(awaiting_promotion()));
    world.apply(Command::StopWorkload { key: key("web") });
    assert!(is_mixed(&world));
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.run(20);
    assert!(is_mixed(&world));
    deploy_upload(&mut world, 3, pair(version(1)));
    world.run(20);
    assert!(!is_mixed(&world));
}
