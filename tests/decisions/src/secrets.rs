//! Which secrets each node and workload receives.

use std::cell::RefCell;

use optimus_common::secret::SecretValue;

use super::*;

fn set(world: &mut World, name: &str) {
    let data_key = WrappedDataKey {
        id: vec![1; 16],
        key_sealed: vec![1; 80],
        root_key: vec![],
    };
    let done = world.apply(Command::SetSecret {
        key: SecretKey::for_workload(&key("any"), name),
        sealed: vec![2; 100],
        data_key,
    });
    assert!(matches!(done, ApplyResult::Done { .. }), "{done:?}");
}

#[test]
fn node_receives_only_its_own_secrets() {
    let mut world = World::new(2);
    ["OF_WEB", "OF_API", "OF_NOBODY"]
        .iter()
        .for_each(|name| set(&mut world, name));
    for (n, name, secret) in [(0, "web", "OF_WEB"), (1, "api", "OF_API")] {
        let mut spec = WorkloadSpec {
            replicas: Some(1),
            secrets: vec![secret.into()],
            ..spec()
        };
        spec.placement.constraints = vec![format!("node.name = host-{n}").parse().unwrap()];
        world.deploy(name, spec);
    }
    world.run(3);
    for (n, secret) in [(0, "OF_WEB"), (1, "OF_API")] {
        let opened = RefCell::new(Vec::new());
        let open = |key: &SecretKey, _: &SecretVersion| {
            opened.borrow_mut().push(key.name.clone());
            SecretValue::new("hunter2".to_owned()).ok()
        };
        let allocs = reconciler::desired_allocs(&world.state, NodeId(id(100 + n)));
        let desired = reconciler::encode_desired(&world.state, allocs, &open).unwrap();
        assert_eq!(
            (desired.len(), opened.into_inner()),
            (1, vec![secret.to_owned()])
        );
    }
}

#[test]
fn all_secrets_excludes_backup_credentials() {
    let mut world = World::new(1);
    [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "DATABASE_URL",
        "LEVEL",
    ]
    .iter()
    .for_each(|name| set(&mut world, name));
    let policy = BackupPolicy {
        to: Some("s3://acme/optimus".into()),
        ..backups::policy()
    };
    world.deploy(
        "db",
        WorkloadSpec {
            backup: Some(Box::new(policy)),
            ..spec()
        },
    );
    // The spec names one secret and sets one variable itself. The environment has further secrets.
    let web_spec = WorkloadSpec {
        secrets: vec!["TOKEN".into()],
        env: BTreeMap::from([("LEVEL".into(), "info".into())]),
        ..spec()
    };
    assert_eq!(
        world
            .state
            .all_secrets_for(&SecretScope::for_workload(&key("web")), &web_spec),
        ["TOKEN", "DATABASE_URL"]
    );
}

#[test]
fn restart_adds_new_secrets_only_to_a_workload_that_takes_all() {
    for takes_all in [true, false] {
        let mut world = World::new(1);
        let mut file = spec();
        file.set_variable("MODE", "sandbox");
        file.set_variable("LEVEL", "info");
        file.runtime.env_defaults.insert("MODE".into());
        file.runtime.all_secrets = takes_all;
        world.deploy("web", file);
        world.run(20);
        for name in ["LEVEL", "MODE", "TOKEN"] {
            set(&mut world, name);
        }
        let deployment = DeploymentId(world.next_id());
        world.apply(Command::Restart {
            key: key("web"),
            deployment,
        });

        let release = world.state.release(&key("web"), 2).unwrap();
        let expected: &[&str] = if takes_all { &["MODE", "TOKEN"] } else { &[] };
        assert_eq!(Vec::from_iter(release.secrets.keys()), expected);
        assert_eq!(release.spec.env.contains_key("MODE"), !takes_all);
        assert_eq!(release.spec.env["LEVEL"], "info");
    }
}
