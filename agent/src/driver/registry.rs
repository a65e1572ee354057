//! The registry of live runs, through which attach sessions and backups reach an allocation.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::{AllocId, WorkloadKey};
use parking_lot::Mutex;

use super::Run;

type Runs = BTreeMap<AllocId, (WorkloadKey, Arc<dyn Run>)>;

/// Live runs of this agent by allocation.
#[derive(Default)]
pub struct RunRegistry(Mutex<Runs>);

impl RunRegistry {
    pub fn insert(&self, alloc: AllocId, key: &WorkloadKey, run: Arc<dyn Run>) {
        self.0.lock().insert(alloc, (key.clone(), run));
    }
    pub fn remove(&self, alloc: AllocId) {
        self.0.lock().remove(&alloc);
    }
    pub fn get(&self, alloc: AllocId) -> Option<Arc<dyn Run>> {
        self.0.lock().get(&alloc).map(|(_, run)| Arc::clone(run))
    }
    /// Returns the live runs of a workload.
    pub fn for_workload(&self, key: &WorkloadKey) -> Vec<Arc<dyn Run>> {
        self.0
            .lock()
            .values()
            .filter(|(workload, _)| workload == key)
            .map(|(_, run)| Arc::clone(run))
            .collect()
    }
}
