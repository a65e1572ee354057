//! Steps for secrets. The state holds only sealed values, so these steps use dummy ciphertext.

use anyhow::Context;
use optimus_common::spec::{ConfigFile, OnChange};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::state::{Command, SecretKey, WrappedDataKey};

use super::super::parse::expect_eq;
use super::super::world::{World, key};
use super::{Setting, StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary {
    steps: STEPS,
    node: &[],
    workload: WORKLOAD,
};

fn secret(name: &str) -> anyhow::Result<SecretKey> {
    Ok(SecretKey::for_workload(&key("any")?, name))
}

const STEPS: &[StepDef] = &[
    StepDef {
        pattern: "secret SECRET is set",
        kind: StepKind::Act,
        help: "a new version of a secret of the environment",
        run: |world, args| {
            let vault = WrappedDataKey {
                id: vec![1; 16],
                key_sealed: vec![1; 80],
                root_key: vec![],
            };
            world.submit(Command::SetSecret {
                key: secret(args.get("SECRET")?)?,
                sealed: vec![2; 100],
                data_key: vault,
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "secret SECRET is removed",
        kind: StepKind::Act,
        help: "with all its versions",
        run: |world, args| {
            world.submit(Command::RemoveSecret {
                key: secret(args.get("SECRET")?)?,
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "NAME takes its secrets",
        kind: StepKind::Act,
        help: "it goes on with their newest versions",
        run: |world, args| {
            let deployment = DeploymentId(world.next_id());
            world.submit(Command::RefreshSecrets {
                key: key(args.get("NAME")?)?,
                deployment,
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "copies of NAME have version NUMBER of SECRET",
        kind: StepKind::Check,
        help: "all copies that should run were given it",
        run: |world: &mut World, args| {
            let name: WorkloadKey = key(args.get("NAME")?)?;
            let wanted: u64 = args.get("NUMBER")?.parse()?;
            let copies: Vec<_> = world.state.allocs_of(&name).filter(|a| a.run).collect();
            anyhow::ensure!(!copies.is_empty(), "no copy of {name} should run");
            for copy in copies {
                let release = world
                    .state
                    .release(&name, copy.release)
                    .context("no such release")?;
                let found = world
                    .state
                    .secret_of(release, args.get("SECRET")?)
                    .map_or(0, |(_, version)| version.number);
                expect_eq(&found.to_string(), &wanted.to_string())?;
            }
            Ok(())
        },
    },
];

const WORKLOAD: &[Setting<optimus_common::spec::WorkloadSpec>] = &[
    Setting {
        key: "secrets",
        help: "names of secrets, by commas, or `none` (unless said)",
        set: |spec, value| {
            spec.secrets = value
                .split(',')
                .filter(|name| *name != "none")
                .map(str::to_owned)
                .collect();
            Ok(())
        },
    },
    Setting {
        key: "signalled-for",
        help: "a secret that its copies read from a file, and are signalled for",
        set: |spec, value| {
            let file = ConfigFile::from_template(format!("{{{{ secret.{value} }}}}"))
                .map_err(anyhow::Error::msg)?;
            spec.runtime.files.insert(
                "file".into(),
                ConfigFile {
                    on_change: OnChange::Hup,
                    ..file
                },
            );
            Ok(())
        },
    },
];
