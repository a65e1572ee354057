//! The main process of a one-off replica: a program that does nothing, so that a command can be executed beside it.
//!
//! An image may have no shell, no `sleep` and no C library, so the agent writes its own static executable. The program
//! ignores `SIGCHLD`, which makes the kernel reap the orphans that it inherits as a container's init, and then sleeps.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The ELF machine type and the program's instructions.
#[cfg(target_arch = "x86_64")]
const PROGRAM: (u16, &[&[u8]]) = (
    libc::EM_X86_64,
    &[
        &[0x6a, 0, 0x6a, 0, 0x6a, 0, 0x6a, 1], // push a sigaction whose handler is SIG_IGN
        &[0xbf, 17, 0, 0, 0],                  // mov edi, SIGCHLD
        &[0x48, 0x89, 0xe6],                   // mov rsi, rsp
        &[0x31, 0xd2],                         // xor edx, edx
        &[0x41, 0xba, 8, 0, 0, 0],             // mov r10d, 8
        &[0xb8, 13, 0, 0, 0, 0x0f, 0x05],      // rt_sigaction
        &[0xb8, 34, 0, 0, 0, 0x0f, 0x05],      // pause
        &[0xeb, 0xf7],                         // jump back to pause
    ],
);
#[cfg(target_arch = "aarch64")]
const PROGRAM: (u16, &[&[u8]]) = (
    libc::EM_AARCH64,
    &[
        &0xd280_0020_u32.to_le_bytes(), // mov x0, SIG_IGN
        &0xa9bf_7fff_u32.to_le_bytes(), // stp xzr, xzr, [sp, -16]!
        &0xa9bf_7fe0_u32.to_le_bytes(), // stp x0, xzr, [sp, -16]!
        &0xd280_0220_u32.to_le_bytes(), // mov x0, SIGCHLD
        &0x9100_03e1_u32.to_le_bytes(), // mov x1, sp
        &0xd280_0002_u32.to_le_bytes(), // mov x2, 0
        &0xd280_0103_u32.to_le_bytes(), // mov x3, 8
        &0xd280_10c8_u32.to_le_bytes(), // mov x8, rt_sigaction
        &0xd400_0001_u32.to_le_bytes(), // svc 0
        &0xd280_0001_u32.to_le_bytes(), // mov x1, 0
        &0xd280_0003_u32.to_le_bytes(), // mov x3, 0
        &0xd280_0928_u32.to_le_bytes(), // mov x8, ppoll
        &0xd280_0000_u32.to_le_bytes(), // mov x0, 0
        &0xd400_0001_u32.to_le_bytes(), // svc 0
        &0x17ff_fffe_u32.to_le_bytes(), // branch back two instructions
    ],
);
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const PROGRAM: (u16, &[&[u8]]) = (0, &[]);

const HEADER_SIZE: u16 = 64;
const PROGRAM_HEADER_SIZE: u16 = 56;
const LOAD_ADDRESS: u64 = 0x40_0000;

/// Returns an ELF executable with one segment, which maps the whole file.
fn executable() -> Vec<u8> {
    let (machine, instructions) = PROGRAM;
    let code = instructions.concat();
    let code_offset = u64::from(HEADER_SIZE + PROGRAM_HEADER_SIZE);
    let size = code_offset + code.len() as u64;
    let fields: &[&[u8]] = &[
        b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0", // 64-bit, little-endian
        &libc::ET_EXEC.to_le_bytes(),
        &machine.to_le_bytes(),
        &1u32.to_le_bytes(),                         // version
        &(LOAD_ADDRESS + code_offset).to_le_bytes(), // entry point
        &u64::from(HEADER_SIZE).to_le_bytes(),       // offset of the program header
        &[0; 12],                                    // no section headers and no flags
        &HEADER_SIZE.to_le_bytes(),
        &PROGRAM_HEADER_SIZE.to_le_bytes(),
        &1u16.to_le_bytes(), // number of program headers
        &[0; 6],             // no sections
        &libc::PT_LOAD.to_le_bytes(),
        &(libc::PF_R | libc::PF_X).to_le_bytes(),
        &0u64.to_le_bytes(),         // offset in the file
        &LOAD_ADDRESS.to_le_bytes(), // virtual address
        &LOAD_ADDRESS.to_le_bytes(), // physical address
        &size.to_le_bytes(),         // size in the file
        &size.to_le_bytes(),         // size in memory
        &0x1_0000u64.to_le_bytes(),  // alignment
        &code,
    ];
    fields.concat()
}

/// Returns the path of the program in a run directory.
pub fn path(run_dir: &Path) -> PathBuf {
    run_dir.join("pause")
}

/// Writes the program into a run directory, executable by any user, and returns its path. Blocking.
pub fn write(run_dir: &Path) -> io::Result<PathBuf> {
    if PROGRAM.1.is_empty() {
        return Err(io::Error::other(
            "one-off commands need an amd64 or arm64 node",
        ));
    }
    let path = path(run_dir);
    fs::write(&path, executable())?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}
