//! Applies a workload's `disconnect` policy to allocations on unreachable nodes.
//!
//! Such an allocation is **unknown**. It is replaced immediately, but may take its slot back if its node returns in
//! time. Without a policy the allocation is also replaced, and the replacement stays.

use std::sync::Arc;

use optimus_common::spec::{DisconnectPolicy, ReconnectKeep};
use optimus_common::{Reason, Span, Timestamp};

use super::ReconcilePass;
use super::slot::Slot;
use crate::future_timestamps::wait_ends_at;
use crate::state::{Alloc, State, is_node_reachable};

/// For this long after a node returns, the last reported status of its allocations is treated as stale.
const STATUS_GRACE_PERIOD: Span = Span::secs(3);

fn disconnect_policy(state: &State, alloc: &Alloc) -> Option<DisconnectPolicy> {
    state.release(&alloc.key, alloc.release)?.spec.disconnect
}

/// Returns whether a disconnected allocation is kept because it may take its slot back.
pub(super) fn is_unknown(state: &State, alloc: &Alloc) -> bool {
    let keeps_original =
        disconnect_policy(state, alloc).is_some_and(|d| d.keep == ReconnectKeep::Original);
    keeps_original && alloc.status.is_some() && !is_node_reachable(state, alloc)
}

impl ReconcilePass<'_> {
    /// Stops a slot's unknown allocations that have been replaced and either never started or were unreachable for too
    /// long.
    pub(super) fn expire_unknown_allocs(&mut self, slot: &Slot) {
        let state = self.state;
        let has_reachable = slot
            .next
            .iter()
            .chain(&slot.current)
            .any(|a| is_node_reachable(state, a));
        for alloc in slot
            .next
            .iter()
            .chain(&slot.current)
            .filter(|a| has_reachable && !is_node_reachable(state, a))
        {
            let Some((policy, node)) =
                disconnect_policy(state, alloc).zip(state.nodes.get(&alloc.node))
            else {
                continue;
            };
            let lost_at = if alloc.status.is_none() {
                self.now
            } else {
                wait_ends_at(node.changed_at, policy.lost_after, self.now)
            };
            if lost_at <= self.now {
                let reason = Reason::NodeDown {
                    node: node.facts.name.clone(),
                    since: node.changed_at,
                };
                self.outcome.plan.stop.push((alloc.id, reason));
            } else {
                self.wake(lost_at);
            }
        }
    }
}

/// Whether a reconnected, healthy allocation takes its slot back from its replacement under the workload's policy.
pub(super) enum Reconnected<'a> {
    No,
    /// The agent has not had time to report yet.
    NotYet(Timestamp),
    Stays(&'a Arc<Alloc>),
}

/// Looks for a reconnected original in `next`, the slot's allocations of the target release, oldest first.
pub(super) fn find_reconnected<'a>(
    state: &State,
    next: &'a [Arc<Alloc>],
    now: Timestamp,
) -> Reconnected<'a> {
    let [older @ .., _] = next else {
        return Reconnected::No;
    };
    for alloc in older.iter().filter(|a| is_node_reachable(state, a)) {
        let Some(node) = state.nodes.get(&alloc.node) else {
            continue;
        };
        if disconnect_policy(state, alloc).is_none_or(|d| d.keep != ReconnectKeep::Original) {
            continue;
        }
        // `changed_at` is by the Raft log's clock; a time far in the future is ignored.
        let grace_ends_at = wait_ends_at(node.changed_at, STATUS_GRACE_PERIOD, now);
        if now < grace_ends_at {
            return Reconnected::NotYet(grace_ends_at);
        }
        if alloc.is_ready() {
            return Reconnected::Stays(alloc);
        }
    }
    Reconnected::No
}
