//! Continuous backup: runs a worker that follows a workload's databases, from the start of its first replica to the end
//! of its last.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use optimus_common::backup::{
    BackupLimits, BackupOperation, BackupRequest, BackupSource, ContinuousTask, UnarchivedChanges,
    WORKER_SUBCOMMAND, WalWatchParams,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{BackupPolicy, ContinuousDatabase, WorkloadSpec};
use optimus_common::wal::RECIPIENT;
use optimus_common::{Name, Timestamp, WorkloadKey};
use optimus_host::spawn::restart_on_panic;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::wal_gaps::archived_files;
use super::wal_shipping::{RESTART_DELAY, last_wal_write};
use super::{Backups, timestamp};
use crate::data_dir::wal_inbox;
use crate::runtime::Runtime;

/// Time that a stopping worker gets to archive the remaining changes.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The workload's databases are followed while any of its replicas holds this guard.
pub struct FollowGuard {
    _stop: DropGuard,
}

/// Follower state of one workload.
#[derive(Default)]
pub(super) struct FollowerState {
    guard: Weak<FollowGuard>,
    /// Held by the task that follows the databases, or by an operation that needs them not to be followed.
    exclusive: Arc<tokio::sync::Mutex<()>>,
    unarchived: Arc<Mutex<Option<UnarchivedChanges>>>,
}

impl Backups {
    /// Follows a workload's databases if its policy is continuous, until the last returned guard is dropped.
    pub fn follow(
        self: &Arc<Self>,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        runtime: &Runtime,
    ) -> Option<Arc<FollowGuard>> {
        let policy = spec
            .backup
            .as_deref()
            .filter(|policy| policy.continuous.is_some())?;
        let mut followers = self.followers.lock();
        let follower = followers.entry(key.clone()).or_default();
        if let Some(followed) = follower.guard.upgrade() {
            return Some(followed);
        }
        let stop = CancellationToken::new();
        let followed = Arc::new(FollowGuard {
            _stop: stop.clone().drop_guard(),
        });
        follower.guard = Arc::downgrade(&followed);
        let volumes = if policy.volumes.is_empty() {
            &spec.placement.volumes
        } else {
            &policy.volumes
        };
        let exclusive = Arc::clone(&follower.exclusive);
        let unsaved = Arc::clone(&follower.unarchived);
        let this = Arc::clone(self);
        let clock = Arc::clone(&runtime.env.clock);
        let key = key.clone();
        let volumes = volumes.clone();
        let policy = policy.clone();
        runtime.spawn("databases", async move {
            let exclusive = exclusive.lock_owned().await;
            let follow_loop = || async {
                while !stop.is_cancelled() {
                    let since = clock.now();
                    if let Err(why) = this.follow_once(&key, &volumes, &policy, &stop, &unsaved).await {
                        tracing::warn!(workload = %key, why, "continuous backup failed; database changes are not being archived");
                        *unsaved.lock() = Some(UnarchivedChanges { since, why });
                        // The agent may die before the replicas stop.
                        if this.writable_wal_dir(&key, policy.to.as_deref()).is_err() {
                            this.record_interruption(&key, &policy);
                        }
                        tokio::select! {
                            () = stop.cancelled() => {}
                            () = clock.sleep(RESTART_DELAY) => {}
                        }
                    }
                }
            };
            restart_on_panic("databases", &*clock, &stop, follow_loop).await;
            if unsaved.lock().is_some() {
                this.record_interruption(&key, &policy);
            }
            *unsaved.lock() = None;
            drop(exclusive);
            this.followers.lock().retain(|_, state| state.guard.strong_count() > 0 || Arc::strong_count(&state.exclusive) > 1);
        });
        Some(followed)
    }

