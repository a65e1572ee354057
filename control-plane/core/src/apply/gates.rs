//! Requests the backups that a held deployment waits for, and repeats a deploy that a gate has ended.

use optimus_common::DeploymentId;

use super::*;
use crate::deployments::{gates, update_backup};

impl Applier<'_> {
    /// Requests the backups of a held deployment, or ends it if one is refused.
    pub(super) fn back_up_before(&mut self, id: DeploymentId) -> bool {
        let Some(held) =
            (self.state.deployments.get(&id).cloned()).filter(|row| row.phase.is_forward())
        else {
            return false;
        };
        let mut has_changed = false;
        for (key, run) in update_backup::runs(&held) {
            let (task, trigger) = (BackupTask::Backup, Trigger::Request);
            match self.backup_step(
                key.clone(),
                BackupStep::Request {
                    id: run,
                    task,
                    trigger,
                },
            ) {
                ApplyResult::Refused(_) => {
                    let reason = Reason::NotBackedUp {
                        workload: key.workload.to_string(),
                    };
                    self.held_step(DeploymentStep::Expire { id, reason });
                    return true;
                }
                ApplyResult::Unchanged { .. } => {}
                ApplyResult::Done { .. } | ApplyResult::Deployed { .. } => has_changed = true,
            }
        }
        has_changed
    }

    /// Requests a deploy again that was stopped only by a hazard.
    pub(super) fn repeat_held(&mut self, key: WorkloadKey, id: DeploymentId) -> ApplyResult {
        let state = &*self.state;
        let Some(stopped) = gates::ended_by_hazard(state, &key) else {
            let why = DeploymentActionError::NotStoppedByRehearsal;
            return ApplyResult::Refused(CommandError::InvalidDeploymentAction { key, why });
        };
        let has_waited = |row: &&Arc<Deployment>| {
            (row.rehearsal.as_ref()).is_some_and(|gate| gate.awaits.contains(&stopped.id))
                || (row.backup.is_some() && row.backup == stopped.backup)
        };
        let mut members: Vec<(Arc<Workload>, u64)> = (state
            .workloads_in(&key.project, &key.environment))
        .filter_map(|workload| {
            let row = state.deployments_of(&workload.key).rfind(has_waited)?;
            gates::is_newest_request(workload, row).then(|| (workload.clone(), row.release))
        })
        .collect();
        // The named workload gets the request's ID.
        members.sort_by_key(|(workload, _)| workload.key != key);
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
