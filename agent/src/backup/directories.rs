//! Host directories that backups may read and restores may replace: those that the operator grants to a project in
//! `node.toml`, and those that a cluster administrator grants to a workload.
//!
//! The agent accesses them as root while others can change them. Symlinks are therefore resolved only in the operator's
//! own path. Below it, neither the agent nor the worker follows any.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use optimus_common::WorkloadKey;
use optimus_common::spec::backup::directory;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use crate::node::config::AllowedDirectories;

/// Opens a directory, refusing any symlink in its path.
pub(super) fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into())
}

/// Checks that the workload `key` may access the directory `path`, and returns its real location. The error is
/// human-readable.
pub(super) fn resolve(
    allowed: &AllowedDirectories,
    data_dir: &Path,
    key: &WorkloadKey,
    path: &str,
) -> Result<PathBuf, String> {
    directory::check(path)?;
    let below = |root: &PathBuf| {
        Some((
            root.clone(),
            Path::new(path).strip_prefix(root).ok()?.to_owned(),
        ))
    };
    let Some((root, rest)) = allowed
        .get(&key.project)
        .into_iter()
        .flatten()
        .find_map(below)
    else {
        return Err(format!(
            "project {} is not allowed to use {path} on this node; to allow it, add {} = [{path:?}] under [backup.directories] in \
             the node's node.toml",
            key.project, key.project
        ));
    };
    let resolved = real(&root)?.join(rest).components().collect();
    outside_data_dir(resolved, data_dir, path)
}

/// Like [`resolve`], for a path that an administrator has granted. Its symlinks are not followed, because a workload that mounts
/// a parent directory could replace them.
pub(super) fn resolve_granted(data_dir: &Path, path: &str) -> Result<PathBuf, String> {
    directory::check(path)?;
    outside_data_dir(path.into(), data_dir, path)
}

fn real(path: &Path) -> Result<PathBuf, String> {
    fs::canonicalize(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn outside_data_dir(resolved: PathBuf, data_dir: &Path, path: &str) -> Result<PathBuf, String> {
    let agent_dir = real(data_dir)?;
    if resolved.starts_with(&agent_dir) || agent_dir.starts_with(&resolved) {
        return Err(format!(
            "{path} overlaps the agent's data directory, which also contains the backups"
        ));
    }
    Ok(resolved)
}

/// Checks that a directory can be swapped with one restored below `volumes`. The error is human-readable.
pub(super) fn check_swappable(target: &Path, volumes: &Path) -> Result<(), String> {
    let device = |path: &Path| Some(open(path).ok()?.metadata().ok()?.dev());
    // A missing directory is recreated in its parent.
    let target_device = device(target).or_else(|| device(target.parent()?));
    if target_device.is_some() && target_device == fs::metadata(volumes).ok().map(|meta| meta.dev())
    {
        return Ok(());
    }
    Err(format!(
        "{} is not on the same disk as the agent's volumes, so it cannot be replaced atomically; restore with --to-new-volume instead",
        target.display()
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use optimus_common::Name;

    use super::*;

    #[test]
    fn only_allowed_directories_resolve_and_symlinks_do_not_escape() {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        let disk = root.join("disk");
        let data = root.join("disk/agent");
        for directory in [disk.join("site/files"), data.clone(), root.join("secret")] {
            fs::create_dir_all(directory).unwrap();
        }
        // The operator's symlink is trusted, but a workload's is not.
        symlink(&disk, root.join("srv")).unwrap();
        symlink(root.join("secret"), disk.join("site/link")).unwrap();
        let name = |text: &str| text.parse::<Name>().unwrap();
        let allowed = AllowedDirectories::from([(name("shop"), vec![root.join("srv")])]);
        let key = |project: &str| WorkloadKey {
            project: name(project),
            environment: name("prod"),
            workload: name("db"),
        };
        let resolve_for = |project: &str, path: &str| {
            resolve(
                &allowed,
                &data,
                &key(project),
                &root.join(path).display().to_string(),
            )
        };
        assert_eq!(resolve_for("shop", "srv/site"), Ok(disk.join("site")));
        assert!(
            resolve_for("bank", "srv/site")
                .unwrap_err()
                .contains("project bank is not allowed to use")
        );
        for refused in [
            "secret",
            "srvx",
            "srv/../secret",
            "srv",
            "srv/agent",
            "srv/agent/volumes",
        ] {
            assert!(resolve_for("shop", refused).is_err(), "{refused}");
        }
        assert!(open(&resolve_for("shop", "srv/site/files").unwrap()).is_ok());
        assert!(open(&resolve_for("shop", "srv/site/link").unwrap()).is_err());
        assert_eq!(check_swappable(&disk.join("site"), &data), Ok(()));
        assert_eq!(check_swappable(&disk.join("site/gone"), &data), Ok(()));
        assert!(check_swappable(Path::new("/proc/self"), &data).is_err());
    }
}
