//! Predicts the leader's transitions for a dry run, which has no reports from the instances.

use optimus_common::WorkloadKey;

use super::{Role, alloc_of};
use crate::state::{
    Command, DatabaseChange, HandoverCause, PairChange, PairPhase, PairRequest, State, Transition,
    is_node_reachable,
};

/// Returns the transition that the leader makes next if a pair's ready instances comply.
pub fn next_pair_step(state: &State, key: &WorkloadKey) -> Option<Command> {
    let pair = state.pair(key)?;
    let is_ready = |role| {
        alloc_of(state, key, role)
            .is_some_and(|alloc| alloc.is_ready() && is_node_reachable(state, alloc))
    };
    let transition = match (pair.phase, pair.request) {
        _ if !is_ready(Role::Primary) => return None,
        (PairPhase::Starting, _) => Transition::Started { timeline: 0 },
        (PairPhase::InSync, Some(PairRequest::ReleaseStandby)) => Transition::Detach,
        _ if !is_ready(Role::Standby) => return None,
        (PairPhase::Alone, None) => Transition::Resync,
        (PairPhase::Syncing, _) => Transition::Synced { floor: 0 },
        (PairPhase::InSync, Some(PairRequest::Switchover)) => Transition::Drain,
        (PairPhase::Draining, _) => Transition::Promote {
            cause: HandoverCause::Switchover,
            floor: 0,
        },
        (PairPhase::Promoting, _) => Transition::Confirm { timeline: 0 },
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
