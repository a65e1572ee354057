//! Marks the in-place restores of a database in its WAL archive.
//!
//! A move can fail after its restore, and the database then continues on its old node. The marker of such a restore is
//! therefore pending, and hidden from the archive, until this node archives the WAL of the restored volumes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use optimus_common::Timestamp;
use optimus_common::wal::{POSITION_FILE, RESTORED_PREFIX, UNDONE_PREFIX};

/// A pending marker's name continues with the inode of a restored volume, a dash and the marker's final name.
const PENDING_PREFIX: &str = ".pending-";

/// Marks a restore to an earlier time: the database's later writes belong to a new timeline.
/// The marker holds the target time, from which a new cluster learns which backups the restore abandoned.
pub(super) fn mark_restored(dir: &Path, number: u64, until: Timestamp) -> io::Result<()> {
    write_marker(dir, &format!("{RESTORED_PREFIX}{number}"), until)
}

/// Prepares the marker of a move that has restored or adopted `volumes`. They may still be renamed.
pub(super) fn mark_pending(
    dir: &Path,
    volumes: &[PathBuf],
    number: u64,
    until: Timestamp,
) -> io::Result<()> {
    for volume in volumes {
        let inode = fs::symlink_metadata(volume)?.ino();
        let name = format!("{PENDING_PREFIX}{inode}-{RESTORED_PREFIX}{number}");
        write_marker(dir, &name, until)?;
    }
    Ok(())
}

fn write_marker(dir: &Path, name: &str, until: Timestamp) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let _ = fs::remove_file(dir.join(POSITION_FILE)); // progress in the replaced data; usually absent
    let temp_path = dir.join(".restored");
    fs::write(&temp_path, until.0.to_string())?;
    File::open(&temp_path)?.sync_all()?;
    fs::rename(temp_path, dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// Adds the pending markers of the database's `volumes` to the archive, and removes those of data that was replaced.
pub(super) fn resolve_pending(dir: &Path, volumes: &[PathBuf]) -> io::Result<()> {
    let inodes: Vec<String> = (volumes.iter())
        .filter_map(|volume| Some(fs::symlink_metadata(volume).ok()?.ino().to_string()))
        .collect();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pending = (name.to_str()).and_then(|name| name.strip_prefix(PENDING_PREFIX));
        let Some((inode, marker)) = pending.and_then(|name| name.split_once('-')) else {
            continue;
        };
        match inodes.iter().any(|current| current == inode) {
            true => fs::rename(entry.path(), dir.join(marker))?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

/// Marks a restore as undone: nothing continues from the writes made after it.
pub(super) fn mark_undone(dir: &Path, number: u64) -> io::Result<()> {
    if !dir.join(format!("{RESTORED_PREFIX}{number}")).exists() {
        return Ok(()); // the restore had no WAL archive
    }
    let _ = fs::remove_file(dir.join(POSITION_FILE)); // progress in the restored data; usually absent
    File::create(dir.join(format!("{UNDONE_PREFIX}{number}")))?;
    File::open(dir)?.sync_all()
}
