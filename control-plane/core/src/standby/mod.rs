//! Failover of PostgreSQL to one synchronous standby.
//!
//! ```text
//!   Starting ─► Alone ─► Syncing ─► InSync ─► Draining (switchover)
//!                 ▲◄────────┴─────────┤          │
//!                 │                   ▼ failover │
//!                 └─────────────── Promoting ◄───┘
//!          confirm or reinstate
//! ```
//!
//! The leader repeats each instance's [`Instruction`], and gets a [`Report`] back. A [`Monitor`] turns the reports into
//! transitions. Timeouts only choose when to act; safety rests on these rules:
//!
//! 1. A transition is a compare-and-set on the pair's version, and uses only reports of that version.
//! 2. An instance stores an instruction before it acts, and ignores older ones.
//! 3. A primary waits for one standby, whose name is unique to its copy, unless the pair is `Alone`.
//! 4. The pair is `InSync` only after the primary has seen a commit wait, and then the standby flush all earlier WAL.
//! 5. Only the in-sync copy is promoted. It acknowledges no commit until it is confirmed.

mod messages;
mod monitor;
mod transitions;

use std::sync::Arc;

pub use messages::{Action, Instruction, Link, PendingCommit, Report, Role};
pub use monitor::{Conditions, Isolated, Monitor};
use optimus_common::{NodeId, WorkloadKey};

use crate::state::{Alloc, BackupPhase, BackupTask, Pair, PairPhase, State};

/// Returns the allocation that should run the instance with this role.
pub fn alloc_of<'s>(state: &'s State, key: &WorkloadKey, role: Role) -> Option<&'s Arc<Alloc>> {
    let (key, pair) = state.databases.pairs.get_key_value(key)?;
    let instance = pair.instance(role)?;
    state
        .allocs_in_slot(key, instance.slot)
        .find(|alloc| alloc.run && alloc.node == instance.node)
}

/// Returns whether an allocation belongs to a database with a standby, and is not its primary.
pub fn is_standby(state: &State, alloc: &Alloc) -> bool {
    !alloc.is_command()
        && state
            .pair(&alloc.key)
            .is_some_and(|pair| pair.primary.node != alloc.node)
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

/// Returns whether a database's instances should run, so that their silence means a failure.
pub fn is_active(state: &State, key: &WorkloadKey) -> bool {
    let is_moving = crate::databases::volume_key(key)
        .is_some_and(|volume| state.locking_move(&volume).is_some());
    !is_moving
        && state
            .workload(key)
            .is_some_and(|row| !row.stopped && row.replicas > 0)
}

/// Returns an instance's instruction, with the parts that depend on more than the pair.
pub fn instruction(state: &State, key: &WorkloadKey, role: Role) -> Option<Instruction> {
    let mut instruction = state.pair(key)?.instruction(role)?;
    if let Some(history) = state.databases.pair_histories.get(key) {
        instruction.diverged.clone_from(&history.diverged);
    }
    // The standby's node may have the data to which a failed restore returns.
    if role == Role::Standby
        && state
            .backups
            .get(key)
            .is_some_and(|row| row.replaced_primary.is_some())
    {
        instruction.action = Action::Report;
    }
    Some(instruction)
}

/// Returns whether the standby has every commit, and is able to become the primary.
pub(crate) fn can_take_over(state: &State, pair: &Pair) -> bool {
    let node = pair
        .standby
        .and_then(|standby| state.nodes.get(&standby.node));
    matches!(
        pair.phase,
        PairPhase::InSync | PairPhase::Draining | PairPhase::Promoting
    ) && pair.health.standby_error.is_none()
        && node.is_some_and(|node| node.up)
}

pub fn conditions(state: &State, key: &WorkloadKey) -> Conditions {
    let mut runs = state
        .backups
        .get(key)
        .into_iter()
        .flat_map(|row| row.live());
    let is_backing_up =
        runs.any(|run| run.task == BackupTask::Backup && run.phase == BackupPhase::Working);
    Conditions {
        is_ready: alloc_of(state, key, Role::Primary)
            .is_some_and(|alloc| alloc.is_ready() && crate::state::is_node_reachable(state, alloc)),
        freeze: crate::state::FREEZE_MAX.as_duration() * u32::from(is_backing_up),
        isolated: None,
    }
}

/// Returns the instance that more of the other nodes cannot reach, or `None` if no other node probes them.
pub fn isolated(state: &State, pair: &Pair) -> Option<Isolated> {
    let (primary, standby) = (pair.primary.node, pair.standby?.node);
    let witnesses: Vec<_> = state
        .nodes
        .values()
        .filter(|node| node.up && ![primary, standby].contains(&node.id))
        .filter_map(|node| node.facts.proxy.as_ref())
        .collect();
    let reports = |node: NodeId| {
        let proxies = witnesses.iter();
        proxies
            .filter(|proxy| proxy.unreachable_nodes.contains(&node))
            .count()
    };
    (!witnesses.is_empty()).then(|| match reports(primary).cmp(&reports(standby)) {
        std::cmp::Ordering::Greater => Isolated::Primary,
        std::cmp::Ordering::Less => Isolated::Standby,
        std::cmp::Ordering::Equal => Isolated::Neither,
    })
}

/// Distrusts the recorded roles of all pairs, because a restored state may lack later failovers.
pub fn begin_recovery(state: &mut State) {
    for (key, mut pair) in state.databases.pairs.clone() {
        pair.version = state.index.max(pair.version + 1);
        pair.phase = PairPhase::Recovering;
        pair.request = None;
        pair.handover
            .take_if(|handover| handover.succeeded.is_none());
        state.databases.pairs.insert(key, pair);
    }
}
