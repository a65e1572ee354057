//! Stops a workload for a backup or a restore, and starts it again unless a user has decided otherwise meanwhile.

use optimus_common::DeploymentId;

use super::deployments::DeploymentParams;
use super::*;

impl Applier<'_> {
    /// Stops a running workload. Unlike a user's stop, this keeps a held deployment.
    pub(super) fn suspend(&mut self, key: WorkloadKey, cause: StopCause) -> ApplyResult {
        if !self.state.had(Feature::Suspensions) {
            return self.stop_workload(key);
        }
        let workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        if !workload.is_meant_to_run() || workload.stop_cause == Some(cause) {
            return self.unchanged();
        }
        self.halt(workload, cause, false)
    }

    /// Returns whether the backup or the restore that stopped a workload should still start it.
    pub(super) fn awaits_resumption(&self, key: &WorkloadKey) -> bool {
        // A run may have stopped it before the cluster recorded causes.
        !self.state.had(Feature::Suspensions)
            || self.state.workload(key).is_some_and(|workload| {
                workload.stopped && matches!(workload.stop_cause, None | Some(StopCause::Backup))
            })
    }

    /// Returns the end of a result that names the workloads whose start the run does not wait for. A restore waits only
    /// for its own workload.
    pub(super) fn describe_pending_starts(
        &self,
        key: &WorkloadKey,
        row: &BackupRow,
        run: &BackupRun,
        resumes: bool,
    ) -> String {
        let own = (resumes && run.task == BackupTask::Backup).then_some(&key.workload);
        let others = row.stopped_users.iter().filter(|name| {
            run.phase == BackupPhase::Working
                && self.awaits_resumption(&WorkloadKey {
                    workload: (*name).clone(),
                    ..key.clone()
                })
        });
        let names: Vec<&str> = own
            .into_iter()
            .chain(others)
            .map(|name| name.as_str())
            .collect();
        if names.is_empty() || !self.state.had(Feature::Suspensions) {
            return String::new();
        }
        format!(
            "; now starting {} again, see `optimus status`",
            names.join(", ")
        )
    }

    /// Starts a workload after a backup or a restore. It does nothing if the workload is being removed.
    pub(super) fn resume_workload(&mut self, key: &WorkloadKey, deployment: DeploymentId) {
        // The start has no release to roll back to, as after any other stop.
        if let Some(workload) = self.state.workload(key).filter(|row| row.is_suspended()) {
            let workload = Workload {
                stop_cause: None,
                ..Workload::clone(workload)
            };
            self.state.insert_workload(workload);
        }
        match self.workload_for_update(key) {
            Ok(workload) if self.state.had(Feature::Changes) => {
                self.start_unchanged(workload, deployment)
            }
            _ => {
                self.restart(key.clone(), deployment, true);
            }
        }
    }

    /// Starts new replicas with exactly the spec, the secret versions and the image that the workload had.
    fn start_unchanged(&mut self, mut workload: Workload, id: DeploymentId) {
        let key = workload.key.clone();
        let current = self.state.release(&key, workload.release);
        let Some(current) = current.filter(|release| !release.held).cloned() else {
            // The workload has never run, so its environment must admit it first.
            self.restart(key, id, true);
            return;
        };
        let number = workload.newest + 1;
        let release = Release {
            number,
            created_at: self.at,
            force_restart: true,
            ..Release::clone(&current)
        };
        self.state
            .releases
            .insert((key.clone(), number), Arc::new(release));
        self.copy_record(&key, current.number, number);
        let params = DeploymentParams {
            id,
            release: number,
            from: rollout_fallback(self.state, &workload),
            from_copies: self.rollback_replicas(&workload),
            trigger: match self.is_release_unproven(&workload) {
                true => DeploymentTrigger::Deploy,
                false => DeploymentTrigger::Restart,
            },
            change: None,
        };
        self.start_deployment(&mut workload, params);
        self.put_workload(workload);
    }
}
