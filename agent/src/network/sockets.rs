//! Reads the sockets that other hosts can reach from the kernel's socket tables.
//!
//! The firewall does so every few seconds. `procfs` would parse all connections of a busy host each time, whereas this
//! stops after the listeners.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use optimus_common::model::host_security::IpProtocol;

/// The first port that Linux assigns by default to a socket that chooses none, such as that of a client.
pub const EPHEMERAL_PORT_MIN: u16 = 32768;
/// The state of a listening TCP socket.
const TCP_LISTEN: &str = "0A";
/// The state of an unconnected UDP socket. A connected one accepts packets only from its peer.
const UDP_UNCONNECTED: &str = "07";

/// A socket that accepts traffic on an address other than loopback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenSocket {
    pub protocol: IpProtocol,
    /// An IPv4 address is never in its IPv6 form.
    pub address: SocketAddr,
    pub inode: u64,
}

/// Returns the open sockets of the host. Blocking.
pub fn open_sockets() -> io::Result<Vec<OpenSocket>> {
    let mut found = Vec::new();
    for (name, protocol, state) in [
        ("tcp", IpProtocol::Tcp, TCP_LISTEN),
        ("tcp6", IpProtocol::Tcp, TCP_LISTEN),
        ("udp", IpProtocol::Udp, UDP_UNCONNECTED),
        ("udp6", IpProtocol::Udp, UDP_UNCONNECTED),
    ] {
        let file = match File::open(format!("/proc/net/{name}")) {
            // A host without IPv6 has no such table.
            Err(error) if error.kind() == io::ErrorKind::NotFound && name.ends_with('6') => {
                continue;
            }
            opened => opened?,
        };
        for line in BufReader::new(file).lines().skip(1) {
            let line = line?;
            let columns: Vec<&str> = line.split_whitespace().collect();
            if columns.get(3) == Some(&state) {
                found.extend(parse(&columns, protocol));
            } else if protocol == IpProtocol::Tcp {
                break; // the listeners come first
            }
        }
    }
    found.retain(|socket| !socket.address.ip().is_loopback());
    Ok(found)
}

/// Parses a row of a socket table. An address consists of 32-bit words in the host's byte order.
fn parse(columns: &[&str], protocol: IpProtocol) -> Option<OpenSocket> {
    let (hex, port) = columns.get(1)?.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(at..at + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(short) => IpAddr::from(short),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?).to_canonical(),
    };
    Some(OpenSocket {
        protocol,
        address: SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?),
        inode: columns.get(9)?.parse().ok()?,
    })
}
