//! Device access control for a cgroup: the `devices` controller on v1, and an eBPF program that runs at each open on
//! v2.
//!
//! Only the listed devices are denied. Access to all others follows the host's permissions.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use optimus_host::bpf::{self, AND, EXIT, Instruction, LOAD_WORD, SET, UNLESS_EQUAL, op};

/// Maximum number of denied devices, since the kernel limits program size.
pub const NODES_MAX: usize = 512;

/// A device identified by type and numbers, independent of its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceNode {
    pub block: bool,
    pub major: u32,
    pub minor: u32,
}

impl DeviceNode {
    /// Returns the device at `path`. Fails if the path is not a device file.
    pub fn from_path(path: &Path) -> io::Result<DeviceNode> {
        let meta = fs::metadata(path)?;
        let kind = meta.file_type();
        if !kind.is_char_device() && !kind.is_block_device() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not a device file",
            ));
        }
        Ok(DeviceNode {
            block: kind.is_block_device(),
            major: rustix::fs::major(meta.rdev()),
            minor: rustix::fs::minor(meta.rdev()),
        })
    }
}

/// Formats the device in v1 syntax: `c 195:0`.
impl fmt::Display for DeviceNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DeviceNode {
            block,
            major,
            minor,
        } = self;
        write!(f, "{} {major}:{minor}", if *block { 'b' } else { 'c' })
    }
}

const BLOCK: i32 = 1; // BPF_DEVCG_DEV_BLOCK
const CHARACTER: i32 = 2; // BPF_DEVCG_DEV_CHAR

/// Builds a program that returns 0 (deny) for each of `nodes` and 1 for all other devices.
fn program(nodes: &[DeviceNode]) -> Vec<Instruction> {
    // r1 points to { type in the low half of a word, major, minor }. Load them into r2, r3 and r4.
    let mut program = vec![
        op(LOAD_WORD, 0x12, 0, 0),
        op(AND, 2, 0, 0xffff),
        op(LOAD_WORD, 0x13, 4, 0),
        op(LOAD_WORD, 0x14, 8, 0),
    ];
    for node in nodes {
        program.extend([
            op(
                UNLESS_EQUAL,
                2,
                4,
                if node.block { BLOCK } else { CHARACTER },
            ),
            op(UNLESS_EQUAL, 3, 3, node.major as i32),
            op(UNLESS_EQUAL, 4, 2, node.minor as i32),
            op(SET, 0, 0, 0),
            op(EXIT, 0, 0, 0),
        ]);
    }
    program.extend([op(SET, 0, 0, 1), op(EXIT, 0, 0, 0)]);
    program
}

#[repr(C)]
#[derive(Default)]
struct ProgAttachAttr {
    target: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

const PROG_ATTACH: libc::c_int = 8;
const TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_CGROUP_DEVICE: u32 = 6;
/// Programs of ancestor cgroups and other programs on this cgroup also run, and all must allow the access.
const ALLOW_MULTI: u32 = 2;

/// Attaches a program that denies these devices to a v2 cgroup. The program lives as long as the cgroup.
pub fn attach(dir: &Path, nodes: &[DeviceNode]) -> io::Result<()> {
    if nodes.len() > NODES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("more than {NODES_MAX} devices"),
        ));
    }
    let loaded = bpf::load(TYPE_CGROUP_DEVICE, 0, &program(nodes))?;
    let group = File::open(dir)?;
    let attach = ProgAttachAttr {
        target: group.as_raw_fd() as u32,
        program: loaded.as_raw_fd() as u32,
        kind: ATTACH_CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    bpf::bpf(PROG_ATTACH, &attach).map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_known_by_its_numbers() {
        let node = DeviceNode::from_path(Path::new("/dev/null")).unwrap();
        assert_eq!(
            (node, node.to_string().as_str()),
            (
                DeviceNode {
                    block: false,
                    major: 1,
                    minor: 3
                },
                "c 1:3"
            )
        );
        assert!(DeviceNode::from_path(Path::new("/")).is_err());
        assert!(DeviceNode::from_path(Path::new("/nonexistent")).is_err());
    }

    #[test]
    fn program_denies_each_device_and_allows_the_rest() {
        let node = DeviceNode {
            block: false,
            major: 195,
            minor: 1,
        };
        let program = program(&[node, node]);
        assert_eq!(program.len(), 4 + 2 * 5 + 2);
        assert_eq!(program[5].value, 195);
        // A mismatch jumps to the next test, skipping 4, 3 or 2 instructions.
        assert_eq!(
            [program[4].offset, program[5].offset, program[6].offset],
            [4, 3, 2]
        );
        assert_eq!(
            (program[14].code, program[14].value, program[15].code),
            (SET, 1, EXIT)
        );
    }
}
