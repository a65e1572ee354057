//! Formats a scenario run as a human-readable report.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use optimus_api_types::v1::DeploymentPhase;
use optimus_insight::view;

use super::ScenarioRun;
use super::parse::{self, Mismatch, Section};
use super::trace::{clock, describe, phase_name, status_text};
use super::world::World;

/// Maximum number of changes shown per line. The rest are only counted.
const CHANGES_SHOWN: usize = 40;

/// Formats the state as a table of nodes, workloads and allocations.
pub fn table(world: &World) -> String {
    let state = &world.state;
    let mut text = String::new();
    let _ = writeln!(
        text,
        "  the state at {} (index {}):",
        clock(world.now),
        state.index
    );
    for node in state.nodes.values() {
        let shown = view::node(state, node, world.now);
        let _ = writeln!(
            text,
            "    node {:12} {:5} cpu {} of {}, memory {} of {}, {} copies",
            shown.name,
            format!("{:?}", shown.phase).to_lowercase(),
            shown.cpu_reserved,
            shown.cpu,
            shown.memory_reserved.human(),
            shown.memory.human(),
            shown.replicas
        );
    }
    for workload in state.workloads.values() {
        let shown = view::workload(state, workload, world.now);
        let reason_text = shown
            .reason
            .map_or_else(String::new, |r| format!(": {}", r.message));
        let phase = format!("{:?}", shown.phase).to_lowercase();
        let _ = writeln!(
            text,
            "    workload {}: release {}, {} of {} ready, {phase}{reason_text}",
            workload.key.workload, workload.release, shown.replicas_ready, shown.replicas_desired
        );
        let deployment = state.newest_deployment(workload);
        if let Some(deployment) = deployment.filter(|d| d.phase != DeploymentPhase::Succeeded) {
            let reason_text = view::deployment(state, deployment)
                .reason
                .map_or_else(String::new, |r| format!(": {}", r.message));
            let _ = writeln!(
                text,
                "      deployment to release {}: {}{reason_text}",
                deployment.release,
                phase_name(deployment.phase)
            );
        }
        let mut slots: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for alloc in state.allocs_of(&workload.key) {
            let desired = if alloc.run {
                "should run"
            } else {
                "should not run"
            };
            slots.entry(alloc.index).or_default().push(format!(
                "{}: {desired}, {}",
                describe(state, alloc),
                status_text(alloc)
            ));
        }
        for line in slots.into_values().flatten() {
            let _ = writeln!(text, "      {line}");
        }
    }
    text
}

/// Formats a whole run: each line with its changes and, on failure, the expected value, the actual value and the state.
pub fn print(name: &str, text: &str, played: &ScenarioRun) -> String {
    let mut out = String::new();
    let title = parse::title(text).map_or_else(String::new, |t| format!(": {t}"));
    let _ = writeln!(out, "{name}{title}");
    let mut section = None;
    let failed_at = played
        .failure
        .as_ref()
        .and_then(|f| f.line.as_ref())
        .map(|(number, _)| *number);
    for step in &played.steps {
        if step.section != section {
            section = step.section;
            if let Some(section) = section {
                let _ = writeln!(out, "{section}");
            }
        }
        let mark = match (failed_at == Some(step.line), step.section) {
            (true, _) => "FAILED",
            (false, Some(Section::Then)) => "    ok",
            _ => "      ",
        };
        let _ = writeln!(out, "{mark} {:4}  {}", step.line, step.text);
        let shown = if step.trace.is_empty() {
            &step.changes
        } else {
            &step.trace
        };
        let limit = if step.trace.is_empty() {
            CHANGES_SHOWN
        } else {
            usize::MAX
        };
        for change in shown.iter().take(limit) {
            let _ = writeln!(out, "                {change}");
        }
        if shown.len() > limit {
            let _ = writeln!(
                out,
                "                and {} more (--trace shows all)",
                shown.len() - limit
            );
        }
    }
    match &played.failure {
        None => {
            let _ = writeln!(
                out,
                "passed: {} lines, {} decisions of the leader",
                played.steps.len(),
                played.world.decisions
            );
        }
        Some(failure) => {
            match &failure.line {
                Some((number, line)) => writeln!(out, "\nfailed at line {number}: {line}"),
                None => writeln!(out, "\nfailed as a whole"),
            }
            .unwrap_or_default();
            match failure.error.downcast_ref::<Mismatch>() {
                Some(Mismatch {
                    found,
                    expected,
                    contained,
                }) => {
                    let label = if *contained {
                        "expected it to say"
                    } else {
                        "expected"
                    };
                    let _ = writeln!(out, "  {label:18}  {expected}\n  {:18}  {found}", "found");
                }
                None => {
                    let _ = writeln!(out, "  {:#}", failure.error);
                }
            }
            out.push_str(&table(&played.world));
        }
    }
    out
}
