//! Turns the expected effects of planned maintenance into notices, which raise no alert.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Reason, Timestamp};
use optimus_core::drain::is_pinned;
use optimus_core::state::Node;

use super::{Health, WorkloadFacts, codes};

/// The problems of a workload that misses some of its replicas.
const DEGRADED: [&str; 2] = [codes::REPLICAS_NOT_READY, codes::NO_REDUNDANCY];
/// The further problems of a workload that runs nowhere else.
const PAUSED: [&str; 6] = [
    codes::UNAVAILABLE,
    codes::VOLUME_NODE_DOWN,
    codes::PRIMARY_DOWN,
    codes::FAILOVER_BLOCKED,
    codes::REQUESTS_FAILING,
    codes::BACKUP_OVERDUE,
];

/// A node in planned maintenance that a workload is waiting for.
pub(crate) struct AwaitedNode<'a> {
    node: &'a Node,
    /// The workload cannot serve from any other node.
    pub is_paused: bool,
}

impl<'a> Health<'a> {
    pub(crate) fn awaited_node(&self, facts: &WorkloadFacts<'_>) -> Option<AwaitedNode<'a>> {
        let nodes = self.in_maintenance.iter().copied();
        nodes
            .filter(|node| is_waiting_for(facts, node))
            .map(|node| AwaitedNode {
                node,
                is_paused: match self.state.pair(&facts.row.key) {
                    Some(pair) => pair.primary.node == node.id,
                    None => facts.replicas().all(|alloc| alloc.node == node.id),
                },
            })
            .max_by_key(|awaited| awaited.is_paused)
    }
}

fn is_waiting_for(facts: &WorkloadFacts<'_>, node: &Node) -> bool {
    let state = facts.state;
    let key = &facts.row.key;
    let is_short = facts.replicas().count() < facts.wanted as usize;
    let needs_node = state
        .allocs_of(key)
        .filter(|alloc| alloc.node == node.id)
        .any(|alloc| {
            let was_drained = matches!(alloc.stop_reason, Some(Reason::Drained { .. }));
            (alloc.run && !alloc.has_ended()) || (was_drained && is_short)
        });
    let is_ready_there = facts
        .replicas()
        .any(|alloc| alloc.node == node.id && alloc.is_ready());
    !is_ready_there && (needs_node || is_pinned(state, key, &facts.release.spec, node))
}

/// Lowers the problems that a workload has only because it is waiting for a node in maintenance.
pub(super) fn excuse_workload(
    health: &Health<'_>,
    facts: &WorkloadFacts<'_>,
    found: &mut [Problem],
) {
    if found.iter().all(Problem::is_notice) {
        return;
    }
    let Some(AwaitedNode { node, is_paused }) = health.awaited_node(facts) else {
        return;
    };
    for problem in found {
        let code = problem.code.as_str();
        if DEGRADED.contains(&code) || (is_paused && PAUSED.contains(&code)) {
            excuse(problem, node, health.now);
        }
    }
}

/// Turns a problem that `node` causes into a notice, if the node is in maintenance.
pub(super) fn excuse(problem: &mut Problem, node: &Node, now: Timestamp) {
    let Some(until) = node.maintenance_until(now) else {
        return;
    };
    let name = &node.facts.name;
    problem.severity = ProblemSeverity::Notice;
    problem.summary += &format!(" (planned maintenance of {name} until {until})");
    problem.next_step = format!("when {name} is back, run `optimus nodes uncordon {name}`");
}

/// Reports a drained node that is up, because it takes no replicas and no traffic until it is uncordoned.
pub(super) fn drained(node: &Node, now: Timestamp) -> Option<Problem> {
    let drain = node.drain.as_ref()?;
    let done_at = drain.done_at?;
    let until = drain.absence?.until();
    let name = &node.facts.name;
    let uncordon = format!("optimus nodes uncordon {name}");
    let (summary, next_step) = if node.changed_at > done_at {
        (format!("node {name} is back, but still drained"), uncordon)
    } else if node.is_in_maintenance(now) {
        (
            format!("node {name} is drained, and may be off until {until}"),
            format!("when the maintenance is over, run `{uncordon}`"),
        )
    } else {
        (
            format!("node {name} is drained, but its announced time ended at {until}"),
            format!("drain it again before you stop the host, or run `{uncordon}`"),
        )
    };
    let severity = ProblemSeverity::Notice;
    Some(Problem::new(codes::NODE_DRAINED, severity, summary, next_step).of_node(name))
}
