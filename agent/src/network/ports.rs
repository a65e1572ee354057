//! Host ports: checks whether one is free, finds its holder, and lists the ports that a workload listens on.
//!
//! The control plane reserves ports, and this module verifies a reservation just before a start. Another process can
//! still take the port right afterwards, which the readiness check then reveals.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use optimus_common::Name;
use optimus_common::protocol::DesiredAlloc;
use optimus_common::spec::{Driver, WorkloadSpec};
use optimus_proxy::control::RunPort;
use procfs::net::{TcpNetEntry, TcpState};
use procfs::process::{FDTarget, Process};
use rustix::net::{AddressFamily, SocketType, sockopt};

/// Maximum number of a workload's ports listed in a reason.
pub const LISTENING_MAX: usize = 16;
/// Maximum number of a workload's processes searched for sockets.
const PIDS_MAX: usize = 1024;

/// Returns all ports of a run: its host ports, and then its exposed ports. The first is the default.
pub fn run_ports(alloc: &DesiredAlloc, spec: &WorkloadSpec) -> Vec<RunPort> {
    let host_ports = alloc.ports.iter().filter_map(|(name, host)| {
        let inner = match &spec.driver {
            Driver::Container(container) => container.inner_port(name, *host),
            Driver::Process => *host,
        };
        Some(RunPort {
            name: Name::new(name.as_str()).ok()?,
            inner,
            host: Some(*host),
        })
    });
    let exposed = spec.network.expose.iter().map(|port| RunPort {
        name: port.name.clone(),
        inner: port.port,
        host: None,
    });
    host_ports.chain(exposed).collect()
}

/// Whether a server could listen on `port` on all addresses.
///
/// Binds with `SO_REUSEADDR`, as servers do, so a listener conflicts but connections in TIME_WAIT do not. It does not
/// listen, so nothing can connect during the check.
pub fn is_free(port: u16) -> io::Result<bool> {
    let any: [SocketAddr; 2] = [
        (Ipv4Addr::UNSPECIFIED, port).into(),
        (Ipv6Addr::UNSPECIFIED, port).into(),
    ];
    for address in any {
        let family = if address.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let socket = match rustix::net::socket_with(
            family,
            SocketType::STREAM,
            rustix::net::SocketFlags::CLOEXEC,
            None,
        ) {
            Ok(socket) => socket,
            Err(rustix::io::Errno::AFNOSUPPORT) if address.is_ipv6() => continue,
            Err(e) => return Err(e.into()),
        };
        sockopt::set_socket_reuseaddr(&socket, true)?;
        if address.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, true)?; // IPv4 was checked separately
        }
        match rustix::net::bind(&socket, &address) {
            Ok(()) => {}
            Err(rustix::io::Errno::ADDRINUSE) => return Ok(false),
            Err(rustix::io::Errno::ADDRNOTAVAIL) if address.is_ipv6() => {} // IPv6 is switched off
            Err(e) => return Err(e.into()),
        }
    }
    Ok(true)
}

/// Describes the process that holds `port`: `python3 (pid 123)`. Returns `None` if it is gone or not visible (another
/// user's process).
///
/// Scans every process on the host, so it is only called after a conflict.
pub fn holder(port: u16) -> Option<String> {
    let entries: Vec<TcpNetEntry> = host_sockets()
        .into_iter()
        .filter(|e| e.local_address.port() == port && e.state != TcpState::TimeWait && e.inode != 0)
        .collect();
    // Prefer a listening socket.
    let inode = entries
        .iter()
        .find(|e| e.state == TcpState::Listen)
        .or(entries.first())?
        .inode;
    let processes = procfs::process::all_processes().ok()?;
    let process = processes
        .filter_map(Result::ok)
        .find(|p| socket_inodes(p).contains(&inode))?;
    let name = process.stat().map(|s| s.comm).unwrap_or_default();
    Some(format!("{name} (pid {})", process.pid()))
}

/// Returns whether a UDP socket of the host has this port, and belongs to none of the processes that `pids` returns.
pub fn has_other_udp_user(port: u16, pids: impl FnOnce() -> Vec<u32>) -> bool {
    let entries = [procfs::net::udp(), procfs::net::udp6()]
        .into_iter()
        .flat_map(Result::unwrap_or_default);
    let on_port = entries.filter(|entry| entry.local_address.port() == port);
    let users: BTreeSet<u64> = on_port.map(|entry| entry.inode).collect();
    if users.is_empty() {
        return false;
    }
    let processes = (pids().into_iter().take(PIDS_MAX))
        .filter_map(|pid| Process::new(i32::try_from(pid).ok()?).ok());
    let own: BTreeSet<u64> = processes.flat_map(|found| socket_inodes(&found)).collect();
    users.is_disjoint(&own)
}

