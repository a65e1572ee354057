//! Makes held deployments wait for rehearsals, and stores the reports. [`crate::deployments::rehearsal`] has the rules.

use optimus_common::DeploymentId;
use optimus_common::model::rehearsal::{RehearsalMode, RehearsalReport};

use super::*;
use crate::deployments::rehearsal;

impl Applier<'_> {
    /// Makes all these held deployments wait for the rehearsals that any of them needs.
    pub(super) fn await_rehearsals(&mut self, ids: &[DeploymentId]) {
        let (state, mode) = (&*self.state, self.rehearsal);
        let is_held = |row: &&Arc<Deployment>| {
            (state.workload(&row.key)).is_some_and(|it| it.held == Some(row.id))
        };
        let held = || {
            ids.iter()
                .filter_map(|id| state.deployments.get(id))
                .filter(is_held)
        };
        let is_needed = |row: &&Arc<Deployment>| {
            let release = state.release(&row.key, row.release);
            release
                .is_some_and(|release| rehearsal::is_needed(state, &row.key, &release.spec, mode))
        };
        let awaits: Vec<DeploymentId> = held().filter(is_needed).map(|row| row.id).collect();
        if awaits.is_empty() {
            return;
        }
        for held in held().cloned().collect::<Vec<_>>() {
            let has_gates =
                self.may_hold(&held.key) || self.needs_host_approval(&held.key, held.release);
            if held.phase == DeploymentPhase::Held && !has_gates {
                self.wait_for_build(&held, None);
            }
            if let Some(row) = self.deployment_mut(held.id) {
                row.rehearsal = Some(Box::new(RehearsalGate {
                    mode,
                    awaits: awaits.clone(),
                    report: None,
                }));
            }
        }
    }

    pub(super) fn record_rehearsal(
        &mut self,
        id: DeploymentId,
        report: Arc<RehearsalReport>,
    ) -> bool {
        if !(self.state.deployments.get(&id)).is_some_and(|row| rehearsal::is_due(self.state, row))
        {
            return false;
        }
        let Some(gate) = self
            .deployment_mut(id)
            .and_then(|row| row.rehearsal.as_mut())
        else {
            return false;
        };
        gate.report = Some(report);
        true
    }

    /// Requests a deploy again that was stopped only by a fault that a user can accept.
    pub(super) fn accept_breaking(&mut self, key: WorkloadKey, id: DeploymentId) -> ApplyResult {
        let is_newest = |row: &&Arc<Deployment>| {
            (self.state.workload(&row.key))
                .is_some_and(|workload| workload.newest == row.release && workload.held.is_none())
        };
        let stopped = (self.state.deployments_of(&key).rev().find(is_newest))
            .filter(|row| matches!(row.reason, Some(Reason::RehearsalStopped { fault }) if fault.is_acceptable()));
        let Some(stopped) = stopped.map(|row| row.id) else {
            let why = DeploymentActionError::NotStoppedByRehearsal;
            return ApplyResult::Refused(CommandError::InvalidDeploymentAction { key, why });
        };
        let has_waited = |row: &&Arc<Deployment>| {
            row.rehearsal
                .as_ref()
                .is_some_and(|gate| gate.awaits.contains(&stopped))
        };
        let mut members: Vec<(Arc<Workload>, u64)> =
            (self.state.workloads_in(&key.project, &key.environment))
                .filter_map(|workload| {
                    let row = self.state.deployments_of(&workload.key).rfind(has_waited);
                    Some((workload.clone(), row.filter(is_newest)?.release))
                })
                .collect();
        // The named workload gets the request's ID.
        members.sort_by_key(|(workload, _)| workload.key != key);
        self.rehearsal = RehearsalMode::AcceptBreaking;
        let before = self.state.clone();
        let mut ids = Vec::new();
        for (n, (workload, release)) in (0..).zip(members) {
            let id = DeploymentId(uuid::Uuid::from_u128(id.0.as_u128().wrapping_add(n)));
            if let refused @ ApplyResult::Refused(_) =
                self.redeploy_release(Workload::clone(&workload), id, release, None)
            {
                *self.state = before;
                return refused;
            }
            ids.push(id);
        }
        self.await_rehearsals(&ids);
        self.done()
    }
}
