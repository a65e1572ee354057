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

use super::{Backups, inside};
use crate::alloc::worker::Context;
use crate::attach::Live;

/// Directory in the agent's backup directory, with one record per workload.
const OWED: &str = ".after";
/// Interval between checks for a running replica. `REPLICA_TIMEOUT` limits the total wait.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const COPY_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// Hooks left pending by a previous agent. An empty command has been run, or taken over by a later backup.
pub(super) type Owed = BTreeMap<WorkloadKey, Mutex<Vec<String>>>;

/// Returns the path of a workload's record. It is unambiguous, because names contain no dots.
fn note_of(own_dir: &Path, key: &WorkloadKey) -> PathBuf {
    own_dir.join(OWED).join(format!("{}.{}.{}", key.project, key.environment, key.workload))
}

/// Loads the pending hooks. An incomplete record is ignored: the agent died while writing it, before anything had
/// started.
pub(super) fn owed(own_dir: &Path) -> Owed {
    let read = |note: fs::DirEntry| serde_json::from_slice::<(WorkloadKey, Vec<String>)>(&fs::read(note.path()).ok()?).ok();
    let notes = fs::read_dir(own_dir.join(OWED)).into_iter().flatten().flatten();
    notes.filter_map(read).map(|(key, argv)| (key, Mutex::new(argv))).collect()
}

impl Backups {
    /// Records the post-backup hook of a backup that is about to start.
    pub(super) async fn owe(&self, key: &WorkloadKey, argv: &[String]) {
        if argv.is_empty() {
            return;
        }
        if let Some(earlier) = self.owed.get(key) {
            earlier.lock().await.clear();
        }
        let write = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(self.own_dir.join(OWED))?;
            let mut note = fs::File::create(note_of(&self.own_dir, key))?;
            note.write_all(&serde_json::to_vec(&(key, argv))?)?;
            note.sync_all()
        };
        if let Err(error) = write() {
            tracing::warn!(workload = %key, %error, "if this agent dies during the backup, the command after it is not run");
        }
    }

    /// Removes the record after the hook has run, successfully or not.
    pub(super) fn paid(&self, key: &WorkloadKey) {
        let _ = fs::remove_file(note_of(&self.own_dir, key)); // at worst the hook runs again
    }

    /// Runs the hooks that a previous agent left pending.
    pub fn run_owed(self: &Arc<Self>, ctx: &Arc<Context>) {
        for key in self.owed.keys() {
            let (this, key, shared) = (Arc::clone(self), key.clone(), Arc::clone(ctx));
            ctx.spawn("after a backup", async move {
                tokio::select! {
                    () = this.pay(&key, &shared.live, &*shared.env.clock) => {}
                    () = shared.detach.cancelled() => {} // the next agent runs it
                    () = shared.leave.cancelled() => {}
                }
            });
        }
    }

    async fn pay(&self, key: &WorkloadKey, live: &Live, clock: &dyn Clock) {
        let Some(owed) = self.owed.get(key) else { return };
        let until = clock.monotonic() + COPY_WITHIN;
        loop {
            {
                let mut argv = owed.lock().await; // a new backup waits for this lock
                if argv.is_empty() {
                    return;
                }
                let runs = live.of(key);
                if !runs.is_empty() || clock.monotonic() >= until {
                    if let Err(why) = inside(&runs, &argv).await {
                        tracing::warn!(workload = %key, why, "the command after a backup failed, during which an agent had died");
                    }
                    argv.clear();
                    return self.paid(key);
                }
            }
            clock.sleep(LOOK_EVERY).await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::driver::mock::Mock;
    use crate::driver::{Driver as _, StartRequest};
    use crate::testing::{desired, spec, test_env};

    #[tokio::test]
    async fn the_command_after_a_backup_is_run_by_the_next_agent_if_its_own_has_died() {
        let (dir, env, live, spec) = (tempfile::tempdir().unwrap(), test_env(), Live::default(), Arc::new(spec(&["a"])));
        let (mock, alloc) = (Mock::new(env.clone()), Arc::new(desired(1, &spec)));
        let (ran, given_up) = (mock.let_in(), CancellationToken::new());
        let request = StartRequest { alloc: Arc::clone(&alloc), spec, attempt: 1, files: None, lease: None, given_up };
        live.put(alloc.id, &alloc.key, mock.start(request).await.unwrap());
        let agent = || Backups::new(dir.path(), &dir.path().join("volumes"), "\0", Default::default());
        let post = vec!["rm".to_owned(), "dump".to_owned()];
        agent().owe(&alloc.key, &post).await;
        agent().pay(&alloc.key, &live, &*env.clock).await;
        assert_eq!(*ran.lock().unwrap(), [(post.clone(), vec![])]);
        assert!(agent().owed.is_empty(), "once");

        agent().owe(&alloc.key, &post).await;
        let next = agent();
        next.owe(&alloc.key, &post).await;
        next.pay(&alloc.key, &live, &*env.clock).await;
        assert_eq!((ran.lock().unwrap().len(), agent().owed.len()), (1, 1), "a backup that has begun since sees to it");
        next.paid(&alloc.key);
        assert!(agent().owed.is_empty());
    }
}
