//! Steps for moving volumes.

use anyhow::Context;
use optimus_api_types::v1::VolumeSource;
use optimus_common::{Name, RunId};
use optimus_core::state::{Command, VolumeKey, VolumeMoveStep};
use optimus_core::volume_moves::{self, DEFAULT_DEADLINE, MoveRefusal, MoveRequest};

use super::super::parse::{Args, expect_contains, expect_eq};
use super::super::world::{World, key};
use super::operations::parse_variant;
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(STEPS);

const STEPS: &[StepDef] = &[
    StepDef {
        pattern: "move-volume VOLUME to NODE SETTINGS...",
        kind: StepKind::Act,
        help: "starts a move: `source=backup`, `source=target`, `deadline=1m`",
        run: |world, args| {
            let mut source = VolumeSource::Node;
            let mut deadline = DEFAULT_DEADLINE;
            for (name, value) in args.settings()? {
                match name {
                    "source" => source = parse_variant(value)?,
                    "deadline" => deadline = value.parse()?,
                    _ => anyhow::bail!("a move has no setting `{name}`"),
                }
            }
            let key = volume(args)?;
            let request = MoveRequest {
                id: RunId(world.next_id()),
                to: world.node(args.get("NODE")?)?,
                source,
                deadline,
            };
            let row = volume_moves::plan_move(&world.state, &key, request, world.now)
                .map_err(|refusal| anyhow::anyhow!(refusal.detail))?;
            world.submit(Command::MoveVolume {
                key,
                id: row.id,
                step: VolumeMoveStep::Begin(Box::new(row)),
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "cancel-move VOLUME",
        kind: StepKind::Act,
        help: "cancels the volume's move",
        run: |world, args| {
            let state = world.state.clone();
            let command = volume_moves::cancel(&state, &volume(args)?, &mut || world.next_id())
                .context("it is not being moved")?;
            world.submit(command);
            Ok(())
        },
    },
    StepDef {
        pattern: "moving VOLUME to NODE from SOURCE is refused \"TEXT\"",
        kind: StepKind::Check,
        help: "why such a move cannot start",
        run: |world, args| expect_contains(&refusal(world, args)?.detail, args.get("TEXT")?),
    },
    StepDef {
        pattern: "volume VOLUME belongs to NODE",
        kind: StepKind::Check,
        help: "the node that the volume is assigned to",
        run: |world, args| {
            let row = world
                .state
                .volumes
                .get(&volume(args)?)
                .context("there is no such volume")?;
            expect_eq(world.node_name(row.node), args.get("NODE")?)
        },
    },
    StepDef {
        pattern: "move of VOLUME says \"TEXT\"",
        kind: StepKind::Check,
        help: "the progress or result of the volume's last move",
        run: |world, args| {
            let key = volume(args)?;
            let row = world
                .state
                .volume_moves
                .get(&key)
                .context("it was never moved")?;
            expect_contains(
                &volume_moves::status(&world.state, &key, row),
                args.get("TEXT")?,
            )
        },
    },
];

fn volume(args: &Args) -> anyhow::Result<VolumeKey> {
    let scope = key("any")?;
    Ok(VolumeKey {
        project: scope.project,
        environment: scope.environment,
        name: Name::new(args.get("VOLUME")?)?,
    })
}

fn refusal(world: &mut World, args: &Args) -> anyhow::Result<MoveRefusal> {
    let to = world.node(args.get("NODE")?)?;
    let source = parse_variant(args.get("SOURCE")?)?;
    let request = MoveRequest {
        id: RunId(world.next_id()),
        to,
        source,
        deadline: DEFAULT_DEADLINE,
    };
    volume_moves::plan_move(&world.state, &volume(args)?, request, world.now)
        .err()
        .context("the move is possible")
}
