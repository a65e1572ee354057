//! Describes commands, and the changes that they make to the state.

use optimus_api_types::v1::DeploymentPhase;
use optimus_common::Timestamp;
use optimus_core::state::{Alloc, Command, Plan, State};

/// The start time of every scenario.
pub const START_TIME: Timestamp = Timestamp(1_800_000_000_000);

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
            let phase = phase_name(deployment.phase);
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

pub fn describe(state: &State, alloc: &Alloc) -> String {
    let node = state.nodes.get(&alloc.node).map_or_else(
        || "a node that is gone".to_owned(),
        |n| n.facts.name.clone(),
    );
    format!("{} r{} on {node}", alloc.name(), alloc.release)
}

pub fn status_text(alloc: &Alloc) -> String {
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

pub fn phase_name(phase: DeploymentPhase) -> String {
    match phase {
        DeploymentPhase::RollingBack => "rolling-back".into(),
        DeploymentPhase::Succeeded => "succeeded".into(),
        DeploymentPhase::RolledBack => "rolled-back".into(),
        other => format!("{other:?}").to_lowercase(),
    }
}
