//! Applies changes to quotas, pools and volumes.

use optimus_common::Name;

use super::*;
use crate::state::{POOLS_MAX, Pool, QUOTAS_MAX, Quota, QuotaKey, VOLUMES_MAX, Volume, VolumeKey};

impl Applier<'_> {
    pub(super) fn set_quota(&mut self, key: QuotaKey, quota: Quota) -> ApplyResult {
        if self.state.quotas.get(&key).is_some_and(|known| **known == quota) {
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

    pub(super) fn set_pool(&mut self, pool: Pool) -> ApplyResult {
        if self.state.pools.get(&pool.name).is_some_and(|known| **known == pool) {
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

    pub(super) fn set_volume(&mut self, volume: Volume) -> ApplyResult {
        if !self.state.nodes.contains_key(&volume.node) {
            return ApplyResult::Refused(CommandError::NoSuchNode(volume.node));
        }
        if self.state.volumes.get(&volume.key).is_some_and(|known| **known == volume) {
            return self.unchanged();
        }
        if self.state.volumes.contains_key(&volume.key)
            && let Some(by) = self.state.volume_user(&volume.key)
        {
            return ApplyResult::Refused(CommandError::VolumeInUse { volume: volume.key, by, moving: true });
        }
        if self.state.volumes.len() >= VOLUMES_MAX && !self.state.volumes.contains_key(&volume.key) {
            return too_many("volumes", VOLUMES_MAX as u64);
        }
        self.state.volumes.insert(volume.key.clone(), Arc::new(volume));
        self.done()
    }

    pub(super) fn remove_volume(&mut self, key: &VolumeKey) -> ApplyResult {
        if self.state.volumes.contains_key(key)
            && let Some(by) = self.state.volume_user(key)
        {
            return ApplyResult::Refused(CommandError::VolumeInUse { volume: key.clone(), by, moving: false });
        }
        match self.state.volumes.remove(key) {
            Some(_) => self.done(),
            None => ApplyResult::Refused(CommandError::NoSuchVolume(key.clone())),
        }
    }
}
