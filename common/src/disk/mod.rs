//! A minimal disk abstraction for durable storage.
//!
//! A [`Disk`] is a flat directory of named, random-access files. Everything that must survive power loss (the Raft log,
//! snapshots and the agent's ledger) is written through these two traits. The same code therefore runs on a real
//! directory (`optimus_host::disk::HostDisk`) and on the tests' simulated disk, which loses unsynced writes.
//!
//! The durability contract is that of POSIX. File content is durable after [`DiskFile::sync_data`], and creations,
//! removals and renames are durable after [`Disk::sync_dir`]. After a failed sync, no written data can be trusted, so
//! the caller must stop and never retry.

use std::fmt::Debug;
use std::io;

mod volatile;

pub use self::volatile::VolatileDisk;

/// Longest file name accepted by [`check_name`], in bytes.
pub const NAME_MAX: usize = 128;

/// One flat directory of named files.
pub trait Disk: Send + Sync + Debug + 'static {
    /// Opens `name` for reading and writing, creating an empty file if it does not exist.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Whether a file of that name exists.
    fn exists(&self, name: &str) -> io::Result<bool>;
    /// Removes a file, or fails with `NotFound`. Open handles stay usable.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Atomically renames `from` to `to`, replacing `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes every creation, removal and rename so far durable.
    fn sync_dir(&self) -> io::Result<()>;
}

/// One open file. All methods take `&self`: callers serialise writers themselves.
// A file is not a collection. No caller needs `is_empty`, and it would be fallible.
#[allow(clippy::len_without_is_empty)]
pub trait DiskFile: Send + Sync + Debug + 'static {
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills `into` from `offset`, or fails with `UnexpectedEof`.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;
    /// Writes all of `data` at `offset`, extending the file with zeroes where needed.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Truncates the file or extends it with zeroes.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the file's content and length durable. After an error, its state is unknown and the caller must stop.
    fn sync_data(&self) -> io::Result<()>;
}

/// Rejects names that could escape the directory or need shell quoting.
///
/// # Errors
/// Returns `InvalidInput` unless the name is 1 to [`NAME_MAX`] bytes of `A-Z a-z 0-9 . _ -` and does not start with a
/// dot.
pub fn check_name(name: &str) -> io::Result<()> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if name.is_empty() || name.len() > NAME_MAX || name.starts_with('.') || !name.bytes().all(plain)
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("invalid file name {name:?}"),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check_name;

    #[test]
    fn names_that_leave_the_directory_are_refused() {
        for bad in ["", ".", "..", "../x", "a/b", ".hidden", "a b", "a\0b"] {
            assert!(check_name(bad).is_err(), "{bad:?} was accepted");
        }
        assert!(check_name(&"x".repeat(129)).is_err());
        for valid in [
            "raft.redb",
            "snapshot-00000000000000000010-000001.snap",
            "x.tmp",
        ] {
            check_name(valid).expect(valid);
        }
    }
}