    /// Runs one follower worker until it fails or `stop` is cancelled.
    async fn follow_once(
        &self,
        key: &WorkloadKey,
        volumes: &[Name],
        policy: &BackupPolicy,
        stop: &CancellationToken,
        unsaved: &Mutex<Option<UnarchivedChanges>>,
    ) -> Result<(), String> {
        let params = self.watch_params(key, volumes, policy.to.as_deref())?;
        // The worker reports only changes of its status.
        *unsaved.lock() = None;
        let request = match policy.continuous {
            Some(ContinuousDatabase::Postgres) => ContinuousTask::Postgres(WalWatchParams {
                inbox: Some(wal_inbox(&self.data_dir, key)),
                has_remote_key: !BackupDestination::is_local(policy.to.as_deref()),
                ..params
            }),
            _ => ContinuousTask::Sqlite(params),
        };
        let followed = self
            .run_follow_worker(&request, BackupLimits::default(), stop, unsaved)
            .await;
        followed.map_err(|error| format!("the backup worker failed: {error}"))
    }

    /// Prepares the archive for a follower of SQLite databases, and returns its parameters.
    fn watch_params(
        &self,
        key: &WorkloadKey,
        volumes: &[Name],
        to: Option<&str>,
    ) -> Result<WalWatchParams, String> {
        let log = self.writable_wal_dir(key, to)?;
        self.end_interruption(key, &log)
            .map_err(|error| format!("{}: {error}", log.display()))?;
        let volumes_dir = self.volumes(key, None);
        let source = |name: &Name| BackupSource {
            name: name.to_string(),
            path: volumes_dir.join(name.as_str()),
        };
        Ok(WalWatchParams {
            wal_dir: log,
            volumes: volumes.iter().map(source).collect(),
            inbox: None,
            has_remote_key: false,
            may_unmount: to.is_some_and(|to| to.starts_with('/')),
            writer: self.writer.clone(),
            is_status_check: false,
        })
    }

    /// Archives the changes of a stopped workload's databases, which one-off commands and other workloads can write to.
    /// It also records SQLite's position, so that the next start continues the chain. Returns the time of the newest
    /// write that could not be archived.
    pub(super) async fn follow_stopped(
        &self,
        request: &BackupRequest,
        volumes: &[Name],
        log: &Path,
    ) -> Option<Timestamp> {
        let key = &request.workload;
        let is_status_check = !matches!(request.task, BackupOperation::Backup { .. });
        let _guard = self.lock_stopped(key, is_status_check).await?;
        if !log.join(RECIPIENT).exists() {
            return None;
        }
        let paths = self.volume_paths(key, volumes);
        let archive = log.to_owned();
        let postgres = tokio::task::spawn_blocking(move || {
            let archived_at = archived_files(&archive).pop().map(|file| file.at);
            last_wal_write(&paths).map(|written_at| (written_at, archived_at))
        });
        if let Some((written_at, archived_at)) = postgres.await.ok()? {
            if !is_status_check || Some(written_at) <= archived_at {
                return None;
            }
            let why = self.collect_unarchived(request, volumes).await.err()?;
            tracing::warn!(workload = %key, why, "failed to archive the changes of a stopped database");
            return Some(written_at);
        }
        let params = self.watch_params(key, volumes, request.wal_destination.as_deref());
        let task = ContinuousTask::Sqlite(WalWatchParams {
            is_status_check,
            ..params.ok()? // the caller reports a missing archive
        });
        self.confirm_archive(log);
        let stop = CancellationToken::new();
        stop.cancel();
        // This stands unless the worker lives to report.
        let unsaved = Mutex::new(Some(UnarchivedChanges {
            since: timestamp(SystemTime::now()),
            why: "the backup worker did not report".into(),
        }));
        let followed = self.run_follow_worker(&task, BackupLimits::default(), &stop, &unsaved);
        if let Err(error) = followed.await {
            tracing::warn!(workload = %key, %error, "failed to archive the changes of a stopped database");
        }
        unsaved.into_inner().map(|changes| changes.since)
    }

    /// Takes the follower lock, unless a replica's follower has it. A status check also yields to any other operation,
    /// because it will be repeated. A backup waits, or the next start would leave a gap after it.
    async fn lock_stopped(
        &self,
        key: &WorkloadKey,
        is_status_check: bool,
    ) -> Option<OwnedMutexGuard<()>> {
        let has_replica =
            (self.followers.lock().get(key)).is_some_and(|state| state.guard.strong_count() > 0);
        if is_status_check || has_replica {
            return self.follower_lock(key).try_lock_owned().ok();
        }
        self.wait_for_follower(key).await
    }

