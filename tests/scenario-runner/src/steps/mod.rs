//! The step definitions of the scenario language, with one file per topic.
//!
//! To add steps, write `steps/TOPIC.rs` with a `pub const VOCABULARY: Vocabulary` and add it to [`ALL`]. A [`StepDef`]
//! has a pattern, a kind, a line of help and a function. If several patterns match a line, the one with the most
//! literal words wins. Settings, such as `copies=3` for a workload or `cpu=2` for a node, are added in the same way.

mod agents;
mod autoscaling;
mod backups;
mod deployments;
mod environments;
mod events;
mod leader;
mod nodes;
mod operations;
mod placement;
mod replicas;
mod responses;
mod rollouts;
mod rules;
mod secrets;
mod standby;
mod volumes;
mod workloads;

use anyhow::{bail, ensure};
use optimus_common::protocol::NodeFingerprint;
use optimus_common::spec::WorkloadSpec;

use super::agents::BEHAVIOURS;
use super::parse::{self, Args, Section, Token};
use super::world::World;

/// All topics, in the order that `scenario --words` lists them.
const ALL: &[(&str, Vocabulary)] = &[
    ("nodes", nodes::VOCABULARY),
    ("workloads", workloads::VOCABULARY),
    ("where copies go", placement::VOCABULARY),
    ("secrets", secrets::VOCABULARY),
    ("environments", environments::VOCABULARY),
    ("how releases take over", rollouts::VOCABULARY),
    ("daemons, jobs and drains", operations::VOCABULARY),
    ("autoscaling", autoscaling::VOCABULARY),
    ("backups", backups::VOCABULARY),
    ("volume moves", volumes::VOCABULARY),
    ("databases with a standby", standby::VOCABULARY),
    ("what copies do", agents::VOCABULARY),
    ("time and turns", leader::VOCABULARY),
    ("standing rules", rules::VOCABULARY),
    ("copies", replicas::VOCABULARY),
    ("deployments", deployments::VOCABULARY),
    ("answers", responses::VOCABULARY),
    ("events", events::VOCABULARY),
];

/// The steps and settings that one topic adds to the language.
pub struct Vocabulary {
    pub steps: &'static [StepDef],
    /// `node host-1 KEY=VALUE`
    pub node: &'static [Setting<NodeFingerprint>],
    /// `deploy web KEY=VALUE`
    pub workload: &'static [Setting<WorkloadSpec>],
}

impl Vocabulary {
    pub const fn from_steps(step_defs: &'static [StepDef]) -> Self {
        Vocabulary {
            steps: step_defs,
            node: &[],
            workload: &[],
        }
    }
}

/// The definition of one step.
pub struct StepDef {
    /// See [`parse::matches`] for the syntax.
    pub pattern: &'static str,
    pub kind: StepKind,
    pub help: &'static str,
    pub run: fn(&mut World, &Args) -> anyhow::Result<()>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepKind {
    /// An action, allowed under `given` and `when`.
    Act,
    /// An assertion, allowed under `then`.
    Check,
}

/// A `key=value` setting of a node or workload.
pub struct Setting<T> {
    pub key: &'static str,
    pub help: &'static str,
    pub set: fn(&mut T, &str) -> anyhow::Result<()>,
}

/// Runs one scenario line.
pub fn run(world: &mut World, section: Option<Section>, line: &str) -> anyhow::Result<()> {
    let (step, args) = find(&parse::tokens(line)?)?;
    match (step.kind, section) {
        (StepKind::Act, Some(Section::Then)) => {
            bail!("nothing is done under `then`; it belongs under `when`")
        }
        (StepKind::Check, Some(Section::Given | Section::When)) => {
            bail!("what must be so belongs under `then`")
        }
        _ => (step.run)(world, &args),
    }
}

fn find(line: &[Token]) -> anyhow::Result<(&'static StepDef, Args)> {
    let step_defs = ALL.iter().flat_map(|(_, vocabulary)| vocabulary.steps);
    let mut candidates: Vec<(usize, &StepDef, Args)> = step_defs
        .filter_map(|step| {
            parse::matches(step.pattern, line).map(|(literal, args)| (literal, step, args))
        })
        .collect();
    candidates.sort_by_key(|(literal, ..)| *literal);
    let Some((literal, step, args)) = candidates.pop() else {
        bail!("no such line{}", hint(line))
    };
    if let Some((_, other, _)) = candidates.last().filter(|(second, ..)| *second == literal) {
        bail!("it can mean `{}` and `{}`", step.pattern, other.pattern);
    }
    Ok((step, args))
}

/// Suggests the patterns that share the most words with an unrecognized line.
fn hint(line: &[Token]) -> String {
    let shared = |step: &&StepDef| {
        step.pattern
            .split_whitespace()
            .filter(|p| line.iter().any(|t| t.text == *p))
            .count()
    };
    let step_defs = || ALL.iter().flat_map(|(_, vocabulary)| vocabulary.steps);
    let best_overlap = step_defs().map(|w| shared(&w)).max().unwrap_or(0);
    if best_overlap == 0 {
        return "; `scenario --words` lists all".into();
    }
    let near: Vec<String> = step_defs()
        .filter(|w| shared(w) == best_overlap)
        .take(3)
        .map(|w| format!("`{}`", w.pattern))
        .collect();
    format!("; the nearest: {}", near.join(", "))
}

/// Applies settings, looking each key up in the tables of all topics.
fn set<T: 'static>(
    what: &str,
    target: &mut T,
    tables: impl Iterator<Item = &'static Setting<T>> + Clone,
    settings: &[(&str, &str)],
) -> anyhow::Result<()> {
    for (key, value) in settings {
        let Some(setting) = tables.clone().find(|s| s.key == *key) else {
            bail!("a {what} has no `{key}`")
        };
        (setting.set)(target, value).map_err(|e| e.context(format!("{key}={value}")))?;
    }
    Ok(())
}

