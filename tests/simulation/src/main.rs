//! `simulate`: runs seeds of the simulator.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Parser, Subcommand};
use optimus_simulation::data;
use optimus_simulation::injected_bugs::{BUGS, recorded, regressions};
use optimus_simulation::run::{self, Outcome};
use optimus_simulation::runner::{Runner, Summary};
use parking_lot::Mutex;

/// Maximum number of seeds to try when searching for an injected bug.
const BUG_SEARCH_SEEDS: u64 = 500;

#[derive(Parser)]
#[command(about = "A deterministic simulator of the Optimus control plane")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run many seeds, one process each.
    Run {
        /// Inclusive range of seeds, such as `1..300`.
        #[arg(long)]
        seeds: String,
        /// Number of parallel processes.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
        /// Start no new seed after this many seconds.
        #[arg(long)]
        time_limit: Option<u64>,
        /// Inject this bug (unavailable in release builds).
        #[arg(long)]
        planted: Option<String>,
        /// Stop at the first violation.
        #[arg(long)]
        until_found: bool,
    },
    /// Run one seed in this process.
    Seed {
        seed: u64,
        /// Print every event.
        #[arg(long)]
        trace: bool,
        /// Print the outcome as one line of JSON.
        #[arg(long)]
        json: bool,
        #[arg(long)]
        planted: Option<String>,
    },
    /// Find the first seed that exposes an injected bug, or each of them.
    Planted {
        name: Option<String>,
        #[arg(long, default_value_t = 2)]
        jobs: usize,
        /// Run only the recorded seeds, and fail unless each exposes its bug.
        #[arg(long)]
        recorded: bool,
    },
    /// Simulate backups, restores and moves, and print a short script for each violation.
    Data {
        /// Inclusive range of seeds, such as `1..2000`.
        #[arg(long)]
        seeds: String,
        /// Inject this bug (unavailable in release builds).
        #[arg(long)]
        planted: Option<String>,
        /// Stop at the first violation.
        #[arg(long)]
        until_found: bool,
    },
    /// Run the seeds that have exposed real bugs.
    ReplayRegressions {
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    let binary = std::env::current_exe().context("failed to find this program")?;
    let passed = match Cli::parse().command {
        Command::Run {
            seeds,
            jobs,
            time_limit,
            planted,
            until_found,
        } => {
            let runner = Runner {
                time_limit: time_limit.map(Duration::from_secs),
                planted,
                until_found,
                ..Runner::new(binary, jobs)
            };
            let summary = runner.run_many(parse_seeds(&seeds)?, |o| {
                print_violations(o, runner.planted.as_deref())
            })?;
            print_summary(&summary);
            summary.failed.is_empty()
        }
        Command::Seed {
            seed,
            trace,
            json,
            planted,
        } => {
            let known: Vec<&str> = BUGS.iter().map(|(name, _)| *name).collect();
            inject_bug(planted.as_deref(), &known)?;
            let outcome = run::run(seed, trace)?;
            if json {
                println!("{}", serde_json::to_string(&outcome)?);
            } else {
                print_violations(&outcome, planted.as_deref());
                println!(
                    "seed {seed}: trace {} of {} events, {} virtual ms, {} operations, faults {:?}, reached {:?}",
                    outcome.hash,
                    outcome.events,
                    outcome.virtual_ms,
                    outcome.operations,
                    outcome.faults,
                    outcome.reached
                );
            }
            outcome.violations.is_empty()
        }
        Command::Planted {
            name,
            jobs,
            recorded: true,
        } => replay_injected_bugs(binary, name, jobs)?,
        Command::Planted {
            name,
            jobs,
            recorded: false,
        } => search_injected_bugs(binary, name, jobs)?,
        Command::Data {
            seeds,
            planted,
            until_found,
        } => {
            let known: Vec<&str> = data::BUGS.iter().map(|(name, ..)| *name).collect();
            inject_bug(planted.as_deref(), &known)?;
            simulate_data(parse_seeds(&seeds)?, until_found)
        }
        Command::ReplayRegressions { jobs } => {
            let known = regressions();
            let summary = Runner::new(binary, jobs).run_many(
                known.iter().map(|(seed, _)| *seed),
                |outcome| {
                    let why = known
                        .iter()
                        .find(|(seed, _)| *seed == outcome.seed)
                        .map_or("", |(_, why)| *why);
                    println!(
                        "seed {} ({why}): {}",
                        outcome.seed,
                        if outcome.violations.is_empty() {
                            "holds"
                        } else {
                            "FAILS"
                        }
                    );
                    print_violations(outcome, None);
                },
            )?;
            summary.failed.is_empty()
        }
    };
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn parse_seeds(text: &str) -> anyhow::Result<std::ops::Range<u64>> {
    text.split_once("..")
        .and_then(|(first, last)| Some(first.parse().ok()?..last.parse::<u64>().ok()? + 1))
        .context("--seeds is not of the form A..B")
}

/// Returns whether all seeds pass.
fn simulate_data(seeds: std::ops::Range<u64>, until_found: bool) -> bool {
    let (mut passed, mut failed) = (0, 0);
    for seed in seeds {
        let script = data::Script::generate(seed, data::STEPS);
        let Some(violation) = data::run(&script).violation else {
            passed += 1;
            continue;
        };
        failed += 1;
        println!("seed {seed}: {}", data::explain(script, violation));
        if until_found {
            break;
        }
    }
    println!("{passed} seeds passed, {failed} failed");
    failed == 0
}

fn inject_bug(name: Option<&str>, known: &[&str]) -> anyhow::Result<()> {
    let Some(name) = name else { return Ok(()) };
    if !known.contains(&name) {
        bail!(
            "no planted bug is called `{name}`; there are: {}",
            known.join(", ")
        );
    }
    if !optimus_common::injected_bugs::inject_bug(name) {
        bail!("this build has no planted bugs: they need debug assertions");
    }
    Ok(())
}

/// Returns the first violation by which `seed` exposes the injected bug, provided that the seed passes without the bug.
fn violation_caused_by_bug(runner: &Runner, seed: u64) -> anyhow::Result<Option<String>> {
    let Some(violation) = runner.run_one(seed)?.violations.into_iter().next() else {
        return Ok(None);
    };
    let clean = Runner {
        planted: None,
        ..runner.clone()
    }
    .run_one(seed)?;
    Ok(clean.violations.is_empty().then_some(violation))
}

fn search_injected_bugs(
    binary: PathBuf,
    name: Option<String>,
    jobs: usize,
) -> anyhow::Result<bool> {
    let mut passed = true;
    for (bug, description) in BUGS
        .iter()
        .filter(|(bug, _)| name.as_deref().is_none_or(|n| n == *bug))
    {
        let runner = Runner {
            planted: Some((*bug).to_owned()),
            until_found: true,
            ..Runner::new(binary.clone(), jobs)
        };
        let mut next = 1;
        let mut found = None;
        while found.is_none() && next <= BUG_SEARCH_SEEDS {
            let summary = runner.run_many(next..BUG_SEARCH_SEEDS + 1, |_| ())?;
            let Some(bad) = summary.failed.first() else {
                break;
            };
            next = bad.seed + 1;
            found =
                violation_caused_by_bug(&runner, bad.seed)?.map(|violation| (bad.seed, violation));
        }
        match found {
            Some((seed, violation)) => println!(
                "{bug} {seed}\n#   {description}: {}",
                violation.chars().take(160).collect::<String>()
            ),
            None => {
                println!("# {bug}: NOT FOUND in {BUG_SEARCH_SEEDS} seeds ({description})");
                passed = false;
            }
        }
    }
    Ok(passed)
}

fn replay_injected_bugs(
    binary: PathBuf,
    name: Option<String>,
    jobs: usize,
) -> anyhow::Result<bool> {
    let recorded = recorded();
    let bugs = BUGS
        .iter()
        .map(|(bug, _)| *bug)
        .filter(|bug| name.as_deref().is_none_or(|n| n == *bug));
    let bugs: Vec<_> = bugs
        .map(|bug| {
            (
                bug,
                recorded
                    .iter()
                    .find(|(known, _)| *known == bug)
                    .map(|(_, seed)| *seed),
            )
        })
        .collect();
    // A seed exposes a bug only if it passes without it. Many bugs share a seed, so run each seed once.
    let seeds: BTreeSet<u64> = bugs.iter().filter_map(|(_, seed)| *seed).collect();
    let baseline = Runner::new(binary.clone(), jobs)
        .run_many(seeds, |outcome| print_violations(outcome, None))?;
    let is_clean = |seed: u64| baseline.failed.iter().all(|outcome| outcome.seed != seed);

    let remaining = Mutex::new(bugs.into_iter());
    let next = || remaining.lock().next();
    let replay = || -> anyhow::Result<bool> {
        let mut passed = true;
        while let Some((bug, seed)) = next() {
            let Some(seed) = seed else {
                println!("{bug}: no seed is recorded");
                passed = false;
                continue;
            };
            let runner = Runner {
                planted: Some(bug.to_owned()),
                ..Runner::new(&binary, 1)
            };
            let found = runner
                .run_one(seed)?
                .violations
                .into_iter()
                .next()
                .filter(|_| is_clean(seed));
            println!(
                "{bug} by seed {seed}: {}",
                found.as_deref().unwrap_or("NOT FOUND")
            );
            passed &= found.is_some();
        }
        Ok(passed)
    };
    std::thread::scope(|scope| -> anyhow::Result<bool> {
        let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(replay)).collect();
        let mut passed = true;
        for worker in workers {
            passed &= worker.join().expect("a replay worker must not panic")?;
        }
        Ok(passed)
    })
}

fn print_violations(outcome: &Outcome, planted: Option<&str>) {
    if outcome.violations.is_empty() {
        return;
    }
    println!(
        "seed {}: {} violations",
        outcome.seed,
        outcome.violations.len()
    );
    for violation in &outcome.violations {
        println!("  {}", violation.chars().take(600).collect::<String>());
    }
    for line in outcome.tail.iter().rev().take(12).rev() {
        println!("    {line}");
    }
    println!(
        "  replay: {}",
        outcome.replay_command(&std::env::args().next().unwrap_or_default(), planted)
    );
}

fn print_summary(summary: &Summary) {
    let secs = summary.elapsed.as_secs_f64();
    println!(
        "{} seeds, {} with violations; {} events, {} operations, {} virtual s in {secs:.1} s ({:.3} s a seed)",
        summary.seeds,
        summary.failed.len(),
        summary.events,
        summary.operations,
        summary.virtual_ms / 1000,
        secs / summary.seeds.max(1) as f64,
    );
    println!(
        "faults: {:?}\nreached: {:?}",
        summary.faults, summary.reached
    );
}
