//! Steps that check the phase and reason of deployments.

use anyhow::Context;
use optimus_api_types::v1::Deployment;
use optimus_insight::view;

use super::super::parse::{expect_contains, expect_eq};
use super::super::world::{World, key};
use super::{StepDef, StepKind, Vocabulary};
use crate::trace::phase_name;

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "deployment of NAME PHASE",
        kind: StepKind::Check,
        help: "of the newest one: `running`, `succeeded`, `failed`, `rolling-back`, `rolled-back`, `superseded`",
        run: |world, args| match (
            deployment(world, args.get("NAME")?)?.phase,
            args.get("PHASE")?,
        ) {
            // `running` matches any phase of a forward rollout.
            (phase, "running") if phase.is_forward() => Ok(()),
            (phase, wanted) => expect_eq(&phase_name(phase), wanted),
        },
    },
    StepDef {
        pattern: "deployment of NAME says \"TEXT\"",
        kind: StepKind::Check,
        help: "why it ended so, or what it waits for",
        run: |world, args| {
            let reason = deployment(world, args.get("NAME")?)?
                .reason
                .map_or_else(String::new, |r| r.message);
            expect_contains(&reason, args.get("TEXT")?)
        },
    },
    StepDef {
        pattern: "deployments of NAME PHASES...",
        kind: StepKind::Check,
        help: "the phases of all that are kept, oldest first",
        run: |world, args| {
            let key = key(args.get("NAME")?)?;
            let mut rows: Vec<_> = world
                .state
                .deployments
                .values()
                .filter(|d| d.key == key)
                .collect();
            rows.sort_by_key(|d| (d.created_at, d.release, d.id));
            let found: Vec<String> = rows.iter().map(|d| phase_name(d.phase)).collect();
            expect_eq(&found.join(" "), &args.rest().join(" "))
        },
    },
]);

fn deployment(world: &World, name: &str) -> anyhow::Result<Deployment> {
    let row = world
        .state
        .workload(&key(name)?)
        .context("no such workload")?;
    let row = world
        .state
        .newest_deployment(row)
        .context("it has no deployment")?;
    Ok(view::deployment(&world.state, row))
}
