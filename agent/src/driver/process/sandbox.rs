//! Builds the sandbox policy (seccomp, Landlock, capabilities) that the runner applies to each process of a run.
//!
//! The seccomp filter is a denylist, so new system calls and unusual programs keep working. It blocks calls that
//! administer the host or expose kernel attack surface that workloads do not need.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::sync::OnceLock;

use optimus_common::spec::SandboxProfile;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// Capabilities, by number, that a root workload keeps. This is Docker's default set.
const DEFAULT_CAPABILITIES: [u32; 14] = [0, 1, 3, 4, 5, 6, 7, 8, 10, 13, 18, 27, 29, 31];

/// System calls that administer the host or expose more of the kernel than a workload needs.
const DENIED_SYSCALLS: &[i64] = &[
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_bpf,
    libc::SYS_clock_adjtime,
    libc::SYS_clock_settime,
    libc::SYS_delete_module,
    libc::SYS_finit_module,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_init_module,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_io_uring_setup,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pivot_root,
    libc::SYS_quotactl,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setns,
    libc::SYS_settimeofday,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_syslog,
    libc::SYS_umount2,
    libc::SYS_userfaultfd,
    libc::SYS_vhangup,
];
/// Architecture-specific system calls that are also denied.
#[cfg(target_arch = "x86_64")]
const REFUSED_HERE: &[i64] = &[libc::SYS_ioperm, libc::SYS_iopl, libc::SYS_kexec_file_load];
#[cfg(not(target_arch = "x86_64"))]
const REFUSED_HERE: &[i64] = &[];
/// Also denied in the strict sandbox: inspecting other processes of the same user.
const DENIED_STRICT_SYSCALLS: &[i64] = &[
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_ptrace,
];

/// Device paths that are always writable.
const WRITABLE_DEVICES: [&str; 9] = [
    "/dev/full",
    "/dev/null",
    "/dev/ptmx",
    "/dev/pts",
    "/dev/random",
    "/dev/shm",
    "/dev/tty",
    "/dev/urandom",
    "/dev/zero",
];

/// Sandbox settings passed to the runner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SandboxPolicy {
    pub seccomp: Vec<Vec<u64>>,
    /// Writable paths. `None` leaves write access to the user's normal permissions.
    pub writable: Option<Vec<PathBuf>>,
    pub capabilities: Option<u64>,
}

/// Builds the policy for a sandbox level. `writable_dirs` lists the directories that are always writable. The error
/// names the missing kernel feature.
pub fn build_policy(
    sandbox: SandboxProfile,
    writable_dirs: impl IntoIterator<Item = PathBuf>,
) -> Result<SandboxPolicy, String> {
    let capabilities = match sandbox {
        SandboxProfile::None => return Ok(SandboxPolicy::default()),
        SandboxProfile::Default => DEFAULT_CAPABILITIES
            .iter()
            .map(|capability| 1 << capability)
            .sum(),
        SandboxProfile::Strict => 0,
    };
    let strict = sandbox == SandboxProfile::Strict;
    // SAFETY: these calls only query support for a seccomp action and the Landlock version. The only memory passed is
    // `action`.
    let (no_seccomp, landlock) = unsafe {
        let action: u32 = libc::SECCOMP_RET_ERRNO;
        let no_seccomp = libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_GET_ACTION_AVAIL,
            0u32,
            &raw const action,
        ) != 0;
        (
            no_seccomp,
            libc::syscall(
                libc::SYS_landlock_create_ruleset,
                std::ptr::null::<u8>(),
                0usize,
                1u32,
            ),
        )
    };
    if no_seccomp {
        return Err("this kernel does not support seccomp filters".to_owned());
    }
    if strict && landlock < 1 {
        return Err(
            "this kernel does not support Landlock, which `strict` requires (Linux 5.13 or later, with `lsm=...,landlock`)".to_owned()
        );
    }
    static PLAIN: OnceLock<Result<Vec<Vec<u64>>, String>> = OnceLock::new();
    static STRICT: OnceLock<Result<Vec<Vec<u64>>, String>> = OnceLock::new();
    let seccomp = if strict { &STRICT } else { &PLAIN }
        .get_or_init(|| filters(strict).map_err(|error| error.to_string()))
        .clone()?;
    let devices = WRITABLE_DEVICES
        .iter()
        .map(PathBuf::from)
        .filter(|path| path.exists());
    Ok(SandboxPolicy {
        seccomp,
        writable: strict.then(|| writable_dirs.into_iter().chain(devices).collect()),
        capabilities: Some(capabilities),
    })
}

