//! Relates a workload's volumes to its own files: those of its copy of the source, or of its container.

use std::path::{Path, PathBuf};

use super::types::WorkloadSpec;
use crate::ids::Name;

/// The node attribute of agents that keep the files of ended replicas, and seed new volumes with them.
pub const KEPT_FILES_ATTRIBUTE: &str = "agent.kept_files";
/// Starts the labels `optimus-seed.VOLUME.WORKLOAD = PATH`. Only the spec sent to an agent has them.
const SEED_LABEL_PREFIX: &str = "optimus-seed.";

impl WorkloadSpec {
    /// Returns whether a replica writes to files that are deleted with it. A managed database has all data in its volume.
    pub fn has_own_files(&self) -> bool {
        self.database.is_none() && (self.artifact.is_some() || self.container().is_some())
    }

    /// Returns the directory at which relative paths start, below the root of a replica's own files.
    pub fn own_dir(&self) -> &str {
        let dir = self.dir.as_deref().filter(|_| self.container().is_none());
        dir.unwrap_or_default()
    }

    /// Returns the path of a volume's mount below the root of a replica's own files, if it is among them.
    pub fn own_path(&self, volume: &str) -> Option<PathBuf> {
        let mut mounts = self.placement.mounts.iter();
        let mount = mounts.find(|mount| mount.volume.as_str() == volume)?;
        let path = match self.container() {
            Some(_) => mount.path.strip_prefix('/')?,
            None => mount.is_relative().then_some(mount.path.as_str())?,
        };
        Some(Path::new(self.own_dir()).join(path))
    }

    /// Names the other workloads whose files seed a new volume, each as volume, workload and [path](Self::own_path).
    pub fn set_seed_sources(&mut self, sources: &[(&Name, &Name, PathBuf)]) {
        (self.labels).retain(|label, _| !label.starts_with(SEED_LABEL_PREFIX));
        for (volume, workload, path) in sources {
            let label = format!("{SEED_LABEL_PREFIX}{volume}.{workload}");
            self.labels.insert(label, path.display().to_string());
        }
    }

    /// Returns the other workloads whose files seed a new volume, each with the path of those files.
    pub fn seed_sources(&self, volume: &str) -> Vec<(Name, PathBuf)> {
        let prefix = format!("{SEED_LABEL_PREFIX}{volume}.");
        let source = |(label, path): (&String, &String)| {
            Some((label.strip_prefix(&prefix)?.parse().ok()?, path.into()))
        };
        self.labels.iter().filter_map(source).collect()
    }

    /// Returns whether the servers allow a new directory of this volume to start with files.
    pub fn may_seed(&self, volume: &str) -> bool {
        let excluded = self.labels.get(super::app_volumes::NO_SEED_LABEL);
        excluded.is_none_or(|names| names.split(',').all(|name| name != volume))
    }
}
