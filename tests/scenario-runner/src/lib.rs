//! Text scenarios that test the control plane's decisions against a model of the agents.
//!
//! A scenario is a file of steps under `given`, `when` and `then` headings, which may repeat.
//! `tests/scenarios/README.md` describes the language, and `scenario --words` lists its steps. To add a step, add a
//! [`StepDef`] to a table in `steps/`; nothing else needs to change.
//!
//! Time passes only on request: `advance` lets the leader and the agents act once per simulated second. After each
//! line, no node may be overcommitted and every standing rule must hold. At the end the log is replayed twice, once
//! with a snapshot after every entry, and must produce the same state.
//!
//! ```text
//!   parse ── lines ──► steps (match the pattern) ── run ──► world (state, log, clock) ── polls ──► agents (replica behaviour)
//!                                                             │
//!                                            print (changes, state table on failure)
//! ```

mod agents;
mod load;
mod pairs;
mod parse;
mod print;
mod steps;
mod trace;
mod world;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

pub use agents::Behaviour;
pub use parse::{Args, Mismatch, Section};
pub use print::print;
pub use steps::{Setting, StepDef, Vocabulary, list as list_words};
pub use world::World;

/// The result of one scenario line.
pub struct StepResult {
    pub line: usize,
    pub section: Option<Section>,
    pub text: String,
    /// The changes to the state, one per line.
    pub changes: Vec<String>,
    /// Every applied command with its changes. Empty unless tracing is on.
    pub trace: Vec<String>,
}

/// The result of running a scenario to its end or to its first failure.
pub struct ScenarioRun {
    pub steps: Vec<StepResult>,
    pub failure: Option<Failure>,
    /// The world when the run ended.
    pub world: World,
}

pub struct Failure {
    /// The failing line's number and text. `None` if the scenario failed as a whole, for example on replay.
    pub line: Option<(usize, String)>,
    pub error: anyhow::Error,
}

/// Runs a scenario. An error names the failing line.
pub fn run(text: &str) -> anyhow::Result<()> {
    match play(text, false).failure {
        None => Ok(()),
        Some(Failure {
            line: Some((number, line)),
            error,
        }) => Err(error.context(format!("line {number}: {line}"))),
        Some(Failure { line: None, error }) => Err(error),
    }
}

/// Runs a scenario and records the result of each line.
pub fn play(text: &str, trace: bool) -> ScenarioRun {
    let mut played = ScenarioRun {
        steps: vec![],
        failure: None,
        world: World::new(trace),
    };
    if let Err(failure) = play_lines(&mut played, text) {
        played.failure = Some(failure);
    }
    played
}

fn play_lines(played: &mut ScenarioRun, text: &str) -> Result<(), Failure> {
    let mut section = None;
    for (number, line) in parse::lines(text) {
        if let Some(heading) = Section::from_heading(line) {
            if heading == Section::When {
                played.world.mark();
            }
            section = Some(heading);
            continue;
        }
        let before = played.world.state.clone();
        let done = steps::run(&mut played.world, section, line)
            .and_then(|()| played.world.check_invariants());
        played.steps.push(StepResult {
            line: number,
            section,
            text: line.to_owned(),
            changes: trace::changes(&before, &played.world.state),
            trace: std::mem::take(&mut played.world.trace),
        });
        done.map_err(|error| Failure {
            line: Some((number, line.to_owned())),
            error,
        })?;
    }
    let whole = || -> anyhow::Result<()> {
        ensure!(
            played.steps.len() > 1,
            "a scenario without lines proves nothing"
        );
        played.world.check_replay()
    };
    whole().map_err(|error| Failure { line: None, error })
}

/// Lists the scenario files under a directory, sorted. Skips `pending/`, which holds scenarios for features that do not
/// exist yet.
pub fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    const DEPTH_MAX: usize = 8;
    fn walk(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) -> anyhow::Result<()> {
        ensure!(depth < DEPTH_MAX, "{} is too deep", dir.display());
        for entry in
            fs::read_dir(dir).with_context(|| format!("failed to list {}", dir.display()))?
        {
            let path = entry?.path();
            if path.is_dir() {
                if path.file_name().is_none_or(|name| name != "pending") {
                    walk(&path, depth + 1, found)?;
                }
            } else if path.extension().is_some_and(|e| e == "txt") {
                found.push(path);
            }
        }
        Ok(())
    }
    let mut found = vec![];
    walk(dir, 0, &mut found)?;
    found.sort();
    if found.is_empty() {
        bail!("no scenarios below {}", dir.display());
    }
    Ok(found)
}
