//! Steers TCP connections to one listening socket with an eBPF `sk_lookup` program (Linux 5.9 or later).
//!
//! The listener sees each connection's original destination as its local address. No port is bound for those
//! destinations, so they cannot conflict with other listeners.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use crate::bpf::{
    self, ADD, AND, CALL, COPY, EXIT, IF_EQUAL, Instruction, LOAD_MAP, LOAD_WORD, SET, STORE_WORD,
    UNLESS_EQUAL, op,
};

/// The IPv4 destinations to steer.
#[derive(Debug, Clone, Copy)]
pub struct Destinations {
    /// Steer `127.SUBNET.0.0/16`.
    pub loopback_subnet: Option<u8>,
    /// Steer every address outside `127.0.0.0/8`.
    pub outbound: bool,
}

#[repr(C)]
struct MapCreate {
    kind: u32,
    key_size: u32,
    value_size: u32,
    entries: u32,
    flags: u32,
}

#[repr(C)]
struct MapUpdate {
    map: u32,
    key: u64,
    value: u64,
    flags: u64,
}

#[repr(C)]
struct LinkCreate {
    program: u32,
    target: u32,
    kind: u32,
    flags: u32,
}

const MAP_CREATE: libc::c_int = 0;
const MAP_UPDATE: libc::c_int = 2;
const LINK_CREATE: libc::c_int = 28;
const SOCKET_MAP: u32 = 15;
const TYPE_SOCKET_LOOKUP: u32 = 30;
const ATTACH_SOCKET_LOOKUP: u32 = 36;
// eBPF helper function ids.
const MAP_LOOKUP: i32 = 1;
const SOCKET_RELEASE: i32 = 86;
const SOCKET_ASSIGN: i32 = 124;
// Field offsets in `struct bpf_sk_lookup`.
const PROTOCOL: i16 = 12;
const LOCAL_ADDRESS: i16 = 40;

/// Attaches the program to a network namespace. Closing the returned link detaches it.
pub(super) fn attach(
    namespace: BorrowedFd<'_>,
    listener: BorrowedFd<'_>,
    destinations: Destinations,
) -> io::Result<OwnedFd> {
    let map = bpf::bpf_fd(
        MAP_CREATE,
        &MapCreate {
            kind: SOCKET_MAP,
            key_size: 4,
            value_size: 8,
            entries: 1,
            flags: 0,
        },
    )?;
    let key = 0u32;
    let value = listener.as_raw_fd() as u64;
    let update = MapUpdate {
        map: map.as_raw_fd() as u32,
        key: (&raw const key) as u64,
        value: (&raw const value) as u64,
        flags: 0,
    };
    bpf::bpf(MAP_UPDATE, &update)?;
    let program = bpf::load(
        TYPE_SOCKET_LOOKUP,
        ATTACH_SOCKET_LOOKUP,
        &program(map.as_raw_fd(), destinations),
    )?;
    let link = LinkCreate {
        program: program.as_raw_fd() as u32,
        target: namespace.as_raw_fd() as u32,
        kind: ATTACH_SOCKET_LOOKUP,
        flags: 0,
    };
    bpf::bpf_fd(LINK_CREATE, &link)
}

/// Builds the program that selects the map's socket for TCP to `destinations`. Other traffic is unaffected.
fn program(map: i32, destinations: Destinations) -> Vec<Instruction> {
    let select = [
        op(STORE_WORD, 10, -4, 0), // the key, on the stack
        op(LOAD_MAP, 0x11, 0, map),
        op(0, 0, 0, 0),
        op(COPY, 0xa2, 0, 0),
        op(ADD, 2, 0, -4),
        op(CALL, 0, 0, MAP_LOOKUP),
        op(IF_EQUAL, 0, 7, 0),
        op(COPY, 0x07, 0, 0), // r7: the socket
        op(COPY, 0x61, 0, 0),
        op(COPY, 0x72, 0, 0),
        op(SET, 3, 0, 0),
        op(CALL, 0, 0, SOCKET_ASSIGN),
        op(COPY, 0x71, 0, 0),
        op(CALL, 0, 0, SOCKET_RELEASE),
    ];
    let skip = select.len() as i16;
    // The address is in network byte order, so its first two octets are the low 16 bits. No address matches -1.
    let subnet = destinations
        .loopback_subnet
        .map_or(-1, |subnet| 127 | i32::from(subnet) << 8);
    let filter = [
        op(COPY, 0x16, 0, 0), // r6: the lookup context
        op(LOAD_WORD, 0x62, PROTOCOL, 0),
        op(UNLESS_EQUAL, 2, 5 + skip, libc::IPPROTO_TCP),
        op(LOAD_WORD, 0x62, LOCAL_ADDRESS, 0),
        op(AND, 2, 0, 0xffff),
        op(IF_EQUAL, 2, 2, subnet),
        op(AND, 2, 0, 0xff),
        if destinations.outbound {
            op(IF_EQUAL, 2, skip, 127)
        } else {
            op(UNLESS_EQUAL, 2, skip, -1)
        },
    ];
    [&filter[..], &select, &[op(SET, 0, 0, 1), op(EXIT, 0, 0, 0)]].concat()
}
