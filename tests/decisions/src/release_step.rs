//! The release command runs once per deployment, before any replica starts. If it fails, no replica starts.

use super::*;
use optimus_common::protocol::RELEASE_SLOT;
use optimus_core::deployments::RELEASE_STEP_MARGIN;
use optimus_core::scheduler;

fn migrating(n: u32) -> WorkloadSpec {
    let release = ReleaseStep::new(CommandLine::Argv(vec!["migrate".into()]), Span::secs(30));
    let update = UpdatePolicy {
        deadline: Span::secs(8),
        release: Some(release),
        ..UpdatePolicy::default()
    };
    WorkloadSpec {
        run: CommandLine::Argv(vec!["app".into(), n.to_string()]),
        replicas: Some(2),
        update,
        ..spec()
    }
}

impl World {
    /// Returns the allocations that ran release commands, oldest first.
    fn commands(&self) -> Vec<Arc<Alloc>> {
        self.state
            .allocs_in_slot(&key("web"), RELEASE_SLOT)
            .cloned()
            .collect()
    }
}

#[test]
fn replicas_start_after_command_succeeds() {
    let mut world = World::new(2);
    world.release_command_exit = None;
    world.deploy("web", migrating(1));
    world.run(20);
    let shown = view::deployment(&world.state, &world.deployment("web"));
    assert_eq!(
        shown.phase,
        DeploymentPhase::Preparing,
        "the deployment deadline must not apply to the release command"
    );
    assert!(
        shown
            .reason
            .unwrap()
            .message
            .starts_with("the release command for release 1 is running on host-")
    );
    let replicas = world.replicas("web");
    assert_eq!(
        replicas.iter().map(|a| a.name()).collect::<Vec<_>>(),
        ["web-release"]
    );
    assert_eq!(shown.release_step, Some(replicas[0].id));
    let allocs = reconciler::desired_allocs(&world.state, replicas[0].node);
    let desired = reconciler::encode_desired(&world.state, allocs, &|_, _| None).unwrap();
    let sent_spec = desired[0].spec().unwrap();
    assert_eq!(
        (sent_spec.kind, sent_spec.timeout, sent_spec.run.argv()),
        (Kind::Job, Some(Span::secs(30)), vec!["migrate".to_owned()])
    );

    world.release_command_exit = Some(0);
    world.run(3);
    assert_eq!(
        (world.deployment("web").phase, world.ready("web")),
        (DeploymentPhase::Succeeded, 2)
    );
    assert_eq!(
        (world.commands().len(), world.replicas("web").len()),
        (1, 2),
        "the command's allocation must be kept but not count as a replica"
    );
    assert!(!world.reconcile(), "the reconciler must be idle");

    // The next release runs the command again. A restart and a scale do not.
    world.deploy("web", migrating(2));
    world.run(5);
    assert_eq!(
        (world.deployment("web").phase, world.commands().len()),
        (DeploymentPhase::Succeeded, 2)
    );
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.run(5);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("web"),
        replicas: 3,
        deployment,
    });
    world.run(5);
    assert_eq!(
        (
            world.deployment("web").phase,
            world.ready("web"),
            world.commands().len()
        ),
        (DeploymentPhase::Succeeded, 3, 2)
    );
}

#[test]
fn finished_command_releases_resources_without_stop() {
    let mut world = World::new(1);
    world.release_command_exit = None;
    world.deploy("web", migrating(1));
    world.run(1);
    let command = world.commands()[0].clone();
    assert_eq!(
        scheduler::allocated_resources(&world.state, command.node).allocs,
        1
    );
    world.release_command_exit = Some(0);
    world.step_agents();
    assert!(world.commands()[0].run);
    assert_eq!(
        scheduler::allocated_resources(&world.state, command.node),
        AllocatedResources::default()
    );
}

#[test]
fn failed_command_fails_deployment_with_reason() {
    let mut world = World::new(2);
    world.deploy("web", migrating(1));
    world.run(3);
    let before = world.replicas("web");
    world.release_command_exit = Some(3);
    world.deploy("web", migrating(2));
    world.run(5);
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::RolledBack);
    let why = deployment.reason.unwrap().to_string();
    assert_eq!(
        why,
        "the release command failed: exited with status 3 after 5ms; last log line: no such table"
    );
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| a.id)
            .collect::<Vec<_>>(),
        before.iter().map(|a| a.id).collect::<Vec<_>>()
    );

    // A retry is a new deployment and runs the command again.
    world.release_command_exit = Some(0);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::Retry,
        reason: None,
        deployment,
    });
    world.run(5);
    assert_eq!(
        (
            world.deployment("web").phase,
            world.replicas("web")[0].release
        ),
        (DeploymentPhase::Succeeded, 2)
    );
}

#[test]
fn lost_replica_is_replaced_after_command_only_retry() {
    let mut world = World::new(2);
    world.behaviour.insert(1, Behaviour::NeverReady);
    world.deploy("web", migrating(1));
    world.run(20);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Failed);
    world.behaviour.clear();
    world.run(1);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::Retry,
        reason: None,
        deployment,
    });
    world.run(3);
    assert_eq!(
        (world.deployment("web").phase, world.commands().len()),
        (DeploymentPhase::Succeeded, 2)
    );
    let node = world.replicas("web")[0].node;
    world.apply(Command::NodeDown { node });
    world.run(3);
    assert!(
        world
            .replicas("web")
            .iter()
            .filter(|a| a.node != node && a.is_ready())
            .count()
            == 2
    );
}

