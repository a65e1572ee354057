//! Detects a workload that is, or could be, separated from its host paths and engine volumes.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::spec::Kind;
use optimus_core::scheduler::colocation::{Colocation, current_node};
use optimus_core::state::{DataUse, node_pin, pin_command};

use super::{WorkloadFacts, codes};

pub(super) fn problem(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let state = facts.state;
    let key = &facts.row.key;
    let spec = &facts.release.spec;
    if node_pin(spec).is_some() || state.may_span_nodes(key) {
        return None;
    }
    let uses = state.local_data_of(key, spec);
    let first = uses.first()?;
    match state.local_data.contains_key(key) {
        true => node_lost(facts).or_else(|| split(facts, &uses)),
        false => not_tied(facts, first),
    }
}

fn not_tied(facts: &WorkloadFacts<'_>, data: &DataUse) -> Option<Problem> {
    let mut nodes = facts.replicas().map(|alloc| alloc.node);
    let first = nodes.next();
    nodes.all(|node| Some(node) == first).then(|| {
        Problem::new(
            codes::LOCAL_DATA_NOT_TIED,
            ProblemSeverity::Notice,
            format!("it is not tied to the node of {}, so it could start on another node without that data", data.source),
            "deploy it again, which ties it to its node; list a path that all nodes share in `container.shared_paths` first".to_owned(),
        )
    })
}

fn node_lost(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let state = facts.state;
    let key = &facts.row.key;
    // The problem of a volume on that node has the next step that also moves this data.
    if !facts.release.spec.placement.volumes.is_empty() {
        return None;
    }
    let colocation = Colocation::of(state, key, &facts.release.spec);
    let tie = colocation.lost_tie(state)?;
    let lost = state.volume_node_name(tie.node);
    let since = state.nodes.get(&tie.node).map(|node| node.changed_at);
    let elsewhere = format!(
        "continue with the files of another node: `{}`",
        pin_command(key)
    );
    let (status, next_step) = match since {
        Some(_) => ("is down", format!("start {lost} again, or {elsewhere}")),
        None => ("was removed", elsewhere),
    };
    let summary = format!("{} is on node {lost}, which {status}", tie.what);
    Some(Problem {
        node: Some(lost),
        since,
        ..Problem::new(
            codes::VOLUME_NODE_DOWN,
            ProblemSeverity::Critical,
            summary,
            next_step,
        )
    })
}

/// Reports another user of the same data that runs on another node.
fn split(facts: &WorkloadFacts<'_>, uses: &[DataUse]) -> Option<Problem> {
    let state = facts.state;
    let key = &facts.row.key;
    let own = current_node(state, key).filter(|_| facts.release.spec.kind == Kind::Service)?;
    state.tiable_neighbours(key).find_map(|(other, spec)| {
        let theirs = DataUse::all_of(spec);
        let data = uses.iter().find(|data| theirs.iter().any(|their| their.is_shared_with(data)))?;
        let node = current_node(state, other).filter(|node| *node != own)?;
        Some(Problem::new(
            codes::LOCAL_DATA_SPLIT,
            ProblemSeverity::Warning,
            format!(
                "it shares {} with {}, but they run on {} and {}, so they see different files",
                data.source,
                other.workload,
                state.volume_node_name(own),
                state.volume_node_name(node)
            ),
            format!(
                "merge the files on one node and move the other workload there, as with `{}`; or list a path that all nodes share in `container.shared_paths`",
                pin_command(key)
            ),
        ))
    })
}
