//! Limits the size of a directory with file system project quotas, which ext4 and XFS support when mounted with
//! `prjquota`.
//!
//! Everything under the directory belongs to one quota project, whose blocks the kernel counts and limits. Writes
//! beyond the limit fail as on a full disk. Only root with all capabilities is exempt, and no sandbox grants those to a
//! workload.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use optimus_common::units::Bytes;
use optimus_host::safe_tar::ConfinedDir;

/// First project id used by the agent, above the ids that administrators and engines assign from 1 upwards.
const FIRST_PROJECT_ID: u32 = 1 << 30;
/// Flag that makes new entries in a directory inherit its project.
const INHERIT: u32 = 0x200;
const Q_GETQUOTA: libc::c_int = 0x0080_0007;
const Q_SETQUOTA: libc::c_int = 0x0080_0008;
const PROJECT_QUOTA: libc::c_int = 2;
/// Marks only the block limits as valid in a request.
const BLOCK_LIMITS: u32 = 1;
/// Unit of quota limits, in bytes.
const BLOCK: u64 = 1024;

/// `struct fsxattr` of the kernel.
#[repr(C)]
#[derive(Default, Clone, Copy)]
struct Attributes {
    flags: u32,
    extent: u32,
    extents: u32,
    project: u32,
    copy_extent: u32,
    unused: [u8; 8],
}

impl Attributes {
    fn read(file: BorrowedFd<'_>) -> io::Result<Attributes> {
        let mut found = Attributes::default();
        // SAFETY: FS_IOC_FSGETXATTR fills one such struct.
        match unsafe { libc::ioctl(file.as_raw_fd(), 0x801c_581f, &raw mut found) } {
            0 => Ok(found),
            _ => Err(io::Error::last_os_error()),
        }
    }
    fn set(&self, file: BorrowedFd<'_>) -> io::Result<()> {
        // SAFETY: FS_IOC_FSSETXATTR reads one such struct.
        match unsafe { libc::ioctl(file.as_raw_fd(), 0x401c_5820, std::ptr::from_ref(self)) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn quotactl(
    dir: &File,
    command: libc::c_int,
    project: u32,
    block: &mut libc::dqblk,
) -> io::Result<()> {
    let command = (command << 8) | PROJECT_QUOTA;
    // SAFETY: both commands take one such struct.
    match unsafe {
        libc::syscall(
            libc::SYS_quotactl_fd,
            dir.as_raw_fd(),
            command,
            project,
            std::ptr::from_mut(block),
        )
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Puts a directory and everything in it into a quota project.
fn assign(dir: &Path, project: u32) -> io::Result<()> {
    let file = File::open(dir)?;
    let mut attributes = Attributes::read(file.as_fd())?;
    attributes.project = project;
    attributes.flags |= INHERIT;
    attributes.set(file.as_fd())?;
    ConfinedDir::open(dir)?.walk(|file, is_dir| {
        let mut attributes = Attributes::read(file)?;
        attributes.project = project;
        attributes.flags = if is_dir {
            attributes.flags | INHERIT
        } else {
            attributes.flags
        };
        attributes.set(file)
    })
}

/// Puts `dir` into the quota project of `volume`, without which it cannot be renamed into that volume. Blocking.
pub(crate) fn join(dir: &Path, volume: &Path) -> io::Result<()> {
    assign(dir, Attributes::read(File::open(volume)?.as_fd())?.project)
}

/// Sets a directory's quota to `size` and returns its usage, or `None` if no project quota applies. Blocking.
///
/// # Errors
/// Fails if the file system has project quotas and they cannot be set.
pub fn apply(dir: &Path, size: Option<Bytes>) -> io::Result<Option<Bytes>> {
    let file = File::open(dir)?;
    let Ok(attributes) = Attributes::read(file.as_fd()) else {
        return Ok(None);
    };
    let is_new = attributes.project < FIRST_PROJECT_ID;
    if is_new && size.is_none() {
        return Ok(None);
    }
    // The project id comes from the inode number. A deleted directory takes its usage with it, so a reused id starts
    // empty.
    let project = if is_new {
        FIRST_PROJECT_ID | (file.metadata()?.ino() as u32 & (FIRST_PROJECT_ID - 1))
    } else {
        attributes.project
    };
    // SAFETY: all zero is a valid value of these numbers.
    let mut current: libc::dqblk = unsafe { std::mem::zeroed() };
    if quotactl(&file, Q_GETQUOTA, project, &mut current).is_err() {
        return Ok(None);
    }
    if is_new {
        assign(dir, project)?;
    }
    let blocks = size.map_or(0, |size| size.0.div_ceil(BLOCK)); // zero is no limit
    if current.dqb_bhardlimit != blocks {
        // SAFETY: as above.
        let mut wanted: libc::dqblk = unsafe { std::mem::zeroed() };
        wanted.dqb_bhardlimit = blocks;
        wanted.dqb_valid = BLOCK_LIMITS;
        quotactl(&file, Q_SETQUOTA, project, &mut wanted)?;
    }
    quotactl(&file, Q_GETQUOTA, project, &mut current)?;
    Ok(Some(Bytes(current.dqb_curspace)))
}
