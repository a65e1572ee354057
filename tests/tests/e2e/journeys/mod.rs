//! Journeys with the real binaries. The model, the generator and the checks are in `tests/journeys`.

mod driver;
mod logs;
mod source;
mod stack;
mod traffic;
mod view;
mod viewer;

use optimus_journeys::action::{Action, Deploy};
use optimus_journeys::checks::Violation;
use optimus_journeys::driver::Stored;
use optimus_journeys::model::{App, Flaw};
use optimus_journeys::{generator, journey};
use optimus_tests::rng::number_from_env;

use self::driver::{PACE, RealDriver};

const SEEDS: u64 = 2;
const STEPS: u64 = 14;

fn first_seed() -> u64 {
    number_from_env("JOURNEY_FIRST_SEED", 1)
}

/// Parses a service's row numbers. It lists the file `second-writer` among them if it has noticed one.
fn parse_stored(text: &str) -> Stored {
    let words = || text.split_whitespace();
    Stored {
        rows: words().filter_map(|word| word.parse().ok()).collect(),
        has_had_two_writers: words().any(|word| word == "second-writer"),
    }
}

fn run_seed(seed: u64) {
    let steps = number_from_env("JOURNEY_REAL_STEPS", STEPS);
    let script = generator::with_backup(seed, generator::script(seed, steps as usize, PACE));
    let script = generator::with_log_reads(seed, script);
    let is_new = |violation: &Violation| !violation.is_known();
    let mut driver = RealDriver::start("viewer");
    let record = journey::run(&mut driver, &script, is_new);
    println!("seed {seed}:\n{}\n{:#?}", record.trace, record.violations);
    let broken: Vec<_> = record.violations.into_iter().filter(is_new).collect();
    assert!(
        broken.is_empty(),
        "{broken:#?}\nreplay: JOURNEY_FIRST_SEED={seed} JOURNEY_REAL_SEEDS=1 JOURNEY_REAL_STEPS={steps} \
         cargo test -p optimus-tests --test e2e real_journeys"
    );
}

#[test]
fn real_journeys_keep_the_promises() {
    let first = first_seed();
    // A journey mostly waits, so they run side by side.
    std::thread::scope(|scope| {
        for seed in first..first + number_from_env("JOURNEY_REAL_SEEDS", SEEDS) {
            scope.spawn(move || run_seed(seed));
        }
    });
}

#[test]
fn privacy_check_finds_a_viewer_who_may_read_logs() {
    let deploy = Deploy {
        parts: vec![(App::Web, Flaw::None)],
        ..Deploy::default()
    };
    let script = [Action::Deploy(deploy), Action::Wait(1)];
    let record = journey::run(&mut RealDriver::start("developer"), &script, |_| false);
    let kinds: Vec<_> = record
        .violations
        .iter()
        .map(|violation| violation.kind)
        .collect();
    assert_eq!(
        kinds,
        ["j5-secret-reaches-viewer", "j5-log-text-reaches-viewer"],
        "{}",
        record.trace
    );
}
