//! Places volumes inside a run's copy of its artifact.
//!
//! A user's source or build made the artifact, the copy belongs to the workload's user, and the agent may be root. So
//! no symlink in either is followed. All functions block.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::storage::artifacts::Owner;

const DIRECTORY: OFlags = OFlags::DIRECTORY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// A run's artifact.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppDirs<'a> {
    /// The artifact's unpacked layers, which only the agent can reach.
    pub layers: &'a [PathBuf],
    /// The run's copy.
    pub copy: &'a Path,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum MountPointError {
    #[error("{} is a symlink in the source; mount the volume at the real path", .0.display())]
    Symlink(PathBuf),
    #[error("{} is a file in the source; mount the volume at a directory", .0.display())]
    File(PathBuf),
    #[error("{} is a directory in the source; remove the word `file`", .0.display())]
    Directory(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl AppDirs<'_> {
    /// Makes `path` a directory of the copy, on which the runner mounts the volume.
    pub fn create_mount_point(
        &self,
        path: &Path,
        owner: Option<Owner>,
    ) -> Result<(), MountPointError> {
        let (parent, name) = self.open_parent(path, owner)?;
        enter(&parent, name, path, owner).map(drop)
    }

    /// Replaces `path` in the copy with a symlink to `volume`, for an agent that cannot mount.
    pub fn link(&self, path: &Path, volume: &Path) -> Result<(), MountPointError> {
        let (parent, name) = self.open_parent(path, None)?;
        enter(&parent, name, path, None)?;
        let entry = Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())).join(name);
        optimus_host::tree::remove(&entry)?;
        Ok(std::os::unix::fs::symlink(volume, entry)?)
    }

    /// Replaces the file at `path` in the copy with a symlink to `target`, which need not exist yet.
    pub fn link_file(
        &self,
        path: &Path,
        target: &Path,
        owner: Option<Owner>,
    ) -> Result<(), MountPointError> {
        let (parent, name) = self.open_parent(path, owner)?;
        match rustix::fs::unlinkat(&parent, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => return Err(MountPointError::Directory(path.to_owned())),
            Err(error) => return Err(io::Error::from(error).into()),
        }
        Ok(rustix::fs::symlinkat(target, &parent, name).map_err(io::Error::from)?)
    }

    /// Returns the regular file at `path` in the last layer that has one.
    pub fn seed_file(&self, path: &Path) -> Option<PathBuf> {
        let name = path.file_name()?;
        let files = self
            .seed_dirs(path.parent()?)
            .into_iter()
            .map(|dir| dir.join(name));
        files
            .rev()
            .find(|file| fs::symlink_metadata(file).is_ok_and(|meta| meta.is_file()))
    }

    /// Returns the directory at `path` of each layer that has one to which no symlink leads.
    pub fn seed_dirs(&self, path: &Path) -> Vec<PathBuf> {
        let find = |layer: &PathBuf| {
            path.iter().try_fold(layer.clone(), |dir, name| {
                let inner = dir.join(name);
                let is_dir = fs::symlink_metadata(&inner).ok()?.is_dir();
                (is_dir && name != "..").then_some(inner)
            })
        };
        self.layers.iter().filter_map(find).collect()
    }

    /// Opens the parent of `path` in the copy, and creates it if necessary. A symlink at `path` itself is deleted,
    /// because the volume takes its place.
    fn open_parent<'p>(
        &self,
        path: &'p Path,
        owner: Option<Owner>,
    ) -> Result<(OwnedFd, &'p OsStr), MountPointError> {
        let invalid = || io::Error::from(io::ErrorKind::InvalidInput);
        let (parent, name) = path.parent().zip(path.file_name()).ok_or_else(invalid)?;
        if path.is_absolute() || parent.iter().any(|part| part == "..") {
            return Err(invalid().into());
        }
        let mut dir =
            rustix::fs::open(self.copy, DIRECTORY, Mode::empty()).map_err(io::Error::from)?;
        let mut reached = PathBuf::new();
        for part in parent {
            reached.push(part);
            dir = enter(&dir, part, &reached, owner)?;
        }
        if is_symlink(&dir, name) {
            rustix::fs::unlinkat(&dir, name, AtFlags::empty()).map_err(io::Error::from)?;
        }
        Ok((dir, name))
    }
}

/// Opens a subdirectory, and creates it for `owner` if it is missing. `path` names it in errors.
fn enter(
    parent: &OwnedFd,
    name: &OsStr,
    path: &Path,
    owner: Option<Owner>,
) -> Result<OwnedFd, MountPointError> {
    let is_new = match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o755)) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(io::Error::from(error).into()),
    };
    let dir =
        rustix::fs::openat(parent, name, DIRECTORY, Mode::empty()).map_err(
            |error| match error {
                _ if is_symlink(parent, name) => MountPointError::Symlink(path.to_owned()),
                Errno::NOTDIR => MountPointError::File(path.to_owned()),
                _ => io::Error::from(error).into(),
            },
        )?;
    if let Some((uid, gid)) = owner.filter(|_| is_new) {
        fchown(&dir, Some(uid), Some(gid))?;
    }
    Ok(dir)
}

fn is_symlink(parent: &OwnedFd, name: &OsStr) -> bool {
    rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_of_the_source_are_never_followed() {
        let root = tempfile::tempdir().unwrap();
        let [app, outside, volume] = ["app", "outside", "volume"].map(|dir| root.path().join(dir));
        for dir in [&app.join("real/media"), &outside.join("media"), &volume] {
            fs::create_dir_all(dir).unwrap();
            fs::write(dir.join("kept"), "").unwrap();
        }
        for name in ["parent", "mounted", "linked"] {
            symlink(&outside, app.join(name)).unwrap();
        }
        fs::write(app.join("file"), "").unwrap();
        let dirs = AppDirs {
            layers: std::slice::from_ref(&app),
            copy: &app,
        };
        let seed_dir = |path: &str| dirs.seed_dirs(Path::new(path)).pop();
        assert_eq!(seed_dir("real/media"), Some(app.join("real/media")));
        for path in ["parent/media", "mounted", "file", "missing", "../outside"] {
            assert_eq!(seed_dir(path), None, "{path}");
        }

        for (path, expected) in [
            ("parent/media", "parent is a symlink"),
            ("parent/new/media", "parent is a symlink"),
            ("file", "file is a file"),
            ("../outside/media", "invalid"),
        ] {
            let path = Path::new(path);
            for result in [
                dirs.create_mount_point(path, None),
                dirs.link(path, &volume),
            ] {
                let error = result.unwrap_err().to_string();
                assert!(error.starts_with(expected), "{error}");
            }
        }
        for path in ["mounted", "new/media"] {
            dirs.create_mount_point(Path::new(path), None).unwrap();
            assert!(fs::symlink_metadata(app.join(path)).unwrap().is_dir());
        }
        for path in ["linked", "real/media"] {
            dirs.link(Path::new(path), &volume).unwrap();
            assert_eq!(fs::read_link(app.join(path)).unwrap(), volume);
        }

        optimus_host::tree::remove(&app).unwrap();
        assert!(volume.join("kept").exists() && outside.join("media/kept").exists());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    }
}
