//! The data directory of `optimus dev`, and whether it outlives the command.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use optimus_agent::data_dir::VOLUMES;

use super::dev_agent_dir;

/// The data directory of `dev`.
pub(super) struct DevData {
    pub dir: PathBuf,
    pub agent_dir: PathBuf,
    created: bool,
    /// Whether `dev` created the cluster, and no run has had `--keep`. Only then may the data be deleted on exit.
    pub is_temporary: bool,
}

/// The file that marks a temporary cluster, so that the run after a crash still deletes it.
const TEMPORARY: &str = "dev-temporary";
const DEV_SUBDIRS: [&str; 2] = ["server", "agent"];

impl DevData {
    pub fn open(dir: &Path, keep: bool) -> anyhow::Result<Self> {
        let is_new = !dir.exists();
        std::fs::create_dir_all(dir)
            .with_context(|| format!("failed to create {}", dir.display()))?;
        let marker = dir.join(TEMPORARY);
        let is_empty = DEV_SUBDIRS.iter().all(|subdir| !dir.join(subdir).exists());
        let is_temporary = !keep && (is_empty || marker.exists());
        match is_temporary {
            true => std::fs::write(&marker, ""),
            false if marker.exists() => std::fs::remove_file(&marker),
            false => Ok(()),
        }
        .with_context(|| format!("failed to update {}", marker.display()))?;
        let agent_dir =
            dev_agent_dir::locate(dir).context("failed to create the agent's directory")?;
        Ok(DevData {
            dir: dir.to_owned(),
            agent_dir,
            created: is_new,
            is_temporary,
        })
    }

    /// Deletes a temporary cluster in whose volumes nothing was written, and the downloaded toolchains if they are kept
    /// elsewhere. Returns whether it did.
    pub fn remove_if_unused(self, toolchains: Option<PathBuf>) -> bool {
        // The levels are project, environment and volume.
        if !self.is_temporary || has_entry_at(&self.agent_dir.join(VOLUMES), 3) {
            let _ = std::fs::remove_file(self.dir.join(TEMPORARY));
            return false;
        }
        let subdirs = DEV_SUBDIRS.map(|subdir| self.dir.join(subdir));
        for path in subdirs
            .into_iter()
            .chain([self.agent_dir])
            .chain(toolchains)
        {
            if let Err(error) = optimus_host::tree::remove(&path)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(path = %path.display(), %error, "failed to remove");
            }
        }
        let _ = std::fs::remove_file(self.dir.join(TEMPORARY));
        if self.created {
            let _ = std::fs::remove_dir(&self.dir);
        }
        true
    }
}

/// Returns whether a directory `depth` levels below `dir` has an entry, or cannot be read. Hidden directories are the agent's own.
fn has_entry_at(dir: &Path, depth: u32) -> bool {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => return error.kind() == std::io::ErrorKind::PermissionDenied,
    };
    entries.flatten().any(|entry| {
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        depth == 0 || (!is_hidden && has_entry_at(&entry.path(), depth - 1))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn cluster_is_kept_once_a_volume_has_a_file() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("dev");
        let run = |file: &str| {
            let data = DevData::open(&dir, false).unwrap();
            let environment = data.agent_dir.join("volumes/shop/dev");
            fs::create_dir_all(environment.join("data")).unwrap();
            fs::write(environment.join(file), "").unwrap();
            data.remove_if_unused(None)
        };
        assert!(run("data.lock") && !dir.exists());
        assert!(!run("data/shop.db"));
        assert!(dir.join("agent/volumes/shop/dev/data/shop.db").exists());
        assert!(!DevData::open(&dir, false).unwrap().is_temporary);
    }
}
