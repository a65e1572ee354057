//! Fits a platform's build command into the detected build.
//!
//! The detected steps stay, because they install the dependencies with caches, and where the start command finds them.
//! The build command adds what they lack. Its migrations move to the release, because a build has no database.

use std::sync::LazyLock;

use optimus_common::spec::build::Step;
use optimus_common::spec::parse_line;
use regex::Regex;

use super::Declaration;
use crate::{Decision, Draft, quoting};

/// Maximum number of commands in a build command.
const PARTS_MAX: usize = 20;
/// Parts of commands that the detected steps may have under another spelling.
const FRAMEWORK_TASKS: [&str; 2] = ["collectstatic", "assets:precompile"];

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

/// Matches the installation of the dependencies, or of their package manager.
static INSTALL: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"(?x) ^(?:\w+=\S*\s+)* (?:
          (?:npm|pnpm|yarn|bun)\s+(?:ci|i|install)\b | yarn(?:\s+--[\w=-]+)*$ | corepack\b
        | (?:bundle|composer|poetry|pipenv|pdm)\s+install\b | uv\s+(?:sync|cache)\b | go\s+mod\s+download
        | (?:python3?\s+-m\s+|uv\s+)?pip3?\s+install\s+(?:.*\s)?(?:-r|\.|pip|uv|poetry|pipenv|pdm)(?:\s|\[|$)
        | set\s+-
        )",
    )
});
static BUILD_SCRIPT: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^(?:npm|pnpm|yarn|bun)\s+(?:run\s+)?build$"));
static MIGRATION: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"\bmigrate\b|\bdb[ :](?:upgrade|push|prepare)\b|\balembic upgrade\b")
});
/// Matches what cannot run in a build. A script usually installs and migrates too, in a way that cannot be separated.
static UNUSABLE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"\.sh\b|\b(?:sudo|apt|apt-get|apk|seed|loaddata|createsuperuser|makemigrations)\b|--with-deps",
    )
});
/// Matches shell syntax that spans several commands.
static COMPOUND: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?:^|\s)(?:if|for|while|case)\s|<<|[({]"));
/// Matches a command that changes the shell for the following ones.
static STATEFUL: LazyLock<Regex> = LazyLock::new(|| pattern(r"^(?:cd|export|source|\.)\s"));

/// Adds the missing steps to a build without a Dockerfile.
pub(super) fn apply(line: &str, declared: &mut Declaration, draft: &mut Draft) {
    let line = line.replace("\\\n", " ");
    let parts = line.split("&&").flat_map(|part| part.split([';', '\n']));
    let mut parts: Vec<&str> = parts.map(str::trim).collect();
    parts.retain(|part| !part.is_empty() && !part.starts_with('#'));
    let is_simple = |part: &&str| parse_line(part).is_ok() && !COMPOUND.is_match(part);
    if parts.len() > PARTS_MAX || !parts.iter().all(is_simple) {
        return declared.skip("buildCommand");
    }
    let stateful = parts.iter().position(|part| STATEFUL.is_match(part));
    let rest = parts
        .split_off(stateful.unwrap_or(parts.len()))
        .join(" && ");
    let mut pending = Vec::new();
    let mut migrations = Vec::new();
    for part in parts {
        if let Some(position) = detected_step(part, draft) {
            insert(
                draft,
                position,
                &std::mem::take(&mut pending),
                declared.file,
            );
        } else if UNUSABLE.is_match(part) {
            declared.skip(format!("`{part}` in buildCommand"));
        } else if MIGRATION.is_match(part) {
            migrations.push(part);
        } else if part.contains("--prefix")
            || !(INSTALL.is_match(part) || is_own_build(part, draft))
        {
            pending.push(part);
        }
    }
    if UNUSABLE.is_match(&rest) || MIGRATION.is_match(&rest) {
        declared.skip(format!("`{rest}` in buildCommand"));
    } else if !rest.is_empty() {
        pending.push(&rest);
    }
    insert(draft, draft.build.steps.len(), &pending, declared.file);
    migrations.extend(declared.release.as_deref());
    declared.release = Some(migrations.join(" && ")).filter(|line| !line.is_empty());
}

/// Returns whether `part` runs a Node.js project's `build` script, which detection may run without its migrations.
fn is_own_build(part: &str, draft: &Draft) -> bool {
    BUILD_SCRIPT.is_match(part) && draft.build.language.as_deref() == Some("node")
}

/// Returns the position of the detected step that does the same as `part`.
fn detected_step(part: &str, draft: &Draft) -> Option<usize> {
    let is_same = |step: &Step| {
        let line = quoting::command_line(&step.run);
        let is_in_both = |task: &&str| part.contains(task) && line.contains(task);
        step.name != "install"
            && (line == part
                || (is_own_build(part, draft) && step.name == "build")
                || (BUILD_SCRIPT.is_match(part) && BUILD_SCRIPT.is_match(&line))
                || FRAMEWORK_TASKS.iter().any(is_in_both))
    };
    draft.build.steps.iter().position(is_same)
}

fn insert(draft: &mut Draft, position: usize, commands: &[&str], file: &str) {
    for command in commands.iter().rev() {
        if let Ok(run) = parse_line(command) {
            let step = Step {
                name: "build".into(),
                run,
                fills: None,
            };
            draft.insert_step(position, step, file);
        }
    }
}

impl Draft {
    /// Adds a build step before the one at `position`.
    pub(crate) fn insert_step(&mut self, position: usize, step: Step, because: &str) {
        let steps = &mut self.build.steps;
        let is_step = |decision: &Decision| steps.iter().any(|step| step.name == decision.what);
        let decisions = self.decisions.iter().enumerate();
        let next = decisions.filter(|(_, one)| is_step(one)).nth(position);
        let at = next.map_or(self.decisions.len(), |(at, _)| at);
        let decision = Decision {
            what: step.name.clone(),
            value: quoting::command_line(&step.run),
            because: because.into(),
            change: None,
        };
        self.decisions.insert(at, decision);
        steps.insert(position, step);
    }
}
