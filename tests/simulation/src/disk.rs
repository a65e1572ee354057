//! A server's simulated disk: a [`MemDisk`] that notifies the world when its power fails.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use optimus_common::disk::{Disk, DiskFile};
use optimus_test_support::disk::MemDisk;

/// Called when an operation hits the power failure armed with [`MemDisk::power_off_after`].
pub type OnPowerLoss = Arc<dyn Fn() + Send + Sync>;

/// The disk a server writes to.
#[derive(Clone)]
pub struct SimDisk {
    disk: MemDisk,
    /// Set when the server process that holds this handle has ended.
    dead: Arc<AtomicBool>,
    on_power_loss: OnPowerLoss,
}

impl SimDisk {
    pub fn new(disk: MemDisk, dead: Arc<AtomicBool>, on_power_loss: OnPowerLoss) -> Self {
        Self {
            disk,
            dead,
            on_power_loss,
        }
    }

    /// Fails once the process has ended. A dying task may still be mid-call, and must not touch the disk of the
    /// restarted process.
    fn check_alive(&self) -> io::Result<()> {
        if self.dead.load(Ordering::Relaxed) {
            Err(io::Error::other("the server is down"))
        } else {
            Ok(())
        }
    }

    /// Reports a power failure to the world, which then kills the server's tasks, so the result of this call reaches
    /// nobody.
    fn detect_power_loss<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(e) = &result
            && e.to_string() == "simulated power loss"
        {
            (self.on_power_loss)();
        }
        result
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimDisk")
    }
}

impl Disk for SimDisk {
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.check_alive()?;
        let file = self.detect_power_loss(self.disk.open(name))?;
        Ok(Box::new(SimFile {
            file,
            disk: self.clone(),
        }))
    }
    fn exists(&self, name: &str) -> io::Result<bool> {
        self.check_alive()?;
        self.disk.exists(name)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_alive()?;
        self.detect_power_loss(self.disk.remove(name))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_alive()?;
        self.detect_power_loss(self.disk.rename(from, to))
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.check_alive()?;
        self.disk.list()
    }
    fn sync_dir(&self) -> io::Result<()> {
        self.check_alive()?;
        self.detect_power_loss(self.disk.sync_dir())
    }
}

#[derive(Debug)]
struct SimFile {
    file: Box<dyn DiskFile>,
    disk: SimDisk,
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, into)
    }
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk
            .detect_power_loss(self.file.write_at(offset, data))
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.detect_power_loss(self.file.set_len(len))
    }
    fn sync_data(&self) -> io::Result<()> {
        self.disk.detect_power_loss(self.file.sync_data())
    }
}
