//! Passes queries about a destination and its repositories to the backup worker.

use optimus_common::WorkloadKey;
use optimus_common::backup::{
    BackupEvent, BackupRequest, FailureKind, Inspection, RepositoryConfig, RepositoryStorage,
    WorkerJob, WorkerTask,
};

use super::dump::Spool;
use super::{Backups, Requester, failed};

impl Backups {
    pub(super) async fn inspect(
        &self,
        request: &BackupRequest,
        inspection: Inspection,
        mut repository: RepositoryConfig,
        requester: &Requester,
    ) -> BackupEvent {
        if inspection == Inspection::Repositories {
            move_to_root(&mut repository.storage, &request.workload);
        }
        let scratch = self.local_backups_dir.join(format!(".log-{}", request.id));
        let spool = match Spool::new(scratch) {
            Ok(spool) => spool,
            Err(error) => {
                return failed(
                    FailureKind::Storage,
                    format!("failed to create a temporary directory: {error}"),
                );
            }
        };
        let task = WorkerTask::Inspect {
            inspection,
            scratch: spool.0.clone(),
        };
        self.run_job(WorkerJob { repository, task }, requester)
            .await
    }
}

/// Changes the location of a workload's repository, `PROJECT/ENV` in a destination, to the destination itself.
fn move_to_root(storage: &mut RepositoryStorage, key: &WorkloadKey) {
    match storage {
        RepositoryStorage::Directory(path) | RepositoryStorage::Hosted(path) => {
            path.pop();
            path.pop();
        }
        RepositoryStorage::S3(location) => {
            let suffix = format!("{}/{}/", key.project, key.environment);
            let length = location.prefix.len().saturating_sub(suffix.len());
            location.prefix.truncate(length);
        }
        RepositoryStorage::Node { .. } => {} // servers send this query to the hosting node
    }
}
