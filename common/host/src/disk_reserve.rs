//! Disk space that a server sets aside, so that it can keep writing its log after another program fills the disk.
//!
//! The reserve is a preallocated file. A write that fails for lack of space shrinks the file a little and is repeated.
//! Releasing all of it at once would only feed the program that filled the disk. Flushes are never repeated, so the
//! durability contract of [`Disk`] is unchanged.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use optimus_common::disk::{Disk, DiskFile};
use parking_lot::Mutex;
use rustix::fs::FallocateFlags;

/// Size of the reserve. On a small file system, it is a quarter of the capacity.
const RESERVE_MAX: u64 = 64 << 20;
/// Space is low if less than this is free beside the reserve. On a small file system, it is a tenth of the capacity.
const FREE_MIN: u64 = 64 << 20;
/// Bytes released after each failed write.
const RELEASE_STEP: u64 = 256 << 10;

/// How much disk space is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    Normal,
    /// Little is free beside the reserve.
    Low,
    /// Less than half of the reserve's size is left, including the reserve itself.
    Critical,
}

/// A measurement of a file system and its reserve, in bytes.
#[derive(Debug, Clone, Copy)]
struct Space {
    capacity: u64,
    free: u64,
    reserved: u64,
}

impl Space {
    fn full_reserve(self) -> u64 {
        RESERVE_MAX.min(self.capacity / 4)
    }

    fn level(self) -> SpaceLevel {
        let available = self.free.saturating_add(self.reserved);
        if available < self.full_reserve() / 2 {
            SpaceLevel::Critical
        } else if available < self.full_reserve() + FREE_MIN.min(self.capacity / 10) {
            SpaceLevel::Low
        } else {
            SpaceLevel::Normal
        }
    }
}

/// The reserve file of one data directory.
#[derive(Debug)]
pub struct DiskReserve {
    file: File,
    size: AtomicU64,
    /// Held while the file grows or shrinks.
    resizing: Mutex<()>,
}

impl DiskReserve {
    /// Opens or creates the reserve. On a full disk, a part of it is released for the small files that startup writes.
    pub fn open(path: &Path) -> io::Result<Arc<Self>> {
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW)
            .open(path)?;
        let reserve = DiskReserve {
            size: AtomicU64::new(file.metadata()?.len()),
            file,
            resizing: Mutex::default(),
        };
        if reserve.measure()?.free < RELEASE_STEP {
            reserve.release()?;
        }
        reserve.refill()?;
        Ok(Arc::new(reserve))
    }

    fn measure(&self) -> io::Result<Space> {
        let fs = rustix::fs::fstatvfs(&self.file)?;
        let bytes = |blocks: u64| blocks.saturating_mul(fs.f_frsize);
        Ok(Space {
            capacity: bytes(fs.f_blocks),
            free: bytes(fs.f_bavail),
            reserved: self.size.load(Ordering::Relaxed),
        })
    }

    /// Measures the space now. A file system that cannot be measured is not treated as full.
    pub fn level(&self) -> SpaceLevel {
        self.measure().map_or(SpaceLevel::Normal, Space::level)
    }

    /// Restores the reserve to its full size, unless space is low. Blocks on the disk.
    pub fn refill(&self) -> io::Result<()> {
        let _resizing = self.resizing.lock();
        let space = self.measure()?;
        let from = space.reserved;
        let to = space.full_reserve();
        if from >= to || space.level() != SpaceLevel::Normal {
            return Ok(());
        }
        match allocate(&self.file, from, to) {
            Ok(()) => self.size.store(to, Ordering::Relaxed),
            Err(error) if is_out_of_space(&error) => self.file.set_len(from)?,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns one step of the reserve to the file system. Returns `false` if nothing was left.
    fn release(&self) -> io::Result<bool> {
        let _resizing = self.resizing.lock();
        let size = self.size.load(Ordering::Relaxed);
        if size == 0 {
            return Ok(false);
        }
        let remaining = size.saturating_sub(RELEASE_STEP);
        self.file.set_len(remaining)?;
        self.size.store(remaining, Ordering::Relaxed);
        // A journaling file system reuses freed blocks only after it has committed the truncation.
        self.file.sync_all()?;
        Ok(true)
    }

    /// Repeats an idempotent operation until it no longer lacks space, or the reserve is used up.
    fn retry<T>(&self, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match operation() {
                Err(error) if is_out_of_space(&error) && self.release()? => {}
                result => return result,
            }
        }
    }

    /// Wraps `disk` so that files whose names start with `prefix` use the reserve when the disk is full.
    pub fn protect(self: &Arc<Self>, disk: impl Disk, prefix: &'static str) -> Arc<dyn Disk> {
        Arc::new(ProtectedDisk {
            disk,
            prefix,
            reserve: self.clone(),
        })
    }
}

/// Returns whether an operation failed because the disk or the user's quota is full.
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Allocates the blocks for bytes `from..to` of a file.
fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), from, to - from) {
        Err(rustix::io::Errno::OPNOTSUPP) => {}
        result => return Ok(result?),
    }
    // Zeroes would take up no space on a file system that compresses.
    let mut noise = blake3::Hasher::new().finalize_xof();
    let mut chunk = vec![0; RELEASE_STEP as usize];
    for at in (from..to).step_by(chunk.len()) {
        noise.fill(&mut chunk);
        file.write_all_at(&chunk[..RELEASE_STEP.min(to - at) as usize], at)?;
    }
    file.sync_data()
}

#[derive(Debug)]
struct ProtectedDisk<D> {
    disk: D,
    prefix: &'static str,
    reserve: Arc<DiskReserve>,
}

impl<D: Disk> Disk for ProtectedDisk<D> {
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        if !name.starts_with(self.prefix) {
            return self.disk.open(name);
        }
        let file = self.reserve.retry(|| self.disk.open(name))?;
        Ok(Box::new(ProtectedFile {
            file,
            reserve: self.reserve.clone(),
        }))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.disk.exists(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.reserve.retry(|| self.disk.rename(from, to))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }
}

#[derive(Debug)]
struct ProtectedFile {
    file: Box<dyn DiskFile>,
    reserve: Arc<DiskReserve>,
}

impl DiskFile for ProtectedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.reserve.retry(|| self.file.write_at(offset, data))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.reserve.retry(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_suit_small_and_large_disks() {
        let level = |capacity: u64, free: u64, reserved: u64| {
            Space {
                capacity: capacity << 20,
                free: free << 20,
                reserved: reserved << 20,
            }
            .level()
        };
        assert_eq!(level(250_000, 20_000, 64), SpaceLevel::Normal);
        assert_eq!(level(250_000, 63, 64), SpaceLevel::Low);
        assert_eq!(level(250_000, 0, 32), SpaceLevel::Low);
        assert_eq!(level(250_000, 0, 31), SpaceLevel::Critical);
        assert_eq!(
            level(250_000, 128, 0),
            SpaceLevel::Normal,
            "free space must count like the reserve that it can refill"
        );
        assert_eq!(level(48, 25, 12), SpaceLevel::Normal);
        assert_eq!(level(48, 0, 12), SpaceLevel::Low);
        assert_eq!(
            level(0, 0, 0),
            SpaceLevel::Normal,
            "some file systems report no size"
        );
    }
}
