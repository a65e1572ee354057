//! Actions on all workloads of an environment.

use optimus_common::model::volumes::VolumeSource;
use optimus_common::spec::RestartCondition;
use optimus_core::stacks::{self, StackAction};
use optimus_core::state::EnvironmentKey;
use optimus_core::volume_moves::{DEFAULT_DEADLINE, MoveRequest, plan_move};

use super::fleet::*;
use super::*;

fn after(name: &str, mut spec: WorkloadSpec) -> WorkloadSpec {
    spec.update.after = vec![Name::new(name).unwrap()];
    spec
}

fn act(fleet: &mut Fleet, action: StackAction) -> ApplyResult {
    let mut next = u128::from(fleet.state.index) << 32;
    let new_id = || {
        next += 1;
        DeploymentId(id(next))
    };
    let stack = EnvironmentKey::for_workload(&key("web"));
    let commands = stacks::commands(&fleet.state, &stack, action, new_id);
    fleet.apply(Command::Batch(commands))
}

/// Deploys `web`, which waits for the job `migrate`, which waits for `db`, and a daemon and a job that stand alone.
fn deployed() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.deploy("db", spec());
    fleet.deploy("migrate", after("db", job()));
    fleet.deploy("web", after("migrate", spec()));
    fleet.deploy("logger", daemon());
    fleet.deploy("newsletter", job());
    fleet.deploy("report", cron("* * * * *"));
    fleet.advance(50);
    fleet.apply(Command::Scale {
        key: key("web"),
        replicas: 2,
        deployment: DeploymentId(id(77)),
    });
    fleet.advance(20);
    fleet
}

fn ready(fleet: &Fleet) -> [usize; 3] {
    ["db", "web", "logger"].map(|name| fleet.ready(name))
}

fn runs(fleet: &Fleet) -> [usize; 2] {
    ["migrate", "newsletter"].map(|name| fleet.runs(name).len())
}

/// Asserts that `db`, `migrate` and `web` were last started in this order, each after the one before had finished.
fn assert_ordered(fleet: &Fleet) {
    let ended = |name: &str| {
        fleet
            .state
            .deployments_of(&key(name))
            .next_back()
            .unwrap()
            .ended_at
            .unwrap()
    };
    let migrated = fleet
        .state
        .runs_of(&key("migrate"))
        .next_back()
        .unwrap()
        .created_at;
    assert!(ended("db") <= migrated);
    let web = key("web");
    assert!(
        fleet
            .state
            .allocs_of(&web)
            .filter(|alloc| alloc.run)
            .all(|alloc| alloc.created_at > migrated)
    );
}

#[test]
fn start_restores_replica_counts_and_repeats_only_prerequisite_jobs() {
    let mut fleet = deployed();
    assert_eq!((ready(&fleet), runs(&fleet)), ([3, 2, 3], [1, 1]));
    act(&mut fleet, StackAction::Stop);
    let reports = fleet.runs("report").len();
    fleet.advance(130);
    assert_eq!(
        (ready(&fleet), fleet.runs("report").len()),
        ([0, 0, 0], reports)
    );
    assert!(matches!(
        act(&mut fleet, StackAction::Stop),
        ApplyResult::Unchanged { .. }
    ));

    act(&mut fleet, StackAction::Start);
    fleet.advance(60);
    assert_eq!((ready(&fleet), runs(&fleet)), ([3, 2, 3], [2, 1]));
    assert_eq!(fleet.runs("report").len(), reports + 1);
    assert!(fleet.state.workloads.values().all(|row| !row.stopped));
    assert!(
        fleet
            .state
            .deployments
            .values()
            .all(|row| row.phase == DeploymentPhase::Succeeded)
    );
    assert_ordered(&fleet);
    assert!(matches!(
        act(&mut fleet, StackAction::Start),
        ApplyResult::Unchanged { .. }
    ));
}

#[test]
fn restart_waits_for_the_new_replicas_of_dependencies() {
    let mut fleet = deployed();
    act(&mut fleet, StackAction::Restart);
    fleet.advance(60);
    assert_eq!((ready(&fleet), runs(&fleet)), ([3, 2, 3], [2, 1]));
    assert_ordered(&fleet);
}

