//! File locks that keep two runs from using the same volume.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// Locks files until the returned handles are dropped.
///
/// # Errors
/// Names the file that is already locked or cannot be opened. The caller decides when to retry.
pub fn acquire_locks(files: &[PathBuf]) -> io::Result<Vec<File>> {
    let lock = |path: &PathBuf| {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path);
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = file.map_err(with_path)?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::Error(error)) => Err(with_path(error)),
            Err(TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is locked by another run", path.display()),
            )),
        }
    };
    files.iter().map(lock).collect()
}
