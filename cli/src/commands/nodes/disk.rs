//! `optimus nodes disk` and `prune`: show what uses a node's disk, and free space on it.

use std::collections::BTreeMap;

use optimus_api_types::v1::{
    DiskCategory, DiskEntry, DiskUsage, Node, Page, PruneNodeRequest, PruneNodeResponse,
};

use crate::client::Session;
use crate::client::short_id::NodeArg;
use crate::commands::backup::format_size;
use crate::ui::change_report::warn;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Failure, escape_control};

/// The number of entries that a category's row names.
const NAMED_MAX: usize = 3;
/// An entry is notable from this share of all measured files, as a divisor.
const NOTABLE_DIVISOR: u64 = 4;

#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    /// Name or ID of the node [default: the only one]
    node: Option<NodeArg>,
    /// Also delete the data that this workload's restores have replaced (repeatable)
    #[arg(long, value_name = "PROJECT/ENV/WORKLOAD")]
    previous_data: Vec<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

pub(super) async fn show(session: &Session, node: Option<&NodeArg>) -> Result<(), Failure> {
    let terminal = session.terminal;
    let node = select_node(session, node).await?;
    let usage = measure(session, &node).await?;
    if terminal.json {
        return Ok(terminal.json_document(&usage)?);
    }
    terminal.line(&format!(
        "{}: {} of {} used, {} free",
        escape_control(&node),
        format_size(usage.used_bytes),
        format_size(usage.total_bytes),
        format_size(usage.free_bytes)
    ))?;
    let mut categories = BTreeMap::<DiskCategory, Vec<&DiskEntry>>::new();
    for entry in &usage.entries {
        categories.entry(entry.category).or_default().push(entry);
    }
    let mut rows: Vec<Vec<String>> = (categories.iter())
        .map(|(category, entries)| {
            let size = format_size(entries.iter().map(|entry| entry.bytes).sum());
            vec![category.label().to_owned(), size, describe_largest(entries)]
        })
        .collect();
    let other = format_size(usage.used_bytes.saturating_sub(total(&usage)));
    rows.push(vec![
        "other".to_owned(),
        other,
        "the system and other programs".to_owned(),
    ]);
    terminal.table(&["USED BY", "SIZE", "LARGEST"], rows)?;
    if usage.partial {
        warn(
            &terminal,
            "there are too many files to measure in time, so `other` includes some of them",
        );
    }
    terminal.note(&format!(
        "To free caches and unreferenced data: optimus nodes prune {node}"
    ));
    suggest_previous_data(session, &node, &usage);
    suggest_restart(session, &usage);
    Ok(())
}

/// Names the workload whose own files take a notable part of what the node stores.
fn suggest_restart(session: &Session, usage: &DiskUsage) {
    let mut entries = usage.entries.iter();
    let largest =
        entries.find(|entry| entry.category == DiskCategory::Replicas && entry.name.contains('/'));
    if let Some(entry) = largest.filter(|entry| entry.bytes >= total(usage) / NOTABLE_DIVISOR) {
        session.terminal.note(&escape_control(&format!(
            "To discard the {} that {name} has written outside its volumes: optimus restart {name}, and then prune the node",
            format_size(entry.bytes),
            name = entry.name
        )));
    }
}

pub(super) async fn prune(session: &Session, args: &PruneArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let previous_data = args.previous_data.clone();
    let warning = format!(
        "This will permanently delete the data that the restores of {} have replaced.",
        args.previous_data.join(", ")
    );
    confirm_required(&terminal, args.yes || previous_data.is_empty(), &warning)?;
    let node = select_node(session, args.node.as_ref()).await?;
    let before = measure(session, &node).await?;
    let path = format!("/v1/nodes/{node}:prune");
    let request = PruneNodeRequest { previous_data };
    let headline = format!("cannot free space on {node}");
    let response = session
        .client
        .post::<PruneNodeResponse>(&path, &request, &headline);
    let response = response.await?.value;
    if terminal.json {
        return Ok(terminal.json_document(&response)?);
    }
    for warning in &response.warnings {
        warn(&terminal, warning);
    }
    terminal.note(&format!(
        "freed {} on {}, which now has {} free",
        format_size(total(&before).saturating_sub(total(&response.usage))),
        escape_control(&node),
        format_size(response.usage.free_bytes)
    ));
    suggest_previous_data(session, &node, &response.usage);
    Ok(())
}

async fn select_node(session: &Session, node: Option<&NodeArg>) -> Result<String, Failure> {
    if let Some(node) = node {
        return Ok(node.to_string());
    }
    let nodes: Page<Node> = session
        .client
        .list("/v1/nodes", &[], "cannot list the nodes")
        .await?;
    match nodes.items.as_slice() {
        [only] => Ok(only.name.clone()),
        all => Err(Failure::usage(format!(
            "the cluster has {} nodes, so one must be named",
            all.len()
        ))
        .hint("`optimus nodes` lists them")),
    }
}

async fn measure(session: &Session, node: &str) -> Result<DiskUsage, Failure> {
    let path = format!("/v1/nodes/{node}/disk");
    let headline = format!("cannot measure the disk of {node}");
    Ok(session.client.get(&path, &[], &headline).await?.value)
}

fn total(usage: &DiskUsage) -> u64 {
    usage.entries.iter().map(|entry| entry.bytes).sum()
}

fn describe_largest(entries: &[&DiskEntry]) -> String {
    if let [only] = entries {
        return escape_control(&only.name);
    }
    let describe = |entry: &&DiskEntry| {
        format!(
            "{} ({})",
            escape_control(&entry.name),
            format_size(entry.bytes)
        )
    };
    let mut parts: Vec<String> = entries.iter().take(NAMED_MAX).map(describe).collect();
    if entries.len() > NAMED_MAX {
        parts.push(format!("and {} more", entries.len() - NAMED_MAX));
    }
    parts.join(", ")
}

fn suggest_previous_data(session: &Session, node: &str, usage: &DiskUsage) {
    let mut entries = usage.entries.iter();
    let largest = entries
        .find(|entry| entry.category == DiskCategory::PreviousData && entry.name.contains('/'));
    if let Some(entry) = largest {
        session.terminal.note(&escape_control(&format!(
            "To delete the data from before a restore: optimus nodes prune {node} --previous-data {}",
            entry.name
        )));
    }
}