#[test]
fn refused_batch_changes_nothing() {
    let mut fleet = deployed();
    let before = fleet.state.clone();
    let stop = |name| Command::StopWorkload { key: key(name) };
    let result = fleet.apply(Command::Batch(vec![stop("web"), stop("missing")]));
    assert!(matches!(result, ApplyResult::Refused(_)));
    assert!(fleet.state.workloads == before.workloads && fleet.state.events == before.events);
}

const CONVERTED: &str = "# Generated from compose.yaml by `optimus import`.\n";

fn deploy_converted(fleet: &mut Fleet, spec: WorkloadSpec, file: &str) {
    let item = optimus_core::state::command::DeployItem {
        key: key("web"),
        spec: Arc::new(spec),
        source: Some(CONVERTED.into()),
        file: Some(file.into()),
        deployment: DeploymentId(id(u128::from(fleet.state.index) << 32)),
        provenance: optimus_core::state::command::Provenance {
            is_from_compose: !file.ends_with(".toml")
                && fleet
                    .state
                    .supports(optimus_core::state::Feature::ComposeOrigins),
            commit: None,
        },
    };
    fleet.apply(Command::Deploy { items: vec![item] });
}

/// Returns the largest number of replicas that had not exited at once, while a restart was rolled out.
fn most_replicas_during_restart(fleet: &mut Fleet) -> usize {
    fleet.advance(30);
    let deployment = DeploymentId(id(u128::from(fleet.state.index) << 32));
    let mut replayed = fleet.state.clone();
    let first = fleet.log.len();
    fleet.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    fleet.advance(60);
    let mut most = 0;
    for (index, proposal) in fleet.log[first..].iter().cloned() {
        replayed.apply(index, proposal);
        most = most.max(
            replayed
                .allocs_of(&key("web"))
                .filter(|alloc| !alloc.has_ended())
                .count(),
        );
    }
    assert_eq!(
        fleet.state.deployments[&deployment].phase,
        DeploymentPhase::Succeeded
    );
    most
}

#[test]
fn compose_release_from_before_the_upgrade_stops_first() {
    let worker = WorkloadSpec {
        replicas: Some(1),
        ports: vec![],
        ..spec()
    };
    for (file, most) in [("/srv/shop/compose.yaml", 1), ("/srv/shop/optimus.toml", 2)] {
        let mut fleet = Fleet::new(1);
        fleet.state.cluster.as_mut().unwrap().version = optimus_core::state::LEVEL_MIN;
        deploy_converted(&mut fleet, worker.clone(), file);
        assert_eq!(most_replicas_during_restart(&mut fleet), most, "{file}");
        // The upgrade turns the file's first line into a field.
        fleet.apply(Command::RaiseVersion {
            to: optimus_core::state::LEVEL,
        });
        assert_eq!(most_replicas_during_restart(&mut fleet), most, "{file}");
        // The setting that a new conversion adds replaces no replica.
        let running = |fleet: &Fleet| {
            fleet
                .state
                .allocs_of(&key("web"))
                .filter(|alloc| alloc.run)
                .map(|alloc| alloc.id)
                .collect::<Vec<_>>()
        };
        let before = running(&fleet);
        let mut converted = worker.clone();
        converted.update.max_surge = Some(optimus_common::spec::CountOrPercent::Count(0));
        deploy_converted(&mut fleet, converted, file);
        fleet.advance(30);
        assert_eq!(running(&fleet), before);
        assert_eq!(most_replicas_during_restart(&mut fleet), 1);
    }
}

