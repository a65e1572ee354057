//! Formats a scenario run as a human-readable report.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use optimus_api_types::v1::DeploymentPhase;
use optimus_common::Timestamp;
use optimus_core::state::{Alloc, Command, Plan, State};
use optimus_core::view;

use super::parse::{self, Mismatch, Section};
use super::world::{START_TIME, World};
use super::{ScenarioRun, steps};

/// Maximum number of changes shown per line. The rest are only counted.
const CHANGES_SHOWN: usize = 40;

/// Formats the time since the scenario began, such as `+12s`.
pub fn clock(now: Timestamp) -> String {
    format!("+{}", now.since(START_TIME))
}

/// Lists the differences between two states, one per line: nodes, workloads, deployments, then allocations.
pub fn changes(before: &State, after: &State) -> Vec<String> {
    let mut lines = vec![];
    for (id, node) in &after.nodes {
        let name = &node.facts.name;
        match before.nodes.get(id) {
            None => lines.push(format!(
                "node {name}: {}",
                if node.up { "joined" } else { "admitted" }
            )),
            Some(old) if old.up != node.up => lines.push(format!(
                "node {name}: {}",
                if node.up { "up" } else { "down" }
            )),
            Some(old) if old.facts != node.facts || old.cordoned != node.cordoned => {
                lines.push(format!("node {name}: changed"))
            }
            Some(_) => {}
        }
    }
    for node in before
        .nodes
        .iter()
        .filter(|(id, _)| !after.nodes.contains_key(*id))
    {
        lines.push(format!("node {}: gone", node.1.facts.name));
    }
    for (key, workload) in &after.workloads {
        let old = before.workloads.get(key);
        let name = &key.workload;
        let wanted = format!("release {}, {} copies", workload.release, workload.replicas);
        match old {
            None => lines.push(format!("workload {name}: {wanted}")),
            Some(old) if (old.release, old.replicas) != (workload.release, workload.replicas) => {
                lines.push(format!("workload {name}: {wanted}"))
            }
            Some(_) => {}
        }
        if workload.stopped && old.is_none_or(|o| !o.stopped) {
            lines.push(format!(
                "workload {name}: {}",
                if workload.removing {
                    "is being removed"
                } else {
                    "stopped"
                }
            ));
        }
    }
    for (key, _) in before
        .workloads
        .iter()
        .filter(|(key, _)| !after.workloads.contains_key(*key))
    {
        lines.push(format!("workload {}: gone", key.workload));
    }
    for (id, deployment) in &after.deployments {
        if before
            .deployments
            .get(id)
            .is_none_or(|old| old.phase != deployment.phase)
        {
            let reason_text = deployment
                .reason
                .as_ref()
                .map_or_else(String::new, |r| format!(": {r}"));
            let phase = steps::phase_name(deployment.phase);
            lines.push(format!(
                "deployment of {} to release {}: {phase}{reason_text}",
                deployment.key.workload, deployment.release
            ));
        }
    }
    alloc_changes(before, after, &mut lines);
    lines
}

fn alloc_changes(before: &State, after: &State, lines: &mut Vec<String>) {
    for (id, alloc) in &after.allocs {
        let description = describe(after, alloc);
        match before.allocs.get(id) {
            None => lines.push(format!(
                "  + {description}{}",
                if alloc.status.is_some() {
                    format!(": {}", status_text(alloc))
                } else {
                    String::new()
                }
            )),
            Some(old) => {
                if old.run && !alloc.run {
                    let reason_text = alloc
                        .stop_reason
                        .as_ref()
                        .map_or_else(String::new, |r| format!(": {r}"));
                    lines.push(format!("  - {description}: told to stop{reason_text}"));
                }
                if (old.phase(), old.is_ready()) != (alloc.phase(), alloc.is_ready()) {
                    lines.push(format!("    {description}: {}", status_text(alloc)));
                }
            }
        }
    }
    for (_, alloc) in before
        .allocs
        .iter()
        .filter(|(id, _)| !after.allocs.contains_key(*id))
    {
        lines.push(format!("    {}: forgotten", describe(before, alloc)));
    }
}

fn describe(state: &State, alloc: &Alloc) -> String {
    let node = state.nodes.get(&alloc.node).map_or_else(
        || "a node that is gone".to_owned(),
        |n| n.facts.name.clone(),
    );
    format!("{} r{} on {node}", alloc.name(), alloc.release)
}

fn status_text(alloc: &Alloc) -> String {
    let phase = format!("{:?}", alloc.phase()).to_lowercase();
    let ready = if alloc.is_ready() { ", ready" } else { "" };
    let reason_text = alloc
        .status
        .as_ref()
        .and_then(|s| s.reason.as_ref())
        .map_or_else(String::new, |r| format!(": {r}"));
    format!("{phase}{ready}{reason_text}")
}

/// Summarizes a command in a few words.
pub fn command(command: &Command) -> String {
    match command {
        Command::Plan(Plan {
            place,
            stop,
            forget,
            ..
        }) => {
            format!(
                "the leader plans: {} to place, {} to stop, {} to forget",
                place.len(),
                stop.len(),
                forget.len()
            )
        }
        Command::Report { statuses, gone, .. } => format!(
            "an agent reports: {} changed, {} gone",
            statuses.len(),
            gone.len()
        ),
        other => {
            let text = format!("{other:?}");
            text.chars().take_while(|c| c.is_alphanumeric()).collect()
        }
    }
}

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
            shown.copies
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
            workload.key.workload, workload.release, shown.copies_ready, shown.copies_wanted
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
                steps::phase_name(deployment.phase)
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
