//! Variables that builds read: a release never runs a build with other values without a warning.

use optimus_common::artifact::Digest;
use optimus_common::environment::EnvironmentRules;
use optimus_core::settings::{build_warnings, promotion_warnings};
use optimus_core::state::{ArtifactChange, BuildStep, collectable_artifacts};

use super::builds::{SOURCE, unbuilt_spec, world};
use super::overrides::{act, current, edit_command, protect};
use super::*;

const NEW_SOURCE: Digest = Digest([3; 32]);

/// Completes builds until none is left. The digest of each output identifies its inputs.
fn finish_builds(world: &mut World) {
    while let Some((node, build)) = world.schedule_builds().pop() {
        let artifact = Digest(*blake3::keyed_hash(&build.digest.0, &build.source.0).as_bytes());
        let server = *world.state.servers.keys().next().unwrap();
        world.apply(Command::Artifact(ArtifactChange::Stored {
            digest: artifact,
            size: Bytes(5),
            server,
            provenance: None,
        }));
        let step = BuildStep::Succeed {
            sources: Default::default(),
            declared: None,
            node,
            artifact,
            image: None,
            tools: BTreeMap::new(),
        };
        world.apply(Command::Build { id: build.id, step });
        world.run(10);
    }
    world.run(10);
}

fn deployed(sources: &[Digest]) -> World {
    let mut world = world(2);
    for source in sources {
        world.deploy("web", unbuilt_spec(*source));
        finish_builds(&mut world);
    }
    world
}

fn set(world: &mut World, name: &str, value: &str) -> ApplyResult {
    let mut wanted = WorkloadSpec::clone(&world.state.edit_base(&key("web")).unwrap().spec);
    wanted.set_variable(name, value);
    let command = edit_command(world, &wanted, &[]);
    world.apply(command)
}

/// Checks the inputs of the build whose output runs.
#[track_caller]
fn assert_runs(world: &World, source: Digest, values: &[&str]) {
    let artifact = current(&world.state).spec.artifact;
    let mut builds = world.state.builds.values();
    let build = builds
        .find(|build| build.output.as_ref().map(|output| output.artifact) == artifact)
        .unwrap();
    assert_eq!(build.source, source);
    assert_eq!(
        Vec::from_iter(build.plan.for_node().env.into_values()),
        values
    );
}

#[test]
fn edits_during_a_rebuild_are_all_kept() {
    let mut world = deployed(&[SOURCE]);
    for (name, value) in [("VITE_A", "a"), ("MODE", "runtime"), ("PUBLIC_B", "b")] {
        set(&mut world, name, value);
    }
    assert_runs(&world, SOURCE, &[]);
    finish_builds(&mut world);
    assert_runs(&world, SOURCE, &["b", "a"]);
    assert_eq!(current(&world.state).spec.env["MODE"], "runtime");
}

#[test]
fn plan_lists_the_artifact_only_if_the_source_has_changed() {
    let world = deployed(&[SOURCE]);
    for (source, is_listed) in [(SOURCE, false), (NEW_SOURCE, true)] {
        let mut spec = unbuilt_spec(source);
        spec.set_variable("MODE", "runtime");
        let after = world.state.merged_release(&key("web"), &spec).unwrap();
        let report = optimus_core::settings::report(&current(&world.state), &after, None);
        let mut fields = report.changes.iter().map(|change| &change.field);
        assert_eq!(fields.any(|field| field == "artifact"), is_listed);
    }
}

#[test]
fn framework_setting_reaches_the_build_and_its_change_rebuilds() {
    let mut world = deployed(&[SOURCE]);
    for value in ["production", "staging"] {
        set(&mut world, "DJANGO_SETTINGS_MODULE", value);
        finish_builds(&mut world);
        assert_runs(&world, SOURCE, &[value]);
        assert!(build_warnings(None, &current(&world.state).spec).is_empty());
    }
}

#[test]
fn older_workload_gets_its_framework_settings_after_the_upgrade() {
    let mut world = world(2);
    let deploy = |world: &mut World, source, level| {
        world.state.cluster.as_mut().unwrap().version = level;
        let mut spec = unbuilt_spec(source);
        spec.set_variable("APP_ENV", "production");
        world.deploy("web", spec);
        finish_builds(world);
        assert_runs(world, source, &[]);
    };
    let level = optimus_core::state::Feature::FrameworkSettings.level();
    deploy(&mut world, SOURCE, level - 1);
    deploy(&mut world, NEW_SOURCE, level);
    assert!(build_warnings(None, &current(&world.state).spec).is_empty());
    world.apply(Command::RaiseVersion {
        to: optimus_core::state::LEVEL,
    });
    let mut spec = unbuilt_spec(SOURCE);
    spec.set_variable("APP_ENV", "production");
    world.deploy("web", spec);
    finish_builds(&mut world);
    assert_runs(&world, SOURCE, &["production"]);
}

