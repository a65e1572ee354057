//! Continuous backup: runs a worker that follows a workload's databases, from the start of its first replica to the end
//! of its last.

use std::io;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use optimus_common::backup::{Following, Share, Source, Unsaved, WORKER, Watching};
use optimus_common::spec::{BackupPolicy, Continuous, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};
use optimus_host::spawn::keep_up;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Backups;
use super::wal::inbox_of;
use crate::alloc::worker::Context;

/// Delay before a failed worker is restarted.
pub(super) const AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Time that a stopping worker gets to archive the remaining changes.
const END_WITHIN: Duration = Duration::from_secs(20);

/// The workload's databases are followed while any of its replicas holds this guard.
pub struct Followed {
    _over: DropGuard,
}

/// Follower state of one workload.
#[derive(Default)]
pub(super) struct Databases {
    followed: Weak<Followed>,
    /// Held by the task that follows the databases, or by an operation that needs them not to be followed.
    turn: Arc<tokio::sync::Mutex<()>>,
    unsaved: Arc<Mutex<Option<Unsaved>>>,
}

pub(super) fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Backups {
    /// Follows a workload's databases if its policy is continuous, until the last returned guard is dropped.
    pub fn follow(self: &Arc<Self>, key: &WorkloadKey, spec: &WorkloadSpec, ctx: &Context) -> Option<Arc<Followed>> {
        let policy = spec.backup.as_deref().filter(|policy| policy.continuous.is_some())?;
        let mut all = lock(&self.followed);
        let databases = all.entry(key.clone()).or_default();
        if let Some(followed) = databases.followed.upgrade() {
            return Some(followed);
        }
        let over = CancellationToken::new();
        let followed = Arc::new(Followed { _over: over.clone().drop_guard() });
        databases.followed = Arc::downgrade(&followed);
        let volumes = if policy.volumes.is_empty() { &spec.placement.volumes } else { &policy.volumes };
        let (turn, unsaved) = (Arc::clone(&databases.turn), Arc::clone(&databases.unsaved));
        let (this, clock) = (Arc::clone(self), Arc::clone(&ctx.env.clock));
        let (key, volumes, policy) = (key.clone(), volumes.clone(), policy.clone());
        ctx.spawn("databases", async move {
            let turn = turn.lock_owned().await;
            let keep = || async {
                while !over.is_cancelled() {
                    let since = clock.now();
                    if let Err(why) = this.follow_once(&key, &volumes, &policy, &over, &unsaved).await {
                        tracing::warn!(workload = %key, why, "the changes of its databases are not kept");
                        *lock(&unsaved) = Some(Unsaved { since, why });
                        tokio::select! {
                            () = over.cancelled() => {}
                            () = clock.sleep(AGAIN_AFTER) => {}
                        }
                    }
                }
            };
            keep_up("databases", &*clock, &over, keep).await;
            *lock(&unsaved) = None;
            drop(turn);
            lock(&this.followed).retain(|_, known| known.followed.strong_count() > 0 || Arc::strong_count(&known.turn) > 1);
        });
        Some(followed)
    }

    /// Runs one follower worker until it fails or `stop` is cancelled.
    async fn follow_once(
        &self,
        key: &WorkloadKey,
        volumes: &[Name],
        policy: &BackupPolicy,
        over: &CancellationToken,
        unsaved: &Mutex<Option<Unsaved>>,
    ) -> Result<(), String> {
        let log = self.log_dir(key, policy.to.as_deref())?;
        let above = self.volumes(key, None);
        let volumes = volumes.iter().map(|name| Source { name: name.to_string(), path: above.join(name.as_str()) }).collect();
        let order = match policy.continuous {
            Some(Continuous::Postgres) => Following::Postgres(Watching { log, volumes, inbox: Some(inbox_of(&self.data_dir, key)) }),
            _ => Following::Sqlite(Watching { log, volumes, inbox: None }),
        };
        let followed = self.worker_follows(&order, Share::default(), over, unsaved).await;
        followed.map_err(|error| format!("its worker broke down: {error}"))
    }

    /// Runs a long-lived worker until `stop` is cancelled. Its reports of changes at risk are stored in `unsaved`.
    pub(super) async fn worker_follows(
        &self,
        order: &Following,
        share: Share,
        over: &CancellationToken,
        unsaved: &Mutex<Option<Unsaved>>,
    ) -> io::Result<()> {
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg(WORKER).arg("--follow").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut worker = self.start(&mut command, share)?;
        let ends = worker.child.stdin.take().zip(worker.child.stdout.take());
        let (mut input, output) = ends.ok_or_else(|| io::Error::other("it has no standard input"))?;
        let mut line = zeroize::Zeroizing::new(serde_json::to_vec(order)?);
        line.push(b'\n');
        input.write_all(&line).await?;
        let mut lines = BufReader::new(output).lines();
        let ended = loop {
            tokio::select! {
                line = lines.next_line() => match line.and_then(|line| line.ok_or_else(|| io::Error::other("it ended by itself"))) {
                    Ok(line) => match serde_json::from_str(&line) {
                        Ok(told) => *lock(unsaved) = told,
                        Err(error) => break Err(error.into()),
                    },
                    Err(error) => break Err(error),
                },
                () = over.cancelled() => break Ok(()),
            }
        };
        // Closing stdin makes the worker archive the remaining changes and exit.
        drop(input);
        let _ = tokio::time::timeout(END_WITHIN, worker.child.wait()).await;
        worker.end().await;
        ended
    }

    /// Returns the follower's report of changes at risk, if any.
    pub(super) fn unfollowed(&self, key: &WorkloadKey) -> Option<Unsaved> {
        lock(&self.followed).get(key).and_then(|databases| lock(&databases.unsaved).clone())
    }

    /// Waits until the follower has archived its last changes and stopped. No follower starts while the guard is held.
    pub(super) async fn settled(&self, key: &WorkloadKey) -> Option<OwnedMutexGuard<()>> {
        let turn = lock(&self.followed).get(key).map(|databases| Arc::clone(&databases.turn))?;
        tokio::time::timeout(2 * END_WITHIN, turn.lock_owned()).await.ok()
    }
}
