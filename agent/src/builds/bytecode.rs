//! The command that precompiles a build's Python files, so that replicas do not compile them at every start.
//!
//! It is not a step of the plan, so it also follows a user's own steps and changes no workload's spec.
//!
//! With bytecode, importing Flask, SQLAlchemy and Requests takes 0.9 instead of 2.3 CPU-seconds (Python 3.11, median of three
//! runs on a busy two-core host).

use std::path::Path;
use std::time::Duration;

use optimus_common::spec::build::{AtRun, BuildPlan};

/// After this time, the artifact is packed with the files compiled so far.
pub const TIME_LIMIT: Duration = Duration::from_secs(600);

/// Whether the output of the build in `source` runs on Python.
pub fn runs_python(plan: &BuildPlan, source: &Path) -> bool {
    let python = plan.tools.iter().find(|tool| tool.name == "python");
    python.map_or_else(
        || {
            [".venv", "venv"]
                .iter()
                .any(|dir| source.join(dir).join("pyvenv.cfg").exists())
        },
        |tool| tool.at_run != AtRun::No,
    )
}

/// Returns the command that compiles the files in `dir`, except those in `skipped`.
pub fn command(plan: &BuildPlan, dir: &str, skipped: &[String]) -> Vec<String> {
    // With -I and -S, none of the project's modules is imported.
    let words = [
        "python3",
        "-I",
        "-S",
        "-Wignore",
        "-c",
        include_str!("bytecode.py"),
        dir,
    ];
    let skipped = plan.exclude.iter().chain(skipped).cloned();
    words
        .into_iter()
        .map(str::to_owned)
        .chain(skipped)
        .collect()
}
