//! Steps for environment rules: approvals, limits and deploy freezes.

use optimus_common::environment::{EnvironmentRules, FrozenUntil};
use optimus_common::{DeploymentId, Span};
use optimus_core::state::{Command, DeploymentAction, EnvironmentKey};

use super::super::world::{World, key};
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "environment SETTINGS...",
        kind: StepKind::Act,
        help: "its rules, all of them: `protected=yes`, `approve-within=2h`, `max-copies=5`, `frozen-for=3h` from now",
        run: |world, args| {
            let mut rules = EnvironmentRules::default();
            for (name, value) in args.settings()? {
                match name {
                    "protected" => rules.protected = value == "yes",
                    "approve-within" => rules.approve_within = value.parse()?,
                    "max-copies" => rules.maximum.replicas = Some(value.parse()?),
                    "frozen-for" => {
                        let frozen: Span = value.parse()?;
                        rules.frozen = Some(FrozenUntil {
                            until: world.now + frozen,
                            why: None,
                        });
                    }
                    other => anyhow::bail!("there is no setting `{other}`"),
                }
            }
            set(world, rules)
        },
    },
    StepDef {
        pattern: "environment frozen \"WINDOW\"",
        kind: StepKind::Act,
        help: "again and again: `\"0 18 * * 5 for 62h\"`. Scenarios begin on a Friday at 08:00 UTC",
        run: |world, args| {
            let windows = vec![args.get("WINDOW")?.parse().map_err(anyhow::Error::msg)?];
            set(
                world,
                EnvironmentRules {
                    windows,
                    ..EnvironmentRules::default()
                },
            )
        },
    },
    StepDef {
        pattern: "approve NAME",
        kind: StepKind::Act,
        help: "lets the deployment begin that is held",
        run: |world, args| {
            let key = key(args.get("NAME")?)?;
            let deployment = DeploymentId(world.next_id());
            world.submit(Command::ControlDeployment {
                key,
                action: DeploymentAction::Approve { by: "ana".into() },
                reason: None,
                deployment,
            });
            Ok(())
        },
    },
]);

fn set(world: &mut World, rules: EnvironmentRules) -> anyhow::Result<()> {
    world.submit(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&key("any")?),
        rules,
        if_revision: None,
    });
    Ok(())
}
