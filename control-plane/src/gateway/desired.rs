//! Wakes a session when its node's desired set may have changed, and computes the changes.
//!
//! The cost of diffing two states is proportional to their difference, so a change to one node wakes one session
//! regardless of how many are connected. A wake-up carries no data: the session reads the whole set and sends what
//! differs from the set it sent last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use optimus_common::{AllocId, NodeId};
use optimus_core::reconciler::desired_allocs;
use optimus_core::state::{Alloc, State};

use super::Shared;

/// Waking fewer sessions than this causes no pause, so a small cluster never waits.
const PACED_SESSIONS_MIN: u32 = 100;
const PAUSE_PER_SESSION: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Returns the pause after waking many sessions. A plan spreads its replicas over the nodes, so without a pause, every
/// replica of a large deployment costs a message, a status report and several scans of its node's set.
fn pause_after_waking(sessions: u32) -> Option<Duration> {
    (sessions >= PACED_SESSIONS_MIN).then(|| (PAUSE_PER_SESSION * sessions).min(PAUSE_MAX))
}

/// Returns the nodes whose desired set may differ between two states.
fn affected_nodes(before: &State, now: &State) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for change in before.allocs.diff(&now.allocs) {
        match change {
            DiffItem::Add(_, alloc) | DiffItem::Remove(_, alloc) => {
                nodes.insert(alloc.node);
            }
            DiffItem::Update {
                old: (_, old),
                new: (_, new),
            } => {
                if SentAlloc::of(old) != SentAlloc::of(new) {
                    nodes.insert(new.node);
                }
            }
        }
    }
    nodes
}

/// The mutable fields of an allocation that are sent to its node. The release determines the spec. Most other changes
/// to an allocation are the node's own status reports.
#[derive(Debug, PartialEq)]
struct SentAlloc {
    run: bool,
    release: u64,
    index: u32,
    ports: Vec<u16>,
}

impl SentAlloc {
    fn of(alloc: &Alloc) -> Self {
        SentAlloc {
            run: alloc.run,
            release: alloc.release,
            index: alloc.index,
            ports: alloc.ports.iter().map(|(_, port)| *port).collect(),
        }
    }
}

/// A desired set as it was sent to an agent.
#[derive(Debug, PartialEq)]
pub struct SentSet(BTreeMap<AllocId, SentAlloc>);

impl SentSet {
    pub fn of(state: &State, node: NodeId) -> Self {
        SentSet(
            desired_allocs(state, node)
                .map(|alloc| (alloc.id, SentAlloc::of(alloc)))
                .collect(),
        )
    }

    /// Whether the agent already has the allocation in its current form.
    pub fn is_current(&self, alloc: &Alloc) -> bool {
        self.0
            .get(&alloc.id)
            .is_some_and(|sent| *sent == SentAlloc::of(alloc))
    }

    /// Returns the allocations that are missing from the set `now`.
    pub fn removed_in(&self, now: &SentSet) -> Vec<AllocId> {
        self.0
            .keys()
            .filter(|id| !now.0.contains_key(id))
            .copied()
            .collect()
    }
}

pub async fn run(shared: Arc<Shared>) {
    let mut applied = shared.store.applied();
    // Wake every session on the first pass, because changes made while this loop was not running woke none.
    applied.mark_changed();
    let mut before: Arc<State> = Arc::default();
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
        }
        let now = shared.store.state();
        let mut woken = 0;
        for node in affected_nodes(&before, &now) {
            if let Some(session) = shared.sessions.get(node) {
                session.wake.notify_one();
                woken += 1;
            }
        }
        before = now;
        if let Some(pause) = pause_after_waking(woken) {
            let sleep = shared.store.env.clock.sleep(pause);
            shared.stop.run_until_cancelled(sleep).await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::protocol::{Blob, DesiredAlloc, DesiredSetDelta, DesiredSetFrame};
    use optimus_common::{Name, Timestamp, WorkloadKey};
    use uuid::Uuid;

    use super::*;

    const NODE: NodeId = NodeId(Uuid::from_u128(1));

    /// Builds a state with one node and these allocations: id, release, and whether it should run.
    fn state(allocs: impl Iterator<Item = (u128, u64, bool)>) -> State {
        let name = |text: &str| Name::new(text).unwrap();
        let key = WorkloadKey {
            project: name("p"),
            environment: name("e"),
            workload: name("w"),
        };
        let mut state = State::default();
        for (id, release, run) in allocs {
            let alloc = Alloc {
                id: AllocId(Uuid::from_u128(id)),
                key: key.clone(),
                index: 0,
                release,
                node: NODE,
                ports: vec![],
                devices: vec![],
                run,
                stop_reason: None,
                created_at: Timestamp(1),
                status: None,
                migrate: false,
                draining_since: None,
                unrouted_at: None,
                one_off: None,
            };
            state.allocs.insert(alloc.id, Arc::new(alloc));
        }
        state.reindex();
        state
    }

    fn to_desired<'a>(allocs: impl Iterator<Item = &'a Arc<Alloc>>) -> Vec<DesiredAlloc> {
        let convert = |alloc: &Arc<Alloc>| {
            let key = alloc.key.clone();
            let ports = alloc.ports.clone();
            DesiredAlloc {
                id: alloc.id,
                key,
                index: alloc.index,
                release: alloc.release,
                run: alloc.run,
                ports,
                spec: Blob(vec![]),
            }
        };
        allocs.map(convert).collect()
    }

    #[test]
    fn only_large_changes_delay_the_next_and_by_at_most_a_second() {
        assert_eq!(pause_after_waking(99), None);
        assert_eq!(pause_after_waking(500), Some(Duration::from_millis(500)));
        assert_eq!(pause_after_waking(u32::MAX), Some(Duration::from_secs(1)));
    }

    #[test]
    fn only_changed_allocations_are_sent() {
        let before = state((1..=200).map(|id| (id, 1, true)));
        // One is removed, one is added, one changes release and one is to stop.
        let now = state((2..=201).map(|id| (id, if id == 7 { 2 } else { 1 }, id != 9)));
        let old_set = SentSet::of(&before, NODE);
        let new_set = SentSet::of(&now, NODE);
        let allocs =
            to_desired(desired_allocs(&now, NODE).filter(|alloc| !old_set.is_current(alloc)));
        let change = DesiredSetDelta {
            generation: 2,
            allocs,
            gone: old_set.removed_in(&new_set),
        };
        assert_eq!((change.allocs.len(), change.gone.len()), (3, 1));
        let mut agent_set = DesiredSetFrame {
            generation: 1,
            allocs: to_desired(desired_allocs(&before, NODE)),
        };
        agent_set.apply_delta(change);
        assert_eq!(
            agent_set,
            DesiredSetFrame {
                generation: 2,
                allocs: to_desired(desired_allocs(&now, NODE))
            }
        );
    }
}
