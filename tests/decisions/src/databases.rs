//! Managed databases: the guards on their data, the rotation of passwords, and the references in `env`.

use optimus_common::spec::database::{ATTRIBUTE, DatabaseDriver, password_secret};
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_core::databases;
use optimus_insight::problems;

use super::*;

const DB: &str = "[database.db]\nengine = 'postgres'\nversion = 17\n";
const WEB: &str = "[service.web]\nrun = 'app'\nport = 'auto'\nenv.DB = '{{ databases.db.url }}'\n";

fn data_key() -> WrappedDataKey {
    WrappedDataKey {
        id: vec![1; 16],
        key_sealed: vec![1; 80],
        root_key: vec![],
    }
}

fn world(drivers: &[&str]) -> World {
    let mut world = World::new(1);
    support_databases(&mut world, 0, drivers);
    world
}

pub(super) fn support_databases(world: &mut World, host: u128, drivers: &[&str]) {
    let mut facts = facts(&format!("host-{host}"));
    facts.drivers = drivers.iter().map(|name| (*name).to_owned()).collect();
    for (name, value) in [
        (ATTRIBUTE, "1"),
        ("agent.protocol", "99"),
        ("toolchain.postgres.versions", "17.10"),
    ] {
        facts.attributes.insert(name.into(), value.into());
    }
    facts.proxy = Some(optimus_common::protocol::ProxyFacts {
        service_names: true,
        ..Default::default()
    });
    world.apply(Command::NodeUp {
        node: NodeId(id(100 + host)),
        facts,
    });
}

/// Deploys a project file as the API does, and returns the refusal if there is one.
pub(super) fn deploy(world: &mut World, text: &str) -> Result<(), String> {
    submit(world, text)?;
    world.run(30);
    Ok(())
}

pub(super) fn submit(world: &mut World, text: &str) -> Result<(), String> {
    let WorkloadKey {
        project,
        environment,
        ..
    } = key("any");
    let context = ParseContext {
        default_project: Some(project),
        base_dir: "/".into(),
        environment: Some(environment),
    };
    let mut items = vec![];
    for (name, mut spec) in parse_toml("", text, &context).unwrap().spec.workloads {
        let key = key(name.as_str());
        databases::adapt_to_cluster(&world.state, &key, &mut spec);
        let deployment = DeploymentId(world.next_id());
        items.push(DeployItem {
            key,
            spec: Arc::new(spec),
            source: None,
            file: None,
            deployment,
            provenance: Default::default(),
        });
    }
    let command = Command::Deploy { items };
    for key in world.state.secrets_to_generate(&command).into_keys() {
        world.apply(Command::GenerateSecret {
            key,
            sealed: vec![2; 50],
            data_key: data_key(),
        });
    }
    if let ApplyResult::Refused(refusal) = world.apply(command) {
        return Err(refusal.to_string());
    }
    Ok(())
}

fn pinned_passwords(world: &World, name: &str) -> Vec<u64> {
    let secret = password_secret(&key("db").workload);
    world
        .state
        .releases_of(&key(name))
        .map(|release| release.secrets[&secret])
        .collect()
}

pub(super) fn problem_codes(world: &World, name: &str) -> Vec<String> {
    let row = world.state.workload(&key(name)).unwrap();
    problems::of_workload(&world.state, None, row, world.now)
        .into_iter()
        .map(|problem| problem.code)
        .collect()
}

