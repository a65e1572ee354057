//! Makes held deployments wait for rehearsals, and stores the reports. [`crate::deployments::rehearsal`] has the rules.

use optimus_common::DeploymentId;
use optimus_common::model::rehearsal::RehearsalReport;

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
        let named = self.accepted.clone();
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
                    named: named.clone(),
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
}
