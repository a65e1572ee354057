//! Node drains and rebalancing. This module selects the allocations to migrate, and the reconciler migrates them.
//!
//! ```text
//!   cordoned, draining ── services, wave by wave ── jobs run to completion ── daemons ── none left ──► drained
//!          └── deadline ──► remaining allocations are stopped, even without capacity elsewhere
//! ```
//!
//! A workload's wave size is the number of replicas that may be unavailable (`update.max_unavailable`, at most
//! `update.parallel`). A replica is marked for migration only while enough others are ready. A replacement that is
//! running but not ready does not count. A drain for a reboot does not wait for the replicas that cannot move.

mod pinned;
mod preview;
mod quorum;
mod rebalance;

use std::collections::BTreeMap;

use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{AllocId, NodeId, Reason, Timestamp, WorkloadKey};

use crate::future_timestamps::zero_if_future;
use crate::replication::Replication;
use crate::standby::{self, Role};
use crate::state::{Alloc, Command, Drain, Node, State, Workload};
use crate::volume_moves;

pub use pinned::is_pinned;
pub use pinned::pinned_replicas;
pub use preview::{DrainEffect, DrainSimulation, PreviewedReplica, preview, preview_reboot};
pub use quorum::quorum_warning;
pub use rebalance::spreading_move;
pub use rebalance::{ProposedMove, rebalance};

/// Maximum number of allocations marked or stopped in one batch.
const BATCH_MAX: usize = 500;

/// The changes that active drains need.
#[derive(Debug, Default, PartialEq)]
pub struct DrainDecision {
    /// Allocations to replace on other nodes.
    pub migrate: Vec<AllocId>,
    /// Allocations to stop without waiting for a replacement.
    pub stop: Vec<(AllocId, Reason)>,
    pub commands: Vec<Command>,
    pub wake_at: Option<Timestamp>,
}

/// Computes the next wave of every active drain.
pub fn decide(state: &State, now: Timestamp) -> DrainDecision {
    let mut outcome = DrainDecision::default();
    let mut budget = DisruptionBudget {
        state,
        remaining: BTreeMap::new(),
    };
    for node in state.nodes.values() {
        let Some(drain) = node.drain.as_ref().filter(|d| d.done_at.is_none()) else {
            continue;
        };
        if outcome.migrate.len() + outcome.stop.len() >= BATCH_MAX {
            outcome.wake_at = Some(now);
            break;
        }
        node_wave(state, node, drain, now, &mut budget, &mut outcome);
    }
    outcome
}

/// Returns the automatic rebalancing command once per interval. A command with no moves also starts the next interval.
pub fn auto_rebalance(state: &State, now: Timestamp) -> Option<Command> {
    let row = state
        .rebalance
        .filter(|row| row.automatic && now >= zero_if_future(row.since, now) + row.every)?;
    let busy = state.nodes.values().any(|n| n.is_draining())
        || state.allocs.values().any(|a| a.run && a.migrate);
    let moves = if busy {
        vec![]
    } else {
        rebalance(state, now, row.moves as usize)
    };
    Some(Command::Rebalance {
        moves: moves.into_iter().map(|m| m.alloc).collect(),
    })
}

/// Returns whether an allocation keeps the drain from completing.
fn blocks_drain(state: &State, node: &Node, drain: &Drain, alloc: &Alloc) -> bool {
    !(alloc.has_ended()
        || drain.keep_daemons && kind_of(state, alloc) == Some(Kind::Daemon)
        || drain.reboot && pinned::stays_for_reboot(state, node, alloc))
}

fn node_wave(
    state: &State,
    node: &Node,
    drain: &Drain,
    now: Timestamp,
    budget: &mut DisruptionBudget<'_>,
    outcome: &mut DrainDecision,
) {
    let remaining: Vec<&Alloc> = state
        .allocs_on(node.id)
        .map(|a| &**a)
        .filter(|a| blocks_drain(state, node, drain, a))
        .collect();
    // On an unreachable node, allocations that should not run are stopped when the node returns.
    if remaining.iter().all(|a| !node.up && !a.run) && !volume_moves::blocks_drain(state, node) {
        return outcome
            .commands
            .push(Command::NodeDrained { node: node.id });
    }
    if let Some(deadline) = drain.deadline {
        if now >= deadline {
            let reason = Reason::Drained {
                node: node.facts.name.clone(),
            };
            let all = remaining.iter().filter(|a| a.run).take(BATCH_MAX);
            return outcome.stop.extend(all.map(|a| (a.id, reason.clone())));
        }
        outcome.wake_at = Some(outcome.wake_at.map_or(deadline, |at| at.min(deadline)));
    }
    let only_daemons = remaining
        .iter()
        .all(|a| kind_of(state, a) == Some(Kind::Daemon));
    for alloc in remaining.into_iter().filter(|a| a.run && !a.migrate) {
        if outcome.migrate.len() >= BATCH_MAX {
            outcome.wake_at = Some(now);
            return;
        }
        let should_migrate = match kind_of(state, alloc) {
            Some(Kind::Service) => budget.try_take(alloc),
            Some(Kind::Daemon) => only_daemons,
            Some(Kind::Job) => false, // Jobs run to completion.
            None => true,
        };
        if should_migrate {
            outcome.migrate.push(alloc.id);
        }
    }
}

