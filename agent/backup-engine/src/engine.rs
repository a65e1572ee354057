//! The backup interface used by the rest of Optimus. Only [`crate::restic`] knows which library implements it.

use std::path::Path;
use std::sync::Arc;

use optimus_common::backup::{
    BackupFailure, BackupParams, BackupTaskOutput, CopyParams, CreatedSnapshot, DataSubset,
    FailureKind, RepositoryUsage, RestoreParams, RestoreSummary, SnapshotInfo, WorkerTask,
};
use optimus_common::time::{Span, Timestamp};

use crate::source::Counters;

/// Maximum number of lost snapshots that an error names.
const NAMED_SNAPSHOTS_MAX: usize = 10;

/// An open repository. A method that fails leaves existing data unchanged.
pub trait Engine: Send {
    /// Creates a snapshot of all requested sources, or no snapshot at all.
    fn backup(&self, order: &BackupParams) -> Result<CreatedSnapshot, BackupFailure>;
    fn snapshots(&self) -> Result<Vec<SnapshotInfo>, BackupFailure>;
    fn list(&self, snapshot: &str, path: &str) -> Result<BackupTaskOutput, BackupFailure>;
    /// Restores the requested paths. Files that cannot be restored are skipped and listed in the failure, and the rest
    /// is written.
    fn restore(&self, order: &RestoreParams) -> Result<RestoreSummary, BackupFailure>;
    fn check(&self, part: Option<DataSubset>) -> Result<BackupTaskOutput, BackupFailure>;
    /// Removes snapshots and, after `hold`, the data that only they needed. If no snapshot remains, the data is kept
    /// unless `last` is set.
    fn forget_and_prune(
        &self,
        snapshots: &[String],
        hold: Span,
        last: bool,
    ) -> Result<BackupTaskOutput, BackupFailure>;
    /// Like [`Engine::forget_and_prune`], for when some snapshots remain.
    fn forget(&self, snapshots: &[String], hold: Span) -> Result<BackupTaskOutput, BackupFailure> {
        self.forget_and_prune(snapshots, hold, false)
    }
    /// Removes the files of a WAL stored in the repository that backups from `oldest` onwards do not need.
    fn trim_log(&self, name: &str, oldest: Timestamp) -> Result<(), BackupFailure>;
    fn usage(&self) -> Result<RepositoryUsage, BackupFailure>;
    /// Returns the size of the WAL archive `name` beside the repository.
    fn wal_bytes(&self, name: &str) -> Result<u64, BackupFailure>;
    /// Copies snapshots to another repository, each one atomically. Skips those that the target already has and those
    /// that this repository lacks.
    fn copy(&self, order: &CopyParams) -> Result<BackupTaskOutput, BackupFailure>;
    /// Enables archiving into `wal_dir` with the repository's WAL key, which is created if necessary.
    fn start_wal(&self, wal_dir: &Path) -> Result<(), BackupFailure>;
    /// See [`WorkerTask::CheckHandover`].
    fn check_handover(&self, workload: &str, volume: &Path) -> Result<(), BackupFailure>;
    fn counters(&self) -> Arc<Counters>;
}

/// Runs one task.
pub fn perform(engine: &dyn Engine, task: &WorkerTask) -> Result<BackupTaskOutput, BackupFailure> {
    // Cancelled work does not know why it was cancelled, so prefer the recorded reason.
    dispatch(engine, task).map_err(|failure| engine.counters().abort_reason().unwrap_or(failure))
}

fn dispatch(engine: &dyn Engine, task: &WorkerTask) -> Result<BackupTaskOutput, BackupFailure> {
    match task {
        WorkerTask::Backup(request) => {
            let mut created = engine.backup(request)?;
            if let Some(usage) = created.usage.as_mut().filter(|_| request.wal.is_some()) {
                let name = request.workload.rsplit('/').next().unwrap_or_default();
                usage.wal_bytes = engine.wal_bytes(name).unwrap_or(0); // the backup itself has succeeded
            }
            Ok(BackupTaskOutput::Backup(created))
        }
        WorkerTask::Snapshots => engine.snapshots().map(BackupTaskOutput::Snapshots),
        WorkerTask::List { snapshot, path } => engine.list(snapshot, path),
        WorkerTask::Restore(request) => engine.restore(request).map(BackupTaskOutput::Restored),
        WorkerTask::Check { subset, expected } => {
            let checked = engine.check(*subset)?;
            check_snapshots_exist(engine, expected).map(|()| checked)
        }
        WorkerTask::Forget {
            snapshots,
            retain_for,
            wal: log,
            last,
        } => {
            let forgotten = engine.forget_and_prune(snapshots, *retain_for, *last)?;
            if let Some((name, oldest)) = log {
                let _ = engine.trim_log(name, *oldest); // retried on the next prune
            }
            Ok(forgotten)
        }
        WorkerTask::Usage { wal } => Ok(BackupTaskOutput::Usage(RepositoryUsage {
            wal_bytes: engine.wal_bytes(wal)?,
            ..engine.usage()?
        })),
        WorkerTask::Copy(request) => engine.copy(request),
        WorkerTask::StartWal { wal_dir, .. } => engine
            .start_wal(wal_dir)
            .map(|()| BackupTaskOutput::Shipped { files: 0 }),
        WorkerTask::CheckHandover { workload, volume } => engine
            .check_handover(workload, volume)
            .map(|()| BackupTaskOutput::Shipped { files: 0 }),
        WorkerTask::CollectWal(_) | WorkerTask::ForkWal { .. } | WorkerTask::Inspect { .. } => {
            Err(BackupFailure::new(
                FailureKind::Refused,
                "the task does not run on an open repository",
            ))
        }
    }
}

/// A repository that has lost a snapshot file is still consistent, so only the cluster's list shows the loss.
fn check_snapshots_exist(engine: &dyn Engine, expected: &[String]) -> Result<(), BackupFailure> {
    let stored = engine.snapshots()?;
    let missing: Vec<&str> = (expected.iter().map(String::as_str))
        .filter(|id| !stored.iter().any(|snapshot| snapshot.id.starts_with(id)))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the destination has lost {} of {} backups, including {}; take a new backup, and remove the lost ones with `optimus backup rm --keep-copies`",
        missing.len(),
        expected.len(),
        missing[..missing.len().min(NAMED_SNAPSHOTS_MAX)].join(" ")
    );
    Err(BackupFailure::new(FailureKind::Damaged, message))
}
