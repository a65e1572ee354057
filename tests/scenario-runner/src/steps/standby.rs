//! Steps for PostgreSQL with a standby.

use anyhow::{Context, anyhow};
use optimus_common::protocol::ProxyFacts;
use optimus_common::spec::database::ATTRIBUTE;
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_core::databases;
use optimus_core::dry_run::{self, PlannedChangeKind};
use optimus_core::state::{Command, WrappedDataKey};

use super::super::parse::{Args, expect_eq};
use super::super::world::{World, key};
use super::workloads::deploy;
use super::{Setting, StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary {
    steps: STEPS,
    node: &[Setting {
        key: "postgres",
        help: "the installed version of PostgreSQL: `17.10`",
        set: |facts, version| {
            for (name, value) in [
                (ATTRIBUTE, "1"),
                ("agent.protocol", "99"),
                ("toolchain.postgres.versions", version),
            ] {
                facts.attributes.insert(name.into(), value.into());
            }
            facts.proxy = Some(ProxyFacts {
                service_names: true,
                ..ProxyFacts::default()
            });
            Ok(())
        },
    }],
    workload: &[],
};

const STEPS: &[StepDef] = &[
    StepDef {
        pattern: "deploy-database NAME SETTINGS...",
        kind: StepKind::Act,
        help: "deploys PostgreSQL 17 with only these project file keys: `standby=true`",
        run: |world, args| {
            let command = deploy_database(world, args)?;
            for key in world.state.secrets_to_generate(&command).into_keys() {
                let data_key = WrappedDataKey {
                    id: vec![1; 16],
                    key_sealed: vec![1; 80],
                    root_key: vec![],
                };
                world.apply(Command::GenerateSecret {
                    key,
                    sealed: vec![2; 50],
                    data_key,
                });
            }
            world.submit(command);
            Ok(())
        },
    },
    StepDef {
        pattern: "pair of NAME is \"TEXT\"",
        kind: StepKind::Check,
        help: "the phase, and the nodes of the primary and the standby: `InSync a b`, or `none`",
        run: |world, args| {
            let found = world.state.pair(&key(args.get("NAME")?)?).map(|pair| {
                let primary = world.node_name(pair.primary.node);
                let standby = pair
                    .standby
                    .map_or("-", |standby| world.node_name(standby.node));
                format!("{:?} {primary} {standby}", pair.phase)
            });
            expect_eq(found.as_deref().unwrap_or("none"), args.get("TEXT")?)
        },
    },
    StepDef {
        pattern: "dry run of NAME plans \"TEXT\" for SETTINGS...",
        kind: StepKind::Check,
        help: "the changes that `deploy-database` would make: `stop b, place b`",
        run: |world, args| {
            let command = deploy_database(world, args)?;
            let keys = vec![key(args.get("NAME")?)?];
            let plan = dry_run::plan_command(&world.state, keys, command, world.now)?;
            let mut changes = vec![];
            for change in plan.workloads.iter().flat_map(|workload| &workload.moves) {
                let verb = match change.kind {
                    PlannedChangeKind::Place | PlannedChangeKind::ReleaseCommand => "place",
                    PlannedChangeKind::Stop(_) => "stop",
                    PlannedChangeKind::Adopt => "adopt",
                };
                changes.push(format!("{verb} {}", world.node_name(change.node)));
            }
            expect_eq(&changes.join(", "), args.get("TEXT")?)
        },
    },
];

fn deploy_database(world: &mut World, args: &Args) -> anyhow::Result<Command> {
    let name = args.get("NAME")?;
    let key = key(name)?;
    let text = format!(
        "[database.{name}]\nengine = 'postgres'\nversion = 17\n{}",
        args.rest().join("\n")
    );
    let context = ParseContext {
        default_project: Some(key.project.clone()),
        base_dir: "/".into(),
        environment: Some(key.environment.clone()),
    };
    let mut parsed = parse_toml("", &text, &context).map_err(|error| anyhow!("{error:?}"))?;
    let mut spec = parsed
        .spec
        .workloads
        .remove(&key.workload)
        .context("the project file has no database")?;
    databases::adapt_to_cluster(&world.state, &key, &mut spec);
    world.specs.insert(name.into(), spec);
    deploy(world, &[name])
}