fn kind_of(state: &State, alloc: &Alloc) -> Option<Kind> {
    if alloc.is_command() {
        return Some(Kind::Job); // A command runs to completion, like a job.
    }
    state
        .release(&alloc.key, alloc.release)
        .map(|r| r.spec.kind)
}

/// Returns how many replicas of a service may be unavailable at once.
fn wave_size(spec: &WorkloadSpec, replicas: u32) -> u32 {
    let update = &spec.update;
    // If none may be unavailable, replicas are replaced one at a time before they stop.
    update
        .max_unavailable
        .map_or(u32::MAX, |amount| amount.resolve_floor(replicas))
        .min(update.parallel)
        .max(1)
}

/// Tracks how many more replicas of each workload may be migrated.
struct DisruptionBudget<'a> {
    state: &'a State,
    remaining: BTreeMap<WorkloadKey, u32>,
}

impl DisruptionBudget<'_> {
    fn try_take(&mut self, alloc: &Alloc) -> bool {
        // A replica that is not serving can move without disruption.
        if !alloc.is_ready() {
            return true;
        }
        let Some(workload) = self.state.workload(&alloc.key) else {
            return true;
        };
        let allowed = self
            .remaining
            .entry(alloc.key.clone())
            .or_insert_with(|| Self::count(self.state, workload));
        if *allowed == 0 {
            return false;
        }
        *allowed -= 1;
        true
    }

    /// Counts the ready, non-migrating replicas in excess of the required minimum.
    fn count(state: &State, workload: &Workload) -> u32 {
        let Some(release) = state.release(&workload.key, workload.release) else {
            return 0;
        };
        let replicas = crate::deployments::serving_replicas(state, workload);
        let is_available = |a: &&std::sync::Arc<Alloc>| {
            a.run && !a.migrate && a.is_ready() && crate::state::is_node_reachable(state, a)
        };
        let ready: std::collections::BTreeSet<u32> = state
            .allocs_of(&workload.key)
            .filter(|a| a.index < replicas)
            .filter(is_available)
            .map(|a| a.index)
            .collect();
        let required = replicas.saturating_sub(wave_size(&release.spec, replicas));
        (ready.len() as u32).saturating_sub(required)
    }
}

/// Lists the allocations left on a draining node, each with the reason why it is still there.
pub fn remaining_allocs(state: &State, node: NodeId) -> Vec<(String, String)> {
    let Some((row, drain)) = state
        .nodes
        .get(&node)
        .and_then(|n| Some((n, n.drain.as_ref()?)))
    else {
        return vec![];
    };
    let why = |alloc: &Alloc| {
        if let Some(reason) = primary_wait(state, alloc) {
            return reason;
        }
        match kind_of(state, alloc) {
        _ if !alloc.run => "is stopping".to_owned(),
        Some(Kind::Job) => "is finishing its job run".to_owned(),
        Some(Kind::Daemon) => "is a daemon and stops last".to_owned(),
        _ if alloc.migrate => match state.workload(&alloc.key).and_then(|w| state.release(&w.key, w.release)) {
            Some(release) if replacement(state, alloc).is_none() => {
                crate::scheduler::unschedulable_reason(state, &alloc.key, &release.spec, row.changed_at)
                    .map_or("is waiting for its replacement to be scheduled".into(), |r| r.to_string())
            }
            _ => match replacement(state, alloc).and_then(|new| new.status.as_ref()?.effective_reason()).filter(|r| !r.is_benign()) {
                Some(reason) => format!("is waiting for its replacement to become ready: {reason}"),
                None => "is waiting for its replacement to become ready".to_owned(),
            },
        },
        _ => "is queued: the maximum number of its workload's replicas are already migrating or not ready".to_owned(),
    }
    };
    // Daemons and queued replicas only wait for the others, so list first the replicas that hold up the drain.
    let mut remaining: Vec<_> = state
        .allocs_on(node)
        .filter(|a| blocks_drain(state, row, drain, a))
        .collect();
    remaining.sort_by_key(|a| match kind_of(state, a) {
        _ if a.run && a.migrate => 0,
        _ if !a.run => 1,
        Some(Kind::Job) => 2,
        Some(Kind::Daemon) => 4,
        _ => 3,
    });
    remaining
        .into_iter()
        .map(|a| (a.subject(), why(a)))
        .collect()
}

/// Explains why a database's primary is still there. It is not replaced, but hands over to its standby.
fn primary_wait(state: &State, alloc: &Alloc) -> Option<String> {
    let replication = Replication::of(state, &alloc.key)
        .filter(|_| alloc.run && standby::role_of(state, alloc) == Some(Role::Primary))?;
    let waiting = "is the primary, and is waiting for a switchover";
    Some(match replication.check_switchover() {
        Ok(()) => waiting.to_owned(),
        Err(cause) => format!("{waiting}: {cause}"),
    })
}

fn replacement<'a>(state: &'a State, alloc: &'a Alloc) -> Option<&'a std::sync::Arc<Alloc>> {
    state
        .allocs_in_slot(&alloc.key, alloc.index)
        .find(|a| a.run && !a.migrate && a.id != alloc.id)
}
