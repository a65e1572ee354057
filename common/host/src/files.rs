//! Crash-safe file writes, private file permissions, and the data directory lock.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;

/// Atomically replaces the file at `path` with `bytes`. After a crash, the file has either the old or the new content
/// in full. The write is durable when this returns.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let dir = path
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let name = path
        .file_name()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"))?;
    let mut temp_path = name.to_os_string();
    // The pid keeps concurrent processes apart. A temporary file left by a crash is overwritten.
    temp_path.push(format!(".tmp.{}", std::process::id()));
    let temp_path = dir.join(temp_path);
    let written = (|| {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&temp_path)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?; // override the umask, or the mode of a leftover file
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temp_path, path)?;
        File::open(dir)?.sync_all()
    })();
    if written.is_err() {
        let _ = fs::remove_file(&temp_path); // best effort: the write error is the one to report
    }
    written
}

/// Calls [`write_atomic`] with mode 0600, for keys and tokens.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_atomic(path, bytes, 0o600)
}

/// Reads a file of at most `max` bytes.
pub fn read_bounded(path: &Path, max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(max as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > max {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the file is longer than {max} bytes"),
        ));
    }
    Ok(bytes)
}

/// Creates a directory and its parents with mode 0700. An existing directory is left unchanged.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
}

/// Fails if users other than the owner can access a secret file.
pub fn check_private(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "permissions {mode:03o} allow access by other users; run `chmod 600` on the file"
            ),
        ));
    }
    Ok(())
}

/// How long a lock may outlive its holder. A forked child shares its parent's locks until it calls `exec`, even if the
/// parent is killed in the meantime.
const LOCK_LINGER_TIME: Duration = Duration::from_secs(1);

/// Locks an open file or directory until it is closed. Returns false if another process holds the lock. Retries for up
/// to a second, in case the holder was just killed.
pub fn lock(file: impl AsFd) -> io::Result<bool> {
    let end = Instant::now() + LOCK_LINGER_TIME;
    loop {
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(true),
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() >= end => return Ok(false),
            Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::INTR) => {
                thread::sleep(Duration::from_millis(10))
            }
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// An error from locking a data directory.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("another optimus process is already using {}, pid {pid}", dir.display())]
    Taken { dir: PathBuf, pid: String },
    #[error("failed to lock {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// An exclusive lock on a data directory. It is released on drop or when the process dies, even by `kill -9`.
#[cfg(target_os = "linux")]
#[derive(Debug)]
pub struct DataDirLock {
    _file: File,
}

#[cfg(target_os = "linux")]
impl DataDirLock {
    /// Creates the directory with mode 0700 if needed, and locks it.
    pub fn acquire(dir: &Path) -> Result<Self, LockError> {
        let path = dir.join("lock");
        let io = |source| LockError::Io {
            path: path.clone(),
            source,
        };
        create_private_dir(dir).map_err(io)?;
        // Close-on-exec (the std default) stops a child process from keeping the lock.
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(io)?;
        if !lock(&file).map_err(io)? {
            let mut pid = String::new();
            let _ = (&mut file).take(32).read_to_string(&mut pid); // only used in the error message
            let pid = pid.trim();
            let pid = if !pid.is_empty() && pid.bytes().all(|b| b.is_ascii_digit()) {
                pid
            } else {
                "unknown"
            };
            return Err(LockError::Taken {
                dir: dir.to_owned(),
                pid: pid.to_owned(),
            });
        }
        file.set_len(0).map_err(io)?;
        match writeln!(file, "{}", std::process::id()) {
            // The pid only improves an error message, so a full disk must not prevent the start.
            Err(error) if !crate::disk_reserve::is_out_of_space(&error) => Err(io(error)),
            _ => Ok(DataDirLock { _file: file }),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn private_file_is_replaced_atomically_with_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(check_private(&path).is_err());
        write_private(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        check_private(&path).unwrap();
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "no temporary file should remain"
        );
        assert!(read_bounded(&path, 2).is_err());
        assert_eq!(read_bounded(&path, 3).unwrap(), b"new");
    }

    #[test]
    fn second_lock_on_data_dir_reports_holder_pid() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let held = DataDirLock::acquire(&data).unwrap();
        let error = DataDirLock::acquire(&data).unwrap_err().to_string();
        assert_eq!(
            error,
            format!(
                "another optimus process is already using {}, pid {}",
                data.display(),
                std::process::id()
            )
        );
        drop(held);
        DataDirLock::acquire(&data).unwrap();
    }

    #[test]
    fn lock_waits_for_lingering_holder() {
        let dir = tempfile::tempdir().unwrap();
        let open = || File::open(dir.path()).unwrap();
        let held = open();
        assert!(lock(&held).unwrap());
        // Simulate the child of a killed parent: it shares the open file and closes it a little later.
        let child = held.try_clone().unwrap();
        drop(held);
        let closes = thread::spawn(move || {
            thread::sleep(Duration::from_millis(50));
            drop(child);
        });
        assert!(lock(open()).unwrap());
        closes.join().unwrap();
    }
}
