//! Runs a change on a copy of the state, to learn which deployments it creates.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::model::rehearsal::RehearsalMode;
use optimus_common::spec::Kind;
use optimus_common::{Timestamp, WorkloadKey};

use crate::state::command::Admitted;
use crate::state::{
    Actor, Alloc, ApplyResult, Command, Deployment, Release, State, Workload, can_update_in_place,
};

/// The states before and after a change.
pub struct Trial<'s> {
    pub(super) before: &'s State,
    /// `before` with the change's secrets.
    pub prepared: State,
    /// The state after the change, or `before` if the state machine refuses it.
    pub(super) after: State,
    pub(super) now: Timestamp,
    workloads: BTreeSet<WorkloadKey>,
    /// The workloads whose replicas all stop.
    pub(super) stopped: Vec<WorkloadKey>,
}

impl<'s> Trial<'s> {
    pub(super) fn run(before: &'s State, change: &Admitted, actor: Actor, now: Timestamp) -> Self {
        let mut prepared = before.clone();
        for secret in &change.secrets {
            prepared.simulate(secret.clone(), now);
        }
        let mut after = prepared.clone();
        let workloads: BTreeSet<WorkloadKey> = (change.commands().flat_map(Command::workloads))
            .cloned()
            .collect();
        // Scaling is frequent, and creates no release.
        let mut is_applied = !matches!(change.command, Command::Scale { .. });
        for command in [&change.command].into_iter().chain(&change.then) {
            let (actor, command) = (Box::new(actor.clone()), Box::new(command.clone()));
            is_applied = is_applied
                && !matches!(
                    after.simulate(Command::Audited { actor, command }, now),
                    ApplyResult::Refused(_)
                );
        }
        let stops = change
            .command
            .parts()
            .into_iter()
            .filter_map(Command::stopped_workload);
        let dropped = change.dropped.iter().filter(|_| is_applied);
        Trial {
            before,
            after: if is_applied { after } else { before.clone() },
            prepared,
            now,
            workloads,
            stopped: stops.chain(dropped).cloned().collect(),
        }
    }

    /// Returns the workloads that the change creates or modifies, or makes follow a rollback.
    pub(super) fn changed(&self) -> impl Iterator<Item = &Workload> {
        // The rollback of a whole deploy reaches workloads that its command does not name.
        let is_whole = self.workloads.len() == 1;
        let named = self.workloads.iter().filter(move |_| !is_whole);
        let beside = (self.workloads.iter().filter(move |_| is_whole))
            .flat_map(|key| self.after.workloads_in(&key.project, &key.environment));
        let starts_to_follow = |key: &WorkloadKey| {
            self.after.pending_rollbacks.get(key) != self.before.pending_rollbacks.get(key)
        };
        (named
            .filter_map(|key| self.after.workload(key))
            .chain(beside))
        .filter(move |row| row.revision > self.before.index || starts_to_follow(&row.key))
        .map(|row| -> &Workload { row })
    }

    /// Returns the deployments that the change creates, except those that end with their rehearsal.
    pub(super) fn started(&self) -> impl Iterator<Item = (&Arc<Deployment>, &Arc<Release>)> {
        self.changed()
            .flat_map(|row| row.held.into_iter().chain(row.deployment))
            .filter(|id| !self.before.deployments.contains_key(id))
            .filter_map(|id| self.after.deployments.get(&id))
            .filter(|row| {
                (row.rehearsal.as_ref()).is_none_or(|gate| gate.mode != RehearsalMode::Only)
            })
            .filter_map(|row| Some((row, self.after.release(&row.key, row.release)?)))
    }

    /// Returns the running replicas that `new` replaces, and does not update in place.
    pub(super) fn replaced_by<'t>(
        &'t self,
        new: &'t Release,
    ) -> impl Iterator<Item = &'t Arc<Alloc>> {
        self.replicas_of(&new.key).filter(move |alloc| {
            let old = self.after.release(&alloc.key, alloc.release);
            old.is_some_and(|old| {
                old.number != new.number && !can_update_in_place(&self.after, old, new)
            })
        })
    }

    /// Returns the long-running replicas of a workload whose nodes are up.
    pub(super) fn replicas_of<'t>(
        &'t self,
        key: &'t WorkloadKey,
    ) -> impl Iterator<Item = &'t Arc<Alloc>> {
        let state = self.before;
        state.allocs_of(key).filter(move |alloc| {
            let is_service = state
                .spec_of(alloc)
                .is_some_and(|spec| spec.kind != Kind::Job);
            is_service
                && alloc.run
                && !alloc.has_ended()
                && !alloc.is_release_step()
                && state.is_node_up(alloc.node)
        })
    }
}
