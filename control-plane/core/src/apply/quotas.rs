//! Applies changes to quotas.

use super::*;

impl Applier<'_> {
    pub(super) fn set_quota(&mut self, key: QuotaKey, quota: Quota) -> ApplyResult {
        if self
            .state
            .quotas
            .get(&key)
            .is_some_and(|existing| **existing == quota)
        {
            return self.unchanged();
        }
        if self.state.quotas.len() >= QUOTAS_MAX && !self.state.quotas.contains_key(&key) {
            return too_many("quotas", QUOTAS_MAX as u64);
        }
        self.state.quotas.insert(key, Arc::new(quota));
        self.done()
    }

    pub(super) fn remove_quota(&mut self, key: &QuotaKey) -> ApplyResult {
        match self.state.quotas.remove(key) {
            Some(_) => self.done(),
            None => ApplyResult::Refused(CommandError::NoSuchQuota(key.clone())),
        }
    }
}
