//! A release runs one image, and a pull that advances does not fail its deployment.

use optimus_core::recorded_images::{for_agent, is_leftover};

use super::*;

fn cluster() -> World {
    let mut world = World::new(1);
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts: NodeFingerprint {
            drivers: vec!["process".into(), "container".into()],
            ..facts("host-0")
        },
    });
    world
}

fn image(id: &str) -> ResolvedImage {
    ResolvedImage {
        reference: "app:1".into(),
        id: id.into(),
        ..ResolvedImage::default()
    }
}

/// Returns a spec as the API proposes it after an inspection that found the image `inspected`.
fn container(pull: PullPolicy, inspected: Option<&str>) -> WorkloadSpec {
    let container = Container {
        pull,
        resolved: inspected.map(|id| Box::new(image(id))),
        ..Container::from_image("app:1")
    };
    WorkloadSpec {
        driver: Driver::Container(Box::new(container)),
        replicas: Some(1),
        ..spec()
    }
}

fn report_status(world: &mut World, name: &str, change: impl FnOnce(&mut AllocStatus)) {
    let alloc = world.replicas(name).remove(0);
    let mut status = match alloc.status.as_deref() {
        Some(status) => status.clone(),
        None => AllocStatus::unknown(alloc.id),
    };
    world.seq += 1;
    status.seq = world.seq;
    change(&mut status);
    world.apply(Command::Report {
        node: alloc.node,
        statuses: vec![status],
        gone: vec![],
    });
}

fn report_image(world: &mut World, id: &str) {
    report_status(world, "web", |status| {
        status.image = Some(Box::new(image(id)))
    });
}

/// Returns the image that is assigned to the agent of `web`, and whether its tag has moved since.
fn desired_image(world: &World) -> Option<(String, bool)> {
    let number = world.replicas("web")[0].release;
    let release = world.state.release(&key("web"), number).unwrap();
    let spec = for_agent(&world.state, release, release.spec.clone());
    let image = spec.recorded_image()?;
    Some((image.id.clone(), image.has_tag_moved))
}

fn deploy_changes(world: &mut World, spec: WorkloadSpec) -> bool {
    let result = world.deploy("web", spec);
    world.run(3);
    matches!(result, ApplyResult::Deployed { unchanged, .. } if unchanged.is_empty())
}

fn roll_back(world: &mut World) {
    world.deployment_action("web", DeploymentAction::RollBack { to: None });
    world.run(3);
}

#[test]
fn first_replica_records_the_image_that_later_releases_keep() {
    let mut world = cluster();
    let file = |inspected| container(PullPolicy::Missing, inspected);
    assert!(deploy_changes(&mut world, file(None)));
    assert!(!deploy_changes(&mut world, file(Some("a"))));
    report_image(&mut world, "a");
    report_image(&mut world, "b");
    assert!(!deploy_changes(&mut world, file(None)));
    assert!(!deploy_changes(&mut world, file(Some("a"))));

    let mut changed = file(None);
    changed.env.insert("DEBUG".into(), "1".into());
    assert!(deploy_changes(&mut world, changed));
    assert_eq!(desired_image(&world), Some(("a".into(), false)));
}

#[test]
fn rollback_replaces_the_replicas_of_a_moved_tag() {
    let mut world = cluster();
    deploy_changes(&mut world, container(PullPolicy::Missing, Some("a")));
    assert!(deploy_changes(
        &mut world,
        container(PullPolicy::Missing, Some("b"))
    ));
    assert!(!world.state.are_equivalent(&key("web"), 1, 2));
    let moved = world.replicas("web")[0].id;
    roll_back(&mut world);
    assert_ne!(world.replicas("web")[0].id, moved);
    assert_eq!(desired_image(&world), Some(("a".into(), false)));
}

#[test]
fn rollback_warns_if_it_cannot_restore_the_image() {
    for (first, cause) in [(None, "no record"), (Some("a"), "host-0 needs an upgrade")] {
        let mut world = cluster();
        deploy_changes(&mut world, container(PullPolicy::Missing, first));
        let mut next = container(PullPolicy::Missing, Some("b"));
        next.env.insert("DEBUG".into(), "1".into());
        deploy_changes(&mut world, next);
        let before = world.state.workload(&key("web")).unwrap().clone();
        roll_back(&mut world);
        let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
        assert!(report.warnings()[0].contains(cause), "{report:?}");
    }
}

#[test]
fn pull_always_follows_the_tag_at_a_restart_but_not_after_a_rollback() {
    let mut world = cluster();
    deploy_changes(&mut world, container(PullPolicy::Always, Some("a")));
    assert_eq!(desired_image(&world), Some(("a".into(), false)));
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.run(3);
    assert_eq!(desired_image(&world), None);
    report_image(&mut world, "b");
    roll_back(&mut world);
    assert_eq!(desired_image(&world), Some(("a".into(), true)));
}

#[test]
fn older_tag_of_another_node_is_no_move() {
    let seen = |name: &str, node, created_at| ResolvedImage {
        digests: vec![name.to_owned()],
        node: Some(NodeId(id(node))),
        created_at: Some(Timestamp(created_at)),
        ..image(name)
    };
    let recorded = seen("b", 1, 20);
    let found = [seen("a", 2, 10), seen("a", 1, 10), seen("c", 2, 30)];
    assert_eq!(
        found.map(|found| is_leftover(&found, &recorded)),
        [true, false, false]
    );
}

/// Lets the leader act for some minutes without reports from the model agents.
fn wait(world: &mut World, minutes: u64) {
    for _ in 0..minutes {
        while world.reconcile() {}
        world.now = world.now + Span::secs(60);
    }
}

#[test]
fn deployment_and_its_dependents_wait_for_a_pull_only_while_it_advances() {
    let mut world = cluster();
    world.deploy("db", container(PullPolicy::Missing, None));
    let mut client = spec();
    client.update.after = vec![Name::new("db").unwrap()];
    client.update.deadline = Span::secs(180);
    world.deploy("web", client);
    for minute in 0..30 {
        wait(&mut world, 1);
        report_status(&mut world, "db", |status| {
            status.phase = Phase::Starting;
            status.reason = Some(Reason::Fetching {
                done: Bytes::mib(minute),
                total: Bytes::mib(100),
            });
        });
    }
    let has_ended =
        |world: &World| ["db", "web"].map(|name| world.deployment(name).phase.is_final());
    assert_eq!(has_ended(&world), [false, false]);
    wait(&mut world, 10);
    assert_eq!(has_ended(&world), [true, true]);
}

#[test]
fn update_waits_for_a_prefetch_that_continues() {
    let mut world = cluster();
    world.observations.fetched = Some(BTreeMap::new());
    deploy_changes(&mut world, container(PullPolicy::Missing, Some("a")));
    world.deploy("web", container(PullPolicy::Missing, Some("b")));
    for _ in 0..180 {
        world.run(1);
        world.now = world.now + Span::secs(9);
    }
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Preparing);
    assert_eq!(world.prefetches.len(), 1);
}