#[test]
fn conversion_that_swaps_a_recorded_volume_is_refused() {
    use optimus_common::spec::{ProjectSpec, VolumeMount, VolumeSource};
    let mounting = |volume: &str| {
        let mut spec = spec();
        let volume = Name::new(volume).unwrap();
        spec.placement.volumes = vec![volume.clone()];
        spec.placement.mounts = vec![VolumeMount {
            volume,
            path: "/wiki".into(),
        }];
        spec
    };
    let record = |source: &str, volume: &str| VolumeSource {
        source: source.into(),
        volume: Name::new(volume).unwrap(),
        written: true,
    };
    let mut fleet = Fleet::new(1);
    deploy_converted(&mut fleet, mounting("data"), "compose.yaml");
    fleet.apply(Command::RecordVolumeSources {
        environment: EnvironmentKey::for_workload(&key("web")),
        sources: vec![record("./data", "data")],
    });
    let accepts = |volume: &str, source: Option<&str>| {
        let project = ProjectSpec {
            project: key("web").project,
            environment: key("web").environment,
            workloads: [(key("web").workload, mounting(volume))].into(),
        };
        let sources = source.map(|source| [record(source, volume)]);
        let sources = sources.as_ref().map(|list| &list[..]);
        optimus_core::volume_continuity::check_mounts(
            &fleet.state,
            &project,
            sources,
            Some("compose.yaml"),
        )
        .is_ok()
    };
    assert!(
        accepts("data", Some("./data"))
            && accepts("other", Some("./other"))
            && accepts("data", None)
    );
    assert!(
        !accepts("data2", Some("./data"))
            && !accepts("data", Some("data"))
            && !accepts("data2", None)
    );
}

#[test]
fn stack_keeps_the_engine_volume_that_has_its_data() {
    use optimus_common::spec::{ParseContext, parse_toml};
    let parse = |storage: &str| {
        let context = ParseContext {
            default_project: Some(key("web").project),
            base_dir: "/srv".into(),
            environment: Some(key("web").environment),
        };
        let file =
            format!("name = \"web\"\nimage = \"web:1\"\ncontainer.image_volumes = true\n{storage}");
        parse_toml("f", &file, &context).unwrap().spec
    };
    let released = parse("container.mounts = [\"up:/site/up\"]");
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", released.workloads[&key("web").workload].clone());
    let mut converted = parse("volumes = [\"up at /site/up\"]");
    optimus_core::volume_continuity::keep_storage(&fleet.state, &mut converted).unwrap();
    assert_eq!(converted, released);
}

fn on_volume(version: u32, is_shared: bool) -> WorkloadSpec {
    let mut spec = with_version(service(1), version);
    spec.placement.volumes = vec![Name::new("data").unwrap()];
    if is_shared {
        spec.placement.shared.clone_from(&spec.placement.volumes);
    }
    spec
}

/// Deploys `web` as the sole user of a volume, and then rolls out `update`, beside a `reader` if it has one replica.
fn start_sharing(update: WorkloadSpec, script: Script) -> Fleet {
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", on_volume(1, false));
    fleet.advance(30);
    if update.replicas == Some(1) {
        fleet.deploy("reader", on_volume(1, true));
    }
    fleet.deploy("web", update);
    fleet.set_script("web", script);
    fleet.advance(20);
    fleet
}

#[test]
fn rollback_keeps_sharing_a_volume_that_has_other_users() {
    for (replicas, is_automatic) in [(1, false), (1, true), (2, false)] {
        let update = WorkloadSpec {
            replicas: Some(replicas),
            ..on_volume(2, true)
        };
        let script = Script {
            ready_after: (!is_automatic).then_some(Span(0)),
            ..Script::default()
        };
        let mut fleet = start_sharing(update, script);
        let web = key("web");
        if is_automatic {
            for _ in 0..1000 {
                if fleet.state.workloads[&web].release != 2 {
                    break;
                }
                fleet.advance(1);
            }
            fleet.set_script("web", Script::default());
        } else {
            fleet.apply(Command::ControlDeployment {
                key: key("web"),
                action: DeploymentAction::RollBack { to: None },
                reason: None,
                deployment: DeploymentId(id(1 << 32)),
            });
        }
        fleet.advance(40);
        assert_eq!(fleet.ready("web") + fleet.ready("reader"), 2);
        for alloc in fleet.state.allocs_of(&web).filter(|alloc| alloc.run) {
            let running = &fleet.state.release(&web, alloc.release).unwrap().spec;
            assert_eq!(running.run, on_volume(1, false).run);
            assert_eq!(running.update.max_surge, Some(CountOrPercent::Count(0)));
        }
        fleet.assert_replays();
    }
}

