//! Separates the database in adopted volumes from the history that its WAL archive has from other nodes.

use std::path::PathBuf;
use std::{fs, io};

use optimus_common::backup::{
    BackupEvent, BackupRequest, BackupTaskOutput, FailureKind, Finding, NOTHING_TO_ADOPT,
    RepositoryConfig, RestoreSummary, WorkerJob, WorkerTask,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Name, Timestamp};

use super::repositories::LocationError;
use super::{Backups, Requester, failed, restore_markers, staging};

fn done(result: &str) -> BackupEvent {
    BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
        location: result.to_owned(),
        ..RestoreSummary::default()
    }))
}

impl Backups {
    pub(super) async fn adopt(
        &self,
        request: &BackupRequest,
        volumes: &[Name],
        repository: Result<RepositoryConfig, LocationError>,
        requester: &Requester,
    ) -> BackupEvent {
        let mut volumes = self.volume_paths(&request.workload, volumes);
        volumes.retain(|volume| fs::read_dir(volume).is_ok_and(|mut files| files.next().is_some()));
        if volumes.is_empty() {
            return BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                location: NOTHING_TO_ADOPT.to_owned(),
                findings: [Finding::NothingToAdopt].into(),
                ..RestoreSummary::default()
            }));
        }
        let Ok(wal_dir) = self.wal_dir(&request.workload, request.wal_destination.as_deref())
        else {
            return done("adopted the files; this node does not have the backup directory");
        };
        let is_remote = !BackupDestination::is_local(request.to.as_deref());
        let repository = match repository {
            Ok(repository) => repository,
            Err(error) if is_remote => return BackupEvent::Failed(error.into()),
            Err(_) => RepositoryConfig::in_directory(&wal_dir, request.password.clone()), // not opened
        };
        let _follower_guard = self.wait_for_follower(&request.workload).await;
        let locks: Vec<PathBuf> = (volumes.iter())
            .map(|volume| volume.with_extension("lock"))
            .collect();
        let locked = tokio::task::spawn_blocking(move || staging::acquire_locks(&locks)).await;
        let _locks = match locked.map_err(io::Error::other).flatten() {
            Ok(locks) => locks,
            Err(error) => {
                let reason = format!("a replica may still be using the files: {error}");
                return failed(FailureKind::Refused, reason);
            }
        };
        let task = WorkerTask::ForkWal {
            volumes: volumes.clone(),
            wal_dir,
            remote_name: is_remote.then(|| request.workload.workload.to_string()),
        };
        match self
            .run_job(WorkerJob { repository, task }, requester)
            .await
        {
            BackupEvent::Done(_) => {
                self.record_in_wal(request, |wal| {
                    restore_markers::mark_pending(wal, &volumes, request.number, Timestamp(0))
                });
                done("adopted the files; the earlier backups do not lead to them")
            }
            other => other,
        }
    }
}