pub(super) fn set_node(
    facts: &mut NodeFingerprint,
    settings: &[(&str, &str)],
) -> anyhow::Result<()> {
    set(
        "node",
        facts,
        ALL.iter().flat_map(|(_, v)| v.node),
        settings,
    )
}

pub(super) fn set_workload(
    spec: &mut WorkloadSpec,
    settings: &[(&str, &str)],
) -> anyhow::Result<()> {
    set(
        "workload",
        spec,
        ALL.iter().flat_map(|(_, v)| v.workload),
        settings,
    )
}

/// Formats the reference of all steps and settings.
pub fn list() -> String {
    let mut text = String::new();
    let mut row = |left: &str, right: &str| {
        text.push_str(&if left.chars().count() > 42 {
            format!("  {left}\n  {:42}  {right}\n", "")
        } else {
            format!("  {left:42}  {right}\n")
        });
    };
    for (kind, heading) in [
        (StepKind::Act, "given, when: what is done"),
        (StepKind::Check, "then: what must be so"),
    ] {
        row("", "");
        row(&heading.to_uppercase(), "");
        for (topic, vocabulary) in ALL {
            let step_defs: Vec<&StepDef> =
                vocabulary.steps.iter().filter(|w| w.kind == kind).collect();
            if !step_defs.is_empty() {
                row("", "");
                row(&format!("[{topic}]"), "");
            }
            for step in step_defs {
                row(step.pattern, step.help);
            }
        }
    }
    row("", "");
    row("SETTINGS OF A NODE", "");
    for setting in ALL.iter().flat_map(|(_, v)| v.node) {
        row(&format!("{}=", setting.key), setting.help);
    }
    row("", "");
    row("SETTINGS OF A WORKLOAD", "");
    for setting in ALL.iter().flat_map(|(_, v)| v.workload) {
        row(&format!("{}=", setting.key), setting.help);
    }
    row("", "");
    row("WHAT COPIES DO (HOW)", "");
    for (plural, singular, _, help) in BEHAVIOURS {
        row(&format!("{plural} | {singular}"), help);
    }
    text.trim_start()
        .lines()
        .map(str::trim_end)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Parses a slot list: `all`, `3`, `0,2` or `2-9`.
fn slots(text: &str, replicas: u32) -> anyhow::Result<Vec<u32>> {
    if text == "all" {
        return Ok((0..replicas).collect());
    }
    let mut slots = vec![];
    for part in text.split(',') {
        match part.split_once('-') {
            Some((first, last)) => {
                let first: u32 = first.parse()?;
                let last: u32 = last.parse()?;
                ensure!(
                    first <= last && last < 100_000,
                    "`{part}` is no range of slots"
                );
                slots.extend(first..=last);
            }
            None => slots.push(part.parse()?),
        }
    }
    Ok(slots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_has_a_unique_pattern_and_help() {
        let step_defs: Vec<&StepDef> = ALL.iter().flat_map(|(_, v)| v.steps).collect();
        for (at, step) in step_defs.iter().enumerate() {
            assert!(!step.help.is_empty(), "{} has no help", step.pattern);
            let shape = |p: &str| {
                p.split_whitespace()
                    .map(|w| if w == w.to_uppercase() { "*" } else { w })
                    .collect::<Vec<_>>()
                    .join(" ")
            };
            let twin = step_defs[at + 1..]
                .iter()
                .find(|w| shape(w.pattern) == shape(step.pattern));
            assert!(
                twin.is_none(),
                "the patterns `{}` and `{}` are ambiguous",
                step.pattern,
                twin.map_or("", |w| w.pattern)
            );
        }
    }

    #[test]
    fn setting_keys_are_unique() {
        let mut keys: Vec<&str> = ALL
            .iter()
            .flat_map(|(_, v)| v.workload)
            .map(|s| s.key)
            .collect();
        let all = keys.len();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), all);
    }
}
