//! Minimal loader for small eBPF programs.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

/// One eBPF instruction.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct Instruction {
    pub code: u8,
    /// Destination register in the low nibble, source register in the high nibble.
    pub registers: u8,
    pub offset: i16,
    pub value: i32,
}

/// Shorthand constructor for an [`Instruction`].
pub const fn op(code: u8, registers: u8, offset: i16, value: i32) -> Instruction {
    Instruction {
        code,
        registers,
        offset,
        value,
    }
}

// The few codes used here, from linux/bpf.h.
pub const LOAD_WORD: u8 = 0x61; // LDX | MEM | W
pub const STORE_WORD: u8 = 0x62; // ST | MEM | W
pub const LOAD_MAP: u8 = 0x18; // LD | IMM | DW, occupies two instructions
pub const AND: u8 = 0x54; // ALU | AND | K, 32 bits
pub const ADD: u8 = 0x07; // ALU64 | ADD | K
pub const COPY: u8 = 0xbf; // ALU64 | MOV | X
pub const SET: u8 = 0xb7; // ALU64 | MOV | K
pub const IF_EQUAL: u8 = 0x15; // JMP | JEQ | K
pub const UNLESS_EQUAL: u8 = 0x55; // JMP | JNE | K
pub const CALL: u8 = 0x85; // JMP | CALL
pub const EXIT: u8 = 0x95; // JMP | EXIT

/// The used part of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct ProgLoadAttr {
    program_type: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    expected_attach_type: u32,
}

const PROG_LOAD: libc::c_int = 5;

pub fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<i32> {
    // SAFETY: `attributes` outlives the call and its size is passed. The caller is responsible for any pointers in it.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_ref(attributes),
            size_of::<T>(),
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result as i32)
    }
}

/// [`bpf`] for commands that return a file descriptor.
pub fn bpf_fd<T>(command: libc::c_int, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    bpf(command, attributes).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Loads a program into the kernel, which verifies it. `attached_as` is the expected attach type, or 0 if the program
/// type needs none.
pub fn load(program_type: u32, attached_as: u32, program: &[Instruction]) -> io::Result<OwnedFd> {
    let load = ProgLoadAttr {
        program_type,
        expected_attach_type: attached_as,
        count: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        ..ProgLoadAttr::default()
    };
    bpf_fd(PROG_LOAD, &load)
}
