//! Detects replicas that share a node although another is free, as they do after a drain or an outage.

use std::collections::BTreeSet;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::NodeId;
use optimus_core::drain::spreading_move;
use optimus_core::state::Alloc;

use super::{Health, NODE_SEARCHES_MAX, WorkloadFacts, codes};

/// A service on this many nodes keeps its redundancy when one is lost, so it gets no notice.
const NODES_ENOUGH: usize = 3;

/// Returns whether some of the replicas share a node, and together they use few nodes.
pub(super) fn is_crowded<'a>(replicas: impl Iterator<Item = &'a Alloc>) -> bool {
    let nodes: Vec<NodeId> = replicas.map(|alloc| alloc.node).collect();
    let distinct = nodes.iter().collect::<BTreeSet<_>>().len();
    distinct < nodes.len().min(NODES_ENOUGH)
}

/// Reports only what `optimus rebalance` would repair, which excludes services that are deploying, degraded or pinned.
pub(super) fn problem(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let state = health.state;
    if state.nodes.len() < 2 || !is_crowded(facts.replicas()) {
        return None;
    }
    let searches = health.spread_searches.get();
    if searches >= NODE_SEARCHES_MAX {
        return None;
    }
    health.spread_searches.set(searches + 1);
    let count = |node: NodeId| facts.replicas().filter(|alloc| alloc.node == node).count();
    let proposed = spreading_move(state, facts.row, health.now).filter(|m| count(m.to) == 0)?;
    let summary = format!(
        "{} of {} replicas share node {}, although {} could run one",
        count(proposed.from),
        facts.replicas().count(),
        state.volume_node_name(proposed.from),
        state.volume_node_name(proposed.to)
    );
    Some(Problem::new(
        codes::REPLICAS_SHARE_NODE,
        ProblemSeverity::Notice,
        summary,
        "optimus rebalance".to_owned(),
    ))
}
