//! Access to backup sources: opens files safely, describes them as snapshot nodes, and records those that could not be
//! read.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use optimus_common::backup::{BackupFailure, BackupSource, FailureKind, FileProblem, PROBLEMS_MAX};
use optimus_common::spec::backup::directory;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{self, Node, NodeType};
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, Stat, openat, openat2, readlinkat};
use xattr::FileExt as _;

/// Some file systems have a timestamp granularity of one or even two seconds, so two changes can share a timestamp.
const COARSE_TIMESTAMP: Duration = Duration::from_secs(2);

/// Start of the year 1. restic cannot read a tree with a time before the year 0, and some file systems accept any time.
const EARLIEST_TIME: i64 = -62_135_596_800;

/// A count of files that had an error, with details for the first few.
#[derive(Debug, Default)]
pub struct FileErrors {
    pub count: u64,
    /// The first `PROBLEMS_MAX` errors.
    pub details: Vec<FileProblem>,
}

impl FileErrors {
    pub(crate) fn add(&mut self, path: &Path, error: impl ToString) {
        self.count += 1;
        if self.details.len() < PROBLEMS_MAX {
            self.details.push(FileProblem {
                path: path.display().to_string(),
                error: error.to_string(),
            });
        }
    }

    /// Converts the errors to a failure, or `None` if there are none. `problem` describes what went wrong with the
    /// files.
    pub(crate) fn failure(self, problem: &str) -> Option<BackupFailure> {
        let first = self.details.first()?;
        let files = if self.count == 1 {
            "1 file".to_owned()
        } else {
            format!("{} files", self.count)
        };
        let message = format!("{files} {problem}: {}: {}", first.path, first.error);
        Some(BackupFailure {
            kind: FailureKind::Incomplete,
            message,
            problems: self.details,
            findings: Default::default(),
        })
    }
}

/// Files that one pass could not read, not counting those deleted since they were listed.
#[derive(Debug, Default)]
pub struct SkippedFiles {
    pub problems: FileErrors,
    /// Errors below paths where missing files are tolerated.
    pub missed: FileErrors,
    /// Files that were replaced or truncated while being read. Another pass may succeed.
    pub changed: FileErrors,
}

impl SkippedFiles {
    pub fn add(&mut self, path: &Path, is_tolerated: bool, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::NotFound => {}
            _ if is_tolerated => self.missed.add(path, error),
            _ if error.kind() == io::ErrorKind::UnexpectedEof || is_replaced(error) => {
                self.changed.add(path, error)
            }
            _ => self.problems.add(path, error),
        }
    }
}

/// Progress counters and cancellation state of a task. Counts accumulate across passes.
#[derive(Debug, Default)]
pub struct Counters {
    pub files: AtomicU64,
    pub bytes: AtomicU64,
    /// 0 if unknown.
    pub total_bytes: AtomicU64,
    /// Set when the task is cancelled or aborted.
    pub cancelled: Arc<AtomicBool>,
    abort_cause: OnceLock<BackupFailure>,
}

impl Counters {
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Aborts the task because it cannot continue.
    pub fn abort(&self, reason: BackupFailure) {
        let _ = self.abort_cause.set(reason); // the first reason wins
        self.cancelled.store(true, Ordering::Relaxed);
    }

    /// Returns the reason for an abort. `None` if the task was cancelled on request or is still running.
    pub fn abort_reason(&self) -> Option<BackupFailure> {
        self.abort_cause.get().cloned()
    }
}

/// The open root directory of a source. Everything in it is opened relative to this handle, without following symlinks:
/// this process can read any file, so a symlink that replaces a directory during the walk must not lead outside.
pub(crate) struct SourceRoot {
    pub dir: File,
}

impl SourceRoot {
    pub fn new(path: &Path) -> io::Result<Self> {
        Ok(SourceRoot {
            dir: File::open(path)?,
        })
    }

