//! Lets a newly promoted primary continue the WAL archive of its predecessor, before it has a backup of its own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupRequest, CopyParams, FailureKind, RepositoryConfig,
    WalDestination, WorkerJob, WorkerTask,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::wal::RECIPIENT;

use super::repositories::Tunnels;
use super::{Backups, Requester};

/// Maximum time for the check of a destination. The server waits a minute for the whole report.
const CHECK_TIMEOUT: Duration = Duration::from_secs(45);

impl Backups {
    /// Gives the archive in `wal_dir` the key of the request's repository, unless it has a key.
    pub(super) async fn start_archive(
        &self,
        request: &BackupRequest,
        wal_dir: &Path,
    ) -> Result<(), BackupFailure> {
        let _guard = if BackupDestination::is_local(request.to.as_deref()) {
            Some(self.wal_start.lock().await)
        } else {
            None
        };
        if wal_dir.join(RECIPIENT).exists() {
            return Ok(());
        }
        let mut tunnels = Tunnels::new();
        let repository = self.repository(request, &mut tunnels)?;
        let task = WorkerTask::StartWal {
            wal_dir: wal_dir.to_owned(),
            may_create: request.first,
        };
        self.run_task(repository, task).await
    }

    /// Returns the destinations from which the new primary's changes can be restored.
    pub(super) async fn check_handover(
        &self,
        request: &BackupRequest,
        destinations: &[WalDestination],
        volumes: &[PathBuf],
    ) -> BTreeSet<String> {
        let Some(volume) = volumes.first() else {
            return BTreeSet::new();
        };
        let checks = destinations.iter().map(|destination| {
            let check = self.check_destination(request, destination, volume);
            tokio::time::timeout(CHECK_TIMEOUT, check)
        });
        let results = futures_util::future::join_all(checks).await;
        let mut handed_over = BTreeSet::new();
        for (WalDestination { to, .. }, result) in destinations.iter().zip(results) {
            match result.unwrap_or_else(|_| Err(storage("it did not respond".into()))) {
                Ok(()) => handed_over.extend([to.clone()]),
                Err(error) => {
                    tracing::info!(workload = %request.workload, to, %error, "the destination does not have the WAL of the new primary yet");
                }
            }
        }
        handed_over
    }

    async fn check_destination(
        &self,
        request: &BackupRequest,
        WalDestination { to, access, .. }: &WalDestination,
        volume: &Path,
    ) -> Result<(), BackupFailure> {
        let mut tunnels = Tunnels::new();
        let repository =
            self.repository_at(request, Some(to), access.as_ref(), false, &mut tunnels)?;
        if BackupDestination::is_local(request.to.as_deref()) {
            // This node's repository has a WAL key of its own, which even a copy of no snapshots includes.
            let own = self.repository(request, &mut tunnels)?;
            let copy = CopyParams {
                snapshots: vec![],
                to: repository.clone(),
                may_create: false,
                workload: String::new(),
            };
            self.run_task(own, WorkerTask::Copy(copy)).await?;
        }
        let task = WorkerTask::CheckHandover {
            workload: request.workload.to_string(),
            volume: volume.to_owned(),
        };
        self.run_task(repository, task).await
    }

    async fn run_task(
        &self,
        repository: RepositoryConfig,
        task: WorkerTask,
    ) -> Result<(), BackupFailure> {
        let (requester, _) = Requester::new();
        let job = WorkerJob { repository, task };
        match Box::pin(self.run_job(job, &requester)).await {
            BackupEvent::Failed(failure) => Err(failure),
            _ => Ok(()),
        }
    }
}

fn storage(message: String) -> BackupFailure {
    BackupFailure::new(FailureKind::Storage, message)
}
