//! Applies changes to pools.

use optimus_common::Name;

use super::*;

impl Applier<'_> {
    pub(super) fn set_pool(&mut self, pool: Pool) -> ApplyResult {
        if self
            .state
            .pools
            .get(&pool.name)
            .is_some_and(|existing| **existing == pool)
        {
            return self.unchanged();
        }
        if self.state.pools.len() >= POOLS_MAX && !self.state.pools.contains_key(&pool.name) {
            return too_many("pools", POOLS_MAX as u64);
        }
        self.state.pools.insert(pool.name.clone(), Arc::new(pool));
        self.done()
    }

    pub(super) fn remove_pool(&mut self, name: &Name) -> ApplyResult {
        match self.state.pools.remove(name) {
            Some(_) => self.done(),
            None => ApplyResult::Refused(CommandError::NoSuchPool(name.clone())),
        }
    }
}
