//! Decides which PHP scripts a request may run: those that came with the release.
//!
//! A script that appears later, or that lies in a volume, may be a visitor's upload, whatever its directory is called.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use optimus_common::spec::volume_variable;
use optimus_detect::private_files::WORDPRESS_CODE_DIRS;

/// Maximum number of files and directories that are searched for scripts.
const ENTRIES_MAX: usize = 1_000_000;

#[derive(Debug, thiserror::Error)]
#[error("it has more than {ENTRIES_MAX} files outside its volumes")]
pub(super) struct TooManyFiles;

/// The scripts that a site had when its server started.
#[derive(Debug, Default)]
pub(super) struct ReleasedScripts {
    /// The real paths, so that a symlink cannot pass an upload off as one of them.
    paths: HashSet<PathBuf>,
    /// The paths, below the root, of the directories in which WordPress installs code.
    installed: Vec<String>,
}

/// Returns the directories of this replica's volumes.
pub(super) fn volumes() -> Vec<PathBuf> {
    let prefix = volume_variable("");
    std::env::vars_os()
        .filter(|(name, _)| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
        .filter_map(|(_, dir)| fs::canonicalize(dir).ok())
        .collect()
}

impl ReleasedScripts {
    /// Searches `root`, without the directories that `is_skipped` selects by their path below it.
    pub fn find(
        root: &Path,
        volumes: &[PathBuf],
        is_skipped: fn(&str) -> bool,
    ) -> Result<Self, TooManyFiles> {
        let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
        // A volume that holds the whole site is where its code is kept.
        let is_in_volume = |path: &Path| {
            (volumes.iter()).any(|volume| path.starts_with(volume) && !root.starts_with(volume))
        };
        let mut found = ReleasedScripts::default();
        let mut visited = HashSet::new();
        let mut dirs = vec![(root.clone(), "/".to_owned())];
        let mut count = 0;
        while let Some((dir, below_root)) = dirs.pop() {
            if !visited.insert(dir.clone()) {
                continue;
            }
            for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
                count += 1;
                if count > ENTRIES_MAX {
                    return Err(TooManyFiles);
                }
                let Some(path) = real_path(&entry).filter(|path| !is_in_volume(path)) else {
                    continue;
                };
                let name = entry.file_name().to_string_lossy().into_owned();
                if name == "wp-settings.php" {
                    let code = WORDPRESS_CODE_DIRS.map(|dir| format!("{below_root}{dir}/"));
                    found.installed.extend(code);
                }
                let inner = format!("{below_root}{name}/");
                if name.ends_with(".php") {
                    found.paths.insert(path);
                } else if !is_skipped(&inner) && path.is_dir() {
                    dirs.push((path, inner));
                }
            }
        }
        Ok(found)
    }

    /// Returns whether a script may run. `name` is its path below the root, and `file` that on disk.
    pub fn may_run(&self, name: &str, file: &Path) -> bool {
        self.installed.iter().any(|dir| name.starts_with(dir))
            || (file.canonicalize()).is_ok_and(|real| self.paths.contains(&real))
    }
}

fn real_path(entry: &fs::DirEntry) -> Option<PathBuf> {
    match entry.file_type().ok()?.is_symlink() {
        true => entry.path().canonicalize().ok(),
        false => Some(entry.path()),
    }
}
