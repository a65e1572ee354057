//! The part of a disk that backups may fill.

use std::io;
use std::path::Path;

/// Backups leave a tenth of a disk to the workloads and to pruning, which writes before it removes, but no more than this.
const RESERVED_MAX: u64 = 4 << 30;

/// Returns how many more bytes of backups fit on the file system of `path`.
///
/// # Errors
/// Fails if the path does not exist.
pub fn backup_room(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    let reserved = RESERVED_MAX.min(disk.f_blocks / 10 * disk.f_frsize);
    Ok((disk.f_bavail * disk.f_frsize).saturating_sub(reserved))
}
