//! Stored changes: their history, the rollbacks that are planned from them, and their notifications.

use optimus_api_types::v1::{Change, ChangeStatus};
use optimus_common::model::alerts::Announcement;
use optimus_common::model::notifications::{ReceiverKind, ReceiverSettings, ReceiverTopics};
use optimus_common::spec::{Container, Driver};
use optimus_insight::notifications::queue::{Next, Queue};
use optimus_insight::notifications::text;

use super::alerts::Monitor;
use super::verdicts::{deploy_upload, version};
use super::*;

const ALL: DeploymentAction = DeploymentAction::RollBackDeploy { code_only: false };

fn deploy_pair(world: &mut World, upload: u8) {
    deploy_upload(
        world,
        upload,
        vec![("web", version(1)), ("worker", version(1))],
    );
}

fn current(world: &World, name: &str) -> Arc<Release> {
    let row = &world.state.workloads[&key(name)];
    world.state.release(&row.key, row.release).unwrap().clone()
}

fn uploads(world: &World) -> [u8; 2] {
    ["web", "worker"].map(|name| current(world, name).spec.artifact.unwrap().0[0])
}

fn restart(world: &mut World, name: &str) {
    let deployment = DeploymentId(world.next_id());
    let key = key(name);
    world.apply(Command::Restart { key, deployment });
    world.run(5);
}

/// Returns the history, oldest first.
fn history(world: &World) -> Vec<Change> {
    let environment = EnvironmentKey::for_workload(&key("web"));
    let state = &world.state;
    let numbers = state.changes_in(&environment).map(|(number, _)| number);
    numbers
        .filter_map(|number| view::change(state, &environment, number, |_| true))
        .collect()
}

fn statuses(world: &World) -> Vec<(ChangeKind, ChangeStatus, usize)> {
    let rows = history(world).into_iter();
    rows.map(|row| (row.kind, row.status, row.workloads.len()))
        .collect()
}

#[test]
fn each_command_is_one_change_with_its_outcome() {
    use ChangeStatus::*;
    let mut world = World::new(2);
    deploy_pair(&mut world, 1);
    deploy_pair(&mut world, 2);
    restart(&mut world, "web");
    let deploy = |status| (ChangeKind::Deploy, status, 2);
    assert_eq!(
        statuses(&world),
        [
            deploy(Replaced),
            deploy(Live),
            (ChangeKind::Restart, Done, 1)
        ]
    );
    world.deployment_action("web", DeploymentAction::RollBack { to: None });
    world.run(8);
    assert_eq!(statuses(&world)[1], deploy(PartlyRolledBack));
    world.deployment_action("web", ALL);
    world.run(8);
    assert_eq!(statuses(&world)[..2], [deploy(Live), deploy(RolledBack)]);
}

#[test]
fn rollback_has_its_target_after_any_number_of_restarts() {
    let mut world = World::new(2);
    deploy_pair(&mut world, 1);
    deploy_pair(&mut world, 2);
    for _ in 0..3 * RELEASES_KEPT {
        restart(&mut world, "web");
    }
    assert_eq!(
        world.state.releases_of(&key("web")).count(),
        RELEASES_KEPT + 2
    );
    assert_eq!(world.state.changes.len(), RELEASES_KEPT + 2);
    world.deployment_action("worker", ALL);
    assert_eq!(uploads(&world), [1, 1]);
}

#[test]
fn refusal_names_the_one_reason_that_applies() {
    let refusal = |world: &mut World| match world
        .deployment_action("web", DeploymentAction::RollBack { to: None })
    {
        ApplyResult::Refused(CommandError::InvalidDeploymentAction { why, .. }) => why.to_string(),
        other => panic!("{other:?}"),
    };
    let mut world = World::new(2);
    deploy_pair(&mut world, 1);
    assert_eq!(
        refusal(&mut world),
        "no other release has been deployed successfully"
    );
    deploy_pair(&mut world, 2);
    world.deployment_action("web", DeploymentAction::Reject { release: 2 });
    world.run(20);
    assert_eq!(
        refusal(&mut world),
        "release 2 was rejected; to roll back to it anyway, pass `--to 2`"
    );
}

#[test]
fn upgraded_cluster_rolls_back_a_deploy_from_before_the_upgrade() {
    let mut world = World::at_version(2, 8);
    for upload in 1..=3 {
        deploy_pair(&mut world, upload);
        restart(&mut world, "worker");
    }
    assert!(world.state.changes.is_empty());
    world.apply(Command::RaiseVersion { to: LEVEL });
    assert_eq!(statuses(&world).len(), 6);
    deploy_pair(&mut world, 4);
    for upload in [3, 2, 1] {
        world.deployment_action("web", ALL);
        world.run(20);
        assert_eq!(uploads(&world), [upload; 2]);
    }
}

/// Deploys services from images. `store` has a volume.
fn deploy_images(world: &mut World, images: [(&str, &str); 4]) {
    let items = images.map(|(name, image)| {
        let mut spec = WorkloadSpec {
            driver: Driver::Container(Box::new(Container::from_image(image))),
            ..version(1)
        };
        spec.placement.volumes = Vec::from_iter((name == "store").then(|| key("data").workload));
        DeployItem {
            key: key(name),
            spec: Arc::new(spec),
            source: None,
            file: None,
            deployment: DeploymentId(world.next_id()),
            provenance: Default::default(),
        }
    });
    world.apply(Command::Deploy {
        items: items.into(),
    });
    for row in world.state.deployments.clone().values() {
        let deployments = vec![DeploymentStep::Succeed { id: row.id }];
        world.apply(Command::Plan(Plan {
            deployments,
            ..Plan::default()
        }));
    }
    world.now = world.now + Span::secs(1);
}

