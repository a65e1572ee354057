//! A rehearsed deploy changes nothing until its report allows it, and the rollback planner remembers a broken schema.

use optimus_common::model::rehearsal::{
    Compatibility, RehearsalFault, RehearsalMode, RehearsalReport,
};
use optimus_common::preview::PREVIEW_LABEL;
use optimus_core::deployments::rehearsal::{self, RehearsalRefusal};

use super::databases::{deploy, support_databases};
use super::overrides::{as_user, protect};
use super::*;

fn file(version: u32) -> String {
    let service = |name: &str| {
        format!(
            "[service.{name}]\nimage = 'shop:{version}'\nenv.URL = '{{{{ databases.db.url }}}}'\n"
        )
    };
    format!(
        "[database.db]\nengine = 'postgres'\nversion = 17\ndriver = 'process'\n{}{}release_command = {{ run = 'migrate', rehearse = true }}\n",
        service("worker"),
        service("web")
    )
}

/// Runs version 1, and requests version 2.
fn rehearsing() -> World {
    let mut world = running();
    deploy(&mut world, &file(2)).unwrap();
    world
}

fn running() -> World {
    let mut world = World::new(1);
    support_databases(&mut world, 0, &["process", "container"]);
    deploy(&mut world, &file(1)).unwrap();
    assert_eq!(
        releases(&world),
        [1, 1],
        "a new database has no data to rehearse on"
    );
    world
}

fn releases(world: &World) -> [u64; 2] {
    ["web", "worker"].map(|name| world.state.workload(&key(name)).unwrap().release)
}

fn newest(world: &World, name: &str) -> Arc<Deployment> {
    world
        .state
        .deployments_of(&key(name))
        .next_back()
        .unwrap()
        .clone()
}

fn due(world: &World) -> Vec<DeploymentId> {
    rehearsal::due(&world.state).map(|row| row.id).collect()
}

fn finish(world: &mut World, compatibility: Compatibility) {
    let report = RehearsalReport {
        compatibility,
        ..RehearsalReport::default()
    };
    finish_with(world, report);
}

fn finish_with(world: &mut World, report: RehearsalReport) {
    let [id] = due(world)[..] else {
        panic!("one rehearsal must be due")
    };
    let report = Arc::new(report);
    let deployments = vec![DeploymentStep::Rehearsed { id, report }];
    world.apply(Command::Plan(Plan {
        deployments,
        ..Plan::default()
    }));
    world.run(30);
}

fn breaks() -> Compatibility {
    Compatibility::Breaks {
        paths: 1,
        failed: vec!["/".into()],
    }
}

fn act(world: &mut World, name: &str, action: DeploymentAction) -> ApplyResult {
    let deployment = DeploymentId(world.next_id());
    // The other workloads of an accepted deploy get the following IDs.
    world.next_id();
    let result = as_user(
        world,
        "ben",
        Command::ControlDeployment {
            key: key(name),
            action,
            reason: None,
            deployment,
        },
    );
    world.run(30);
    result
}

#[test]
fn whole_deploy_waits_for_the_report() {
    let mut world = rehearsing();
    world.run(600);
    assert_eq!(
        (releases(&world), due(&world)),
        ([1, 1], vec![newest(&world, "web").id])
    );
    let shown = view::deployment(&world.state, &newest(&world, "worker"));
    assert_eq!(shown.reason.unwrap().code, "OPT-2523");
    finish(&mut world, Compatibility::Works { paths: 3 });
    assert_eq!(releases(&world), [2, 2]);
    assert!(
        view::deployment(&world.state, &world.deployment("web"))
            .rehearsal
            .is_some()
    );

    deploy(&mut world, &format!("{}env.A = '1'", file(2))).unwrap();
    assert_eq!(
        releases(&world),
        [3, 2],
        "the same code must not be rehearsed again"
    );
}

#[test]
fn stopped_deploy_changes_nothing_and_cannot_be_started_around_its_rehearsal() {
    let mut world = rehearsing();
    finish(&mut world, breaks());
    let fault = RehearsalFault::BreaksCurrentRelease;
    assert_eq!(
        newest(&world, "web").reason,
        Some(Reason::RehearsalStopped { fault })
    );
    assert_eq!(
        (releases(&world), newest(&world, "worker").phase),
        ([1, 1], DeploymentPhase::Cancelled)
    );
    act(
        &mut world,
        "web",
        DeploymentAction::RollBack { to: Some(2) },
    );
    assert_eq!((releases(&world), due(&world).len()), ([1, 1], 1));
}