#[test]
fn framework_setting_yields_to_the_users_build_env_and_warns_as_a_secret() {
    let mut spec = unbuilt_spec(SOURCE);
    spec.secrets.push("FLASK_APP".into());
    for (name, fixed) in [("RAILS_ENV", "production"), ("DJANGO_ENV", "build")] {
        spec.set_variable(name, "staging");
        let plan = spec.build.as_mut().unwrap();
        plan.env.insert(name.into(), fixed.into());
    }
    let passed = spec.framework_settings();
    assert_eq!(Vec::from_iter(passed.keys()), ["RAILS_ENV"]);
    let warnings = build_warnings(None, &spec).join("\n");
    assert!(warnings.contains("setting FLASK_APP"), "{warnings}");
    assert!(build_warnings(Some(&spec), &spec).is_empty());
}

#[test]
fn rebuild_and_new_code_do_not_drop_each_other() {
    let mut world = deployed(&[SOURCE]);
    set(&mut world, "VITE_A", "a");
    world.deploy("web", unbuilt_spec(NEW_SOURCE));
    let refused = set(&mut world, "VITE_B", "b");
    assert!(
        matches!(
            refused,
            ApplyResult::Refused(CommandError::EditBlocked { .. })
        ),
        "{refused:?}"
    );
    finish_builds(&mut world);
    assert_runs(&world, NEW_SOURCE, &["a"]);
}

#[test]
fn rebuild_does_not_restore_code_that_was_rolled_back_meanwhile() {
    let mut world = deployed(&[SOURCE, NEW_SOURCE]);
    set(&mut world, "VITE_A", "a");
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBack { to: Some(1) }
    ));
    finish_builds(&mut world);
    assert_runs(&world, SOURCE, &["a"]);
}

#[test]
fn rollback_cancels_new_code_that_is_still_building() {
    for action in [
        DeploymentAction::RollBack { to: None },
        DeploymentAction::RollBackCode { to: None },
        DeploymentAction::RollBackDeploy { code_only: false },
    ] {
        let mut world = deployed(&[SOURCE, NEW_SOURCE]);
        let mut newest = unbuilt_spec(NEW_SOURCE);
        newest.set_variable("VITE_A", "a");
        world.deploy("web", newest);
        let before = world.state.workloads[&key("web")].clone();
        assert!(before.held.is_some());
        assert!(act(&mut world, "ana", action));
        let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
        let warnings = report.removals.join("; ");
        assert!(
            warnings.contains("cancels the waiting release 3"),
            "{warnings}"
        );
        finish_builds(&mut world);
        assert_runs(&world, SOURCE, &[]);
    }
}

#[test]
fn rollback_of_code_skips_rebuilds_and_names_the_stale_variables() {
    let mut world = deployed(&[SOURCE, NEW_SOURCE]);
    set(&mut world, "VITE_A", "a");
    finish_builds(&mut world);
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBackCode { to: None }
    ));
    set(&mut world, "MODE", "unrelated");
    finish_builds(&mut world);
    assert_runs(&world, SOURCE, &[]);
    let warnings = build_warnings(None, &current(&world.state).spec);
    assert!(
        warnings[0].contains("earlier values of VITE_A"),
        "{warnings:?}"
    );
}

#[test]
fn rollback_of_a_variable_leaves_its_code_a_rollback_target() {
    let mut world = deployed(&[SOURCE]);
    set(&mut world, "MODE", "wrong");
    world.run(10);
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBack { to: None }
    ));
    world.deploy("web", unbuilt_spec(NEW_SOURCE));
    finish_builds(&mut world);
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBackCode { to: None }
    ));
    assert_runs(&world, SOURCE, &[]);
}

#[test]
fn promotion_names_a_missing_database_url() {
    let mut tested = spec();
    tested.set_variable("DATABASE_URL", "{{ databases.db.url }}");
    tested.set_variable("DEBUG", "1");
    let warnings = promotion_warnings(&tested, &spec(), &"prod".parse().unwrap());
    assert_eq!(
        warnings,
        ["prod has no value for DATABASE_URL; set it there with `optimus set`"]
    );
}