    /// Opens a source. A volume's path is trusted because the agent controls it. A host directory's path must not
    /// contain symlinks.
    pub fn for_source(source: &BackupSource) -> io::Result<Self> {
        if directory::from_entry_name(&source.name).is_none() {
            return SourceRoot::new(&source.path);
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = openat2(
            CWD,
            &source.path,
            flags,
            Mode::empty(),
            ResolveFlags::NO_SYMLINKS,
        )?;
        Ok(SourceRoot { dir: dir.into() })
    }

    /// Fails unless the source's path still leads to this directory.
    pub fn check_in_place(&self, source: &BackupSource) -> io::Result<()> {
        let identity = |root: &SourceRoot| root.dir.metadata().map(|meta| (meta.dev(), meta.ino()));
        let current = match SourceRoot::for_source(source) {
            Ok(root) => Some(identity(&root)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if current == Some(identity(self)?) {
            Ok(())
        } else {
            Err(io::Error::other("deleted or replaced during the backup"))
        }
    }

    pub fn open(&self, relative_path: &Path, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat2(
            &self.dir,
            relative_path,
            flags,
            Mode::empty(),
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
        )?
        .into())
    }
}

/// Whether the error means that a directory or file was replaced by something else.
pub(crate) fn is_replaced(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code == Some(rustix::io::Errno::LOOP.raw_os_error())
        || code == Some(rustix::io::Errno::NOTDIR.raw_os_error())
}

/// Returns a `/proc/self/fd` path that refers to an open file even if it was renamed or deleted.
pub(crate) fn fd_path(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Opens an entry that was not listed as a directory, and describes it. Regular files are opened for reading.
pub(crate) fn open(dir: &File, name: &OsStr, is_file: bool) -> io::Result<(File, Node)> {
    let open = |flags| {
        openat(
            dir,
            name,
            flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )
        .map_err(io::Error::from)
    };
    let reading = OFlags::RDONLY | OFlags::NONBLOCK;
    let file = match is_file {
        // A backup should not update atime. Only the file's owner may use `O_NOATIME`.
        true => open(reading | OFlags::NOATIME).or_else(|error| {
            if error.kind() == io::ErrorKind::PermissionDenied {
                open(reading)
            } else {
                Err(error)
            }
        })?,
        false => open(OFlags::PATH)?,
    };
    let file = File::from(file);
    let node = describe(&file, name, is_file)?;
    // A directory that took the entry's place would be stored without a subtree, and could not be restored.
    if node.is_file() != is_file || node.is_dir() {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the file was replaced while it was being opened",
        ));
    }
    Ok((file, node))
}

/// Builds the snapshot node for a file that is open for reading or with `O_PATH`.
pub(crate) fn describe(file: &File, name: &OsStr, is_readable: bool) -> io::Result<Node> {
    let meta = file.metadata()?;
    let mtime = time(meta.mtime(), meta.mtime_nsec());
    let mut metadata = repofile::Metadata {
        mode: Some(go_mode(meta.mode())),
        mtime,
        atime: mtime,
        ctime: time(meta.ctime(), meta.ctime_nsec()),
        uid: Some(meta.uid()),
        gid: Some(meta.gid()),
        inode: meta.ino(),
        device_id: if meta.nlink() > 1 && !meta.is_dir() {
            meta.dev()
        } else {
            0
        },
        size: if meta.is_file() { meta.size() } else { 0 },
        links: if meta.is_dir() { 0 } else { meta.nlink() },
        ..repofile::Metadata::default()
    };
    // Symlinks have no relevant extended attributes.
    let attributes = if meta.is_symlink() {
        vec![]
    } else {
        attributes(file, is_readable)?
    };
    if !attributes.is_empty() {
        // rustic_core does not export this field's type.
        metadata.extended_attributes = serde_json::from_value(attributes.into())?;
    }
    Ok(Node::new_node(name, node_type(file, &meta)?, metadata))
}

/// Whether a file is unchanged since it was stored, judging by `stat` alone. Every change updates its timestamps.
pub(crate) fn is_unchanged(previous: &Node, stat: &Stat) -> bool {
    let repofile::Metadata {
        mode,
        mtime,
        ctime,
        inode,
        ..
    } = previous.meta;
    let size = if previous.is_file() {
        u64::try_from(stat.st_size).ok()
    } else {
        Some(previous.meta.size)
    };
    ctime.is_some()
        && ctime == time(stat.st_ctime, stat.st_ctime_nsec)
        && mtime == time(stat.st_mtime, stat.st_mtime_nsec)
        && (inode, Some(previous.meta.size), mode)
            == (stat.st_ino, size, Some(go_mode(stat.st_mode)))
}

/// Returns the ctime, which also reflects metadata changes.
pub(crate) fn changed_at(stat: &Stat) -> Option<Timestamp> {
    time(stat.st_ctime, stat.st_ctime_nsec)
}

/// Whether `changed_at` is old enough that any change after `before` would give a different ctime.
pub(crate) fn is_settled(changed_at: Option<Timestamp>, before: Timestamp) -> bool {
    changed_at.is_some_and(|at| {
        at < if at.subsec_nanosecond() == 0 {
            before - COARSE_TIMESTAMP
        } else {
            before
        }
    })
}

/// Returns `None` if the format cannot represent the time.
fn time(seconds: i64, nanoseconds: impl TryInto<i32>) -> Option<Timestamp> {
    Timestamp::new(seconds, nanoseconds.try_into().ok()?)
        .ok()
        .filter(|at| at.as_second() >= EARLIEST_TIME)
}

fn node_type(file: &File, meta: &Metadata) -> io::Result<NodeType> {
    let kind = meta.file_type();
    Ok(match () {
        () if kind.is_dir() => NodeType::Dir,
        () if kind.is_symlink() => NodeType::from_link(Path::new(OsStr::from_bytes(
            readlinkat(file, "", vec![])?.as_bytes(),
        ))),
        () if kind.is_block_device() => NodeType::Dev {
            device: meta.rdev(),
        },
        () if kind.is_char_device() => NodeType::Chardev {
            device: meta.rdev(),
        },
        () if kind.is_fifo() => NodeType::Fifo,
        () if kind.is_socket() => NodeType::Socket,
        () => NodeType::File,
    })
}

/// Reads a file's extended attributes, including ACLs, in restic's format. A file that is not open for reading is
/// accessed by path, which is slower.
fn attributes(file: &File, is_readable: bool) -> io::Result<Vec<serde_json::Value>> {
    let path = (!is_readable).then(|| fd_path(file));
    let names = match path
        .as_ref()
        .map_or_else(|| file.list_xattr(), xattr::list_deref)
    {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(vec![]),
        names => names?,
    };
    let mut attributes = Vec::new();
    for name in names {
        let value = path.as_ref().map_or_else(
            || file.get_xattr(&name),
            |path| xattr::get_deref(path, &name),
        );
        let Some(value) = value? else { continue }; // removed in the meantime
        let value = base64::engine::general_purpose::STANDARD.encode(value);
        attributes.push(
            serde_json::json!({ "name": String::from_utf8_lossy(name.as_bytes()), "value": value }),
        );
    }
    Ok(attributes)
}

/// Converts a Unix mode to Go's encoding, which the format uses. The permission bits are the same, and all others
/// differ.
fn go_mode(mode: u32) -> u32 {
    let kind = FileType::from_raw_mode(mode);
    let is_device = matches!(kind, FileType::BlockDevice | FileType::CharacterDevice);
    let bits = [
        (kind == FileType::Directory, 1 << 31),
        (kind == FileType::Symlink, 1 << 27),
        (is_device, 1 << 26),
        (kind == FileType::Fifo, 1 << 25),
        (kind == FileType::Socket, 1 << 24),
        (mode & 0o4000 != 0, 1 << 23),
        (mode & 0o2000 != 0, 1 << 22),
        (kind == FileType::CharacterDevice, 1 << 21),
        (mode & 0o1000 != 0, 1 << 20),
    ];
    bits.iter()
        .filter(|(set, _)| *set)
        .fold(mode & 0o777, |mode, (_, bit)| mode | bit)
}

/// Extracts the Unix permissions from a Go mode, including setuid, setgid and the sticky bit.
pub fn unix_mode(mode: u32) -> u32 {
    let bits = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];
    bits.iter()
        .filter(|(go, _)| mode & go != 0)
        .fold(mode & 0o777, |mode, (_, bit)| mode | bit)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn failure_message_counts_files_and_names_the_first() {
        let message = |names: &[&str]| {
            let mut errors = FileErrors::default();
            names
                .iter()
                .for_each(|name| errors.add(Path::new(name), "it became shorter"));
            errors
                .failure("changed at each reading")
                .map(|failure| failure.message)
        };
        assert_eq!(message(&[]), None);
        assert_eq!(
            message(&["/data/log"]).unwrap(),
            "1 file changed at each reading: /data/log: it became shorter"
        );
        assert_eq!(
            message(&["/data/log", "/data/other"]).unwrap(),
            "2 files changed at each reading: /data/log: it became shorter"
        );
    }

    #[test]
    fn change_is_settled_once_a_later_one_would_have_a_different_ctime() {
        let at = |seconds, nanoseconds: i32| time(seconds, nanoseconds);
        let before = at(1000, 900_000_000).unwrap();
        assert!(
            is_settled(at(1000, 899_999_999), before) && !is_settled(at(1000, 900_000_000), before)
        );
        assert!(
            !is_settled(at(1000, 0), before) && !is_settled(at(999, 0), before),
            "a coarse timestamp may hide a later write in the same second"
        );
        assert!(is_settled(at(998, 0), before) && !is_settled(None, before));
    }

    #[test]
    fn times_outside_restics_range_are_dropped() {
        assert_eq!(
            time(EARLIEST_TIME, 0).unwrap().to_string(),
            "0001-01-01T00:00:00Z"
        );
        for beyond in [
            EARLIEST_TIME - 1,
            -100_000_000_000,
            300_000_000_000,
            i64::MIN,
            i64::MAX,
        ] {
            assert_eq!(time(beyond, 0), None, "{beyond}");
        }
    }

    #[test]
    fn symlink_that_became_a_directory_counts_as_changed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("entry")).unwrap();
        let error = open(&File::open(dir.path()).unwrap(), OsStr::new("entry"), false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
