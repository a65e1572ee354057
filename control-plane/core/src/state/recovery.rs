//! Finds the services whose failure was followed by another release, but not by a successful request.

use optimus_common::{Timestamp, WorkloadKey};

use super::State;

impl State {
    /// Returns when another release began to fail its requests, if `release` is the workload's target and no request
    /// has been seen to succeed since then.
    pub fn unverified_since(&self, key: &WorkloadKey, release: u64) -> Option<Timestamp> {
        let records = &self.verdicts.get(key)?.releases;
        let latest = records
            .values()
            .max_by_key(|record| (record.failing_changed_at, record.is_failing))?;
        let is_unverified = latest.is_failing
            && self.workload(key)?.release == release
            && records.get(&release).is_none_or(|own| !own.is_failing);
        is_unverified.then_some(latest.failing_changed_at)
    }
}
