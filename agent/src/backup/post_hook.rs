//! Guarantees that the post-backup hook runs. It is due from the moment the pre-backup hook starts, which may have
//! stopped something or filled a disk.
//!
//! The pending hook is recorded on disk. If the agent dies, the next one runs it as soon as a replica is running,
//! whether or not the backup is still wanted. A backup that starts earlier takes over that duty.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::WorkloadKey;
use optimus_common::env::Clock;
use tokio::sync::Mutex;

use super::{BackupContext, Backups, run_hook};
use crate::driver::registry::RunRegistry;

/// Directory in the agent's backup directory, with one record per workload.
const PENDING_DIR: &str = ".after";
/// Interval between checks for a running replica. `REPLICA_TIMEOUT` limits the total wait.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REPLICA_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Hooks left pending by a previous agent. An empty command has been run, or taken over by a later backup.
pub(super) type PendingHooks = BTreeMap<WorkloadKey, Mutex<Vec<String>>>;

/// Returns the path of a workload's record. It is unambiguous, because names contain no dots.
fn record_path(own_dir: &Path, key: &WorkloadKey) -> PathBuf {
    own_dir.join(PENDING_DIR).join(format!(
        "{}.{}.{}",
        key.project, key.environment, key.workload
    ))
}

/// Loads the pending hooks. An incomplete record is ignored: the agent died while writing it, before anything had
/// started.
pub(super) fn load_pending(own_dir: &Path) -> PendingHooks {
    let read = |record: fs::DirEntry| {
        serde_json::from_slice::<(WorkloadKey, Vec<String>)>(&fs::read(record.path()).ok()?).ok()
    };
    let records = fs::read_dir(own_dir.join(PENDING_DIR))
        .into_iter()
        .flatten()
        .flatten();
    records
        .filter_map(read)
        .map(|(key, argv)| (key, Mutex::new(argv)))
        .collect()
}

impl Backups {
    /// Records the post-backup hook of a backup that is about to start.
    pub(super) async fn record_post_hook(&self, key: &WorkloadKey, argv: &[String]) {
        if argv.is_empty() {
            return;
        }
        if let Some(earlier) = self.pending_hooks.get(key) {
            earlier.lock().await.clear();
        }
        let write = || {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(self.local_backups_dir.join(PENDING_DIR))?;
            let mut record = fs::File::create(record_path(&self.local_backups_dir, key))?;
            record.write_all(&serde_json::to_vec(&(key, argv))?)?;
            record.sync_all()
        };
        if let Err(error) = write() {
            tracing::warn!(workload = %key, %error, "failed to record the `backup.post` command; it will not run if the agent crashes during the backup");
        }
    }

    /// Removes the record after the hook has run, successfully or not.
    pub(super) fn clear_post_hook(&self, key: &WorkloadKey) {
        let _ = fs::remove_file(record_path(&self.local_backups_dir, key)); // at worst the hook runs again
    }

    /// Runs the hooks that a previous agent left pending.
    pub fn run_pending_hooks(self: &Arc<Self>, ctx: &Arc<BackupContext>) {
        for key in self.pending_hooks.keys() {
            let this = Arc::clone(self);
            let key = key.clone();
            let shared = Arc::clone(ctx);
            ctx.runtime.spawn("after a backup", async move {
                tokio::select! {
                    () = this.run_pending_hook(&key, &shared.run_registry, &*shared.runtime.env.clock) => {}
                    () = shared.runtime.detach.cancelled() => {} // the next agent runs it
                    () = shared.runtime.leave.cancelled() => {}
                }
            });
        }
    }

    async fn run_pending_hook(
        &self,
        key: &WorkloadKey,
        run_registry: &RunRegistry,
        clock: &dyn Clock,
    ) {
        let Some(pending) = self.pending_hooks.get(key) else {
            return;
        };
        let deadline = clock.monotonic() + REPLICA_TIMEOUT;
        loop {
            {
                let mut argv = pending.lock().await; // a new backup waits for this lock
                if argv.is_empty() {
                    return;
                }
                let runs = run_registry.replicas_of(key);
                if !runs.is_empty() || clock.monotonic() >= deadline {
                    if let Err(why) = run_hook(&runs, &argv).await {
                        tracing::warn!(workload = %key, why, "the `backup.post` command of a backup interrupted by an agent crash failed");
                    }
                    argv.clear();
                    return self.clear_post_hook(key);
                }
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::{desired, spec, test_env};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::driver::mock::MockDriver;
    use crate::driver::{Driver as _, StartRequest};

    #[tokio::test]
    async fn next_agent_runs_the_pending_post_hook() {
        let dir = tempfile::tempdir().unwrap();
        let env = test_env();
        let run_registry = RunRegistry::default();
        let spec = Arc::new(spec(&["a"]));
        let mock = MockDriver::new(env.clone());
        let alloc = Arc::new(desired(1, &spec));
        let ran = mock.enable_exec();
        let cancel_token = CancellationToken::new();
        let request = StartRequest {
            alloc: Arc::clone(&alloc),
            spec,
            attempt: 1,
            files: None,
            lease: None,
            cancel: cancel_token,
            network: Default::default(),
        };
        run_registry.insert(alloc.id, &alloc.key, mock.start(request).await.unwrap());
        let agent = || {
            Backups::new(
                dir.path(),
                &dir.path().join("volumes"),
                "\0",
                Default::default(),
            )
        };
        let post = vec!["rm".to_owned(), "dump".to_owned()];
        agent().record_post_hook(&alloc.key, &post).await;
        agent()
            .run_pending_hook(&alloc.key, &run_registry, &*env.clock)
            .await;
        assert_eq!(*ran.lock(), [(post.clone(), vec![])]);
        assert!(agent().pending_hooks.is_empty(), "once");

        agent().record_post_hook(&alloc.key, &post).await;
        let next = agent();
        next.record_post_hook(&alloc.key, &post).await;
        next.run_pending_hook(&alloc.key, &run_registry, &*env.clock)
            .await;
        assert_eq!(
            (ran.lock().len(), agent().pending_hooks.len()),
            (1, 1),
            "a later backup must take over the pending hook"
        );
        next.clear_post_hook(&alloc.key);
        assert!(agent().pending_hooks.is_empty());
    }
}
