//! Finds the ports that processes listen on without declaring them, such as those of a debugger or a dashboard.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::AllocId;
use procfs::process::Process;

use super::rules::Socket;
use crate::driver::Run;
use crate::network::ports::socket_inodes;
use crate::proxy::{Proxy, run_blocking};

/// An undeclared port is open for at most this long.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of a run's processes that are searched for sockets.
const PIDS_MAX: usize = 1024;
/// The states of a listening TCP socket and of an unconnected UDP socket.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";
/// A UDP socket from this port up is usually that of a client.
const EPHEMERAL_PORT_MIN: u16 = 32768;

/// Keeps the undeclared ports of the watched runs up to date, until the agent shuts down.
pub async fn watch_listeners(proxy: Arc<Proxy>) {
    let mut searched = None;
    loop {
        tokio::select! {
            () = proxy.env.clock.sleep(SCAN_INTERVAL) => {}
            () = proxy.closing.cancelled() => return,
        }
        let watched = proxy.firewall.processes.lock().clone();
        let runs: Vec<(AllocId, Arc<dyn Run>)> = (watched.into_iter())
            .filter_map(|(alloc, run)| Some((alloc, run.upgrade()?)))
            .collect();
        if runs.is_empty() {
            continue;
        }
        let Some(listeners) = run_blocking(host_listeners).await else {
            continue;
        };
        // Finding the owners reads every descriptor of every process, so it is done only after a change.
        let pids: Vec<u32> = runs.iter().map(|(_, run)| run.pid()).collect();
        let current = Some((listeners.clone(), pids));
        if searched == current {
            continue;
        }
        searched = current;
        let search = move || -> Vec<(AllocId, BTreeSet<Socket>)> {
            (runs.iter())
                .map(|(alloc, run)| (*alloc, owned_by(&run.pids(), &listeners)))
                .collect()
        };
        for (alloc, sockets) in run_blocking(search).await.unwrap_or_default() {
            if let Some(ports) = proxy.firewall.runs.lock().get_mut(&alloc) {
                ports.listeners = sockets;
            }
        }
        proxy.firewall.changed.notify_one();
    }
}

fn owned_by(pids: &[u32], listeners: &BTreeMap<u64, Socket>) -> BTreeSet<Socket> {
    let processes =
        (pids.iter().take(PIDS_MAX)).filter_map(|pid| Process::new(i32::try_from(*pid).ok()?).ok());
    processes
        .flat_map(|process| socket_inodes(&process))
        .filter_map(|inode| listeners.get(&inode).copied())
        .collect()
}

/// Returns the sockets that other hosts can reach, by inode. Blocking.
fn host_listeners() -> BTreeMap<u64, Socket> {
    let mut found = BTreeMap::new();
    for name in ["tcp", "tcp6", "udp", "udp6"] {
        let Ok(file) = File::open(format!("/proc/net/{name}")) else {
            continue;
        };
        let is_udp = name.starts_with("udp");
        let state = if is_udp { UDP_UNCONNECTED } else { TCP_LISTEN };
        for line in BufReader::new(file).lines().skip(1).map_while(Result::ok) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            if columns.get(3) == Some(&state) {
                found.extend(parse(&columns, is_udp));
            } else if !is_udp {
                break; // the listeners come first, and a busy host has many connections
            }
        }
    }
    found
}

/// Parses a row of a socket table. An address consists of 32-bit words in the host's byte order.
fn parse(columns: &[&str], is_udp: bool) -> Option<(u64, Socket)> {
    let (hex, port) = columns.get(1)?.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let mut bytes = Vec::new();
    for at in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(at..at + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(short) => IpAddr::from(short),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?).to_canonical(),
    };
    if address.is_loopback() || (is_udp && port >= EPHEMERAL_PORT_MIN) {
        return None;
    }
    let socket = Socket {
        port,
        is_udp,
        address: (!address.is_unspecified()).then_some(address),
    };
    Some((columns.get(9)?.parse().ok()?, socket))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn listener_belongs_to_its_process_unless_it_is_on_loopback() {
        let public = TcpListener::bind("0.0.0.0:0").unwrap();
        let local = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = |listener: &TcpListener| Socket {
            port: listener.local_addr().unwrap().port(),
            is_udp: false,
            address: None,
        };
        let listeners = host_listeners();
        let own = owned_by(&[std::process::id()], &listeners);
        assert!(own.contains(&socket(&public)), "{own:?}");
        assert!(own.iter().all(|found| found.port != socket(&local).port));
        assert!(owned_by(&[], &listeners).is_empty());
    }
}
