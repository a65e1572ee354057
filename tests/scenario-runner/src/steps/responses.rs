//! Steps that check the response to a user command.

use anyhow::{Context, bail};
use optimus_core::state::ApplyResult;

use super::super::parse::{expect_contains, expect_eq};
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "answer is WHAT",
        kind: StepKind::Check,
        help: "to the newest command: `done`, `unchanged`, `deployed` or `refused`",
        run: |world, args| {
            let found = match world.answer.as_ref().context("nothing was asked")? {
                ApplyResult::Done { .. } => "done",
                ApplyResult::Unchanged { .. } => "unchanged",
                ApplyResult::Deployed { deployments, .. } if deployments.is_empty() => "unchanged",
                ApplyResult::Deployed { .. } => "deployed",
                ApplyResult::Refused(_) => "refused",
            };
            expect_eq(found, args.get("WHAT")?)
        },
    },
    StepDef {
        pattern: "answer says \"TEXT\"",
        kind: StepKind::Check,
        help: "why it was refused",
        run: |world, args| match &world.answer {
            Some(ApplyResult::Refused(refusal)) => {
                expect_contains(&refusal.to_string(), args.get("TEXT")?)
            }
            other => bail!("it was not refused: {other:?}"),
        },
    },
]);