#[test]
fn rollback_does_not_wait_for_a_removed_dependency() {
    let mut fleet = Fleet::new(1);
    fleet.deploy("db", service(1));
    for spec in [after("db", service(1)), with_version(service(1), 2)] {
        fleet.deploy("web", spec);
        fleet.advance(30);
    }
    fleet.apply(Command::RemoveWorkload { key: key("db") });
    fleet.advance(30);
    let before = fleet.state.workloads[&key("web")].clone();
    fleet.apply(Command::ControlDeployment {
        key: key("web"),
        action: DeploymentAction::RollBack { to: None },
        reason: None,
        deployment: DeploymentId(id(1 << 32)),
    });
    let report = optimus_core::settings::action_report(&fleet.state, &before).unwrap();
    assert!(report.removals[0].contains("db, which was removed"));
    fleet.advance(30);
    assert_eq!(fleet.state.workloads[&key("web")].stable, Some(1));
}

#[test]
fn move_leaves_an_exited_service_stopped_and_its_dependent_can_restart() {
    let mut seed = on_volume(1, true);
    seed.restart.when = RestartCondition::OnFailure;
    let mut fleet = Fleet::new(2);
    for n in 0..2 {
        let mut facts = facts(&format!("host-{n}"));
        facts
            .attributes
            .insert(COMPOSE_ATTRIBUTE.into(), "1".into());
        let node = node(n);
        fleet.apply(Command::NodeUp { node, facts });
    }
    fleet.deploy("seed", seed);
    fleet.deploy("web", after("seed", service(1)));
    fleet.advance(60);
    let exited = fleet.state.allocs_of(&key("seed")).next().unwrap().clone();
    let alloc = Arc::make_mut(fleet.state.allocs.get_mut(&exited.id).unwrap());
    let status = Arc::make_mut(alloc.status.as_mut().unwrap());
    status.pid = None;
    status.reason = Some(Reason::Exited {
        exit: Exit {
            code: Some(0),
            signal: None,
            oom: None,
            at: fleet.now,
            ran_for: Span(1),
        },
    });
    let volume = fleet.state.volumes.keys().next().unwrap().clone();
    let request = MoveRequest {
        id: optimus_common::RunId(id(7)),
        to: *(fleet.state.nodes.keys().find(|node| **node != exited.node)).unwrap(),
        source: VolumeSource::Target,
        deadline: DEFAULT_DEADLINE,
    };
    let planned = plan_move(&fleet.state, &volume, request, fleet.now).unwrap();
    fleet.apply(Command::MoveVolume {
        key: volume,
        id: request.id,
        step: VolumeMoveStep::Begin(Box::new(planned)),
    });
    assert!(fleet.state.workloads[&key("seed")].stopped);
    fleet.apply(Command::Restart {
        key: key("web"),
        deployment: DeploymentId(id(1 << 32)),
    });
    fleet.advance(30);
    assert_eq!(fleet.state.workloads[&key("web")].stable, Some(2));
}

#[test]
fn update_names_the_workload_that_keeps_it_off_a_volume() {
    let mut fleet = start_sharing(on_volume(2, true), Script::default());
    fleet.deploy("web", on_volume(3, false));
    fleet.advance(2);
    let newest = fleet.state.workloads[&key("web")].deployment.unwrap();
    let shown = view::deployment(&fleet.state, &fleet.state.deployments[&newest]);
    let message = shown.reason.unwrap().message;
    assert!(message.contains("/reader and is not shared"), "{message}");
}

#[test]
fn renamed_writer_waits_for_the_replicas_of_the_old_one() {
    let deploy = |name: &str, number: u128| Command::Deploy {
        items: vec![DeployItem {
            key: key(name),
            spec: Arc::new(on_volume(1, true)),
            source: None,
            file: Some("optimus.toml".into()),
            deployment: DeploymentId(id(number << 32)),
            provenance: Default::default(),
        }],
    };
    let rename = |fleet: &Fleet| {
        optimus_core::shared_writers::check(&fleet.state, &deploy("pg", 2), fleet.now)
    };
    let mut fleet = Fleet::new(1);
    fleet.apply(deploy("db", 1));
    fleet.advance(30);
    assert!(rename(&fleet).unwrap_err().hint.contains("optimus stop"));
    fleet.apply(Command::StopWorkload { key: key("db") });
    assert!(rename(&fleet).unwrap_err().hint.contains("optimus ps"));
    fleet.advance(60);
    rename(&fleet).unwrap();
}