#[test]
fn release_command_waits_for_a_database_that_the_same_deploy_restarts() {
    let mut world = running();
    let changed = file(2).replace("version = 17\n", "version = 17\nmemory = '1G'\n");
    deploy(&mut world, &changed).unwrap();
    let [id] = due(&world)[..] else {
        panic!("one rehearsal must be due")
    };
    let report = Arc::default();
    world.apply(Command::Plan(Plan {
        deployments: vec![DeploymentStep::Rehearsed { id, report }],
        ..Plan::default()
    }));
    for _ in 0..100 {
        world.reconcile();
        let has_started = (world.state.allocs_of(&key("web"))).any(|alloc| alloc.release == 2);
        assert!(!has_started || newest(&world, "db").phase.is_final());
        world.step_agents();
    }
    world.run(60);
    assert_eq!(newest(&world, "web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn later_deploy_replaces_all_workloads_that_wait() {
    let mut world = rehearsing();
    deploy(
        &mut world,
        &file(2).replace("'migrate'", "'migrate --safely'"),
    )
    .unwrap();
    finish(&mut world, Compatibility::NoPaths);
    assert_eq!(releases(&world), [3, 3]);
}

#[test]
fn rehearsal_waits_for_the_approval() {
    let mut world = running();
    protect(&mut world, true);
    deploy(&mut world, &file(2)).unwrap();
    assert_eq!(due(&world), []);
    for name in ["web", "worker"] {
        act(
            &mut world,
            name,
            DeploymentAction::Approve { by: "ben".into() },
        );
    }
    assert_eq!(releases(&world), [1, 1]);
    finish(&mut world, Compatibility::NoPaths);
    assert_eq!(releases(&world), [2, 2]);
}

#[test]
fn unchecked_drop_waits_until_it_is_accepted() {
    let mut world = rehearsing();
    let report = RehearsalReport {
        dropped: vec!["users.about".into()],
        ..RehearsalReport::default()
    };
    finish_with(&mut world, report.clone());
    assert_eq!(releases(&world), [1, 1]);
    act(&mut world, "web", DeploymentAction::AcceptBreaking);
    finish_with(&mut world, report);
    world.run(60);
    assert_eq!(releases(&world), [2, 2]);
}

#[test]
fn accepted_schema_rules_out_an_automatic_rollback() {
    let mut world = rehearsing();
    assert!(matches!(
        act(&mut world, "web", DeploymentAction::AcceptBreaking),
        ApplyResult::Refused(_)
    ));
    finish(&mut world, breaks());
    world.behaviour.insert(2, Behaviour::NeverReady);
    act(&mut world, "web", DeploymentAction::AcceptBreaking);
    finish(&mut world, breaks());
    world.run(600);
    let failed = view::deployment(&world.state, &world.deployment("web"));
    assert_eq!(
        (failed.phase, releases(&world)),
        (DeploymentPhase::Failed, [2, 2])
    );
    assert!(
        failed
            .not_rolled_back
            .concat()
            .contains("breaks on the migrated schema")
    );

    let before = world.state.workload(&key("web")).unwrap().clone();
    act(
        &mut world,
        "web",
        DeploymentAction::RollBack { to: Some(1) },
    );
    let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
    assert!(
        report
            .removals
            .concat()
            .contains("broke on the migrated schema"),
        "{report:?}"
    );
}

#[test]
fn previews_are_never_rehearsed_and_a_missing_backup_is_refused() {
    let mut world = rehearsing();
    let held = newest(&world, "web");
    let mut spec = WorkloadSpec::clone(&world.state.release(&held.key, held.release).unwrap().spec);
    assert!(rehearsal::is_needed(
        &world.state,
        &held.key,
        &spec,
        RehearsalMode::Only
    ));
    spec.labels.insert(PREVIEW_LABEL.into(), "pr-1".into());
    assert!(!rehearsal::is_needed(
        &world.state,
        &held.key,
        &spec,
        RehearsalMode::Only
    ));

    let refusal = |world: &World| rehearsal::plan(&world.state, &held, world.now).err();
    assert!(matches!(
        refusal(&world),
        Some(RehearsalRefusal::NoBackup(_))
    ));
    world.settle_backups(|_| false);
    assert!(refusal(&world).is_none(), "{:?}", refusal(&world));
}
