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
//!
//! Only the modules that change or describe a [`Pair`] read it. The others use the functions in `queries`.
//!
//! A primary that requested and used up grants would need a second state machine in the agent, so instances only obey
//! instructions. Both instances belong to one workload, so releases, permissions, logs and backups keep one name. A switchover
//! is a failover after a last flush, so that one path is tested instead of two.

mod messages;
mod monitor;
mod prediction;
mod queries;
mod transitions;

pub use messages::{Action, Instruction, Link, PendingCommit, Report, Role};
pub use monitor::{Conditions, Isolated, Monitor, PROBE_TIMEOUT};
use optimus_common::{NodeId, WorkloadKey};
pub use prediction::next_pair_step;
pub use queries::down_primary_slot;
pub use queries::has_pair;
pub use queries::is_primary_up;
pub use queries::node_of;
pub use queries::role_of;
pub(crate) use queries::{
    accepts_clients, can_take_over, has_had_pair, is_primary_in_doubt, is_settled, serving_allocs,
};
pub use queries::{alloc_of, is_active, is_standby};

use crate::state::{BackupPhase, BackupTask, Pair, PairPhase, State};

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
