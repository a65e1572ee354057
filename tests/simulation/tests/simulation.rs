//! The bounded simulation suite that CI runs: a fixed range of seeds, determinism of traces, and regression seeds.
//!
//! `scripts/test simulation` also replays the recorded seeds of the injected bugs.
#![allow(clippy::unwrap_used)]

use std::process::Command;

use optimus_simulation::injected_bugs::{BUGS, recorded, regressions};
use optimus_simulation::invariants::Checks;
use optimus_simulation::runner::Runner;

/// Seeds 1 to this number are run, however slow the machine is. `SIMULATE_SEEDS` overrides it.
const SEEDS: u64 = 4;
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
