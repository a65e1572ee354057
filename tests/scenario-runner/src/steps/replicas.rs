//! Steps that check the number, placement and status of replicas.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use optimus_core::reconciler;
use optimus_insight::view;

use super::super::parse::{expect_contains, expect_eq};
use super::super::world::{key, parse_slot};
use super::{StepDef, StepKind, Vocabulary, slots};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "slots NAME COPIES...",
        kind: StepKind::Check,
        help: "exactly the copies that should run, each `INDEX@NODE:rRELEASE`, or `none`",
        run: |world, args| {
            let running = world.running(args.get("NAME")?)?;
            let mut found: Vec<String> = running
                .iter()
                .map(|a| format!("{}@{}:r{}", a.index, world.node_name(a.node), a.release))
                .collect();
            let mut expected: Vec<String> = args
                .rest()
                .iter()
                .filter(|w| *w != "none")
                .cloned()
                .collect();
            found.sort();
            expected.sort();
            expect_eq(&found.join(" "), &expected.join(" "))
        },
    },
    StepDef {
        pattern: "releases NAME RELEASES...",
        kind: StepKind::Check,
        help: "copies that should run by release, without their places: `r1=6 r2=4`, or `none`",
        run: |world, args| {
            let mut count: BTreeMap<u64, usize> = BTreeMap::new();
            for alloc in world.running(args.get("NAME")?)? {
                *count.entry(alloc.release).or_default() += 1;
            }
            let found: Vec<String> = count
                .iter()
                .map(|(release, n)| format!("r{release}={n}"))
                .collect();
            let expected: Vec<&str> = args
                .rest()
                .iter()
                .map(String::as_str)
                .filter(|w| *w != "none")
                .collect();
            expect_eq(&found.join(" "), &expected.join(" "))
        },
    },
    StepDef {
        pattern: "NAME per node COUNTS...",
        kind: StepKind::Check,
        help: "copies that should run on each node, most first, in any order of nodes: `3 3 2`",
        run: |world, args| {
            let running = world.running(args.get("NAME")?)?;
            let mut found: Vec<usize> = world
                .state
                .nodes
                .keys()
                .map(|n| running.iter().filter(|a| a.node == *n).count())
                .collect();
            found.sort_unstable_by(|a, b| b.cmp(a));
            let found: Vec<String> = found.iter().map(usize::to_string).collect();
            expect_eq(&found.join(" "), &args.rest().join(" "))
        },
    },
    StepDef {
        pattern: "NAME keeps SLOTS",
        kind: StepKind::Check,
        help: "the very copies these slots (`all`, `3`, `0,2`, `2-9`) had before the last `when` still should run",
        run: |world, args| {
            let key = key(args.get("NAME")?)?;
            let copies = world
                .marked
                .workload(&key)
                .context("no such workload before the last `when`")?
                .replicas;
            for slot in slots(args.get("SLOTS")?, copies)? {
                let before: BTreeSet<_> = world
                    .marked
                    .allocs_in_slot(&key, slot)
                    .filter(|a| a.run)
                    .map(|a| a.id)
                    .collect();
                ensure!(!before.is_empty(), "slot {slot} had no copy before");
                let now: BTreeSet<_> = world
                    .state
                    .allocs_in_slot(&key, slot)
                    .filter(|a| a.run)
                    .map(|a| a.id)
                    .collect();
                ensure!(before == now, "slot {slot} had {before:?} and has {now:?}");
            }
            Ok(())
        },
    },
    StepDef {
        pattern: "placed COUNT of NAME",
        kind: StepKind::Check,
        help: "copies placed since the last `when`",
        run: |world, args| {
            expect_eq(
                &world
                    .placed
                    .get(args.get("NAME")?)
                    .copied()
                    .unwrap_or(0)
                    .to_string(),
                args.get("COUNT")?,
            )
        },
    },
    StepDef {
        pattern: "stopped COUNT of NAME",
        kind: StepKind::Check,
        help: "copies told to stop since the last `when`",
        run: |world, args| {
            expect_eq(
                &world
                    .stopped
                    .get(args.get("NAME")?)
                    .copied()
                    .unwrap_or(0)
                    .to_string(),
                args.get("COUNT")?,
            )
        },
    },
    StepDef {
        pattern: "ended copies of NAME COUNT",
        kind: StepKind::Check,
        help: "records kept of copies that are over",
        run: |world, args| {
            let ended = world
                .state
                .allocs_of(&key(args.get("NAME")?)?)
                .filter(|a| a.has_ended())
                .count();
            expect_eq(&ended.to_string(), args.get("COUNT")?)
        },
    },
    StepDef {
        pattern: "slot SLOT says \"TEXT\"",
        kind: StepKind::Check,
        help: "why `web-0` has no copy",
        run: |world, args| {
            let (key, index) = parse_slot(args.get("SLOT")?)?;
            let row = world.state.workload(&key).context("no such workload")?;
            let reason = reconciler::unplaced_reason(&world.state, row, index, world.now)
                .context("it has a copy, or needs none")?;
            expect_contains(&reason.to_string(), args.get("TEXT")?)
        },
    },
    StepDef {
        pattern: "copy SLOT says \"TEXT\"",
        kind: StepKind::Check,
        help: "why the newest copy of `web-0` is not running and ready",
        run: |world, args| {
            let alloc = world
                .slot_allocs(args.get("SLOT")?)?
                .pop()
                .context("it has no copy")?;
            let reason = view::allocation(&world.state, &alloc).reason;
            expect_contains(
                &reason.map_or_else(|| "nothing".to_owned(), |r| r.message),
                args.get("TEXT")?,
            )
        },
    },
    StepDef {
        pattern: "copy SLOT is PHASE",
        kind: StepKind::Check,
        help: "of the newest copy: `pending`, `starting`, `running`, `backoff`, `stopping`, `stopped`, `failed`",
        run: |world, args| {
            let alloc = world
                .slot_allocs(args.get("SLOT")?)?
                .pop()
                .context("it has no copy")?;
            expect_eq(
                &format!("{:?}", alloc.phase()).to_lowercase(),
                args.get("PHASE")?,
            )
        },
    },
    StepDef {
        pattern: "copy SLOT runs on NODE",
        kind: StepKind::Check,
        help: "where the one that should run is",
        run: |world, args| {
            let alloc = world.desired_alloc(args.get("SLOT")?)?;
            expect_eq(world.node_name(alloc.node), args.get("NODE")?)
        },
    },
    StepDef {
        pattern: "copy SLOT has restarted COUNT",
        kind: StepKind::Check,
        help: "times, on its node",
        run: |world, args| {
            let alloc = world.desired_alloc(args.get("SLOT")?)?;
            expect_eq(
                &alloc.status.as_ref().map_or(0, |s| s.restarts).to_string(),
                args.get("COUNT")?,
            )
        },
    },
]);
