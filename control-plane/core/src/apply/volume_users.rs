//! Stops the other users of a shared volume while a restore replaces it, and starts them again afterwards, unless a user
//! has stopped them meanwhile.

use optimus_common::DeploymentId;

use super::*;

impl Applier<'_> {
    /// Brings the other users of a workload's volumes into line with its backup runs. Repeating this changes nothing.
    pub(super) fn follow_shared_restore(&mut self, key: &WorkloadKey) {
        let Some(row) = self.state.backups.get(key).cloned() else {
            return;
        };
        let restore = row.live().find(|run| {
            matches!(run.phase, BackupPhase::Stopping | BackupPhase::Working)
                && crate::backups::replaces_volumes(self.state, key, &run.task)
        });
        let mut stopped = row.stopped_users.clone();
        if let Some(run) = restore {
            for user in crate::backups::other_users(self.state, key, &row, &run.task) {
                if self
                    .state
                    .workload(&user)
                    .is_some_and(|workload| !workload.stopped)
                {
                    if !crate::stacks::stays_stopped(self.state, &user) {
                        stopped.insert(user.workload.clone());
                    }
                    self.stop_workload(user);
                }
            }
        } else {
            for workload in std::mem::take(&mut stopped) {
                let user = WorkloadKey {
                    workload,
                    ..key.clone()
                };
                if self
                    .state
                    .workload(&user)
                    .is_some_and(|workload| workload.stopped)
                {
                    let deployment = self.deployment_id_for(&user);
                    self.restart(user, deployment, true); // Rejected if the workload is being removed.
                }
            }
        }
        if stopped != row.stopped_users
            && let Some(row) = self.state.backups.get_mut(key)
        {
            Arc::make_mut(row).stopped_users = stopped;
        }
    }

    /// Stops a workload. If a backup or a restore has already stopped it, that run will leave it stopped.
    pub(super) fn stop_on_request(&mut self, key: &WorkloadKey) -> ApplyResult {
        let result = self.stop_workload(key.clone());
        let owners: Vec<WorkloadKey> =
            crate::backups::suspensions(self.state, &key.project, &key.environment)
                .into_iter()
                .filter(|suspension| *suspension.workload == key.workload)
                .map(|suspension| suspension.owner.clone())
                .collect();
        if owners.is_empty() || matches!(result, ApplyResult::Refused(_)) {
            return result;
        }
        for owner in owners {
            let Some(row) = self.state.backups.get_mut(&owner).map(Arc::make_mut) else {
                continue;
            };
            row.stopped_users.remove(&key.workload);
            let live = row.runs.iter_mut().filter(|run| !run.phase.is_final());
            for run in live.filter(|_| owner == *key) {
                Arc::make_mut(run).stopped = false;
            }
        }
        self.done()
    }

    /// Derives an ID that sorts by time, because the proposer does not know which workloads will start.
    pub(super) fn deployment_id_for(&self, key: &WorkloadKey) -> DeploymentId {
        let hash = blake3::hash(format!("start {key} at {}", self.index).as_bytes());
        let mut unique = [0; 10];
        unique.copy_from_slice(&hash.as_bytes()[..10]);
        DeploymentId(uuid::Builder::from_unix_timestamp_millis(self.at.0, &unique).into_uuid())
    }
}
