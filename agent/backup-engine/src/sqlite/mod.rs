//! Continuous backup of SQLite databases: archives their changes between backups and replays them after a restore.
//!
//! Each archived file ([`optimus_common::wal::SqliteSegment`]) decrypts to a valid SQLite WAL with one transaction. To
//! restore by hand, put it beside the database as `NAME-wal` and let `sqlite3` apply it.

pub mod follow;
pub mod frames;
pub mod recovery;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use sha2::{Digest as _, Sha256};

use crate::source::{SourceRoot, fd_path};
use frames::ReadAt;

/// File name suffixes of a database's WAL and WAL index.
const WAL_SUFFIX: &str = "-wal";
const SHM_SUFFIX: &str = "-shm";
/// Common file extensions of databases.
const EXTENSIONS: [&str; 4] = [".db", ".db3", ".sqlite", ".sqlite3"];
/// Maximum depth at which databases are found in a volume.
pub const DEPTH_MAX: usize = 4;

/// Returns the database name if `name` looks like a database or its WAL.
pub fn database_of(name: &str) -> Option<&str> {
    name.strip_suffix(WAL_SUFFIX).or_else(|| {
        EXTENSIONS
            .iter()
            .any(|suffix| name.ends_with(suffix))
            .then_some(name)
    })
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Opens a regular file. Returns `None` if there is none at `path`.
fn open(root: &SourceRoot, path: &Path, flags: OFlags) -> io::Result<Option<File>> {
    match root.open(path, flags | OFlags::NONBLOCK) {
        Ok(file) => Ok(file.metadata()?.is_file().then_some(file)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Appends a suffix to a database's path.
fn with_suffix(database: &Path, suffix: &str) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Finds candidate database paths in a volume. This is slow in a large volume, so `on_directory` is called for each
/// directory.
fn find_databases(
    root: &SourceRoot,
    on_directory: &mut dyn FnMut(),
) -> io::Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    let mut dirs = vec![(PathBuf::new(), 0)];
    while let Some((dir, depth)) = dirs.pop() {
        on_directory();
        let listed = match depth {
            0 => fs::read_dir(fd_path(&root.dir)),
            _ => root
                .open(&dir, OFlags::RDONLY | OFlags::DIRECTORY)
                .and_then(|dir| fs::read_dir(fd_path(&dir))),
        };
        let entries = match listed {
            Err(error) if depth > 0 && is_missing(&error) => continue, // deleted in the meantime
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                if depth < DEPTH_MAX {
                    dirs.push((dir.join(entry.file_name()), depth + 1));
                }
            } else if let Some(name) = entry
                .file_name()
                .to_str()
                .filter(|_| kind.is_file())
                .and_then(database_of)
            {
                found.insert(dir.join(name));
            }
        }
    }
    Ok(found)
}

/// Whether a database is in WAL mode. `None` if the file is not a database or is still empty.
fn is_wal_mode(root: &SourceRoot, path: &Path) -> io::Result<Option<bool>> {
    let Some(file) = open(root, path, OFlags::RDONLY)? else {
        return Ok(None);
    };
    let mut head = [0; 20];
    let read = ReadAt::read_at(&file, &mut head, 0)?;
    Ok((read == head.len() && head.starts_with(b"SQLite format 3\0")).then_some(head[18] == 2))
}

/// Derives a database's ID in the workload's WAL archive from its path, including the volume name.
fn database_id(name: &str) -> u64 {
    Sha256::digest(name)
        .iter()
        .take(8)
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}
