//! The recorded volumes of Compose files' mount sources, and the releases that came from such files.

use optimus_common::spec::{MountedVolume, VolumeSource};

use super::{EnvironmentKey, Feature, Release, State, VolumeKey, Workload};

/// Returns whether the identifier of a deployed file names a project file, and not a Compose file.
pub(crate) fn is_project_file(file: &str) -> bool {
    has_extension(file, "toml")
}

pub(crate) fn has_extension(file: &str, extension: &str) -> bool {
    file.rsplit_once('.')
        .is_some_and(|(_, end)| end.eq_ignore_ascii_case(extension))
}

impl State {
    /// Returns whether a release was deployed from a Compose file.
    pub fn is_compose_release(&self, workload: &Workload, release: &Release) -> bool {
        match self.had(Feature::ComposeOrigins) {
            true => release.is_from_compose,
            false => self.has_compose_header(workload, release),
        }
    }

    /// Returns the volumes that the current releases of an environment mount.
    pub fn mounted_volumes(&self, key: &EnvironmentKey) -> Vec<MountedVolume> {
        self.workloads_in(&key.project, &key.environment)
            .filter_map(|row| self.release(&row.key, row.release))
            .flat_map(|release| release.spec.mounted_volumes(&release.key.workload))
            .collect()
    }

    /// Returns the records whose volumes exist, or are about to. Deleting a volume ends its record.
    pub fn volume_sources_of(&self, key: &EnvironmentKey) -> Vec<VolumeSource> {
        let Some(records) = self.volume_sources.get(key) else {
            return Vec::new();
        };
        let mut mounted = self.mounted_volumes(key);
        for row in self.workloads_in(&key.project, &key.environment) {
            if let Some(held) = self.pending_release(&row.key) {
                mounted.extend(held.spec.mounted_volumes(&row.key.workload));
            }
        }
        let is_live = |record: &&VolumeSource| {
            let volume = VolumeKey {
                project: key.project.clone(),
                environment: key.environment.clone(),
                name: record.volume.clone(),
            };
            self.volumes.contains_key(&volume)
                || mounted.iter().any(|mount| mount.volume == record.volume)
        };
        records.iter().filter(is_live).cloned().collect()
    }

    /// Returns an environment's records with `sources` added, or `None` if they are stored like that. A source keeps
    /// the volume that it has.
    pub fn with_volume_sources(
        &self,
        key: &EnvironmentKey,
        sources: &[VolumeSource],
    ) -> Option<Vec<VolumeSource>> {
        let mut records = self.volume_sources_of(key);
        for new in sources {
            match records
                .iter_mut()
                .find(|old| old.source == new.source || old.volume == new.volume)
            {
                Some(old) => old.written |= new.written,
                None => records.push(new.clone()),
            }
        }
        let stored = self
            .volume_sources
            .get(key)
            .map_or(&[][..], |stored| stored.as_slice());
        (records != stored).then_some(records)
    }
}
