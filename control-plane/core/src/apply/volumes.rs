//! Applies changes to volumes.

use super::*;

impl Applier<'_> {
    pub(super) fn set_volume(&mut self, volume: Volume) -> ApplyResult {
        if !self.state.nodes.contains_key(&volume.node) {
            return ApplyResult::Refused(CommandError::NoSuchNode(volume.node));
        }
        if self.state.volumes.get(&volume.key).is_some_and(|existing| **existing == volume) {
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
