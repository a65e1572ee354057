//! Mounts directories of volumes into a container.
//!
//! Another container can replace such a directory with a symlink at any time, and the engine would follow it on the
//! host. The directory is therefore opened without following links, and that descriptor is bind-mounted at a path that
//! only the agent can change. The engine mounts this path.

use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bollard::models::{Mount as EngineMount, MountType};
use optimus_common::spec::SubpathMount;
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use super::Shared;
use super::run::run_blocking;
use crate::driver::{StartError, StartRequest};
use crate::storage::artifacts::Owner;
use crate::storage::volumes;

/// The directory for the mounts, inside the agent's data directory. It is apart from the runs' directories, because
/// those are deleted recursively.
const PINS_DIR: &str = "subpaths";

/// The subpaths of a container that is starting. They are unmounted on drop, and a started container keeps its own.
#[derive(Default)]
pub struct PinnedSubpaths {
    dir: Option<PathBuf>,
    mounts: Vec<(PathBuf, SubpathMount)>,
}

impl Shared {
    /// Creates the missing subpaths of a replica for `owner`, and holds them in place until the result is dropped.
    pub(super) async fn pin_subpaths(
        &self,
        request: &StartRequest,
        owner: Option<Owner>,
    ) -> Result<PinnedSubpaths, StartError> {
        let all = volumes::for_alloc(&self.config.volumes_dir, &request.alloc, &request.spec);
        let with_volume = |mount: SubpathMount| {
            let volume = all
                .iter()
                .find(|volume| volume.name == mount.volume.as_str())?;
            Some((volume.dir.clone(), mount))
        };
        let files =
            (all.iter()).filter_map(|volume| super::file_volumes::mount(&request.spec, volume));
        let subpaths = request.spec.subpaths().filter_map(with_volume);
        let wanted: Vec<_> = subpaths.chain(files).collect();
        if wanted.is_empty() {
            return Ok(PinnedSubpaths::default());
        }
        let dir = self
            .config
            .data_dir
            .join(PINS_DIR)
            .join(request.alloc.id.to_string());
        run_blocking(move || PinnedSubpaths::new(dir, wanted, owner))
            .await
            .map_err(|error| StartError::step("mount a directory of a volume", error))
    }
}

impl PinnedSubpaths {
    fn new(
        dir: PathBuf,
        wanted: Vec<(PathBuf, SubpathMount)>,
        owner: Option<Owner>,
    ) -> io::Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::other(
                "the agent must run as root for this; give the directory a volume of its own",
            ));
        }
        release(&dir); // left by an interrupted start
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)?;
        let mut pinned = PinnedSubpaths {
            dir: Some(dir.clone()),
            mounts: Vec::new(),
        };
        // An engine in another mount namespace then finds no source and fails, instead of mounting an empty directory.
        mount(c"tmpfs", &dir, 0)?;
        for (index, (volume, subpath)) in wanted.into_iter().enumerate() {
            let source = open(&volume, &subpath.path, owner)
                .map_err(|error| io::Error::other(format!("{}: {error}", subpath.source())))?;
            let pin = dir.join(index.to_string());
            match file_type(&source)? {
                FileType::Directory => fs::create_dir(&pin)?,
                _ => fs::write(&pin, "")?,
            }
            let descriptor = CString::new(format!("/proc/self/fd/{}", source.as_raw_fd()))?;
            mount(&descriptor, &pin, libc::MS_BIND)?;
            pinned.mounts.push((pin, subpath));
        }
        Ok(pinned)
    }

    pub fn engine_mounts(&self) -> impl Iterator<Item = EngineMount> + '_ {
        self.mounts.iter().map(|(pin, subpath)| EngineMount {
            source: Some(pin.display().to_string()),
            target: Some(subpath.target.clone()),
            typ: Some(MountType::BIND),
            read_only: Some(subpath.read_only),
            ..EngineMount::default()
        })
    }
}

impl Drop for PinnedSubpaths {
    fn drop(&mut self) {
        if let Some(dir) = &self.dir {
            release(dir);
        }
    }
}

/// Opens a directory or regular file of a volume, and creates the missing directories on the way.
fn open(volume: &Path, path: &str, owner: Option<Owner>) -> io::Result<OwnedFd> {
    let mode = Mode::from_raw_mode(0o755);
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    match rustix::fs::mkdir(volume, mode) {
        Ok(()) => rustix::fs::chmod(volume, mode)?,
        Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let mut current = rustix::fs::open(volume, flags, Mode::empty())?;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        if name == ".." {
            return Err(io::Error::other("the path leaves its volume"));
        }
        let is_new = match rustix::fs::mkdirat(&current, name, mode) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(error) => return Err(error.into()),
        };
        current = rustix::fs::openat(&current, name, flags | OFlags::NOFOLLOW, Mode::empty())?;
        match file_type(&current)? {
            FileType::Directory if is_new => {
                // The agent's umask may have removed permissions.
                rustix::fs::chmodat(&current, ".", mode, AtFlags::empty())?;
                let uid = owner.map(|(uid, _)| Uid::from_raw(uid));
                let gid = owner.map(|(_, gid)| Gid::from_raw(gid));
                rustix::fs::chownat(&current, ".", uid, gid, AtFlags::empty())?;
            }
            FileType::Directory | FileType::RegularFile => {}
            _ => {
                return Err(io::Error::other(format!(
                    "`{name}` is a symlink or a special file"
                )));
            }
        }
    }
    Ok(current)
}

fn file_type(file: &OwnedFd) -> io::Result<FileType> {
    Ok(FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode))
}

/// Mounts a new tmpfs or, with `MS_BIND`, the path `source`.
fn mount(source: &CStr, target: &Path, flags: libc::c_ulong) -> io::Result<()> {
    let target = CString::new(target.as_os_str().as_bytes())?;
    // SAFETY: all strings are NUL-terminated and outlive the call, and the data argument may be null.
    match unsafe {
        libc::mount(
            source.as_ptr(),
            target.as_ptr(),
            c"tmpfs".as_ptr(),
            flags,
            std::ptr::null(),
        )
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Detaches the mounts at and below `dir`, and removes it. It never deletes a file, so a mount that remains loses nothing.
fn release(dir: &Path) {
    if let Ok(path) = CString::new(dir.as_os_str().as_bytes()) {
        // SAFETY: the path is NUL-terminated and outlives the call.
        unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %dir.display(), %error, "failed to release the subpaths of a container");
        }
        _ => {}
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn subpath_cannot_be_redirected_out_of_its_volume() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("media");
        let pins = root.path().join("pins");
        let pin = |text: &str| {
            PinnedSubpaths::new(
                pins.clone(),
                vec![(volume.clone(), SubpathMount::parse(text).unwrap())],
                None,
            )
        };
        let pinned = pin("media/tv/new:/tv").expect("this test needs root: it mounts");
        fs::rename(volume.join("tv"), volume.join("moved")).unwrap();
        symlink(root.path(), volume.join("tv")).unwrap();
        fs::write(pins.join("0/file"), "").unwrap();
        drop(pinned);
        assert!(volume.join("moved/new/file").exists() && !pins.exists());
        for text in ["media/tv:/tv", "media/tv/new:/tv"] {
            assert!(
                pin(text).err().unwrap().to_string().contains("symlink"),
                "{text}"
            );
        }
        assert!(!root.path().join("new").exists() && !pins.exists());
    }
}
