//! Finds the data directory of PostgreSQL in a volume, and reads its files.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use optimus_common::wal::FILE_MAX;
use rustix::fs::OFlags;

use super::plan::Segment;
use super::records::{PAGE_SIZE, SegmentHeader};
use crate::source::SourceRoot;

/// Exists until the server has started its new timeline.
pub(super) const RECOVERY_SIGNAL: &str = "recovery.signal";
/// Lists the paths of the tablespaces that a prepared recovery will create, each followed by a zero byte.
pub const NEW_TABLESPACES: &str = "optimus_wal/tablespaces";
/// A directory that has this file and [`VERSION`] is a data directory.
pub const CONTROL: &str = "global/pg_control";
pub const VERSION: &str = "PG_VERSION";
/// Maximum depth of a data directory in a volume.
pub const DEPTH_MAX: usize = 4;
/// Exists in the data directory of a managed database.
pub(super) const FORMAT_FILE: &str = "optimus-format";

/// Finds the PostgreSQL data directories below `dir`.
pub(super) fn find_data_dirs(dir: &Path, depth: usize) -> io::Result<Vec<PathBuf>> {
    if dir.join(VERSION).is_file() && dir.join(CONTROL).is_file() {
        return Ok(vec![dir.to_owned()]);
    }
    let mut found = Vec::new();
    if depth < DEPTH_MAX {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() && !is_scratch_dir(&entry.path()) {
                found.extend(find_data_dirs(&entry.path(), depth + 1)?);
            }
        }
    }
    Ok(found)
}

/// Returns whether a directory is one in which a managed database builds, keeps or discards a copy of its data.
fn is_scratch_dir(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let is_of_upgrade = name.starts_with("data-") || name.ends_with(".tmp");
    (name == "data.new" || name == "data.old" || is_of_upgrade)
        && (dir.with_file_name("role").is_file()
            || dir.with_file_name("data").join(FORMAT_FILE).is_file())
}

/// Returns the segment that the server was writing at backup time, and the segment size.
pub(super) fn newest_segment(data: &Path) -> io::Result<(Segment, u32)> {
    let dir = data.join("pg_wal");
    if !fs::symlink_metadata(&dir)?.is_dir() {
        return Err(io::Error::other(
            "pg_wal is a symlink, and its target is not part of the backup",
        ));
    }
    let mut newest = None;
    for entry in fs::read_dir(&dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let mut head = [0; 40];
        if name.len() != 24 || File::open(entry.path())?.read_exact(&mut head).is_err() {
            continue;
        }
        let Some(head) = SegmentHeader::read(&head) else {
            continue;
        };
        let Some(segment) = name
            .to_str()
            .and_then(|name| Segment::parse_if_written(name, head))
        else {
            continue;
        };
        if head.page_size as usize != PAGE_SIZE {
            return Err(io::Error::other(format!(
                "unsupported WAL page size of {} bytes",
                head.page_size
            )));
        }
        if newest.is_none_or(|(current, _)| segment > current) {
            newest = Some((segment, head.size));
        }
    }
    newest.ok_or_else(|| io::Error::other("no WAL segments found in pg_wal"))
}

/// Reads the system identifier from the start of `global/pg_control`.
pub fn system_identifier(control: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*control.first_chunk()?))
}

pub(super) fn read_file(root: &SourceRoot, path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    root.open(path, OFlags::RDONLY | OFlags::NONBLOCK)?
        .take(FILE_MAX)
        .read_to_end(&mut content)?;
    Ok(content)
}
