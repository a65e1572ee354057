//! Selects the allocations to freeze for a backup's final pass: those running at that moment, which may differ from
//! those hours earlier.
//!
//! The worker queries the set just before it freezes them. A replica that starts at that very moment is detected
//! afterwards. Once the worker has exited, for whatever reason, all replicas are thawed, because its thaw helper may
//! have been killed with it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{BackupEvent, CreatedSnapshot, FreezeParams, FreezeSwitch};
use optimus_common::env::Clock;
use optimus_common::{RunId, Span, WorkloadKey};
use parking_lot::Mutex;

use super::dump::Spool;
use crate::driver::Run;
use crate::driver::registry::RunRegistry;
use crate::isolation::cgroup_of;
use crate::storage::config_files::disk::TmpfsRoot;

/// Interval between checks for the worker's query.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Name of the query file, which has a directory of its own.
const QUERY_FILE: &str = "who";

/// The runs that the worker was last told to freeze.
struct FreezeTargets {
    pids: Vec<u32>,
    switches: Vec<FreezeSwitch>,
}

/// Answers the worker's query for the cgroups to freeze, and thaws them on drop.
pub(super) struct FreezeCoordinator<'a> {
    key: &'a WorkloadKey,
    run_registry: &'a RunRegistry,
    at_most: Span,
    spool: Spool,
    targets: Mutex<FreezeTargets>,
}

/// Creates the directory for the query file, in memory if possible. Remote backups are needed most when the disk is
/// full.
pub(super) fn query_dir(tmpfs: &TmpfsRoot, own_dir: &Path, run: RunId) -> io::Result<Spool> {
    let name = format!("stop-{run}");
    tmpfs
        .scratch_dir(&name)
        .map(Spool)
        .or_else(|_| Spool::new(own_dir.join(format!(".{name}"))))
}

fn pids(runs: &[Arc<dyn Run>]) -> Vec<u32> {
    runs.iter().map(|run| run.pid()).collect()
}

/// Returns the freeze switches of these processes' cgroups. The error is human-readable.
fn switches_of(pids: &[u32]) -> Result<Vec<FreezeSwitch>, String> {
    let mut switches = Vec::new();
    for &pid in pids {
        let group = cgroup_of(pid).filter(|group| !group.pids().contains(&std::process::id()));
        let switch = group
            .and_then(|group| group.freeze_switch())
            .ok_or("this node cannot freeze the workload; set backup.consistency = \"live\" to read files while they may be changing")?;
        if !switches.contains(&switch) {
            switches.push(switch);
        }
    }
    Ok(switches)
}

/// Writes the reply atomically, so that the worker sees either its empty query or the whole reply.
fn write_reply(query: &Path, switches: &Result<Vec<FreezeSwitch>, String>) -> io::Result<()> {
    let temp_path = query.with_extension("new");
    fs::write(&temp_path, serde_json::to_vec(switches)?)?;
    fs::rename(temp_path, query)
}

impl<'a> FreezeCoordinator<'a> {
    /// Collects the workload's current runs. The error is human-readable.
    pub fn new(
        spool: Spool,
        key: &'a WorkloadKey,
        registry: &'a RunRegistry,
        at_most: Span,
    ) -> Result<Self, String> {
        let pids = pids(&registry.for_workload(key));
        let initial_targets = FreezeTargets {
            switches: switches_of(&pids)?,
            pids,
        };
        Ok(FreezeCoordinator {
            key,
            run_registry: registry,
            at_most,
            spool,
            targets: Mutex::new(initial_targets),
        })
    }

    fn query_path(&self) -> PathBuf {
        self.spool.0.join(QUERY_FILE)
    }

    /// Returns the initial freeze settings for the worker.
    pub fn initial_freeze(&self) -> FreezeParams {
        FreezeParams {
            switches: self.targets.lock().switches.clone(),
            timeout: self.at_most,
            refresh_path: Some(self.query_path()),
        }
    }

    /// Answers the worker's queries. Never returns.
    pub async fn serve_queries(&self, clock: &dyn Clock) -> BackupEvent {
        let query = self.query_path();
        loop {
            clock.sleep(POLL_INTERVAL).await;
            if !fs::metadata(&query).is_ok_and(|meta| meta.len() == 0) {
                continue;
            }
            let pids = pids(&self.run_registry.for_workload(self.key));
            if pids
                .iter()
                .any(|pid| !Path::new("/proc").join(pid.to_string()).exists())
            {
                continue; // it has just exited, and its other processes may still write
            }
            let switches = switches_of(&pids);
            *self.targets.lock() = FreezeTargets {
                pids,
                switches: switches.clone().unwrap_or_default(),
            };
            if let Err(error) = write_reply(&query, &switches) {
                tracing::warn!(workload = %self.key, %error, "failed to send the backup worker the replicas to freeze");
            }
        }
    }

    /// Whether a replica ran during the final pass without being frozen.
    pub fn missed_a_replica(&self, snapshot: &CreatedSnapshot) -> bool {
        let targets = self.targets.lock();
        let until = snapshot.at + snapshot.frozen.unwrap_or(snapshot.took);
        self.run_registry
            .for_workload(self.key)
            .iter()
            .any(|run| run.started_at() <= until && !targets.pids.contains(&run.pid()))
    }
}

impl Drop for FreezeCoordinator<'_> {
    fn drop(&mut self) {
        for switch in &self.targets.lock().switches {
            let _ = fs::write(&switch.file, &switch.thawed); // the cgroup may be gone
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

    #[test]
    fn freeze_query_works_when_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let tmpfs = TmpfsRoot::find("optimus-test-standstill");
        let full = dir.path().join("full");
        fs::write(&full, "").unwrap(); // a file, so nothing can be created in it
        let spool = query_dir(&tmpfs, &full, RunId(uuid::Uuid::from_u128(1))).unwrap();
        let query = spool.0.join(QUERY_FILE);
        fs::write(&query, "").unwrap();
        write_reply(&query, &Ok(vec![])).unwrap();
        let at = spool.0.clone();
        drop(spool);
        assert!(!at.exists());
        tmpfs.sweep(&Default::default());
    }

    #[tokio::test]
    async fn replica_started_at_the_freeze_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let env = test_env();
        let registry = RunRegistry::default();
        let spec = spec(&["a"]);
        let alloc = Arc::new(desired(1, &spec));
        let spool = Spool::new(dir.path().join("stop")).unwrap();
        let coordinator =
            FreezeCoordinator::new(spool, &alloc.key, &registry, Span::secs(10)).unwrap();
        let query = coordinator.initial_freeze().refresh_path.unwrap();
        fs::write(&query, "").unwrap();
        let answered = async {
            while fs::read(&query).unwrap().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = answered => {}
            _ = coordinator.serve_queries(&*env.clock) => panic!("serve_queries must never return"),
        }
        assert_eq!(
            fs::read_to_string(&query).unwrap(),
            r#"{"Ok":[]}"#,
            "nobody runs"
        );

        let spec = Arc::new(spec);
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
        let run = MockDriver::new(env).start(request).await.unwrap();
        let started = run.started_at();
        registry.insert(alloc.id, &alloc.key, run);
        let missed = |at| {
            coordinator.missed_a_replica(&CreatedSnapshot {
                at,
                frozen: Some(Span::secs(1)),
                ..CreatedSnapshot::default()
            })
        };
        assert!(
            missed(started) && !missed(started - Span::secs(5)),
            "only a replica that started before the freeze ended counts as missed"
        );
    }
}
