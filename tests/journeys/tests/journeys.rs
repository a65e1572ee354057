//! Runs the journeys of a range of seeds with the fast driver.

use std::collections::{BTreeMap, BTreeSet};

use optimus_journeys::checks::Violation;
use optimus_journeys::fast::FastDriver;
use optimus_journeys::{generator, journey, shrink};

const STEPS: usize = 30;
const SEEDS: u64 = 20;
/// The last cluster version without verdicts and units. Its faults show that the checks can fail.
const FAULTY_VERSION: u32 = 7;
const FAULTY_KINDS_MIN: usize = 6;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, not `{value}`"))
    })
}

fn seeds(count_min: u64) -> std::ops::Range<u64> {
    let first = setting("JOURNEY_FIRST_SEED", 1);
    first..first + setting("JOURNEY_SEEDS", SEEDS).max(count_min)
}

fn known_failures() -> BTreeSet<&'static str> {
    let lines = include_str!("../known-failures.txt").lines();
    lines
        .filter_map(|line| line.split('#').next()?.split_whitespace().next())
        .collect()
}

/// Shrinks the script of a failing seed, and returns it with the command that replays the seed.
fn explain(seed: u64, violation: &Violation) -> String {
    let is_same = |other: &Violation| other.kind == violation.kind;
    let find = |script: &[_]| {
        journey::run(FastDriver::newest(), script, is_same)
            .into_iter()
            .find(is_same)
    };
    let mut script = generator::script(seed, STEPS);
    script.truncate(violation.step + 1);
    let script = shrink::shrink(script, |script| find(script).is_some());
    let shrunk = find(&script).expect("a journey is deterministic");
    let lines: String = script
        .iter()
        .map(|action| format!("    {action}\n"))
        .collect();
    format!(
        "{}: {}\n{lines}replay: JOURNEY_FIRST_SEED={seed} JOURNEY_SEEDS=1 scripts/test journeys",
        shrunk.kind, shrunk.message
    )
}

#[test]
fn journeys_keep_the_promises() {
    let known = known_failures();
    let is_new = |violation: &Violation| !known.contains(violation.kind);
    let mut tolerated = BTreeMap::<_, Vec<u64>>::new();
    for seed in seeds(1) {
        for violation in journey::run(
            FastDriver::newest(),
            &generator::script(seed, STEPS),
            is_new,
        ) {
            assert!(!is_new(&violation), "{}", explain(seed, &violation));
            tolerated.entry(violation.kind).or_default().push(seed);
        }
    }
    for (kind, seeds) in tolerated {
        println!(
            "known failure {kind}: {} journeys, first with seed {}",
            seeds.len(),
            seeds[0]
        );
    }
}

#[test]
fn checks_find_the_faults_of_an_older_cluster_version() {
    let mut kinds = BTreeSet::new();
    // The replay of a single seed must not fail this test.
    for seed in seeds(SEEDS) {
        let driver = FastDriver::at_version(FAULTY_VERSION);
        let violations = journey::run(driver, &generator::script(seed, STEPS), |_| false);
        kinds.extend(violations.iter().map(|violation| violation.kind));
        if kinds.len() >= FAULTY_KINDS_MIN {
            return;
        }
    }
    panic!("expected at least {FAULTY_KINDS_MIN} kinds of violation, but found only {kinds:?}");
}
