//! Steps that advance time and control when the leader and the agents act.

use anyhow::{Context, ensure};
use optimus_common::Span;
use optimus_core::state::{ApplyResult, Command};

use super::super::parse::expect_eq;
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "settle",
        kind: StepKind::Act,
        help: "leader and agents act in turn until nothing is left to do; no time passes",
        run: |world, _| world.settle(),
    },
    StepDef {
        pattern: "advance SPAN",
        kind: StepKind::Act,
        help: "time passes, settled second by second: `10s`, `2m`",
        run: |world, args| {
            let span: Span = args.parse("SPAN")?;
            world.advance(span)
        },
    },
    StepDef {
        pattern: "pass SPAN",
        kind: StepKind::Act,
        help: "time passes and nobody acts",
        run: |world, args| {
            world.now = world.now + args.parse("SPAN")?;
            Ok(())
        },
    },
    StepDef {
        pattern: "decide",
        kind: StepKind::Act,
        help: "one look of the leader, and its plan is committed",
        run: |world, _| world.decide().map(|_| ()),
    },
    StepDef {
        pattern: "report",
        kind: StepKind::Act,
        help: "one turn of every agent",
        run: |world, _| {
            world.report();
            Ok(())
        },
    },
    StepDef {
        pattern: "plan PLAN",
        kind: StepKind::Act,
        help: "the leader decides, but its plan is still on the way; `commit PLAN` later",
        run: |world, args| {
            let plan = world.reconcile().plan;
            ensure!(!plan.is_empty(), "the leader has nothing to do");
            world.plans.insert(args.get("PLAN")?.into(), plan);
            Ok(())
        },
    },
    StepDef {
        pattern: "commit PLAN",
        kind: StepKind::Act,
        help: "a plan made earlier is applied to the state as it is now",
        run: |world, args| {
            let plan = world
                .plans
                .remove(args.get("PLAN")?)
                .context("no such plan")?;
            let answer = world.apply(Command::Plan(plan));
            world.answer = Some(answer);
            ensure!(
                !matches!(world.answer, Some(ApplyResult::Refused(_))),
                "a plan is never refused as a whole"
            );
            Ok(())
        },
    },
    StepDef {
        pattern: "leader changes",
        kind: StepKind::Act,
        help: "another server leads, with nothing but the state",
        run: |world, _| world.change_leader(),
    },
    StepDef {
        pattern: "leader rests",
        kind: StepKind::Check,
        help: "it has nothing to do now",
        run: |world, _| {
            let plan = world.reconcile().plan;
            ensure!(
                plan.is_empty(),
                "the leader still has something to do: {plan:?}"
            );
            Ok(())
        },
    },
    StepDef {
        pattern: "leader wakes in SPAN",
        kind: StepKind::Check,
        help: "when it looks again though nothing happens; `never` if it need not",
        run: |world, args| {
            world.reconcile();
            let found = world
                .wake_at
                .map_or("never".to_owned(), |at| at.since(world.now).to_string());
            expect_eq(&found, args.get("SPAN")?)
        },
    },
    StepDef {
        pattern: "leader decided at most COUNT",
        kind: StepKind::Check,
        help: "so many plans since the beginning",
        run: |world, args| {
            let most: usize = args.parse("COUNT")?;
            ensure!(
                world.decisions <= most,
                "it took {} decisions",
                world.decisions
            );
            Ok(())
        },
    },
]);