#[test]
fn source_is_retained_and_its_loss_refuses_a_rebuild() {
    let mut world = deployed(&[SOURCE]);
    let collectable = collectable_artifacts(&world.state, world.now + Span::secs(365 * 86_400));
    assert!(collectable.contains(&NEW_SOURCE) && !collectable.contains(&SOURCE));
    world.state.artifacts.remove(&SOURCE);
    assert_eq!(
        set(&mut world, "VITE_A", "a"),
        ApplyResult::Refused(CommandError::SourceNotStored(key("web")))
    );
    assert!(matches!(
        set(&mut world, "MODE", "runtime"),
        ApplyResult::Deployed { .. }
    ));
}

#[test]
fn secrets_and_hidden_variables_are_withheld_with_a_warning() {
    let mut spec = unbuilt_spec(SOURCE);
    spec.secrets.push("VITE_SECRET".into());
    spec.set_variable("VITE_KEY", "{{ secret.KEY }}");
    spec.set_variable("VITE_FIXED", "runtime");
    spec.set_variable("VITE_URL", "{{ services.web.public_url }}/api");
    spec.bindings
        .public_urls
        .insert(key("web").workload, "https://shop.test".into());
    spec.build
        .as_mut()
        .unwrap()
        .env
        .insert("VITE_FIXED".into(), "file".into());
    assert_eq!(
        Vec::from_iter(spec.build_values().into_values()),
        ["https://shop.test/api"]
    );
    let warnings = build_warnings(None, &spec).join("\n");
    for name in ["VITE_SECRET", "VITE_KEY", "VITE_FIXED"] {
        assert!(warnings.contains(name), "{warnings}");
    }
}

#[test]
fn only_an_unbuilt_release_announces_a_rebuild() {
    let mut world = deployed(&[SOURCE]);
    let announced = |world: &World, from, to| {
        let release = |number| world.state.release(&key("web"), number).unwrap();
        optimus_core::settings::report(release(from), release(to), None).build_variables
    };
    set(&mut world, "VITE_A", "a");
    assert_eq!(announced(&world, 1, 2), ["VITE_A"]);
    finish_builds(&mut world);
    assert!(announced(&world, 2, 1).is_empty());
}

#[test]
fn history_of_an_unstarted_edit_omits_code_that_was_rolled_back() {
    let mut world = deployed(&[SOURCE, NEW_SOURCE]);
    protect(&mut world, true);
    set(&mut world, "A", "1");
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBack { to: Some(1) }
    ));
    set(&mut world, "B", "2");
    let held = world.state.workload(&key("web")).unwrap().held.unwrap();
    let summary = |world: &World| {
        view::deployment_change(&world.state, &world.state.deployments[&held]).summary
    };
    assert_eq!(summary(&world), "Changed env.A, env.B");
    assert!(act(&mut world, "ana", DeploymentAction::Abort));
    assert_eq!(summary(&world), "Changed env.A, env.B");
}

#[test]
fn release_whose_build_failed_has_not_started_and_a_rollback_builds_it_first() {
    let mut world = deployed(&[SOURCE]);
    let not_started = |world: &World| {
        let release = world.state.release(&key("web"), 2).unwrap();
        view::release(&world.state, release, false)
            .verdict
            .unwrap()
            .not_started
    };
    set(&mut world, "VITE_A", "a");
    let (_, build) = world.schedule_builds().pop().unwrap();
    let reason = Reason::BuildFailed {
        why: "step 1 failed".into(),
        last_lines: vec![],
        cause: None,
    };
    world.apply(Command::Build {
        id: build.id,
        step: BuildStep::Fail { reason },
    });
    world.run(10);
    assert!(not_started(&world));
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBack { to: Some(2) }
    ));
    assert_runs(&world, SOURCE, &[]);
    finish_builds(&mut world);
    assert_runs(&world, SOURCE, &["a"]);
    assert!(!not_started(&world));
}

#[test]
fn initial_variables_of_a_protected_environment_run_only_as_approved() {
    let mut world = world(2);
    let set_initial = |world: &mut World, value: &str| {
        let rules = EnvironmentRules {
            protected: true,
            initial_variables: [("VITE_A".to_owned(), value.to_owned())].into(),
            ..Default::default()
        };
        world.apply(Command::SetEnvironment {
            key: EnvironmentKey::for_workload(&key("web")),
            rules,
            if_revision: None,
        });
    };
    set_initial(&mut world, "reviewed");
    world.deploy("web", unbuilt_spec(SOURCE));
    finish_builds(&mut world);
    assert!(world.replicas("web").is_empty());
    set_initial(&mut world, "late");
    assert!(act(
        &mut world,
        "ben",
        DeploymentAction::Approve { by: "ben".into() }
    ));
    finish_builds(&mut world);
    assert!(!world.replicas("web").is_empty());
    assert_runs(&world, SOURCE, &["reviewed"]);
}