/// Returns the Unix sockets of the host to which every user may connect. A network namespace does not hide them.
pub fn open_sockets() -> procfs::ProcResult<BTreeSet<PathBuf>> {
    let is_open = |path: &PathBuf| {
        (path.metadata()).is_ok_and(|meta| meta.file_type().is_socket() && meta.mode() & 0o002 != 0)
    };
    let paths = procfs::net::unix()?
        .into_iter()
        .filter_map(|entry| entry.path);
    Ok((paths.filter(|path| path.is_absolute()))
        .filter_map(|path| path.canonicalize().ok())
        .filter(is_open)
        .collect())
}

fn filters(strict: bool) -> Result<Vec<Vec<u64>>, seccompiler::BackendError> {
    let denied = DENIED_SYSCALLS.iter().chain(REFUSED_HERE).chain(if strict {
        DENIED_STRICT_SYSCALLS
    } else {
        &[]
    });
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = denied.map(|call| (*call, vec![])).collect();
    // Deny new user namespaces, in which the workload would be root and could reach root-only kernel code.
    let user_namespace_rule = |argument| {
        let flag = libc::CLONE_NEWUSER as u64;
        let condition = SeccompCondition::new(
            argument,
            SeccompCmpArgLen::Dword,
            SeccompCmpOp::MaskedEq(flag),
            flag,
        )?;
        SeccompRule::new(vec![condition])
    };
    rules.insert(libc::SYS_unshare, vec![user_namespace_rule(0)?]);
    rules.insert(libc::SYS_clone, vec![user_namespace_rule(0)?]);
    let program = |rules, errno: i32| -> Result<Vec<u64>, seccompiler::BackendError> {
        let arch = std::env::consts::ARCH.try_into()?;
        let filter = SeccompFilter::new(
            rules,
            SeccompAction::Allow,
            SeccompAction::Errno(errno as u32),
            arch,
        )?;
        Ok(encode_program(&filter.try_into()?))
    };
    // The flags of `clone3` are in memory that a filter cannot read. ENOSYS makes programs fall back to `clone`.
    Ok(vec![
        program(rules, libc::EPERM)?,
        program([(libc::SYS_clone3, vec![])].into(), libc::ENOSYS)?,
    ])
}

/// Encodes a BPF program in the kernel's format. A prologue rejects x32 system calls, whose different numbers would
/// bypass the filter.
fn encode_program(program: &BpfProgram) -> Vec<u64> {
    const LOAD: u16 = 0x20;
    const JUMP_IF_AT_LEAST: u16 = 0x35;
    const RETURN: u16 = 0x06;
    let word = |code: u16, jt: u8, jf: u8, k: u32| {
        let mut bytes = [0; 8];
        bytes[..2].copy_from_slice(&code.to_ne_bytes());
        bytes[2] = jt;
        bytes[3] = jf;
        bytes[4..].copy_from_slice(&k.to_ne_bytes());
        u64::from_ne_bytes(bytes)
    };
    let unknown = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
    let x32 = [
        word(LOAD, 0, 0, 0),
        word(JUMP_IF_AT_LEAST, 0, 1, 0x4000_0000),
        word(RETURN, 0, 0, unknown),
    ];
    x32.into_iter()
        .chain(program.iter().map(|i| word(i.code, i.jt, i.jf, i.k)))
        .collect()
}
