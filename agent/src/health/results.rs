//! Recent health check results of each allocation, for troubleshooting.

use std::collections::{BTreeMap, VecDeque};

use optimus_common::AllocId;
use optimus_common::model::checks::CheckResult;
use parking_lot::Mutex;

/// Number of results kept per allocation, across all its checks.
pub const RESULTS_KEPT: usize = 50;

/// Bounded history of check results by allocation.
#[derive(Default)]
pub struct CheckHistory(Mutex<BTreeMap<AllocId, VecDeque<CheckResult>>>);

impl CheckHistory {
    pub fn add(&self, alloc: AllocId, result: CheckResult) {
        let mut all = self.0.lock();
        let results = all.entry(alloc).or_default();
        if results.len() >= RESULTS_KEPT {
            results.pop_front();
        }
        results.push_back(result);
    }
    /// Returns the results of an allocation, oldest first.
    pub fn for_alloc(&self, alloc: AllocId) -> Vec<CheckResult> {
        self.0
            .lock()
            .get(&alloc)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }
    pub fn forget(&self, alloc: AllocId) {
        self.0.lock().remove(&alloc);
    }
}
