//! Restores a database dump with the policy's `load` command.

use optimus_common::WorkloadKey;
use optimus_common::backup::{
    BackupEvent, BackupRequest, BackupTaskOutput, DumpCommands, FailureKind, Finding,
    PARTLY_LOADED, RepositoryConfig, RestoreParams, WorkerJob, WorkerTask,
};

use super::dump::{self, Spool};
use super::{Backups, LocalContext, cancelled, failed};

impl Backups {
    /// Restores a dump by piping it into the load command in a replica. A dump of the current data is saved first.
    pub(super) async fn load(
        &self,
        request: &BackupRequest,
        snapshot: &str,
        load: &DumpCommands,
        repository: RepositoryConfig,
        LocalContext {
            runs,
            requester: requester_handle,
        }: LocalContext<'_>,
    ) -> BackupEvent {
        let refused = |reason: String| failed(FailureKind::Refused, reason);
        let WorkloadKey {
            project,
            environment,
            workload,
        } = &request.workload;
        let safety_dump = self
            .local_backups_dir
            .join(project.as_str())
            .join(environment.as_str())
            .join(crate::data_dir::PREVIOUS_DUMPS)
            .join(workload.as_str());
        let safety_dump = dump::SafetyDump::new(safety_dump, request.id);
        let spool = match Spool::new(self.local_backups_dir.join(format!(".load-{}", request.id))) {
            Ok(spool) => spool,
            Err(error) => {
                return failed(
                    FailureKind::Storage,
                    format!("failed to prepare a directory for the restored data: {error}"),
                );
            }
        };
        let target = spool.0.join("restored");
        let current_dump = spool.0.join("now");
        let snapshot = snapshot.to_owned();
        let restore = RestoreParams {
            snapshot,
            paths: vec![],
            target: target.clone(),
            dry_run: false,
            replay: None,
            durable: false,
        };
        let event = self
            .run_job(
                WorkerJob {
                    repository,
                    task: WorkerTask::Restore(restore),
                },
                requester_handle,
            )
            .await;
        let event = if requester_handle.cancel.is_cancelled() {
            BackupEvent::Failed(cancelled())
        } else {
            event
        };
        let mut restored = match event {
            BackupEvent::Done(BackupTaskOutput::Restored(restored)) => restored,
            BackupEvent::Failed(failure) if safety_dump.exists() => {
                return BackupEvent::Failed(safety_dump.roll_back(runs, &load.load, failure).await);
            }
            other => return other,
        };
        // Do not dump again if a previous agent died during the load: the current data is then a mix of old and
        // restored.
        if !safety_dump.exists() {
            if let Err(reason) = dump::dump(runs, &load.dump, &current_dump).await {
                return refused(format!(
                    "the dump was not loaded, because the current data could not be saved: the `backup.dump` command {reason}; if the data is damaged, stop the workload, move its files aside, restart it and retry"
                ));
            }
            if let Err(error) = safety_dump.save(&current_dump) {
                return failed(
                    FailureKind::Storage,
                    format!(
                        "the dump was not loaded, because the current data could not be saved: {error}"
                    ),
                );
            }
        }
        let previous = safety_dump.path();
        let earlier = safety_dump.earlier_note();
        if let Err(reason) =
            dump::load(runs, &load.load, &target.join(dump::FILE).join(dump::FILE)).await
        {
            let message = format!(
                "{PARTLY_LOADED}: the `backup.load` command {reason}; the previous data is in {}{earlier}",
                previous.display()
            );
            return super::found(Finding::PartlyLoaded, FailureKind::Refused, message);
        }
        safety_dump.mark_complete();
        restored.location = format!(
            "loaded by the `backup.load` command; the previous data is kept in {} for a day, and then until the next restore{earlier}",
            previous.display()
        );
        BackupEvent::Done(BackupTaskOutput::Restored(restored))
    }
}