#[test]
fn first_release_with_failed_command_starts_no_replica() {
    let mut world = World::new(1);
    world.release_command_exit = Some(1);
    world.deploy("web", migrating(1));
    world.run(5);
    assert_eq!(
        (world.deployment("web").phase, world.replicas("web").len()),
        (DeploymentPhase::Failed, 0)
    );
    let why = view::explain_workload(
        &world.state,
        world.state.workload(&key("web")).unwrap(),
        world.now,
    )
    .summary;
    assert!(
        why.contains("release command") && why.contains("exited with status 1"),
        "{why}"
    );
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("web"),
        replicas: 3,
        deployment,
    });
    world.run(5);
    assert_eq!(
        (world.deployment("web").phase, world.replicas("web").len()),
        (DeploymentPhase::Failed, 0)
    );
    world.release_command_exit = Some(0);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.run(5);
    assert_eq!(
        (world.deployment("web").phase, world.ready("web")),
        (DeploymentPhase::Succeeded, 3)
    );
}

#[test]
fn command_is_not_rerun_after_node_loss() {
    let mut world = World::new(2);
    world.release_command_exit = None;
    world.deploy("web", migrating(1));
    world.run(2);
    let command = world.commands()[0].clone();
    // A late plan from a previous leader changes nothing.
    let late_placement = optimus_core::state::Placement {
        alloc: AllocId(world.next_id()),
        key: key("web"),
        index: RELEASE_SLOT,
        release: 1,
        node: command.node,
        ports: vec![],
    };
    let plan = Plan {
        place: vec![late_placement],
        ..Plan::default()
    };
    assert!(matches!(
        world.apply(Command::Plan(plan)),
        ApplyResult::Unchanged { .. }
    ));
    world.apply(Command::NodeDown { node: command.node });
    world.run(30);
    assert_eq!(
        (world.deployment("web").phase, world.commands().len()),
        (DeploymentPhase::Preparing, 1),
        "the command must not be rerun while it may still be running"
    );
    world.run(RELEASE_STEP_MARGIN.0 / 1000 + 5);
    let deployment = world.deployment("web");
    assert_eq!(
        (deployment.phase, world.commands().len()),
        (DeploymentPhase::Failed, 1)
    );
    assert!(
        deployment.reason.unwrap().to_string().contains(
            "did not report a result within 30s plus 1m; the command will not be retried"
        )
    );
}

#[test]
fn newer_deployment_waits_for_previous_command() {
    let mut world = World::new(2);
    world.release_command_exit = None;
    world.deploy("web", migrating(1));
    world.run(2);
    world.deploy("web", migrating(2));
    for _ in 0..2 {
        world.reconcile();
    }
    let commands = world.commands();
    assert_eq!(
        (commands.len(), commands[0].run),
        (1, false),
        "the next command must wait until the previous one has stopped"
    );
    world.run(3);
    let commands = world.commands();
    assert_eq!(
        (commands.len(), commands[1].release, commands[1].run),
        (2, 2, true)
    );
    // An abort also stops the command, and no replica has run.
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::Abort,
        reason: None,
        deployment,
    });
    world.run(3);
    assert_eq!(
        (world.deployment("web").phase, world.replicas("web").len()),
        (DeploymentPhase::Cancelled, 0)
    );
    assert!(world.commands().iter().all(|a| a.has_ended()));
}

#[test]
fn aborted_deployment_ends_after_command_stops() {
    let mut world = World::new(1);
    world.deploy("web", migrating(1));
    world.run(3);
    world.release_command_exit = None;
    world.deploy("web", migrating(2));
    world.run(2);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::Abort,
        reason: None,
        deployment,
    });
    for _ in 0..3 {
        world.reconcile();
    }
    let command = world.commands().pop().unwrap();
    assert_eq!(
        (command.release, command.run, command.has_ended()),
        (2, false, false),
        "the command must be stopping but not yet ended"
    );
    assert_eq!(world.deployment("web").phase, DeploymentPhase::RollingBack);
    world.run(2);
    assert_eq!(
        (world.deployment("web").phase, world.ready("web")),
        (DeploymentPhase::Cancelled, 2)
    );
}

#[test]
fn failed_command_rejects_the_release_and_a_rollback_to_it_warns() {
    let mut world = World::new(2);
    world.deploy("web", migrating(1));
    world.run(3);
    world.release_command_exit = Some(3);
    world.deploy("web", migrating(2));
    world.run(5);
    let failed = world.state.release(&key("web"), 2).unwrap();
    assert!(optimus_insight::problems::release_failure(&world.state, failed).is_some());

    let before = world.state.workload(&key("web")).unwrap().clone();
    world.deployment_action("web", DeploymentAction::RollBack { to: Some(2) });
    let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
    assert!(report.removals.concat().contains("release command failed"));
}

#[test]
fn dependent_waits_for_the_release_command_of_its_deploy() {
    for (exit, stable) in [(0, 2), (1, 1)] {
        let mut world = World::new(2);
        for version in [1, 2] {
            let mut web = migrating(version);
            web.update.release = None;
            web.update.after = vec![key("api").workload];
            world.release_command_exit = (version == 1).then_some(0);
            world.deploy("api", migrating(version));
            world.deploy("web", web);
            world.run(20);
        }
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Preparing);
        assert!(world.replicas("web").iter().all(|row| row.release == 1));
        world.release_command_exit = Some(exit);
        world.run(20);
        assert!(world.deployment("web").phase.is_final());
        assert_eq!(world.state.workloads[&key("web")].stable, Some(stable));
    }
}
