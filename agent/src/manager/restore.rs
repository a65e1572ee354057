//! Finds runs at startup that the ledger does not list.
//!
//! Such a run is normally stopped: the set that dropped it was written, but the agent died before acting on it. If the
//! ledger was lost, the run is kept until a server sends a desired set.

use std::fs;
use std::sync::Arc;

use optimus_common::AllocId;
use optimus_common::protocol::DesiredAlloc;

use super::{ALLOC_FILE, Manager};
use crate::data_dir::alloc_dir;
use crate::driver::{Driver, RecoveredRun, Run};
use crate::ledger::KIND_DESIRED;

/// Maximum number of directories examined at startup. Far more than ever exist.
const DIRS_MAX: usize = 100_000;

/// A live run, and the driver that recovered it.
pub(super) struct FoundRun {
    pub driver: Arc<dyn Driver>,
    pub run: Arc<dyn Run>,
}

impl Manager {
    /// Recovers live runs that are not in the ledger's desired set.
    pub(super) async fn restore(&self, rebuilt: bool) {
        for id in self.unaccounted() {
            let Some(found) = self.find_alive(id).await else {
                continue;
            };
            match self.read_alloc_file(id) {
                Some(alloc) => {
                    tracing::warn!(alloc = %id, workload = %alloc.key, pid = found.run.pid(), keep = rebuilt, "found a run that is not in the ledger");
                    let mut inner = self.lock();
                    if rebuilt {
                        // Treat it as desired until a server says otherwise.
                        inner.desired.allocs.insert(id, Arc::new(alloc));
                    } else {
                        self.spawn_worker(&mut inner, Arc::new(alloc), false);
                    }
                }
                None => {
                    tracing::error!(alloc = %id, pid = found.run.pid(), "found a run with no allocation record; keeping it until a server sends the desired set");
                    self.lock().orphans.insert(id, found);
                }
            }
        }
    }

    fn unaccounted(&self) -> Vec<AllocId> {
        let inner = self.lock();
        let entries = match fs::read_dir(&self.ctx.allocs_dir) {
            Ok(entries) => entries,
            Err(error) => {
                tracing::error!(dir = %self.ctx.allocs_dir.display(), %error, "failed to look for runs");
                return vec![];
            }
        };
        let ids = entries
            .take(DIRS_MAX)
            .filter_map(Result::ok)
            .filter_map(|e| e.file_name().to_str()?.parse().ok());
        ids.filter(|id| !inner.desired.allocs.contains_key(id))
            .collect()
    }

    async fn find_alive(&self, id: AllocId) -> Option<FoundRun> {
        for driver in self.drivers.values() {
            if let Some(RecoveredRun::Alive(run)) = driver.recover(id).await {
                let driver = Arc::clone(driver);
                return Some(FoundRun { driver, run });
            }
        }
        None
    }

    fn read_alloc_file(&self, id: AllocId) -> Option<DesiredAlloc> {
        let path = alloc_dir(&self.ctx.allocs_dir, id).join(ALLOC_FILE);
        let opened = fs::read(&path).map_err(|e| e.to_string());
        match opened.and_then(|bytes| {
            self.sealer
                .open(KIND_DESIRED, id, &bytes)
                .map_err(|e| crate::ledger::error_chain(&e))
        }) {
            Ok(alloc) => Some(alloc),
            Err(error) => {
                tracing::warn!(path = %path.display(), error, "failed to read the allocation file");
                None
            }
        }
    }
}