/// Ports on which one of these processes listens, sorted, at most [`LISTENING_MAX`].
pub fn listening(pids: &[u32]) -> Vec<u16> {
    let mut ports = BTreeSet::new();
    let mut entries = None;
    for pid in pids.iter().take(PIDS_MAX) {
        let Ok(process) = i32::try_from(*pid)
            .map_err(drop)
            .and_then(|pid| Process::new(pid).map_err(drop))
        else {
            continue;
        };
        let inodes = socket_inodes(&process);
        if inodes.is_empty() {
            continue;
        }
        // Use the process's own socket table, to see into its network namespace. One table serves all the processes.
        let entries = entries.get_or_insert_with(|| -> Vec<TcpNetEntry> {
            [process.tcp(), process.tcp6()]
                .into_iter()
                .flat_map(Result::unwrap_or_default)
                .collect()
        });
        let listeners = entries
            .iter()
            .filter(|e| e.state == TcpState::Listen && inodes.contains(&e.inode));
        ports.extend(listeners.map(|e| e.local_address.port()));
    }
    ports.into_iter().take(LISTENING_MAX).collect()
}

/// The use of a TCP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    Closed,
    Listening,
    /// A process listens, and a connection to it is open or has just closed.
    Connected,
}

/// Returns the state of `port` in the network namespace of `pid`, or `None` if that cannot be determined.
pub fn port_state(pid: u32, port: u16) -> Option<PortState> {
    let process = Process::new(i32::try_from(pid).ok()?).ok()?;
    // The IPv6 table is missing on a host without IPv6.
    let entries = process
        .tcp()
        .ok()?
        .into_iter()
        .chain(process.tcp6().unwrap_or_default());
    let (listeners, connections): (Vec<_>, Vec<_>) = entries
        .filter(|entry| entry.local_address.port() == port)
        .partition(|entry| entry.state == TcpState::Listen);
    Some(match (listeners.is_empty(), connections.is_empty()) {
        (true, _) => PortState::Closed,
        (false, true) => PortState::Listening,
        (false, false) => PortState::Connected,
    })
}

fn host_sockets() -> Vec<TcpNetEntry> {
    [procfs::net::tcp(), procfs::net::tcp6()]
        .into_iter()
        .flat_map(Result::unwrap_or_default)
        .collect()
}

pub(crate) fn socket_inodes(process: &Process) -> BTreeSet<u64> {
    let Ok(fds) = process.fd() else {
        return BTreeSet::new();
    };
    let sockets = fds.filter_map(Result::ok).filter_map(|fd| match fd.target {
        FDTarget::Socket(inode) => Some(inode),
        _ => None,
    });
    sockets.collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::*;

    /// Waits until a port is free. A child that another test is spawning holds this process's sockets until it execs.
    fn wait_until_free(port: u16) {
        let end = Instant::now() + Duration::from_secs(20);
        while !is_free(port).unwrap() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn listener_on_any_address_is_detected_with_its_process() {
        for address in ["127.0.0.1:0", "0.0.0.0:0", "[::]:0"] {
            let listener = match TcpListener::bind(address) {
                Err(_) if address.starts_with('[') => continue, // a host without IPv6
                bound => bound.unwrap(),
            };
            let port = listener.local_addr().unwrap().port();
            assert!(!is_free(port).unwrap(), "{address}");
            let holder = holder(port).unwrap();
            assert!(
                holder.ends_with(&format!("(pid {})", std::process::id())),
                "{holder}"
            );
            assert!(listening(&[std::process::id()]).contains(&port));
            assert_ne!(
                port_state(std::process::id(), port).unwrap(),
                PortState::Closed,
                "{address}"
            );
            drop(listener);
            wait_until_free(port);
            assert!(is_free(port).unwrap(), "{address} after it closed");
            assert_eq!(
                port_state(std::process::id(), port),
                Some(PortState::Closed),
                "{address} after it closed"
            );
        }
    }

    #[test]
    fn time_wait_connections_do_not_block_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (served, _) = listener.accept().unwrap();
        drop(served); // the server's side closes first and waits in TIME_WAIT
        drop(client);
        drop(listener);
        wait_until_free(port);
        assert!(is_free(port).unwrap());
    }
}