#[test]
fn data_keeps_its_engine_version_and_driver_until_the_volume_is_deleted() {
    let mut world = world(&["process"]);
    deploy(&mut world, DB).unwrap();
    let driver = |world: &World| {
        DatabaseDriver::of(&databases::release(&world.state, &key("db")).unwrap().spec)
    };
    let mut facts = world.state.nodes[&NodeId(id(100))].facts.clone();
    facts.drivers.push("container".into());
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts,
    });
    deploy(&mut world, &format!("{DB}memory = '2G'")).unwrap();
    assert_eq!(driver(&world), DatabaseDriver::Process);

    let changes = [
        DB.replace("17", "18"),
        DB.replace("postgres", "valkey"),
        format!("{DB}driver = 'container'"),
    ];
    let assert_refused = |world: &mut World| {
        for text in &changes {
            let refusal = deploy(world, text).unwrap_err();
            assert!(
                refusal.contains("holds data of PostgreSQL 17 as a process"),
                "{refusal}"
            );
        }
    };
    assert_refused(&mut world);
    assert!(
        deploy(&mut world, "[service.db]\nrun = 'x'")
            .unwrap_err()
            .contains("ordinary workload")
    );
    let deployment = DeploymentId(world.next_id());
    let scaled = world.apply(Command::Scale {
        key: key("db"),
        replicas: 2,
        deployment,
    });
    assert_eq!(
        scaled,
        ApplyResult::Refused(DatabaseError::NotScalable(key("db")).into())
    );

    world.apply(Command::RemoveWorkload { key: key("db") });
    world.run(30);
    assert!(world.state.workload(&key("db")).is_none());
    assert_refused(&mut world);
    let volume = VolumeKey::of_database(&key("db")).unwrap();
    let refusal = deploy(&mut world, &changes[1]).unwrap_err();
    assert!(
        refusal.contains(&format!("`optimus volume rm {volume} --files`")),
        "{refusal}"
    );
    world.apply(Command::RemoveVolume {
        key: volume,
        keeps_files: false,
    });
    deploy(&mut world, &changes[0]).unwrap();
    assert_eq!(driver(&world), DatabaseDriver::Container);
}

