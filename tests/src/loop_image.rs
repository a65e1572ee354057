//! A file system on a loop device, used to simulate power loss.
//!
//! Synced data has reached the image file, while unsynced data is still in the page cache of the mounted file system. A
//! point-in-time copy of the image therefore equals the disk after a power cut at that moment. Mounting the copy
//! replays the journal, as a reboot would.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};

/// Prefix of image directory names. The owner's pid follows it.
const PREFIX: &str = "optimus-loop-";
/// Image size in bytes. The file is sparse, so only written data takes up space.
const SIZE: u64 = 256 << 20;
/// Maximum attempts to copy an image without the kernel writing to it meanwhile.
const COPY_ATTEMPTS: usize = 20;
/// Maximum attempts to attach a loop device. Another process may take the free device first.
const ATTACH_ATTEMPTS: usize = 10;

/// Runs a program to completion.
///
/// # Errors
/// Fails on a non-zero exit code. The error contains the arguments and standard error.
pub fn run(program: &str, args: &[&str]) -> io::Result<Output> {
    let output = Command::new(program).args(args).output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "{program} {}: {}: {}",
            args.join(" "),
            output.status,
            stderr.trim()
        )));
    }
    Ok(output)
}

/// A mounted image in its own directory. Dropping it unmounts, detaches and deletes the image.
#[derive(Debug)]
pub struct LoopImage {
    dir: PathBuf,
    device: Option<String>,
    mounted: bool,
}

impl LoopImage {
    /// Creates and mounts an empty file system.
    ///
    /// # Errors
    /// Fails if a system tool fails. The tools need root and loop devices.
    pub fn new() -> io::Result<Self> {
        Self::with_size(SIZE)
    }

    /// Like [`new`](Self::new), with a size in bytes.
    pub fn with_size(size: u64) -> io::Result<Self> {
        let image = Self::prepare()?;
        let file = fs::File::create(image.file())?;
        file.set_len(size)?;
        run(
            "mkfs.ext4",
            &["-q", "-F", &image.file().display().to_string()],
        )?;
        image.mount()
    }

    fn prepare() -> io::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("{PREFIX}{}-{n}", std::process::id()));
        fs::create_dir(&dir)?;
        fs::create_dir(dir.join("mount"))?;
        Ok(Self {
            dir,
            device: None,
            mounted: false,
        })
    }

    fn file(&self) -> PathBuf {
        self.dir.join("image")
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.join("mount")
    }

    fn mount(mut self) -> io::Result<Self> {
        let file = self.file().display().to_string();
        let mut attempt = 0;
        let device = loop {
            attempt += 1;
            match run("losetup", &["--find", "--show", &file]) {
                Ok(output) => break String::from_utf8_lossy(&output.stdout).trim().to_owned(),
                Err(e) if attempt >= ATTACH_ATTEMPTS => return Err(e),
                Err(_) => std::thread::sleep(std::time::Duration::from_millis(50)),
            }
        };
        self.device = Some(device.clone());
        // A long commit interval stops the journal from persisting unsynced data, which makes the power cut as harsh as
        // possible.
        run(
            "mount",
            &[
                "-t",
                "ext4",
                "-o",
                "commit=600",
                &device,
                &self.path().display().to_string(),
            ],
        )?;
        self.mounted = true;
        Ok(self)
    }

    /// Simulates a power cut: returns the current disk contents as a new mounted image. No process may be writing to
    /// this image.
    ///
    /// # Errors
    /// Fails if a system tool fails or the kernel does not stop writing.
    pub fn power_cut(&self) -> io::Result<LoopImage> {
        for _ in 0..COPY_ATTEMPTS {
            let before = self.write_stats()?;
            let copy = Self::prepare()?;
            run(
                "cp",
                &[
                    "--sparse=always",
                    &self.file().display().to_string(),
                    &copy.file().display().to_string(),
                ],
            )?;
            // A copy that overlaps a write is not a point-in-time image, and no power cut could produce it.
            if before.in_flight == 0 && self.write_stats()? == before {
                return copy.mount();
            }
        }
        Err(io::Error::other(format!(
            "{} never was at rest",
            self.dir.display()
        )))
    }

    fn write_stats(&self) -> io::Result<WriteStats> {
        let device = self
            .device
            .as_deref()
            .and_then(|d| d.strip_prefix("/dev/"))
            .unwrap_or_default();
        let text = fs::read_to_string(format!("/sys/block/{device}/stat"))?;
        let field = |n: usize| text.split_whitespace().nth(n).and_then(|f| f.parse().ok());
        match (field(4), field(6), field(8)) {
            (Some(requests), Some(sectors), Some(in_flight)) => Ok(WriteStats {
                requests,
                sectors,
                in_flight,
            }),
            _ => Err(io::Error::other(format!(
                "/sys/block/{device}/stat is not understood: {text}"
            ))),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct WriteStats {
    requests: u64,
    sectors: u64,
    in_flight: u64,
}

impl Drop for LoopImage {
    fn drop(&mut self) {
        if self.mounted {
            unmount(&self.path());
        }
        if let Some(device) = &self.device {
            detach(device);
        }
        if let Err(e) = fs::remove_dir_all(&self.dir) {
            eprintln!("failed to remove {}: {e}", self.dir.display());
        }
    }
}

fn unmount(path: &Path) {
    let path = path.display().to_string();
    // Fall back to a lazy unmount, since a process that was just killed may still hold the mount.
    if run("umount", &[&path]).is_err()
        && let Err(e) = run("umount", &["--lazy", &path])
    {
        eprintln!("{e}");
    }
}

fn detach(device: &str) {
    if let Err(e) = run("losetup", &["--detach", device]) {
        eprintln!("{e}");
    }
}

/// Removes the mounts, loop devices and files left behind by killed test processes.
pub fn remove_stale() {
    let root = std::env::temp_dir();
    let Ok(entries) = fs::read_dir(&root) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(owner) = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next())
        else {
            continue;
        };
        if Path::new("/proc").join(owner).exists() {
            continue;
        }
        let mount = entry.path().join("mount").display().to_string();
        let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
        if mounts
            .lines()
            .any(|line| line.split(' ').nth(1) == Some(&mount))
        {
            unmount(Path::new(&mount));
        }
        let file = entry.path().join("image").display().to_string();
        if let Ok(output) = run(
            "losetup",
            &["--noheadings", "--output", "NAME", "--associated", &file],
        ) {
            String::from_utf8_lossy(&output.stdout)
                .split_whitespace()
                .for_each(detach);
        }
        if let Err(e) = fs::remove_dir_all(entry.path()) {
            eprintln!("failed to remove {}: {e}", entry.path().display());
        }
    }
}
