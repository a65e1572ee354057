//! Finds the ports that processes listen on without declaring them, such as those of a debugger or a dashboard.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::model::host_security::IpProtocol;
use procfs::process::Process;

use super::rules::Socket;
use crate::driver::Run;
use crate::network::ports::socket_inodes;
use crate::network::sockets::{EPHEMERAL_PORT_MIN, open_sockets};
use crate::proxy::{Proxy, run_blocking};

/// An undeclared port is open for at most this long.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of a run's processes that are searched for sockets.
const PIDS_MAX: usize = 1024;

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
        let Some(Ok(listeners)) = run_blocking(host_listeners).await else {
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

/// Returns the sockets that other hosts can reach, by inode, without the UDP sockets of clients. Blocking.
fn host_listeners() -> io::Result<BTreeMap<u64, Socket>> {
    let mut found = BTreeMap::new();
    for open in open_sockets()? {
        let socket = Socket {
            port: open.address.port(),
            is_udp: open.protocol == IpProtocol::Udp,
            address: Some(open.address.ip()).filter(|ip| !ip.is_unspecified()),
        };
        if !socket.is_udp || socket.port < EPHEMERAL_PORT_MIN {
            found.insert(open.inode, socket);
        }
    }
    Ok(found)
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
        let listeners = host_listeners().unwrap();
        let own = owned_by(&[std::process::id()], &listeners);
        assert!(own.contains(&socket(&public)), "{own:?}");
        assert!(own.iter().all(|found| found.port != socket(&local).port));
        assert!(owned_by(&[], &listeners).is_empty());
    }
}
