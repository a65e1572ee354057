//! Disk I/O rate limits for a cgroup.
//!
//! The kernel limits whole disks, not partitions. On v2, writeback counts if the file system supports it. v1 counts
//! only reads and direct writes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use optimus_common::spec::Io;
use optimus_common::units::Bytes;
use rustix::fs::{major, minor};

use super::detect::Version;
use super::group::{ControlGroup, write, write_error};
use super::{IO, SetLimitError};

/// A whole disk, identified by its device numbers: `8:0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk(String);

impl Disk {
    /// Returns the disk that holds `path`. The error is a user-facing message that says why there is none to limit.
    pub fn from_path(path: &Path) -> Result<Disk, String> {
        let device = fs::metadata(path)
            .map_err(|error| format!("{}: {error}", path.display()))?
            .dev();
        // Some file systems (btrfs) report an anonymous device number instead of their disk's.
        let device = if major(device) == 0 {
            mount_source_device(&format!("0:{}", minor(device)))?
        } else {
            device
        };
        let sysfs_link = PathBuf::from(format!(
            "/sys/dev/block/{}:{}",
            major(device),
            minor(device)
        ));
        let mut device_dir = fs::canonicalize(&sysfs_link)
            .map_err(|error| format!("{}: {error}", sysfs_link.display()))?;
        if device_dir.join("partition").exists() {
            device_dir.pop();
        }
        let numbers = fs::read_to_string(device_dir.join("dev"))
            .map_err(|error| format!("{}: {error}", device_dir.display()))?;
        Ok(Disk(numbers.trim().to_owned()))
    }
}

/// Returns the mount source device of a file system with an anonymous device number.
fn mount_source_device(numbers: &str) -> Result<u64, String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").map_err(|error| error.to_string())?;
    let line = mounts
        .lines()
        .find(|line| line.split(' ').nth(2) == Some(numbers));
    let (kind, source) = line
        .and_then(|line| line.split_once(" - ")?.1.split_once(' '))
        .unwrap_or(("a", ""));
    let source = source
        .split(' ')
        .next()
        .filter(|source| source.starts_with('/'));
    let source =
        source.ok_or_else(|| format!("the {kind} file system is not backed by a block device"))?;
    fs::metadata(source)
        .map(|meta| meta.rdev())
        .map_err(|error| format!("{source}: {error}"))
}

/// The names of the four limits on v2, in the order of [`values`].
const KEYS: [&str; 4] = ["rbps", "wbps", "riops", "wiops"];
/// The v1 files for the same four limits.
const FILES: [&str; 4] = [
    "blkio.throttle.read_bps_device",
    "blkio.throttle.write_bps_device",
    "blkio.throttle.read_iops_device",
    "blkio.throttle.write_iops_device",
];

fn values(io: &Io) -> [Option<u64>; 4] {
    let Io {
        read,
        write,
        read_ops,
        write_ops,
    } = io;
    [
        read.map(|b| b.0),
        write.map(|b| b.0),
        read_ops.map(u64::from),
        write_ops.map(u64::from),
    ]
}

impl ControlGroup {
    /// Sets the I/O limits for one disk and verifies them by reading them back. Unset values are unlimited.
    pub fn limit_io(&self, disk: &Disk, io: &Io) -> Result<(), SetLimitError> {
        if self.io_limits(disk) == *io {
            return Ok(());
        }
        for (path, line) in self.io_lines(disk, io)? {
            write(&path, &line)?;
        }
        if self.io_limits(disk) == *io {
            return Ok(());
        }
        let path = self.required_file(IO, FILES[0], "io.max")?;
        Err(write_error(
            &path,
            &format!("{io:?}"),
            std::io::ErrorKind::InvalidInput.into(),
        ))
    }

    /// Returns the (file, line) writes that set the limits for one disk.
    pub(super) fn io_lines(
        &self,
        disk: &Disk,
        io: &Io,
    ) -> Result<Vec<(PathBuf, String)>, SetLimitError> {
        match self.version() {
            Version::V2 => {
                let set = KEYS.iter().zip(values(io)).map(|(key, value)| {
                    format!("{key}={}", value.map_or("max".into(), |v| v.to_string()))
                });
                Ok(vec![(
                    self.required_file(IO, "", "io.max")?,
                    format!("{} {}", disk.0, set.collect::<Vec<_>>().join(" ")),
                )])
            }
            Version::V1 => {
                let line = |(file, value): (&&str, Option<u64>)| {
                    Ok((
                        self.required_file(IO, file, "")?,
                        format!("{} {}", disk.0, value.unwrap_or(0)),
                    ))
                };
                FILES.iter().zip(values(io)).map(line).collect()
            }
        }
    }

    /// Reads the current limits for one disk from the kernel.
    pub fn io_limits(&self, disk: &Disk) -> Io {
        let line = |file: &str| {
            let text = fs::read_to_string(self.existing_file(IO, file, "io.max")?).ok()?;
            text.lines()
                .find_map(|line| Some(line.strip_prefix(&disk.0)?.strip_prefix(' ')?.to_owned()))
        };
        let [read, write, read_ops, write_ops] = match self.version() {
            Version::V2 => {
                let line = line("").unwrap_or_default();
                KEYS.map(|key| {
                    line.split(' ').find_map(|word| {
                        word.strip_prefix(key)?
                            .strip_prefix('=')?
                            .parse::<u64>()
                            .ok()
                    })
                })
            }
            Version::V1 => FILES.map(|file| line(file)?.trim().parse().ok()),
        };
        let ops = |value: Option<u64>| value.and_then(|value| u32::try_from(value).ok());
        Io {
            read: read.map(Bytes),
            write: write.map(Bytes),
            read_ops: ops(read_ops),
            write_ops: ops(write_ops),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_without_a_disk_is_an_error() {
        assert!(Disk::from_path(Path::new("/proc")).is_err_and(|why| why.contains("proc")));
        assert!(Disk::from_path(Path::new("/nonexistent")).is_err());
    }
}
