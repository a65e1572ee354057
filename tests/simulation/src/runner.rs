//! Runs many seeds in parallel, one process each.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::run::Outcome;

/// Real-time limit per seed. A run that does not finish is also a violation.
const SEED_LIMIT: Duration = Duration::from_secs(600);
/// Interval between polls of the running processes.
const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// Runs seeds in child processes.
#[derive(Clone, Debug)]
pub struct Runner {
    /// The `simulate` binary.
    pub binary: PathBuf,
    pub jobs: usize,
    /// No new seed is started after this time.
    pub time_limit: Option<Duration>,
    pub planted: Option<String>,
    /// Stop at the first seed with a violation.
    pub until_found: bool,
}

/// Aggregated results of many runs.
#[derive(Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub events: u64,
    pub operations: u64,
    pub virtual_ms: u64,
    pub faults: BTreeMap<String, u64>,
    pub reached: BTreeMap<String, u64>,
    pub failed: Vec<Outcome>,
    pub elapsed: Duration,
}

impl Summary {
    fn add(&mut self, outcome: Outcome) {
        self.seeds += 1;
        self.events += outcome.events;
        self.operations += outcome.operations as u64;
        self.virtual_ms += outcome.virtual_ms;
        for (sum, counts) in [
            (&mut self.faults, &outcome.faults),
            (&mut self.reached, &outcome.reached),
        ] {
            for (kind, n) in counts {
                *sum.entry(kind.clone()).or_default() += n;
            }
        }
        if !outcome.violations.is_empty() {
            self.failed.push(outcome);
        }
    }
}

struct SeedProcess {
    seed: u64,
    child: Child,
    output: std::thread::JoinHandle<io::Result<String>>,
    since: Instant,
}

impl Runner {
    /// Creates a runner for the given `simulate` binary.
    pub fn new(binary: impl AsRef<Path>, jobs: usize) -> Self {
        Self {
            binary: binary.as_ref().to_owned(),
            jobs: jobs.max(1),
            time_limit: None,
            planted: None,
            until_found: false,
        }
    }

    /// Runs one seed in its own process.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn run_one(&self, seed: u64) -> io::Result<Outcome> {
        let running = self.spawn(seed)?;
        Ok(wait(running))
    }

    fn spawn(&self, seed: u64) -> io::Result<SeedProcess> {
        let mut command = Command::new(&self.binary);
        command
            .args(["seed", &seed.to_string(), "--json"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        if let Some(planted) = &self.planted {
            command.args(["--planted", planted]);
        }
        let mut child = command.spawn()?;
        let mut stdout = child
            .stdout
            .take()
            .ok_or_else(|| io::Error::other("no output of the seed's process"))?;
        let output = std::thread::spawn(move || io::read_to_string(&mut stdout));
        Ok(SeedProcess {
            seed,
            child,
            output,
            since: Instant::now(),
        })
    }

    /// Runs `seeds` and calls `each` with every outcome as it arrives.
    ///
    /// # Errors
    /// Fails if a process cannot be started.
    pub fn run_many(
        &self,
        seeds: impl IntoIterator<Item = u64>,
        mut each: impl FnMut(&Outcome),
    ) -> io::Result<Summary> {
        let started_at = Instant::now();
        let mut summary = Summary::default();
        let mut seeds = seeds.into_iter();
        let mut running: Vec<SeedProcess> = Vec::new();
        loop {
            let late = self
                .time_limit
                .is_some_and(|limit| started_at.elapsed() >= limit);
            let found = self.until_found && !summary.failed.is_empty();
            while running.len() < self.jobs
                && !late
                && !found
                && let Some(seed) = seeds.next()
            {
                running.push(self.spawn(seed)?);
            }
            if running.is_empty() {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
            let mut at = 0;
            while at < running.len() {
                let timed_out = running[at].since.elapsed() > SEED_LIMIT;
                if timed_out || running[at].child.try_wait()?.is_some() {
                    let outcome = wait(running.swap_remove(at));
                    each(&outcome);
                    summary.add(outcome);
                } else {
                    at += 1;
                }
            }
        }
        summary.elapsed = started_at.elapsed();
        summary.failed.sort_by_key(|o| o.seed);
        Ok(summary)
    }
}

/// Waits for a process and parses its outcome. A timeout or unparsable output counts as a violation.
fn wait(mut running: SeedProcess) -> Outcome {
    let seed = running.seed;
    let failed = |violation: String| Outcome {
        seed,
        violations: vec![violation],
        ..Outcome::default()
    };
    while matches!(running.child.try_wait(), Ok(None)) {
        if running.since.elapsed() > SEED_LIMIT {
            let _ = running.child.kill();
            let _ = running.child.wait();
            return failed(format!("the run did not end within {SEED_LIMIT:?}"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let status = running.child.wait();
    let text = match running.output.join() {
        Ok(Ok(text)) => text,
        _ => return failed("the run's output could not be read".to_owned()),
    };
    let line = text.lines().last().unwrap_or_default();
    serde_json::from_str(line)
        .unwrap_or_else(|e| failed(format!("the run ended with {status:?} and no outcome: {e}")))
}
