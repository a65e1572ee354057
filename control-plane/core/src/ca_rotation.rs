//! Decides the next step of a CA rotation, and explains what it is waiting for. [`crate::state::ca_rotation`] describes
//! the phases.

use optimus_common::{NodeId, Span};

use crate::state::State;
use crate::state::ca_rotation::RotationPhase;

/// Maximum number of pending members listed by name.
const NAMED_MAX: usize = 5;

/// The next step of a rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationDecision {
    /// No rotation is in progress.
    Idle,
    /// The phase is complete, and these members are left behind.
    Advance(PendingMembers),
    /// The announcement timed out waiting for these members, so the old CA stays.
    Abort(PendingMembers),
    Wait(PendingMembers),
}

/// The members that have not completed the current phase.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingMembers {
    pub servers: Vec<u64>,
    pub nodes: Vec<NodeId>,
}

/// Decides the next step of the rotation. The leader calls this before proposing a step, and `apply` calls it again.
pub fn evaluate_rotation(state: &State) -> RotationDecision {
    let Some(rotation) = state
        .cluster
        .as_ref()
        .and_then(|c| c.authorities.rotation.as_ref())
    else {
        return RotationDecision::Idle;
    };
    let new = rotation.number;
    let timed_out = rotation.remaining() == Span(0);
    let servers = state.servers.values().filter(|row| match rotation.phase {
        RotationPhase::Announce => row.ca_trusted < new,
        RotationPhase::Sign => row.ca_trusted < new || row.ca_signer < new,
    });
    let nodes = state.nodes.values().filter(|row| match rotation.phase {
        RotationPhase::Announce => row.up && row.ca_trusted < new,
        // Nodes that are down count too, except those that an earlier rotation already left behind.
        RotationPhase::Sign => {
            (row.ca_trusted < new || row.ca_signer < new)
                && (row.up || row.ca_trusted >= rotation.from)
        }
    });
    let pending = PendingMembers {
        servers: servers.map(|row| row.id).collect(),
        nodes: nodes.map(|row| row.id).collect(),
    };
    let is_up = |id: &NodeId| state.nodes.get(id).is_some_and(|row| row.up);
    let blocked_by_nodes = match rotation.phase {
        _ if rotation.force => false,
        // A node that is up is not locked out by a timeout. It has a problem that an operator should see.
        RotationPhase::Sign if timed_out => pending.nodes.iter().any(is_up),
        _ => !pending.nodes.is_empty(),
    };
    // A server that was left behind could not rejoin, so wait for it or for an operator to remove it.
    if pending.servers.is_empty() && !blocked_by_nodes && !state.servers.is_empty() {
        return RotationDecision::Advance(pending);
    }
    match rotation.phase {
        RotationPhase::Announce if timed_out => RotationDecision::Abort(pending),
        RotationPhase::Sign if timed_out => RotationDecision::Wait(PendingMembers {
            nodes: pending.nodes.into_iter().filter(is_up).collect(),
            ..pending
        }),
        _ => RotationDecision::Wait(pending),
    }
}

/// Describes the members that the rotation is waiting for.
pub fn rotation_waits_for(state: &State) -> Vec<String> {
    let Some(rotation) = state
        .cluster
        .as_ref()
        .and_then(|c| c.authorities.rotation.as_ref())
    else {
        return vec![];
    };
    match evaluate_rotation(state) {
        RotationDecision::Idle | RotationDecision::Advance(_) => vec![],
        RotationDecision::Wait(pending) | RotationDecision::Abort(pending) => {
            describe_pending(state, rotation.phase, &pending)
        }
    }
}

fn describe_pending(state: &State, phase: RotationPhase, pending: &PendingMembers) -> Vec<String> {
    let wording = match phase {
        RotationPhase::Announce => (
            "does not trust the new CA yet",
            "do not trust the new CA yet",
        ),
        RotationPhase::Sign => (
            "still holds a certificate of the old CA",
            "still hold certificates of the old CA",
        ),
    };
    let mut out = Vec::new();
    if !pending.servers.is_empty() {
        let named = pending.servers.iter().map(|id| {
            state
                .servers
                .get(id)
                .map_or_else(|| id.to_string(), |row| format!("{id} ({})", row.name))
        });
        out.push(describe_members("server", wording, named.collect()));
    }
    if !pending.nodes.is_empty() {
        out.push(describe_members(
            "node",
            wording,
            node_names(state, &pending.nodes),
        ));
    }
    out
}

/// Describes the rotation's phase, pending members and remaining time in one sentence.
pub fn explain_rotation(state: &State) -> Option<String> {
    let rotation = state.cluster.as_ref()?.authorities.rotation.as_ref()?;
    // Round up to minutes, the resolution at which the leader measures.
    let time_left = match rotation.remaining() {
        Span(0) => None,
        Span(time_left) => Some(Span(time_left.div_ceil(60_000) * 60_000)),
    };
    let (phase, until) = match (rotation.phase, time_left) {
        (RotationPhase::Announce, Some(time_left)) => (
            "distributing the new CA, the old CA is still signing",
            format!("aborts in {time_left}"),
        ),
        (RotationPhase::Announce, None) => (
            "distributing the new CA, the old CA is still signing",
            "aborting now".to_owned(),
        ),
        (RotationPhase::Sign, Some(time_left)) => (
            "the new CA is signing, the old CA is still trusted",
            format!("the old CA is retired in {time_left}, without waiting for offline nodes"),
        ),
        (RotationPhase::Sign, None) => (
            "the new CA is signing, the old CA is still trusted",
            format!("overdue after {}", rotation.limit()),
        ),
    };
    let blockers = rotation_waits_for(state);
    Some(match blockers.is_empty() {
        true => format!("CA rotation: {phase}"),
        false => format!("CA rotation: {phase}; {}; {until}", blockers.join("; ")),
    })
}

/// Describes why the announcement was aborted.
pub(crate) fn explain_abort(state: &State, pending: &PendingMembers) -> String {
    describe_pending(state, RotationPhase::Announce, pending).join("; ")
}

/// Returns the display names of nodes.
pub fn node_names(state: &State, nodes: &[NodeId]) -> Vec<String> {
    nodes
        .iter()
        .map(|id| {
            state
                .nodes
                .get(id)
                .map_or_else(|| id.to_string(), |row| row.facts.name.clone())
        })
        .collect()
}

/// Formats a sentence such as `2 nodes still hold certificates of the old CA: host-3, host-7`.
pub(crate) fn describe_members(
    kind: &str,
    (one, many): (&str, &str),
    names: Vec<String>,
) -> String {
    let count = names.len();
    let more = if count > NAMED_MAX {
        format!(" and {} more", count - NAMED_MAX)
    } else {
        String::new()
    };
    let named = names
        .iter()
        .take(NAMED_MAX)
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ");
    let (s, predicate) = if count == 1 { ("", one) } else { ("s", many) };
    format!("{count} {kind}{s} {predicate}: {named}{more}")
}
