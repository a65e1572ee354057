//! Opens paths below a directory handle. Linux does this in one call (`openat2`); the client on macOS needs a substitute.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Opens a file only to inspect it or to look up paths in it.
#[cfg(target_os = "linux")]
pub const HANDLE: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
pub const HANDLE: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK);

/// Opens `path` as if `root` were `/`. Symlinks resolve inside it, and magic links such as `/proc/self/fd/N` are rejected.
#[cfg(target_os = "linux")]
pub fn in_root(root: BorrowedFd<'_>, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    use rustix::fs::ResolveFlags;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(root, path, flags, Mode::empty(), resolve)
}

/// Opens `path`, which must stay beneath `dir` and contain no symlink.
#[cfg(target_os = "linux")]
pub fn beneath(
    dir: BorrowedFd<'_>,
    path: &Path,
    flags: OFlags,
    mode: Mode,
) -> Result<OwnedFd, Errno> {
    use rustix::fs::ResolveFlags;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    rustix::fs::openat2(dir, path, flags, mode, resolve)
}

/// Returns the current path of an open file.
#[cfg(target_os = "linux")]
pub fn path_of(file: BorrowedFd<'_>) -> Option<PathBuf> {
    use std::os::fd::AsRawFd;
    std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

#[cfg(not(target_os = "linux"))]
pub fn path_of(file: BorrowedFd<'_>) -> Option<PathBuf> {
    let path = rustix::fs::getpath(file).ok()?;
    path.into_string().ok().map(PathBuf::from)
}

#[cfg(not(target_os = "linux"))]
pub use self::portable::{beneath, in_root};

#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::os::fd::AsFd;
    use std::path::Component;

    use rustix::fs::openat;

    use super::{BorrowedFd, Errno, Mode, OFlags, OwnedFd, Path};

    /// Supports only the real root directory, which is the only one that the client uses.
    pub fn in_root(root: BorrowedFd<'_>, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        let (given, real) = (rustix::fs::fstat(root)?, rustix::fs::stat("/")?);
        if (given.st_dev, given.st_ino) != (real.st_dev, real.st_ino) {
            return Err(Errno::NOTSUP);
        }
        openat(root, path, flags, Mode::empty())
    }

    /// Opens one component at a time, and follows no symlink.
    pub fn beneath(
        dir: BorrowedFd<'_>,
        path: &Path,
        flags: OFlags,
        mode: Mode,
    ) -> Result<OwnedFd, Errno> {
        let mut opened: Option<OwnedFd> = None;
        let mut parts = path.components().peekable();
        while let Some(part) = parts.next() {
            if !matches!(part, Component::Normal(_) | Component::CurDir) {
                return Err(Errno::XDEV);
            }
            let flags = match parts.peek() {
                Some(_) => OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
                None => flags,
            };
            let parent = opened.as_ref().map_or(dir, AsFd::as_fd);
            opened = Some(openat(
                parent,
                part.as_os_str(),
                flags | OFlags::NOFOLLOW,
                mode,
            )?);
        }
        opened.ok_or(Errno::NOENT)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};
    use std::os::fd::AsFd;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn portable_lookup_refuses_links_and_paths_that_leave_the_directory() {
        let temp = tempfile::tempdir().unwrap();
        let at = |path: &str| temp.path().join(path);
        fs::create_dir_all(at("base/dir")).unwrap();
        fs::write(at("base/dir/file"), "").unwrap();
        fs::write(at("outside"), "").unwrap();
        symlink("dir", at("base/link")).unwrap();
        symlink(at("outside"), at("base/dir/escape")).unwrap();
        let base = File::open(at("base")).unwrap();
        for open in [beneath, portable::beneath] {
            let opens = |path: &str| {
                open(base.as_fd(), Path::new(path), OFlags::RDONLY, Mode::empty()).is_ok()
            };
            assert!([".", "dir", "./dir/file"].into_iter().all(opens));
            assert!(
                !["", "link", "link/file", "dir/escape", "../outside", "/"]
                    .into_iter()
                    .any(opens)
            );
        }
        let root = File::open("/").unwrap();
        assert!(portable::in_root(root.as_fd(), &at("base/link/file"), OFlags::RDONLY).is_ok());
        assert!(portable::in_root(base.as_fd(), Path::new("dir"), OFlags::RDONLY).is_err());
    }
}
