//! A Compose service with data is never downgraded while it runs, and the tags of images are checked once a day.

use optimus_core::stack_updates::{CHECK_INTERVAL, compose_source, due_checks, outdated_image};

use super::*;

fn cluster() -> World {
    let mut world = World::new(1);
    let mut facts = NodeFingerprint {
        drivers: vec!["process".into(), "container".into()],
        ..facts("host-0")
    };
    facts
        .attributes
        .insert(COMPOSE_ATTRIBUTE.into(), "1".into());
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts,
    });
    world
}

fn service(image: &str, volume: Option<&str>) -> WorkloadSpec {
    let resolved = ResolvedImage {
        reference: image.into(),
        id: "one".into(),
        digests: vec!["sha256:01".into()],
        ..ResolvedImage::default()
    };
    let container = Container {
        resolved: Some(Box::new(resolved)),
        ..Container::from_image(image)
    };
    let mut spec = WorkloadSpec {
        driver: Driver::Container(Box::new(container)),
        replicas: Some(1),
        ..spec()
    };
    spec.placement
        .volumes
        .extend(volume.map(|name| Name::new(name).unwrap()));
    spec
}

fn deploy(world: &mut World, file: &str, specs: Vec<(&str, WorkloadSpec)>) {
    let items = specs.into_iter().map(|(name, spec)| DeployItem {
        key: key(name),
        spec: Arc::new(spec),
        source: Some("# Generated from compose.yaml by `optimus import`.\n".into()),
        file: Some(format!("/srv/shop/{file}").into()),
        deployment: DeploymentId(world.next_id()),
        provenance: optimus_core::state::command::Provenance {
            is_from_compose: !file.ends_with(".toml"),
            commit: None,
        },
    });
    let items = items.collect();
    let result = world.apply(Command::Deploy { items });
    assert!(matches!(result, ApplyResult::Deployed { .. }), "{result:?}");
    world.run(5);
}

#[test]
fn only_a_running_compose_service_with_data_outlasts_its_deadline() {
    for (file, volume, behaviour, release) in [
        ("compose.yaml", Some("data"), Behaviour::NeverReady, 2),
        ("compose.yaml", Some("data"), Behaviour::Crashes, 1),
        ("compose.yaml", None, Behaviour::NeverReady, 1),
        ("optimus.toml", Some("data"), Behaviour::NeverReady, 1),
    ] {
        let mut world = cluster();
        deploy(&mut world, file, vec![("web", service("app:1", volume))]);
        world.behaviour.insert(2, behaviour);
        deploy(&mut world, file, vec![("web", service("app:2", volume))]);
        world.run(200);
        assert_eq!(
            world.replicas("web")[0].release,
            release,
            "{file} {volume:?} {behaviour:?}"
        );
        assert_eq!(world.deployment("web").is_overdue(), release == 2);
        assert!(!world.reconcile());
        if release == 2 {
            world.behaviour.insert(1, Behaviour::Ready);
            world.deployment_action("web", DeploymentAction::RollBack { to: None });
            world.run(5);
            assert_eq!(
                (world.replicas("web")[0].release, world.ready("web")),
                (1, 1)
            );
        }
    }
}

#[test]
fn dependents_wait_for_a_slow_start_and_then_succeed() {
    let mut world = cluster();
    let stack = |image: &str| {
        let after = |name: &str| {
            let mut spec = service(image, None);
            spec.update.after = vec![Name::new(name).unwrap()];
            spec
        };
        vec![
            ("db", service(image, Some("data"))),
            ("api", after("db")),
            ("web", after("api")),
        ]
    };
    world.behaviour.insert(1, Behaviour::NeverReady);
    deploy(&mut world, "compose.yaml", stack("app:1"));
    world.run(200);
    for name in ["api", "web"] {
        assert_eq!(
            world.deployment(name).phase,
            DeploymentPhase::Preparing,
            "{name}"
        );
    }
    world.behaviour.clear();
    world.run(10);
    for name in ["db", "api", "web"] {
        let deployment = world.deployment(name);
        assert_eq!(
            (deployment.phase, deployment.reason),
            (DeploymentPhase::Succeeded, None),
            "{name}"
        );
    }
}

#[test]
fn failure_of_another_member_leaves_a_starting_service_with_data_alone() {
    let mut world = cluster();
    let stack = |image: &str| {
        let mut web = service(image, Some("data"));
        web.update.deadline = Span::secs(600);
        vec![("web", web), ("worker", service(image, None))]
    };
    deploy(&mut world, "compose.yaml", stack("app:1"));
    world.behaviour.insert(2, Behaviour::NeverReady);
    deploy(&mut world, "compose.yaml", stack("app:2"));
    world.run(200);
    assert_eq!(
        world.deployment("worker").phase,
        DeploymentPhase::RolledBack
    );
    assert_eq!(world.replicas("web")[0].release, 2);
}

#[test]
fn each_tag_is_checked_daily_and_each_registry_once_a_pass() {
    let mut world = cluster();
    let mut unchecked = service("other.example/app:1", None);
    if let Driver::Container(container) = &mut unchecked.driver {
        container.options.skip_update_check = true;
    }
    let specs = vec![
        ("a", service("app:1", None)),
        ("b", service("app:1", None)),
        ("c", service("docker.io/db:1", None)),
        ("d", unchecked),
    ];
    deploy(&mut world, "compose.yaml", specs);
    let environment = EnvironmentKey::for_workload(&key("a"));
    assert_eq!(
        compose_source(&world.state, &environment)
            .unwrap()
            .directory,
        "/srv/shop/"
    );
    let due = |world: &World| due_checks(&world.state, world.now, CHECK_INTERVAL);
    let record = |world: &mut World, reference: &str, digests: &[&str]| {
        let digests = digests.iter().map(|digest| (*digest).to_owned()).collect();
        let change = StackChange::ImageChecked {
            reference: reference.into(),
            digests,
        };
        world.apply(Command::RecordStack {
            environment: environment.clone(),
            change,
        });
    };
    assert_eq!(due(&world), []);
    world.now = world.now + CHECK_INTERVAL;
    assert_eq!(due(&world), [key("a")]);
    record(&mut world, "app:1", &["sha256:02"]);
    assert_eq!(due(&world), [key("c")]);
    record(&mut world, "docker.io/db:1", &["sha256:01"]);
    assert_eq!(due(&world), []);
    // A failed check keeps the previous result.
    record(&mut world, "app:1", &[]);
    let outdated = ["a", "b", "c"].map(|name| outdated_image(&world.state, &key(name)).is_some());
    assert_eq!(outdated, [true, true, false]);
}
