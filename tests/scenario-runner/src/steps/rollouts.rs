//! Steps for rollout strategies and deployment actions such as promote, pause and rollback.

use anyhow::{Context, bail};
use optimus_common::spec::{
    CanaryStep, CountOrPercent, DisconnectPolicy, ReconnectKeep, Strategy, WorkloadSpec,
};
use optimus_common::{DeploymentId, Span};
use optimus_core::state::{Command, DeploymentAction};

use super::super::parse::{Args, expect_eq};
use super::super::world::{World, key};
use super::{Setting, StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary {
    steps: STEPS,
    node: &[],
    workload: SETTINGS,
};

const STEPS: &[StepDef] = &[
    StepDef {
        pattern: "promote NAME",
        kind: StepKind::Act,
        help: "what proved itself takes over",
        run: |world, args| submit_action(world, args, DeploymentAction::Promote),
    },
    StepDef {
        pattern: "pause NAME",
        kind: StepKind::Act,
        help: "nothing more is moved",
        run: |world, args| submit_action(world, args, DeploymentAction::Pause),
    },
    StepDef {
        pattern: "resume NAME",
        kind: StepKind::Act,
        help: "after `pause`",
        run: |world, args| submit_action(world, args, DeploymentAction::Resume),
    },
    StepDef {
        pattern: "abort NAME",
        kind: StepKind::Act,
        help: "calls it off",
        run: |world, args| submit_action(world, args, DeploymentAction::Abort),
    },
    StepDef {
        pattern: "retry NAME",
        kind: StepKind::Act,
        help: "once more the release that failed",
        run: |world, args| submit_action(world, args, DeploymentAction::Retry),
    },
    StepDef {
        pattern: "rollback NAME",
        kind: StepKind::Act,
        help: "to the release that ran before",
        run: |world, args| submit_action(world, args, DeploymentAction::RollBack { to: None }),
    },
    StepDef {
        pattern: "rollback NAME to NUMBER",
        kind: StepKind::Act,
        help: "to a release",
        run: |world, args| {
            submit_action(
                world,
                args,
                DeploymentAction::RollBack {
                    to: Some(args.parse("NUMBER")?),
                },
            )
        },
    },
    StepDef {
        pattern: "router ROUTER knows",
        kind: StepKind::Act,
        help: "a router has taken on all endpoints as they are now",
        run: |world, args| {
            let router = args.get("ROUTER")?.to_owned();
            let generation = world.state.index;
            world.apply(Command::AckEndpoints { router, generation });
            Ok(())
        },
    },
    StepDef {
        pattern: "weight of NAME is PERCENT",
        kind: StepKind::Check,
        help: "of the traffic that the newer release is given; `unset` when none is set",
        run: |world, args| {
            let row = world
                .state
                .workload(&key(args.get("NAME")?)?)
                .context("no such workload")?;
            let newest = row
                .deployment
                .and_then(|id| world.state.deployments.get(&id))
                .context("it has no deployment")?;
            expect_eq(
                &newest.weight.map_or("unset".into(), |w| w.to_string()),
                args.get("PERCENT")?,
            )
        },
    },
    StepDef {
        pattern: "NAME stays at release NUMBER",
        kind: StepKind::Check,
        help: "the release it wants, whatever still runs",
        run: |world, args| {
            let row = world
                .state
                .workload(&key(args.get("NAME")?)?)
                .context("no such workload")?;
            expect_eq(&row.release.to_string(), args.get("NUMBER")?)
        },
    },
];

const SETTINGS: &[Setting<WorkloadSpec>] = &[
    Setting {
        key: "strategy",
        help: "`rolling` (unless said), `blue-green` or `canary`",
        set: |spec, value| {
            let all = [Strategy::Rolling, Strategy::BlueGreen, Strategy::Canary];
            spec.update.strategy = all
                .into_iter()
                .find(|s| s.as_str() == value)
                .context("no such strategy")?;
            Ok(())
        },
    },
    Setting {
        key: "canary",
        help: "copies that try a release first: `2` or `20%`; 1 unless said",
        set: |spec, value| {
            spec.update.canary = amount(value)?;
            Ok(())
        },
    },
    Setting {
        key: "steps",
        help: "of a canary: `10%@5s,50%@10s`; one of 10 % and a minute unless said",
        set: |spec, value| {
            let step = |text: &str| {
                let (weight, bake) = text.split_once("%@").context("a step is written 10%@5s")?;
                anyhow::Ok(CanaryStep {
                    weight: weight.parse()?,
                    bake: bake.parse()?,
                })
            };
            spec.update.steps = value.split(',').map(step).collect::<Result<_, _>>()?;
            Ok(())
        },
    },
    Setting {
        key: "hold",
        help: "how long the old set stays after a blue-green switch",
        set: |spec, value| {
            spec.update.hold = value.parse::<Span>()?;
            Ok(())
        },
    },
    Setting {
        key: "surge",
        help: "copies there may be beyond the wanted number: `2`, `50%`",
        set: |spec, value| {
            spec.update.max_surge = Some(amount(value)?);
            Ok(())
        },
    },
    Setting {
        key: "unavailable",
        help: "copies that may be missing: `1`, `25%`",
        set: |spec, value| {
            spec.update.max_unavailable = Some(amount(value)?);
            Ok(())
        },
    },
    Setting {
        key: "auto-promote",
        help: "`no`: a person promotes",
        set: |spec, value| set_flag(&mut spec.update.auto_promote, value),
    },
    Setting {
        key: "auto-rollback",
        help: "`no`: a release that fails stays",
        set: |spec, value| set_flag(&mut spec.update.auto_rollback, value),
    },
    Setting {
        key: "lost-after",
        help: "a copy on a silent node is given up only then; meanwhile another stands in for it",
        set: |spec, value| {
            spec.disconnect = Some(DisconnectPolicy {
                lost_after: value.parse()?,
                keep: ReconnectKeep::Original,
            });
            Ok(())
        },
    },
    Setting {
        key: "keep",
        help: "after `lost-after`: `original` (unless said) or `newest` when the silent node is back",
        set: |spec, value| {
            let disconnect = spec
                .disconnect
                .as_mut()
                .context("`lost-after` comes first")?;
            disconnect.keep = match value {
                "original" => ReconnectKeep::Original,
                "newest" => ReconnectKeep::Newest,
                other => bail!("`{other}` cannot be kept"),
            };
            Ok(())
        },
    },
];

fn submit_action(world: &mut World, args: &Args, action: DeploymentAction) -> anyhow::Result<()> {
    let deployment = DeploymentId(world.next_id());
    world.submit(Command::ControlDeployment {
        key: key(args.get("NAME")?)?,
        action,
        reason: None,
        deployment,
    });
    Ok(())
}

fn amount(text: &str) -> anyhow::Result<CountOrPercent> {
    Ok(match text.strip_suffix('%') {
        Some(percent) => CountOrPercent::Percent(percent.parse()?),
        None => CountOrPercent::Count(text.parse()?),
    })
}

fn set_flag(flag: &mut bool, value: &str) -> anyhow::Result<()> {
    *flag = match value {
        "yes" => true,
        "no" => false,
        other => bail!("`yes` or `no`, not `{other}`"),
    };
    Ok(())
}
