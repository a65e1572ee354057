//! Lays one tree over another, with hard links or else with copies.
//!
//! A workload's user may still be able to change the source, so it is read through directory handles, and no symlink or
//! mount is followed. Only the agent can reach the destination.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use optimus_host::tree;

use crate::storage::artifacts::Owner;

/// Maximum directory depth. Each level holds two file descriptors.
const DEPTH_MAX: usize = 64;
/// A copy must leave this fraction of the disk free.
const FREE_DIVISOR: u64 = 20;
/// The suffixes of the files that are valid only together: an SQLite or DuckDB database, and its journals.
pub const DATABASE_SUFFIXES: [&str; 5] = ["", "-wal", "-shm", "-journal", ".wal"];

/// Links trees, and counts their files. It continues after an error, to save as much as possible.
pub(super) struct Linker {
    /// The owner of the result. By default, each file keeps its own.
    owner: Option<Owner>,
    pub files: u64,
    pub bytes: u64,
    /// The first error.
    pub error: Option<io::Error>,
}

/// An open directory of the source.
struct SourceDir(File);

impl Linker {
    pub fn new(owner: Option<Owner>) -> Self {
        Linker {
            owner,
            files: 0,
            bytes: 0,
            error: None,
        }
    }

    /// Puts a directory or a file at `at` below `root`. With `since`, only what has changed after that time.
    pub fn link_tree(&mut self, from: &Path, root: &Path, at: &Path, since: Option<SystemTime>) {
        let linked = create_parents(root, at).and_then(|to| {
            if fs::symlink_metadata(from)?.is_dir() {
                return self.directory(&SourceDir::open(from)?, &to, since, 0);
            }
            self.file(from, &to)
        });
        self.note(linked);
    }

    fn note(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.error.get_or_insert(error);
        }
    }

    fn directory(
        &mut self,
        from: &SourceDir,
        to: &Path,
        since: Option<SystemTime>,
        depth: usize,
    ) -> io::Result<()> {
        if depth > DEPTH_MAX {
            let message = format!("directories are nested more than {DEPTH_MAX} levels deep");
            return Err(io::Error::other(message));
        }
        let is_wanted = |meta: &Metadata| since.is_none_or(|since| changed_at(meta) > since);
        create_dir(to)?;
        let mut databases = std::collections::BTreeSet::new();
        for entry in fs::read_dir(from.path())? {
            let entry = entry?;
            let meta = entry.metadata()?;
            let name = entry.file_name();
            if meta.is_dir() {
                let linked = from.enter(&name).and_then(|inner| match inner {
                    Some(inner) => self.directory(&inner, &to.join(&name), since, depth + 1),
                    None => Ok(()),
                });
                self.note(linked);
            } else if is_wanted(&meta) {
                databases.insert(without_journal_suffix(&name));
            }
        }
        for name in databases {
            self.link_with_journals(&from.path(), &name, to);
        }
        let meta = from.0.metadata()?;
        if depth > 0 && !is_wanted(&meta) && fs::remove_dir(to).is_ok() {
            return Ok(()); // nothing in it has changed
        }
        self.set_owner(to, &meta)?;
        // An agent that is not root must be able to delete the files.
        fs::set_permissions(to, Permissions::from_mode(meta.mode() | 0o700))
    }

    /// Links a file and its journals. Those of the file that it replaces are deleted, because they would corrupt it.
    pub fn link_with_journals(&mut self, from_dir: &Path, name: &OsStr, to_dir: &Path) {
        let has_file = is_content(&from_dir.join(name));
        for suffix in DATABASE_SUFFIXES {
            let mut name = name.to_owned();
            name.push(suffix);
            let (from, to) = (from_dir.join(&name), to_dir.join(&name));
            if is_content(&from) {
                let linked = self.file(&from, &to);
                self.note(linked);
            } else if has_file && to.is_file() {
                self.note(fs::remove_file(to));
            }
        }
    }

    fn file(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        remove(to)?;
        let meta = fs::symlink_metadata(from)?;
        if meta.is_symlink() {
            symlink(fs::read_link(from)?, to)?;
            self.set_owner(to, &meta)?;
        } else if fs::hard_link(from, to).is_err() {
            self.copy(from, to).inspect_err(|_| drop(remove(to)))?;
        } else if self.owner.is_some() {
            self.set_owner(to, &meta)?;
        }
        self.files += 1;
        self.bytes += if meta.is_file() { meta.len() } else { 0 };
        Ok(())
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut source = open(from, libc::O_NONBLOCK)?;
        let meta = source.metadata()?;
        let mut copy = File::create_new(to)?;
        let disk = rustix::fs::fstatvfs(&copy)?;
        let spare = disk.f_bavail.saturating_sub(disk.f_blocks / FREE_DIVISOR);
        if meta.len() > spare.saturating_mul(disk.f_frsize) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        io::copy(&mut io::Read::take(&mut source, meta.len()), &mut copy)?;
        copy.set_modified(meta.modified()?)?;
        self.set_owner(to, &meta)?;
        copy.set_permissions(Permissions::from_mode(meta.mode() & 0o777))
    }

    fn set_owner(&self, path: &Path, original: &Metadata) -> io::Result<()> {
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let (uid, gid) = self.owner.unwrap_or((original.uid(), original.gid()));
        lchown(path, Some(uid), Some(gid))
    }
}