    fn follower_lock(&self, key: &WorkloadKey) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(
            &self
                .followers
                .lock()
                .entry(key.clone())
                .or_default()
                .exclusive,
        )
    }

    /// Runs a long-lived worker until `stop` is cancelled. Its reports of changes at risk are stored in `unsaved`.
    pub(super) async fn run_follow_worker(
        &self,
        request: &ContinuousTask,
        limits: BackupLimits,
        stop: &CancellationToken,
        unsaved: &Mutex<Option<UnarchivedChanges>>,
    ) -> io::Result<()> {
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .arg(WORKER_SUBCOMMAND)
            .arg("--follow")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut worker = self.spawn_worker(&mut command, limits)?;
        let pipes = worker.child.stdin.take().zip(worker.child.stdout.take());
        let (mut input, output) =
            pipes.ok_or_else(|| io::Error::other("the worker has no standard input"))?;
        let mut line = zeroize::Zeroizing::new(serde_json::to_vec(request)?);
        line.push(b'\n');
        input.write_all(&line).await?;
        let mut lines = BufReader::new(output).lines();
        let ended = loop {
            tokio::select! {
                line = lines.next_line() => match line.and_then(|line| line.ok_or_else(|| io::Error::other("the worker exited unexpectedly"))) {
                    Ok(line) => match serde_json::from_str(&line) {
                        Ok(report) => *unsaved.lock() = report,
                        Err(error) => break Err(error.into()),
                    },
                    Err(error) => break Err(error),
                },
                () = stop.cancelled() => break Ok(()),
            }
        };
        // Closing stdin makes the worker archive the remaining changes and exit.
        drop(input);
        let finish = async {
            while let Ok(Some(line)) = lines.next_line().await {
                if let Ok(report) = serde_json::from_str(&line) {
                    *unsaved.lock() = report;
                }
            }
            worker.child.wait().await
        };
        let _ = tokio::time::timeout(STOP_TIMEOUT, finish).await;
        worker.kill().await;
        ended
    }

    /// Returns the follower's report of changes at risk, if any.
    pub(super) fn follower_problem(&self, key: &WorkloadKey) -> Option<UnarchivedChanges> {
        self.followers
            .lock()
            .get(key)
            .and_then(|databases| databases.unarchived.lock().clone())
    }

    /// Waits until every follower has archived its last changes. Call it after the replicas have stopped.
    pub async fn wait_for_followers(&self) {
        let workloads: Vec<WorkloadKey> = self.followers.lock().keys().cloned().collect();
        futures_util::future::join_all(workloads.iter().map(|key| self.wait_for_follower(key)))
            .await;
    }

    /// Closes the WAL socket, and makes each shipping task send the remaining files and end.
    pub fn finish_wal(&self) {
        self.wal_complete.cancel();
    }

    /// Waits until the follower has archived its last changes and stopped. No follower starts while the guard is held.
    pub(super) async fn wait_for_follower(&self, key: &WorkloadKey) -> Option<OwnedMutexGuard<()>> {
        let exclusive = self.follower_lock(key);
        tokio::time::timeout(2 * STOP_TIMEOUT, exclusive.lock_owned())
            .await
            .ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::FutureExt as _;

    use super::super::staging::tests::test_request;
    use super::*;

    #[tokio::test]
    async fn backup_of_a_stopped_database_waits_for_a_status_check() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().join("volumes");
        let backups = Backups::new(dir.path(), &volumes, "\0", Default::default());
        let key = test_request(1).workload;
        let status_check = backups.lock_stopped(&key, true).await.unwrap();
        assert!(backups.lock_stopped(&key, true).await.is_none());
        let mut backup = Box::pin(backups.lock_stopped(&key, false));
        assert!(backup.as_mut().now_or_never().is_none());
        drop(status_check);
        assert!(backup.await.is_some());
    }
}
