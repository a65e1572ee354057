//! Finds the run that opened a loopback connection in the host's network, which all such runs share.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use crate::control::{Run, RunNetwork};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_LENGTH: u32 = 72;
// Offsets in the reply: a netlink header and `struct inet_diag_msg`.
const REPLY_PORTS: usize = 20;
const REPLY_UID: usize = 80;
const REPLY_INODE: usize = 84;
/// Maximum number of processes searched in a run without a cgroup.
const DESCENDANTS_MAX: usize = 4096;

/// The user and inode of a client's socket.
#[derive(Debug, Clone, Copy)]
pub struct SocketOwner {
    uid: u32,
    inode: u32,
}

impl SocketOwner {
    /// Queries the kernel (`sock_diag`) for the socket at the other end of an accepted IPv4 connection.
    pub fn of(client: SocketAddr, server: SocketAddr) -> io::Result<Self> {
        let (IpAddr::V4(client_ip), IpAddr::V4(server_ip)) = (client.ip(), server.ip()) else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let ports = [client.port().to_be_bytes(), server.port().to_be_bytes()].concat();
        let request = [
            &REQUEST_LENGTH.to_ne_bytes()[..],
            &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
            &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
            &[0; 8], // sequence number and sender
            &[libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0],
            &[0xff; 4], // any state
            &ports,
            &client_ip.octets(),
            &[0; 12],
            &server_ip.octets(),
            &[0; 16],   // padding, and any interface
            &[0xff; 8], // no cookie
        ]
        .concat();
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?;
        rustix::net::send(&socket, &request, SendFlags::empty())?;
        // The kernel queues its reply before `send` returns.
        let mut reply = [0; 512];
        rustix::net::recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
        // If the connection is gone, the kernel may describe a listener on the client's port instead.
        if reply[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes()
            || reply[REPLY_PORTS..REPLY_PORTS + 4] != ports
        {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the kernel does not report the client's socket",
            ));
        }
        let word = |at: usize| {
            u32::from_ne_bytes([reply[at], reply[at + 1], reply[at + 2], reply[at + 3]])
        };
        Ok(SocketOwner {
            uid: word(REPLY_UID),
            inode: word(REPLY_INODE),
        })
    }

    /// Whether the socket belongs to the run's dedicated user.
    pub fn is_dedicated_user_of(&self, run: &Run) -> bool {
        matches!(run.network, RunNetwork::Host { dedicated_uid: Some(uid), .. } if uid == self.uid)
    }

    /// Whether one of the run's processes has the socket open. Blocks in proportion to their open files.
    pub fn is_open_in(&self, run: &Run) -> bool {
        let RunNetwork::Host {
            dedicated_uid: None,
            procs_file,
        } = &run.network
        else {
            return false;
        };
        let pids = procs_file
            .as_ref()
            .map_or_else(|| descendants(run.pid), read_pids);
        let socket = PathBuf::from(format!("socket:[{}]", self.inode));
        let mut files = pids
            .into_iter()
            .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")))
            .flatten()
            .flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket))
    }
}

fn read_pids(path: &PathBuf) -> Vec<u32> {
    fs::read_to_string(path)
        .unwrap_or_default()
        .split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

fn descendants(root: u32) -> Vec<u32> {
    let mut pids = vec![root];
    let mut next = 0;
    while let Some(pid) = pids.get(next).filter(|_| next < DESCENDANTS_MAX) {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten();
        pids.extend(threads.flat_map(|thread| read_pids(&thread.path().join("children"))));
        next += 1;
    }
    pids
}
