//! Overlay mounts, which add the contents of shared directories to a private one without copying them.
//!
//! Deleting a tree unmounts those in it. All functions block.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

/// The source name that identifies these mounts in the mount table. The package's purge script knows it too.
const SOURCE: &str = "optimus-layers";

/// Makes the contents of `lower` appear in `dir`, whose own entries take precedence. All changes are stored in `dir`.
/// The lower directories must not change while the overlay is mounted. The kernel needs the new directory `DIR.work`,
/// which the caller deletes with `dir`.
///
/// # Errors
/// Fails without root, and if the kernel or the file system of `dir` does not support overlays.
pub fn mount(dir: &Path, lower: &[impl AsRef<Path>]) -> io::Result<()> {
    let upper = option_text(dir)?;
    let lower = lower.iter().map(|dir| option_text(dir.as_ref()));
    let lower = lower.collect::<io::Result<Vec<_>>>()?.join(":");
    let work = format!("{upper}.work");
    fs::create_dir(&work)?;
    // `redirect_dir` allows renaming a lower directory. `volatile` skips syncing a directory that no reboot preserves.
    let options = CString::new(format!(
        "lowerdir={lower},upperdir={upper},workdir={work},redirect_dir=on,index=off,metacopy=off,volatile"
    ))?;
    let (source, target) = (CString::new(SOURCE)?, CString::new(upper)?);
    let flags = libc::MS_NOSUID | libc::MS_NODEV;
    // SAFETY: all strings are NUL-terminated and outlive the call.
    let result = unsafe {
        libc::mount(
            source.as_ptr(),
            target.as_ptr(),
            c"overlay".as_ptr(),
            flags,
            options.as_ptr().cast(),
        )
    };
    if result == 0 {
        return Ok(());
    }
    Err(io::Error::last_os_error())
}

/// A view of a directory without the mounts below it, in which each overlay has only its own files.
pub struct Uncovered(OwnedFd);

impl Uncovered {
    /// # Errors
    /// Fails without root, and before Linux 5.2.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let dir = CString::new(dir.as_os_str().as_encoded_bytes())?;
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
        // SAFETY: the path is NUL-terminated and outlives the call.
        let fd = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, dir.as_ptr(), flags) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call has returned a new descriptor, which nothing else owns.
        Ok(Uncovered(unsafe { OwnedFd::from_raw_fd(fd as RawFd) }))
    }

    /// Returns a path to the view, which is valid until this is dropped.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Resolves a path for use in mount options. One that would need escaping there or in the mount table is refused.
fn option_text(path: &Path) -> io::Result<String> {
    let is_plain = |text: &String| !text.contains([',', ':', '\\', ' ', '\t', '\n']);
    let text = fs::canonicalize(path)?.into_os_string().into_string();
    (text.ok().filter(is_plain)).ok_or_else(|| io::ErrorKind::InvalidFilename.into())
}

/// The overlays that were mounted at one moment, as mount points and options.
#[derive(Debug)]
pub struct Mounted(Vec<(String, String)>);

impl Mounted {
    pub fn read() -> io::Result<Mounted> {
        let table = fs::read("/proc/self/mounts")?;
        let parse = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
            [SOURCE, point, _, options, ..] => Some((point.to_owned(), options.to_owned())),
            _ => None,
        };
        Ok(Mounted(
            String::from_utf8_lossy(&table)
                .lines()
                .filter_map(parse)
                .collect(),
        ))
    }

    /// Whether an overlay shows `dir`, or a directory below it.
    pub fn uses(&self, dir: &Path) -> bool {
        let Ok(dir) = fs::canonicalize(dir) else {
            return false;
        };
        let options = self.0.iter().flat_map(|(_, options)| options.split(','));
        let lists = options.filter_map(|option| option.strip_prefix("lowerdir="));
        let mut lower = lists.flat_map(|list| list.split(':'));
        lower.any(|lower| Path::new(lower).starts_with(&dir))
    }
}

/// Unmounts the overlays at and below `path`. Returns whether there were any.
pub fn unmount_below(path: &Path) -> io::Result<bool> {
    let path = fs::canonicalize(path)?;
    let mut found = false;
    for (point, _) in Mounted::read()?.0 {
        if Path::new(&point).starts_with(&path) {
            let point = CString::new(point)?;
            // SAFETY: the path is NUL-terminated and outlives the call.
            found |=
                unsafe { libc::umount2(point.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) }
                    == 0;
        }
    }
    Ok(found)
}
