//! Applies changes to volumes.

use super::*;

impl Applier<'_> {
    pub(super) fn set_volume(&mut self, volume: Volume) -> ApplyResult {
        if !self.state.nodes.contains_key(&volume.node) {
            return ApplyResult::Refused(CommandError::NoSuchNode(volume.node));
        }
        if self
            .state
            .volumes
            .get(&volume.key)
            .is_some_and(|existing| **existing == volume)
        {
            return self.unchanged();
        }
        if self
            .state
            .volumes
            .get(&volume.key)
            .is_some_and(|existing| !self.is_abandoned(existing))
            && let Some(by) = self.state.volume_user(&volume.key)
        {
            return ApplyResult::Refused(CommandError::VolumeInUse {
                volume: volume.key,
                by,
                moving: true,
            });
        }
        if self.state.volumes.len() >= VOLUMES_MAX && !self.state.volumes.contains_key(&volume.key)
        {
            return too_many("volumes", VOLUMES_MAX as u64);
        }
        self.dissolve_pair_of(&volume.key);
        // A volume that is created again on another node leaves its data behind.
        self.record_removal(&volume.key, true);
        self.state
            .volumes
            .insert(volume.key.clone(), Arc::new(volume));
        self.done()
    }

    /// Returns whether a volume may be created again although workloads refer to it: its node was removed, and an
    /// operator has stopped them all.
    fn is_abandoned(&self, volume: &Volume) -> bool {
        self.state.had(Feature::VolumeMoves)
            && !self.state.nodes.contains_key(&volume.node)
            && self.state.locking_move(&volume.key).is_none()
            && self
                .state
                .volume_workloads(&volume.key)
                .all(|row| row.stopped)
    }

    /// Creates the volumes that a release uses for the first time, on the node where its replica was placed.
    pub(super) fn create_missing_volumes(&mut self, key: &WorkloadKey, release: u64, node: NodeId) {
        let Some(release) = self.state.release(key, release) else {
            return;
        };
        let missing: Vec<VolumeKey> = self.state.volumes_to_create(key, &release.spec).collect();
        for key in missing {
            self.state
                .volumes
                .insert(key.clone(), Arc::new(Volume { key, node }));
        }
    }

    /// Ensures that the backups of an existing volume will not count for a later one of the same name.
    pub(super) fn record_removal(&mut self, volume: &VolumeKey, keeps_files: bool) {
        let node = self.state.volumes.get(volume).map(|row| row.node);
        let Some(node) = node.filter(|_| self.state.had(Feature::Failover)) else {
            return;
        };
        let has_details = self.state.had(Feature::VolumeRemovals);
        let rows: Vec<_> = self
            .state
            .backups
            .iter()
            .filter(|(key, _)| {
                key.project == volume.project && key.environment == volume.environment
            })
            .filter_map(|(key, row)| {
                // The mounts of a removed workload are no longer known.
                let was_mounted = self.state.workload(key).is_none()
                    || (self.state.releases_of(key))
                        .any(|release| release.spec.placement.volumes.contains(&volume.name));
                Some((
                    key.clone(),
                    row.with_removed_volume(&volume.name, self.at, has_details && was_mounted)?,
                ))
            })
            .collect();
        for (key, mut row) in rows {
            // The recorded status is that of the removed volume's WAL.
            row.wal.clear();
            let files = (volume.name.clone(), node);
            if has_details && keeps_files {
                row.kept_files.insert(files);
            } else {
                row.kept_files.remove(&files);
            }
            self.state.backups.insert(key, Arc::new(row));
        }
    }

    pub(super) fn remove_volume(&mut self, key: &VolumeKey, keeps_files: bool) -> ApplyResult {
        if self.state.volumes.contains_key(key)
            && let Some(by) = self
                .state
                .volume_user(key)
                .or_else(|| crate::backups::restore_of_volume(self.state, key))
        {
            return ApplyResult::Refused(CommandError::VolumeInUse {
                volume: key.clone(),
                by,
                moving: false,
            });
        }
        self.record_removal(key, keeps_files);
        self.forget_database(key);
        self.state.volume_moves.remove(key);
        match self.state.volumes.remove(key) {
            Some(volume) => {
                self.forget_leftovers(key, volume.node);
                self.done()
            }
            None => ApplyResult::Refused(CommandError::NoSuchVolume(key.clone())),
        }
    }
}
