//! Restricts a program's capabilities, writable paths (Landlock) and system calls (seccomp). The restrictions are
//! prepared before the fork and applied in the child with plain system calls. If one cannot be applied, the start
//! fails.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;

use crate::StartFile;

/// Landlock write access rights. `REFER` needs ABI version 2, and `TRUNCATE` version 3.
const WRITE_FILE: u64 = 1 << 1;
const TRUNCATE: u64 = 1 << 14;
const REFER: u64 = 1 << 13;
/// Rights to remove and create directories, files, devices, sockets, FIFOs and links.
const CHANGE: u64 = (1 << 4)
    | (1 << 5)
    | (1 << 6)
    | (1 << 7)
    | (1 << 8)
    | (1 << 9)
    | (1 << 10)
    | (1 << 11)
    | (1 << 12);

const CAPABILITY_VERSION: u32 = 0x2008_0522;
/// Higher than any kernel's last capability.
const CAPABILITIES_MAX: u32 = 63;

pub struct Sandbox {
    /// The BPF instructions of each seccomp filter, 8 bytes each in the kernel's layout.
    filters: Vec<Vec<u64>>,
    landlock: Option<Landlock>,
    capabilities: Option<u64>,
}

struct Landlock {
    handled: u64,
    /// Writable paths, each with its allowed rights.
    paths: Vec<(CString, u64)>,
}

#[repr(C, packed)]
struct PathBeneath {
    allowed: u64,
    parent: i32,
}

impl Sandbox {
    pub fn new(start: &StartFile) -> Self {
        let landlock = start.restrict_writes.then(|| {
            // SAFETY: queries the ABI version and passes no memory.
            let version = unsafe {
                libc::syscall(
                    libc::SYS_landlock_create_ruleset,
                    std::ptr::null::<u8>(),
                    0usize,
                    1u32,
                )
            };
            let handled = WRITE_FILE
                | CHANGE
                | if version >= 2 { REFER } else { 0 }
                | if version >= 3 { TRUNCATE } else { 0 };
            let writable = start.writable.iter().filter_map(|path| {
                let file_rights = WRITE_FILE | TRUNCATE;
                let allowed = if std::fs::metadata(path).ok()?.is_dir() {
                    handled
                } else {
                    handled & file_rights
                };
                Some((CString::new(path.as_os_str().as_bytes()).ok()?, allowed))
            });
            Landlock {
                handled,
                paths: writable.collect(),
            }
        });
        Sandbox {
            filters: start.seccomp.clone(),
            landlock,
            capabilities: start.capabilities,
        }
    }

    /// First stage, while the child still has full privileges: drops capabilities from the bounding set and opens the
    /// writable paths. Returns the Landlock ruleset, or -1 if there is none. `Err` identifies the mechanism that
    /// failed.
    ///
    /// # Safety
    /// Must be called in the child between fork and exec.
    pub unsafe fn prepare(&self) -> Result<i32, u8> {
        // SAFETY: plain system calls on memory prepared before the fork.
        unsafe {
            if let Some(keep_mask) = self.capabilities.filter(|_| libc::geteuid() == 0) {
                for capability in (0..=CAPABILITIES_MAX).filter(|c| keep_mask & (1 << c) == 0) {
                    if libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) != 0 {
                        if *libc::__errno_location() == libc::EINVAL {
                            break; // past the kernel's last capability
                        }
                        return Err(0);
                    }
                }
            }
            let Some(Landlock {
                handled,
                paths: writable,
            }) = &self.landlock
            else {
                return Ok(-1);
            };
            let ruleset = libc::syscall(
                libc::SYS_landlock_create_ruleset,
                std::ptr::from_ref(handled),
                8usize,
                0u32,
            ) as i32;
            if ruleset < 0 {
                return Err(1);
            }
            for (path, allowed) in writable {
                let parent = libc::open(path.as_ptr(), libc::O_PATH | libc::O_CLOEXEC);
                let rule = PathBeneath {
                    allowed: *allowed,
                    parent,
                };
                if parent < 0
                    || libc::syscall(
                        libc::SYS_landlock_add_rule,
                        ruleset,
                        1u32,
                        &raw const rule,
                        0u32,
                    ) != 0
                {
                    return Err(1);
                }
                libc::close(parent);
            }
            Ok(ruleset)
        }
    }

    /// Second stage: enforces the restrictions. Call it after changing user and setting `no_new_privs`.
    ///
    /// # Safety
    /// As for [`Sandbox::prepare`], which must have returned `ruleset`.
    pub unsafe fn enforce(&self, ruleset: i32) -> Result<(), u8> {
        // SAFETY: as above. The header and sets have the layout that the kernel expects.
        unsafe {
            if let Some(keep_mask) = self.capabilities.filter(|_| libc::geteuid() == 0) {
                let header = [CAPABILITY_VERSION, 0];
                // Effective, permitted, inheritable: the low halves, then the high ones.
                let mut sets = [0u32; 6];
                if libc::syscall(libc::SYS_capget, header.as_ptr(), sets.as_mut_ptr()) != 0 {
                    return Err(0);
                }
                for (half, keep_mask) in [(0, keep_mask as u32), (3, (keep_mask >> 32) as u32)] {
                    let granted = sets[half + 1] & keep_mask;
                    sets[half] = granted;
                    sets[half + 1] = granted;
                    sets[half + 2] = 0;
                }
                if libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()) != 0 {
                    return Err(0);
                }
            }
            if ruleset >= 0 {
                if libc::syscall(libc::SYS_landlock_restrict_self, ruleset, 0u32) != 0 {
                    return Err(1);
                }
                libc::close(ruleset);
            }
            for filter in &self.filters {
                let program = libc::sock_fprog {
                    len: filter.len() as u16,
                    filter: filter.as_ptr().cast_mut().cast(),
                };
                if libc::prctl(
                    libc::PR_SET_SECCOMP,
                    libc::SECCOMP_MODE_FILTER,
                    &raw const program,
                    0,
                    0,
                ) != 0
                {
                    return Err(2);
                }
            }
            Ok(())
        }
    }
}

/// Names the mechanism that failed, for error messages.
pub fn mechanism_name(which: u8) -> &'static str {
    ["capabilities", "Landlock", "seccomp"]
        .get(usize::from(which))
        .copied()
        .unwrap_or_default()
}