impl SourceDir {
    fn open(path: &Path) -> io::Result<Self> {
        open(path, libc::O_DIRECTORY).map(SourceDir)
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Opens a subdirectory, unless it is a mount point.
    fn enter(&self, name: &OsStr) -> io::Result<Option<SourceDir>> {
        let inner = SourceDir::open(&self.path().join(name))?;
        let is_local = tree::mount_id(&inner.0)? == tree::mount_id(&self.0)?;
        Ok(is_local.then_some(inner))
    }
}

/// Returns whether a file, or any file below a directory, has changed after a time.
pub(super) fn has_changed(path: &Path, since: SystemTime) -> bool {
    if path.is_file() {
        return fs::symlink_metadata(path).is_ok_and(|meta| changed_at(&meta) > since);
    }
    let mut found = false;
    let walked = optimus_host::safe_tar::ConfinedDir::open(path).and_then(|dir| {
        dir.walk(|file, is_dir| {
            let meta = File::from(file.try_clone_to_owned()?).metadata()?;
            found |= !is_dir && changed_at(&meta) > since;
            Ok(())
        })
    });
    found || walked.is_err()
}

/// Deletes whatever is at a path.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => tree::remove(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Unlike the time of modification, this one cannot be set back, as unpacking an archive does.
fn changed_at(meta: &Metadata) -> SystemTime {
    let seconds = u64::try_from(meta.ctime()).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::new(seconds, meta.ctime_nsec() as u32)
}

/// Returns whether a path is a symlink or a file with data of its own. In an overlay, a file of which only the owner or
/// the mode was changed may be an empty shell.
fn is_content(path: &Path) -> bool {
    let is_shell =
        || rustix::fs::lgetxattr(path, "trusted.overlay.metacopy", &mut [0_u8; 64]).is_ok();
    fs::symlink_metadata(path)
        .is_ok_and(|meta| meta.is_symlink() || (meta.is_file() && !is_shell()))
}

fn without_journal_suffix(name: &OsStr) -> OsString {
    let text = name.to_str().unwrap_or_default();
    let mut stems = (DATABASE_SUFFIXES[1..].iter()).filter_map(|suffix| text.strip_suffix(suffix));
    let stem = stems.find(|stem| !matches!(*stem, "" | "." | ".."));
    stem.map_or_else(|| name.to_owned(), OsString::from)
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(flags | libc::O_NOFOLLOW);
    options.open(path)
}

/// Makes `path` a directory, in place of anything else.
fn create_dir(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir()) {
        return Ok(());
    }
    remove(path)?;
    fs::create_dir(path)
}

/// Creates the directories that lead to `at` below `root`, and returns the whole path.
fn create_parents(root: &Path, at: &Path) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    for part in at.components() {
        let Component::Normal(name) = part else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        create_dir(&path)?;
        path.push(name);
    }
    Ok(path)
}
