//! Steps that script the behaviour of replicas and agents.

use anyhow::Context;
use optimus_core::state::Command;

use super::super::agents::Behaviour;
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "copies of RELEASE HOW",
        kind: StepKind::Act,
        help: "all copies of a release (`web@2`), now and later",
        run: |world, args| {
            let release = release(args.get("RELEASE")?)?;
            world
                .agents
                .by_release
                .insert(release, Behaviour::named(args.get("HOW")?)?);
            Ok(())
        },
    },
    StepDef {
        pattern: "copies of RELEASE on NODE HOW",
        kind: StepKind::Act,
        help: "those of them on one node; goes before the sentence without a node",
        run: |world, args| {
            let (name, number) = release(args.get("RELEASE")?)?;
            let key = (name, number, world.node(args.get("NODE")?)?);
            world
                .agents
                .by_release_and_node
                .insert(key, Behaviour::named(args.get("HOW")?)?);
            Ok(())
        },
    },
    StepDef {
        pattern: "copies on NODE HOW",
        kind: StepKind::Act,
        help: "whatever runs on a node, unless something more special is said",
        run: |world, args| {
            let node = world.node(args.get("NODE")?)?;
            world
                .agents
                .by_node
                .insert(node, Behaviour::named(args.get("HOW")?)?);
            Ok(())
        },
    },
    StepDef {
        pattern: "copy SLOT HOW",
        kind: StepKind::Act,
        help: "the copies that slot `web-0` has now, not its later ones",
        run: |world, args| {
            let how = Behaviour::named(args.get("HOW")?)?;
            for alloc in world.slot_allocs(args.get("SLOT")?)? {
                world.agents.by_alloc.insert(alloc.id, how);
            }
            Ok(())
        },
    },
    StepDef {
        pattern: "copy SLOT is-gone",
        kind: StepKind::Act,
        help: "its agent says it has no trace of the newest copy of the slot",
        run: |world, args| {
            let alloc = world
                .slot_allocs(args.get("SLOT")?)?
                .pop()
                .context("it has no copy")?;
            world.apply(Command::Report {
                node: alloc.node,
                statuses: vec![],
                gone: vec![alloc.id],
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "agent NODE is-mute",
        kind: StepKind::Act,
        help: "connected, but says nothing of its copies until it `answers`",
        run: |world, args| {
            let node = world.node(args.get("NODE")?)?;
            world.agents.mute.insert(node);
            Ok(())
        },
    },
    StepDef {
        pattern: "agent NODE answers",
        kind: StepKind::Act,
        help: "the end of `is-mute`",
        run: |world, args| {
            let node = world.node(args.get("NODE")?)?;
            world.agents.mute.remove(&node);
            Ok(())
        },
    },
]);

/// Parses a release reference such as `web@2`.
fn release(text: &str) -> anyhow::Result<(String, u64)> {
    let (name, number) = text.split_once('@').context("a release is written web@2")?;
    Ok((
        name.to_owned(),
        number.parse().context("a release is written web@2")?,
    ))
}