#[test]
fn aborting_a_held_migration_fails_the_code_that_waits_for_it() {
    let approve = || ("web", DeploymentAction::Approve { by: "bo".into() });
    let abort = || ("migrate", DeploymentAction::Abort);
    for actions in [[approve(), abort()], [abort(), approve()]] {
        let mut fleet = deployed();
        let web = key("web");
        let stable = fleet.state.workloads[&web].stable;
        fleet.apply(Command::SetEnvironment {
            key: EnvironmentKey::for_workload(&web),
            rules: optimus_common::environment::EnvironmentRules {
                protected: true,
                ..Default::default()
            },
            if_revision: None,
        });
        fleet.deploy("migrate", with_version(after("db", job()), 2));
        fleet.deploy("web", with_version(after("migrate", spec()), 2));
        for (name, action) in actions {
            fleet.advance(2);
            fleet.apply(Command::ControlDeployment {
                key: key(name),
                action,
                reason: None,
                deployment: DeploymentId(id(1 << 32)),
            });
        }
        fleet.advance(60);
        let row = &fleet.state.workloads[&web];
        let deployment = &fleet.state.deployments[&row.deployment.unwrap()];
        let reason = deployment.reason.as_ref().unwrap().to_string();
        assert!(reason.contains("deploy both again"), "{reason}");
        assert_eq!((row.stable, fleet.ready("web")), (stable, 2));

        let before = row.clone();
        fleet.apply(Command::ControlDeployment {
            key: web,
            action: DeploymentAction::RollBack {
                to: Some(before.newest),
            },
            reason: None,
            deployment: DeploymentId(id(2 << 32)),
        });
        let report = optimus_core::settings::action_report(&fleet.state, &before).unwrap();
        let warnings = report.removals.join("; ");
        assert!(warnings.contains("migrate has not succeeded"), "{warnings}");
    }
}

#[test]
fn new_migration_waits_for_the_run_of_the_previous_one() {
    let mut fleet = deployed();
    let slow = Script {
        takes: Span::secs(30),
        ..Script::default()
    };
    fleet.set_script("migrate", slow);
    for version in [2, 3] {
        fleet.deploy("migrate", with_version(after("db", job()), version));
        fleet.advance(5);
    }
    assert_eq!(
        fleet.phases("migrate")[1..],
        [RunPhase::Active, RunPhase::Waiting]
    );
    fleet.advance(70);
    assert_eq!(fleet.phases("migrate"), [RunPhase::Succeeded; 3]);
}

#[test]
fn restart_does_not_finish_a_paused_rollout() {
    let mut fleet = Fleet::new(3);
    let control = |fleet: &mut Fleet, action| {
        fleet.apply(Command::ControlDeployment {
            key: key("web"),
            action,
            reason: None,
            deployment: DeploymentId(id(1 << 32)),
        });
    };
    fleet.deploy("web", service(3));
    fleet.advance(30);
    let slow = Script {
        ready_after: Some(Span::secs(5)),
        ..Script::default()
    };
    fleet.set_script("web", slow);
    fleet.deploy("web", with_version(service(3), 2));
    fleet.advance(1);
    control(&mut fleet, DeploymentAction::Pause);
    fleet.apply(Command::Restart {
        key: key("web"),
        deployment: DeploymentId(id(2 << 32)),
    });
    fleet.advance(600);
    assert_eq!(fleet.state.workloads[&key("web")].stable, Some(1));
    assert!(fleet.ready("web") >= 3);
    control(&mut fleet, DeploymentAction::Resume);
    fleet.advance(120);
    assert_eq!(fleet.state.workloads[&key("web")].stable, Some(3));
    fleet.assert_replays();
}
