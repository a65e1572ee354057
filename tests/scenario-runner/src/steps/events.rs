//! Steps that check recorded events.

use anyhow::ensure;
use optimus_insight::view;

use super::super::parse::expect_eq;
use super::super::world::World;
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "event KIND SUBJECT",
        kind: StepKind::Check,
        help: "there was one: `event copy_failed web-0`",
        run: |world, args| {
            ensure!(
                count(world, args.get("KIND")?, args.get("SUBJECT")?) > 0,
                "no such event among {:?}",
                all(world)
            );
            Ok(())
        },
    },
    StepDef {
        pattern: "events KIND SUBJECT COUNT",
        kind: StepKind::Check,
        help: "so many of them, over all",
        run: |world, args| {
            expect_eq(
                &count(world, args.get("KIND")?, args.get("SUBJECT")?).to_string(),
                args.get("COUNT")?,
            )
        },
    },
    StepDef {
        pattern: "event KIND SUBJECT says \"TEXT\"",
        kind: StepKind::Check,
        help: "one of them says so",
        run: |world, args| {
            let kind = args.get("KIND")?;
            let subject = args.get("SUBJECT")?;
            let text = args.get("TEXT")?;
            let found: Vec<String> = world
                .state
                .events
                .values()
                .map(|e| view::event(e))
                .filter(|e| e.kind == kind && e.subject.ends_with(subject))
                .map(|e| {
                    format!(
                        "{}: {}",
                        e.message,
                        e.reason.map_or_else(String::new, |r| r.message)
                    )
                })
                .collect();
            ensure!(
                found.iter().any(|m| m.contains(text)),
                "none of them says `{text}`: {found:?}"
            );
            Ok(())
        },
    },
]);

fn count(world: &World, kind: &str, subject: &str) -> usize {
    world
        .state
        .events
        .values()
        .filter(|e| view::event(e).kind == kind && e.subject.ends_with(subject))
        .count()
}

fn all(world: &World) -> Vec<(String, String)> {
    world
        .state
        .events
        .values()
        .map(|e| (view::event(e).kind, e.subject.clone()))
        .collect()
}
