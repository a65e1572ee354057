//! Answers the questions that other modules have about roles, so that they need not know the phases of a pair.
//!
//! Each query accepts any workload, whether or not it is a database with a standby.

use std::sync::Arc;

use optimus_common::{NodeId, WorkloadKey};

use super::Role;
use crate::state::{Alloc, PairPhase, State, VolumeKey};

/// Returns whether a workload runs as a primary and a standby. The standby need not be placed yet.
pub fn has_pair(state: &State, key: &WorkloadKey) -> bool {
    state.pair(key).is_some()
}

/// Returns whether a workload has had a pair since its volume was created, so that several nodes may have its data.
pub(crate) fn has_had_pair(state: &State, key: &WorkloadKey) -> bool {
    state.databases.pair_histories.contains_key(key)
}

/// Returns whether a database's instances should run, so that their silence means a failure.
pub fn is_active(state: &State, key: &WorkloadKey) -> bool {
    let is_moving =
        VolumeKey::of_database(key).is_some_and(|volume| state.locking_move(&volume).is_some());
    !is_moving
        && state
            .workload(key)
            .is_some_and(|row| !row.stopped && row.replicas > 0)
}

/// Returns the node of the instance with this role.
pub fn node_of(state: &State, key: &WorkloadKey, role: Role) -> Option<NodeId> {
    Some(state.pair(key)?.instance(role)?.node)
}

/// Returns the allocation that should run the instance with this role.
pub fn alloc_of<'s>(state: &'s State, key: &WorkloadKey, role: Role) -> Option<&'s Arc<Alloc>> {
    let (key, pair) = state.databases.pairs.get_key_value(key)?;
    let instance = pair.instance(role)?;
    state
        .allocs_in_slot(key, instance.slot)
        .find(|alloc| alloc.run && alloc.node == instance.node)
}

/// Returns the role of an allocation, or `None` unless it is a replica of a pair.
pub fn role_of(state: &State, alloc: &Alloc) -> Option<Role> {
    let pair = state.pair(&alloc.key).filter(|_| !alloc.is_command())?;
    Some(match pair.primary.node == alloc.node {
        true => Role::Primary,
        false => Role::Standby,
    })
}

/// Returns whether an allocation belongs to a database with a standby, and is not its primary.
pub fn is_standby(state: &State, alloc: &Alloc) -> bool {
    role_of(state, alloc) == Some(Role::Standby)
}

/// Returns the replicas of a workload that should run and have its current data: all but a database's standby.
pub(crate) fn serving_allocs<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
) -> impl Iterator<Item = &'s Arc<Alloc>> {
    state
        .allocs_of(key)
        .filter(|alloc| alloc.run && !is_standby(state, alloc))
}

/// Returns a test for the replicas to which the service name may lead: a pair's primary, or else all ready replicas.
pub(crate) fn accepts_clients<'s>(
    state: &'s State,
    key: &WorkloadKey,
) -> impl Fn(&Alloc) -> bool + use<'s> {
    // The leader knows sooner than a health check whether a primary accepts connections.
    let pair = state.pair(key);
    move |alloc| pair.map_or_else(|| alloc.is_ready(), |pair| pair.serves_from(alloc))
}

/// Returns whether a pair's primary has started and is not down, or `None` if the workload has no pair.
pub fn is_primary_up(state: &State, key: &WorkloadKey) -> Option<bool> {
    let pair = state.pair(key)?;
    Some(pair.phase != PairPhase::Starting && !pair.health.primary_down)
}

/// Returns the slot of a primary that is down. The leader notices this before the health check does.
pub fn down_primary_slot(state: &State, key: &WorkloadKey) -> Option<u32> {
    let pair = state.pair(key)?;
    pair.health.primary_down.then_some(pair.primary.slot)
}

/// Returns whether the recorded primary may be writing WAL that its successor will not have.
pub(crate) fn is_primary_in_doubt(state: &State, key: &WorkloadKey) -> bool {
    is_active(state, key)
        && state.pair(key).is_some_and(|pair| {
            matches!(
                pair.phase,
                PairPhase::Draining | PairPhase::Promoting | PairPhase::Recovering
            )
        })
}

/// Returns whether a standby has every commit, and is able to become the primary.
pub(crate) fn can_take_over(state: &State, key: &WorkloadKey) -> bool {
    let Some(pair) = state.pair(key) else {
        return false;
    };
    let node = pair
        .standby
        .and_then(|standby| state.nodes.get(&standby.node));
    matches!(
        pair.phase,
        PairPhase::InSync | PairPhase::Draining | PairPhase::Promoting
    ) && pair.health.standby_error.is_none()
        && node.is_some_and(|node| node.up)
}

/// Returns whether no transition is expected: the workload has no pair, or one that is in sync and has no request.
pub(crate) fn is_settled(state: &State, key: &WorkloadKey) -> bool {
    state
        .pair(key)
        .is_none_or(|pair| pair.phase == PairPhase::InSync && pair.request.is_none())
}