#[test]
fn clients_get_a_new_password_only_after_the_database_and_in_every_release() {
    let mut world = world(&["process"]);
    deploy(&mut world, &format!("{DB}{WEB}")).unwrap();
    deploy(&mut world, &format!("{DB}{WEB}env.B = 1")).unwrap();
    let replica = |world: &World, name: &str| world.replicas(name)[0].id;
    let before = (replica(&world, "db"), replica(&world, "web"));
    let deployment = DeploymentId(world.next_id());
    let change = DatabaseChange::RotatePassword {
        sealed: vec![3; 50],
        data_key: data_key(),
        deployment,
    };
    let rotate = Command::Database {
        key: key("db"),
        change,
    };
    assert!(matches!(
        world.apply(rotate.clone()),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(world.apply(rotate), ApplyResult::Unchanged { .. }));
    world.run(90);
    assert_eq!(pinned_passwords(&world, "db"), [2, 2]);
    assert_eq!(pinned_passwords(&world, "web"), [1, 1]);
    assert_eq!((replica(&world, "db"), replica(&world, "web")), before);
    assert!(problem_codes(&world, "db").contains(&"password_rotation_stalled".to_owned()));

    let deployments = vec![(key("web").workload, DeploymentId(world.next_id()))];
    world.apply(Command::Database {
        key: key("db"),
        change: DatabaseChange::PasswordChanged {
            version: 2,
            deployments,
        },
    });
    world.run(30);
    assert_eq!(pinned_passwords(&world, "web"), [2, 2, 2]);
    assert_eq!(replica(&world, "db"), before.0);
    assert_ne!(replica(&world, "web"), before.1);
    assert!(world.state.databases.retained.remove(&key("db")).is_some());
    assert!(world.state.databases.is_empty());
}

#[test]
fn undoing_the_restart_of_a_rotation_keeps_no_replica_with_the_old_password() {
    for undo in [
        DeploymentAction::Abort,
        DeploymentAction::RollBack { to: None },
    ] {
        let mut world = world(&["process"]);
        deploy(&mut world, &format!("{DB}{WEB}")).unwrap();
        let old = world.replicas("web")[0].id;
        let rotate = DatabaseChange::RotatePassword {
            sealed: vec![3; 50],
            data_key: data_key(),
            deployment: DeploymentId(world.next_id()),
        };
        let changed = DatabaseChange::PasswordChanged {
            version: 2,
            deployments: vec![(key("web").workload, DeploymentId(world.next_id()))],
        };
        for change in [rotate, changed] {
            world.run(10);
            world.apply(Command::Database {
                key: key("db"),
                change,
            });
        }
        world.deployment_action("web", undo);
        world.run(60);
        let replicas = world.replicas("web");
        assert_eq!(replicas.len(), 1);
        assert!(replicas[0].is_ready());
        assert_ne!(replicas[0].id, old);
    }
}

#[test]
fn password_is_not_rotated_during_a_clients_canary() {
    let mut world = world(&["process"]);
    let file = format!("{DB}{WEB}update.strategy = 'canary'\nupdate.auto_promote = false\n");
    deploy(&mut world, &file).unwrap();
    deploy(&mut world, &format!("{file}env.B = 1")).unwrap();
    let change = DatabaseChange::RotatePassword {
        sealed: vec![3; 50],
        data_key: data_key(),
        deployment: DeploymentId(world.next_id()),
    };
    let rotate = Command::Database {
        key: key("db"),
        change,
    };
    let refused = format!("{:?}", world.apply(rotate.clone()));
    assert!(refused.contains("ClientRollingOut"), "{refused}");
    world.deployment_action("web", DeploymentAction::Abort);
    world.run(30);
    assert!(matches!(world.apply(rotate), ApplyResult::Done { .. }));
}

#[test]
fn references_that_cannot_be_resolved_are_refused() {
    let mut world = world(&["process"]);
    let worker = |reference: &str| {
        format!(
            "[service.api]\nrun = 'x'\nport = 'auto'\n[service.worker]\nrun = 'x'\nenv.A = '{{{{ {reference} }}}}'"
        )
    };
    for (reference, expected) in [
        ("databases.api.url", "its [database.api] section first"),
        ("services.none.public_url", "does not exist"),
        ("services.worker.public_url", "give worker a `domain`"),
        ("services.api.own_port", "another one in each replica"),
    ] {
        let refusal = deploy(&mut world, &worker(reference)).unwrap_err();
        assert!(refusal.contains(expected), "{reference}: {refusal}");
    }
}

#[test]
fn changed_public_url_is_reported_until_a_restart() {
    let mut world = world(&["process"]);
    let api = |host: &str| format!("[service.api]\nrun = 'x'\nport = 'auto'\ndomain = '{host}'\n");
    let worker = "[service.worker]\nrun = 'x'\nenv.A = '{{ services.api.public_url }}'";
    deploy(&mut world, &(api("old.test") + worker)).unwrap();
    assert_eq!(problem_codes(&world, "worker"), [""; 0]);
    deploy(&mut world, &api("new.test")).unwrap();
    assert_eq!(problem_codes(&world, "worker"), ["reference_outdated"]);
    let health = problems::Health::new(&world.state, None, world.now);
    let summaries = view::SummaryCache::new(&world.state);
    let listed = view::problems(&health, &summaries, 10, |scope| scope.workload.is_some());
    assert_eq!(listed.problems[0].code, "reference_outdated");
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("worker"),
        deployment,
    });
    world.run(30);
    assert_eq!(problem_codes(&world, "worker"), [""; 0]);
}

#[test]
fn release_of_a_removed_database_fails_at_once() {
    let mut world = world(&["process"]);
    deploy(&mut world, &format!("{DB}{WEB}")).unwrap();
    world.apply(Command::RemoveWorkload { key: key("db") });
    world.run(30);
    assert!(problem_codes(&world, "web").contains(&"reference_outdated".to_owned()));
    let release = world.state.release(&key("web"), 1).unwrap();
    let reason = optimus_core::deployments::failed_precondition(&world.state, release).unwrap();
    assert!(
        reason.to_string().contains("db, which was removed"),
        "{reason}"
    );
}

#[test]
fn deployment_waits_for_a_node_that_is_still_searching_for_toolchains() {
    let mut world = world(&["process"]);
    let node = NodeId(id(100));
    let scanned = world.state.nodes[&node].facts.clone();
    let mut facts = scanned.clone();
    facts.attributes.remove("toolchain.postgres.versions");
    world.apply(Command::NodeUp { node, facts });
    deploy(&mut world, DB).unwrap();
    world.apply(Command::NodeUp {
        node,
        facts: scanned,
    });
    world.run(30);
    assert_eq!(world.deployment("db").phase, DeploymentPhase::Succeeded);
}
