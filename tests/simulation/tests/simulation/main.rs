//! The bounded simulation suite that CI runs: a fixed range of seeds, determinism of traces, and regression seeds.
//!
//! `scripts/test simulation` also replays the recorded seeds of the injected bugs.
#![allow(clippy::unwrap_used)]

mod data;

use std::collections::BTreeMap;
use std::process::Command;

use optimus_simulation::injected_bugs::{BUGS, recorded, regressions};
use optimus_simulation::invariants::Checks;
use optimus_simulation::runner::Runner;
use optimus_simulation::standby::{self, Violation};

/// Seeds 1 to this number are run, however slow the machine is. `SIMULATE_SEEDS` overrides it.
const SEEDS: u64 = 4;
/// The model of a database with a standby is cheaper, and runs this many times as many seeds.
const STANDBY_SEED_FACTOR: u64 = 100;
/// The number of seeds in which to search for the replacement of an outdated one.
const STANDBY_SEARCH_MAX: u64 = 100_000;
const SIMULATE: &str = env!("CARGO_BIN_EXE_simulate");

fn seed_count() -> u64 {
    std::env::var("SIMULATE_SEEDS").map_or(SEEDS, |text| {
        text.parse().expect("SIMULATE_SEEDS is a number")
    })
}

fn runner() -> Runner {
    let jobs = std::thread::available_parallelism().map_or(2, usize::from);
    Runner::new(SIMULATE, jobs)
}

#[test]
fn no_seed_violates_an_invariant() {
    let seeds = seed_count();
    let summary = runner().run_many(1..seeds + 1, |_| ()).unwrap();
    println!(
        "{} of {seeds} seeds in {:?}, faults {:?}, reached {:?}",
        summary.seeds, summary.elapsed, summary.faults, summary.reached
    );
    for bad in &summary.failed {
        println!(
            "seed {}: {:?}\n  replay: {}",
            bad.seed,
            bad.violations,
            bad.replay_command(SIMULATE, None)
        );
        bad.tail.iter().for_each(|line| println!("    {line}"));
    }
    assert!(
        summary.failed.is_empty(),
        "seeds {:?} violate an invariant",
        summary.failed.iter().map(|o| o.seed).collect::<Vec<_>>()
    );
    assert!(summary.seeds > 0, "no seed was run");
    assert_eq!(summary.seeds, seeds, "not every seed was run");
    // Every kind of fault must have occurred, or the suite covers less than it claims.
    let kinds = [
        "agent cut off",
        "blackout",
        "clock jump",
        "crash",
        "crash at a step",
        "crash at a write",
        "damaged record",
        "disk full",
        "failed flush",
        "host power cycle",
        "leader cut off",
        "leader transfer",
        "message doubled",
        "message lost",
        "odd wires",
        "one-way partition",
        "partition",
        "pause",
        "server added",
        "server removed",
    ];
    if summary.seeds >= 30 {
        for kind in kinds {
            assert!(
                summary.faults.contains_key(kind),
                "no `{kind}` in {} seeds",
                summary.seeds
            );
        }
        for (invariant, _) in Checks::default().exercise_counts() {
            assert!(
                summary.reached.get(invariant).is_some_and(|n| *n > 0),
                "`{invariant}` was never exercised in {} seeds",
                summary.seeds
            );
        }
    }
}

#[test]
fn replay_command_reproduces_the_trace() {
    for seed in [1, 2, 3, 5, 8, 13]
        .into_iter()
        .take(seed_count().div_ceil(4) as usize)
    {
        let one = runner().run_one(seed).unwrap();
        assert!(
            one.events > 100,
            "seed {seed} produced too few events: {one:?}"
        );
        let two = Command::new("sh")
            .args(["-c", &one.replay_command(SIMULATE, None)])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&two.stdout);
        let last_line = text.lines().next_back().unwrap_or_default();
        let same = format!("seed {seed}: trace {} of {} events,", one.hash, one.events);
        assert!(
            last_line.starts_with(&same),
            "expected `{same}`, got `{last_line}`"
        );
    }
}

#[test]
fn regression_seeds_pass() {
    for (seed, why) in regressions() {
        let outcome = runner().run_one(seed).unwrap();
        assert_eq!(
            outcome.violations,
            Vec::<String>::new(),
            "seed {seed} ({why})"
        );
    }
}

#[test]
fn every_injected_bug_has_a_recorded_seed() {
    assert!(BUGS.len() >= 15);
    for (name, _) in BUGS {
        let seed = recorded().into_iter().find(|(known, _)| known == name);
        assert!(
            seed.is_some_and(|(_, seed)| (1..=500).contains(&seed)),
            "{name} has no seed in planted.txt"
        );
    }
}

#[test]
fn invariant_names_are_unique() {
    let names = Checks::default().names();
    let mut distinct = names.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(names.len(), distinct.len());
}

/// `STANDBY_SEED` replays one seed and prints its trace.
#[test]
fn standby_protocol_is_safe_and_recovers() {
    if let Ok(seed) = std::env::var("STANDBY_SEED") {
        let outcome = standby::run(seed.parse().expect("STANDBY_SEED is a number"), None);
        println!("{}", outcome.trace.join("\n"));
        assert_eq!(outcome.violation, None);
        return;
    }
    let seeds = seed_count() * STANDBY_SEED_FACTOR;
    let mut reached = BTreeMap::<&str, u64>::new();
    let mut commits = 0;
    for seed in 1..=seeds {
        let outcome = standby::run(seed, None);
        assert_eq!(
            outcome.violation, None,
            "replay: STANDBY_SEED={seed} cargo test --test simulation standby_protocol -- --nocapture"
        );
        commits += outcome.commits;
        for situation in outcome.reached {
            *reached.entry(situation).or_default() += 1;
        }
    }
    println!("{seeds} seeds, {commits} commits, reached {reached:?}");
    if seed_count() >= SEEDS {
        for situation in [
            "base backup",
            "cancelled switchover",
            "candidate dies during promotion",
            "converged",
            "detach races with promotion",
            "failover",
            "late in-sync proposal",
            "old grant to commit alone",
            "only the control plane fails",
            "only the replication link fails",
            "recovery with swapped roles",
            "refusal after a restore",
            "refusal without a complete copy",
            "reinstatement",
            "replaced standby still runs",
            "rewind",
            "switchover",
            "switchover without the primary",
            "the primary is useless",
        ] {
            assert!(
                reached.contains_key(situation),
                "no `{situation}` in {seeds} seeds"
            );
        }
    }
}

#[test]
fn standby_checks_detect_each_removed_rule() {
    let mut outdated = vec![];
    for &(rule, seed) in standby::RULES {
        let is_unsafe = |seed: &u64| {
            matches!(
                standby::run(*seed, Some(rule)).violation,
                Some(Violation::LostCommit | Violation::TwoWriters)
            )
        };
        assert_eq!(standby::run(seed, None).violation, None, "seed {seed}");
        if !is_unsafe(&seed) {
            outdated.push((rule, (1..=STANDBY_SEARCH_MAX).find(is_unsafe)));
        }
    }
    assert!(
        outdated.is_empty(),
        "record these seeds in src/standby/rules.rs: {outdated:?}"
    );
}
