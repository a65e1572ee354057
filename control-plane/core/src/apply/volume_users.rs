//! Stops the other users of a shared volume while a restore replaces it, and starts them again afterwards.

use optimus_common::DeploymentId;

use super::*;

impl Applier<'_> {
    /// Brings the other users of a workload's volumes into line with its backup runs. Running ones are stopped only if
    /// `may_stop` is set. Repeating this changes nothing.
    pub(super) fn follow_shared_restore(&mut self, key: &WorkloadKey, may_stop: bool) {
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
                    .is_some_and(|workload| may_stop && !workload.stopped)
                {
                    if crate::stacks::stays_stopped(self.state, &user) {
                        self.suspend(user, StopCause::User);
                    } else {
                        stopped.insert(user.workload.clone());
                        self.suspend(user, StopCause::Backup);
                    }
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
                    && self.awaits_resumption(&user)
                {
                    let deployment = self.deployment_id_for(&user);
                    self.resume_workload(&user, deployment);
                }
            }
        }
        if stopped != row.stopped_users
            && let Some(row) = self.state.backups.get_mut(key)
        {
            Arc::make_mut(row).stopped_users = stopped;
        }
    }

    /// Derives an ID that sorts by time, because the proposer does not know which workloads will start.
    pub(super) fn deployment_id_for(&self, key: &WorkloadKey) -> DeploymentId {
        let hash = blake3::hash(format!("start {key} at {}", self.index).as_bytes());
        let mut unique = [0; 10];
        unique.copy_from_slice(&hash.as_bytes()[..10]);
        DeploymentId(uuid::Builder::from_unix_timestamp_millis(self.at.0, &unique).into_uuid())
    }
}
