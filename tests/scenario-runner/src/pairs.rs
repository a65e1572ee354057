//! A model of the leader task that watches databases with a standby. An instance works while its replica is ready.

use optimus_common::WorkloadKey;
use optimus_core::standby::{self, Role};
use optimus_core::state::{
    Command, DatabaseChange, HandoverCause, PairChange, PairPhase, State, Transition,
};

/// Returns the next transition of each pair that has one.
pub fn transitions(state: &State) -> Vec<Command> {
    state
        .databases
        .pairs
        .keys()
        .filter_map(|key| transition(state, key))
        .collect()
}

fn transition(state: &State, key: &WorkloadKey) -> Option<Command> {
    let pair = state.pair(key)?;
    let is_up = |node| state.nodes.get(&node).is_some_and(|node| node.up);
    let works = |role| {
        standby::alloc_of(state, key, role)
            .is_some_and(|alloc| alloc.is_ready() && is_up(alloc.node))
    };
    let transition = match (works(Role::Primary), works(Role::Standby), pair.phase) {
        (true, has_standby, _) | (false, has_standby @ true, PairPhase::Promoting) => {
            pair.expected_transition(has_standby)?
        }
        (false, true, PairPhase::InSync) if !is_up(pair.primary.node) => Transition::Promote {
            cause: HandoverCause::NodeLost,
            floor: 0,
        },
        _ => return None,
    };
    Some(Command::Database {
        key: key.clone(),
        change: DatabaseChange::Pair {
            version: pair.version,
            change: PairChange::Transition(transition),
        },
    })
}