#[test]
fn services_that_moved_to_a_new_version_of_one_image_return_together() {
    // Only a user may start the old image on data that the new one has had.
    for (action, store) in [
        (ALL, "app:1"),
        (DeploymentAction::Reject { release: 2 }, "app:2"),
    ] {
        let mut world = World::new(1);
        deploy_images(
            &mut world,
            [
                ("web", "app:1"),
                ("worker", "app:1"),
                ("store", "app:1"),
                ("cache", "redis:7"),
            ],
        );
        deploy_images(
            &mut world,
            [
                ("web", "app:2"),
                ("worker", "app:2"),
                ("store", "app:2"),
                ("cache", "redis:8"),
            ],
        );
        world.deployment_action("web", action);
        let image = |name| {
            current(&world, name)
                .spec
                .container()
                .unwrap()
                .image
                .clone()
        };
        assert_eq!(
            ["web", "worker", "store", "cache"].map(image),
            ["app:1", "app:1", store, "redis:8"]
        );
    }
}

fn add_receiver(world: &mut World, name: &str, kind: ReceiverKind, topics: ReceiverTopics) {
    let settings = ReceiverSettings {
        kind,
        route: Default::default(),
        group_wait: Some(Span(0)),
        from: None,
        to: vec![],
        interval: None,
        console_url: None,
        include_logs: false,
    };
    world.apply(Command::Receiver(ReceiverChange::Set {
        name: key(name).workload,
        sealed: Arc::new(SecretVersion {
            number: 1,
            sealed: vec![1],
            created_at: world.now,
        }),
        host: "chat.test".into(),
        settings: Box::new(settings),
        topics,
        data_key: WrappedDataKey {
            id: vec![1],
            key_sealed: vec![1],
            root_key: vec![],
        },
    }));
}

/// Returns the title of each notification that a receiver gets.
fn titles(world: &World, name: &str) -> Vec<String> {
    let receiver = &world.state.receivers[&key(name).workload];
    let mut queue = Queue::default();
    let mut titles = vec![];
    while let Next::Send(notification) = queue.next(&world.state, receiver, world.now, 100) {
        titles.push(text::title(&notification));
        queue.finish(&notification);
    }
    titles
}

#[test]
fn failed_deploy_is_one_problem_and_one_chat_message() {
    let (mut world, mut monitor) = (World::new(2), Monitor::new());
    let opted_out = || {
        let mut spec = version(1);
        spec.update.auto_rollback = false;
        spec
    };
    let project = || {
        vec![
            ("cron", version(1)),
            ("web", opted_out()),
            ("worker", opted_out()),
        ]
    };
    deploy_upload(&mut world, 1, project());
    add_receiver(
        &mut world,
        "chat",
        ReceiverKind::Slack,
        ReceiverTopics::default(),
    );
    add_receiver(
        &mut world,
        "hook",
        ReceiverKind::Webhook,
        ReceiverTopics::default(),
    );
    world.behaviour.insert(2, Behaviour::NeverReady);
    deploy_upload(&mut world, 2, project());
    world.run(130);
    monitor.watch(&mut world, 10);
    let list = super::problems::list(&world, &monitor);
    let failures =
        (list.problems.iter().chain(&list.notices)).filter(|it| it.code == "deployment_failed");
    let failures: Vec<_> = failures
        .map(|it| (it.subject.as_str(), it.evidence[0].as_str()))
        .collect();
    assert_eq!(
        failures,
        [(
            "shop/dev/cron",
            "the deploy failed, and cron runs release 1"
        )]
    );
    assert_eq!(
        titles(&world, "chat"),
        ["[WARNING] shop/dev: the deploy failed, and cron runs release 1"]
    );
    assert_eq!(titles(&world, "hook").len(), 3);
}

#[test]
fn only_a_receiver_that_asked_hears_of_a_successful_deploy_and_only_once() {
    let (mut world, mut monitor) = (World::new(2), Monitor::new());
    deploy_pair(&mut world, 1);
    let topics = ReceiverTopics {
        announce: [Announcement::Deploys].into(),
        skip_previews: true,
    };
    add_receiver(&mut world, "team", ReceiverKind::Slack, topics);
    add_receiver(
        &mut world,
        "quiet",
        ReceiverKind::Slack,
        ReceiverTopics::default(),
    );
    deploy_pair(&mut world, 2);
    restart(&mut world, "web");
    monitor.watch(&mut world, 60);
    assert_eq!(
        titles(&world, "team"),
        ["[INFO] shop/dev: the deploy is live"]
    );
    assert_eq!(titles(&world, "quiet"), [""; 0]);
    assert_eq!(world.state.alerts.transitions.len(), 1);
    assert!(world.state.alerts.active.is_empty());

    let mut preview = world.state.alerts.transitions[&1].alert.clone();
    preview.preview = true;
    assert!(!world.state.receivers[&key("team").workload].wants(&preview));
}

#[test]
fn edit_that_a_rollback_of_the_code_keeps_stays_live() {
    let mut world = World::new(2);
    deploy_pair(&mut world, 1);
    deploy_pair(&mut world, 2);
    let mut wanted = WorkloadSpec::clone(&current(&world, "web").spec);
    wanted.env.insert("GREETING".into(), "hi".into());
    super::overrides::edit(&mut world, &wanted, &[]);
    world.run(8);
    for (action, status) in [
        (
            DeploymentAction::RollBackDeploy { code_only: true },
            ChangeStatus::Live,
        ),
        (
            DeploymentAction::RollBack { to: Some(1) },
            ChangeStatus::Replaced,
        ),
    ] {
        world.deployment_action("web", action);
        world.run(20);
        assert_eq!(statuses(&world)[2], (ChangeKind::Edit, status, 1));
    }
}
