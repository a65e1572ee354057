//! The registry of live runs, through which attach sessions and backups reach an allocation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use optimus_common::{AllocId, WorkloadKey};

use super::Run;

type Runs = BTreeMap<AllocId, (WorkloadKey, Arc<dyn Run>)>;

/// Live runs of this agent by allocation.
#[derive(Default)]
pub struct RunRegistry(Mutex<Runs>);

impl RunRegistry {
    fn lock(&self) -> MutexGuard<'_, Runs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    pub fn insert(&self, alloc: AllocId, key: &WorkloadKey, run: Arc<dyn Run>) {
        self.lock().insert(alloc, (key.clone(), run));
    }
    pub fn remove(&self, alloc: AllocId) {
        self.lock().remove(&alloc);
    }
    pub fn get(&self, alloc: AllocId) -> Option<Arc<dyn Run>> {
        self.lock().get(&alloc).map(|(_, run)| Arc::clone(run))
    }
    /// Returns the live runs of a workload.
    pub fn for_workload(&self, key: &WorkloadKey) -> Vec<Arc<dyn Run>> {
        self.lock().values().filter(|(workload, _)| workload == key).map(|(_, run)| Arc::clone(run)).collect()
    }
}
