//! The registry of live runs, through which attach sessions and backups reach an allocation.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::{AllocId, WorkloadKey};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Run;

struct Entry {
    key: WorkloadKey,
    run: Arc<dyn Run>,
    is_one_off: bool,
    /// Ends the session of a one-off replica when dropped. The session takes it.
    session: Option<DropGuard>,
}

/// Live runs of this agent by allocation.
#[derive(Default)]
pub struct RunRegistry(Mutex<BTreeMap<AllocId, Entry>>);

impl RunRegistry {
    pub fn insert(&self, alloc: AllocId, key: &WorkloadKey, run: Arc<dyn Run>) {
        let entry = Entry {
            key: key.clone(),
            run,
            is_one_off: false,
            session: None,
        };
        self.0.lock().insert(alloc, entry);
    }
    /// Adds a one-off replica. The returned token is cancelled when its session ends.
    pub fn insert_one_off(
        &self,
        alloc: AllocId,
        key: &WorkloadKey,
        run: Arc<dyn Run>,
    ) -> CancellationToken {
        let ended = CancellationToken::new();
        let entry = Entry {
            key: key.clone(),
            run,
            is_one_off: true,
            session: Some(ended.clone().drop_guard()),
        };
        self.0.lock().insert(alloc, entry);
        ended
    }
    /// Begins the only session of a one-off replica. Dropping the guard ends it.
    pub fn claim_one_off(&self, alloc: AllocId) -> Option<DropGuard> {
        self.0.lock().get_mut(&alloc)?.session.take()
    }
    pub fn is_one_off(&self, alloc: AllocId) -> bool {
        self.0
            .lock()
            .get(&alloc)
            .is_some_and(|entry| entry.is_one_off)
    }
    pub fn remove(&self, alloc: AllocId) {
        self.0.lock().remove(&alloc);
    }
    pub fn get(&self, alloc: AllocId) -> Option<Arc<dyn Run>> {
        self.0
            .lock()
            .get(&alloc)
            .map(|entry| Arc::clone(&entry.run))
    }
    /// Returns the live runs of a workload, including one-off replicas.
    pub fn for_workload(&self, key: &WorkloadKey) -> Vec<Arc<dyn Run>> {
        self.matching(|entry| entry.key == *key)
    }
    /// Returns the live runs of a workload's own program.
    pub fn replicas_of(&self, key: &WorkloadKey) -> Vec<Arc<dyn Run>> {
        self.matching(|entry| entry.key == *key && !entry.is_one_off)
    }
    /// Returns the live runs of a workload's own program, each with its allocation, oldest first.
    pub fn allocs_of(&self, key: &WorkloadKey) -> Vec<(AllocId, Arc<dyn Run>)> {
        self.0
            .lock()
            .iter()
            .filter(|(_, entry)| entry.key == *key && !entry.is_one_off)
            .map(|(alloc, entry)| (*alloc, Arc::clone(&entry.run)))
            .collect()
    }
    /// Returns the workload and the process of each live run.
    pub fn all(&self) -> Vec<(AllocId, WorkloadKey, u32)> {
        let runs = self.0.lock();
        runs.iter()
            .map(|(alloc, entry)| (*alloc, entry.key.clone(), entry.run.pid()))
            .collect()
    }
    fn matching(&self, matches: impl Fn(&Entry) -> bool) -> Vec<Arc<dyn Run>> {
        self.0
            .lock()
            .values()
            .filter(|entry| matches(entry))
            .map(|entry| Arc::clone(&entry.run))
            .collect()
    }
}
