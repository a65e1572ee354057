//! Keeps outside traffic from the host ports of this node's runs, with an nftables table of the agent's own.
//!
//! A port is in the table from just before its run starts until the run has ended. A port that another program holds is
//! never in it. The table outlives the agent, so the runs' ports are stored until the next agent has adopted the runs.

mod listeners;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::protocol::DesiredAlloc;
use optimus_common::routing::Entry;
use optimus_common::spec::WorkloadSpec;
use optimus_proxy::nftables;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(super) use self::listeners::watch_listeners;
use self::rules::{RunPorts, Socket};
use super::{Proxy, run_blocking};
use crate::driver::Run;
use crate::network::ports;

const RUNS_FILE: &str = "ports.json";
/// The interval at which a failure is retried, and the host's routes are read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which the addresses of nodes that have a host name are looked up again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(300);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Firewall {
    runs: Mutex<BTreeMap<AllocId, RunPorts>>,
    /// The runs that are processes, which can listen on any port of the host.
    processes: Mutex<BTreeMap<AllocId, Weak<dyn Run>>>,
    /// The addresses of the nodes that are known by a host name.
    resolved: Mutex<BTreeMap<String, Vec<IpAddr>>>,
    /// The sockets that the kernel's table closes.
    enforced: Mutex<BTreeSet<Socket>>,
    /// The reason why ports that should be closed are open.
    failure: watch::Sender<Option<String>>,
    /// Held during a pass.
    written: tokio::sync::Mutex<Written>,
    changed: Notify,
}

/// The results of the last pass. Both are unset before the first one.
#[derive(Default)]
struct Written {
    runs: Option<BTreeMap<AllocId, RunPorts>>,
    /// Empty if there is no table.
    rules: Option<String>,
}

impl Firewall {
    /// Continues with the ports that the previous agent has stored in `dir`.
    pub fn open(dir: &Path) -> Self {
        let stored = fs::read(dir.join(RUNS_FILE)).unwrap_or_default();
        Firewall {
            runs: Mutex::new(serde_json::from_slice(&stored).unwrap_or_default()),
            ..Firewall::default()
        }
    }

    /// Opens the ports of the allocations that `keep` rejects.
    pub fn retain(&self, keep: impl Fn(AllocId) -> bool) {
        self.runs.lock().retain(|alloc, _| keep(*alloc));
        self.processes.lock().retain(|alloc, _| keep(*alloc));
        self.changed.notify_one();
    }

    pub fn is_closed(&self, port: u16, is_udp: bool) -> bool {
        let enforced = self.enforced.lock();
        (enforced.iter()).any(|socket| (socket.port, socket.is_udp) == (port, is_udp))
    }

    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.failure.subscribe()
    }
}

impl Proxy {
    /// Closes the ports of an allocation, and waits for the kernel. `run` is unset if it is about to start.
    pub(super) async fn close_ports(
        &self,
        alloc: &Arc<DesiredAlloc>,
        spec: &Arc<WorkloadSpec>,
        run: Option<&Arc<dyn Run>>,
    ) {
        let process = run
            .filter(|_| spec.container().is_none())
            .map(Arc::downgrade);
        if alloc.ports.is_empty() && process.is_none() {
            return;
        }
        let id = alloc.id;
        let alloc = Arc::clone(alloc);
        let spec = Arc::clone(spec);
        let run = run.cloned();
        let inspect = move || {
            let run = run.as_deref();
            let mut owned = rules::sockets(&alloc, &spec, run.and_then(|run| run.bind_address()));
            let mut foreign = owned.clone();
            foreign.retain(|socket| is_foreign(socket, &spec, run));
            // A run whose TCP port is taken will not start, so it has no UDP port of that number either.
            owned.retain(|socket| {
                let covers = |other: &Socket| !other.is_udp && other.port == socket.port;
                !foreign.contains(socket) && !foreign.iter().any(covers)
            });
            RunPorts::new(&alloc, &spec, &owned)
        };
        let Some(mut ports) = run_blocking(inspect).await else {
            return;
        };
        {
            let mut runs = self.firewall.runs.lock();
            if let Some(known) = runs.remove(&id).filter(|_| process.is_some()) {
                ports.listeners = known.listeners;
            }
            runs.insert(id, ports);
        }
        if let Some(process) = process {
            self.firewall.processes.lock().insert(id, process);
        }
        self.update_firewall().await;
    }

    /// Brings the kernel's table up to date.
    pub(super) async fn update_firewall(&self) {
        let firewall = &self.firewall;
        let mut written = firewall.written.lock().await;
        let runs = firewall.runs.lock().clone();
        let closed: BTreeSet<Socket> = {
            let state = self.state();
            let closed = (runs.values()).flat_map(|run| run.closed(state.service(&run.workload)));
            closed.collect()
        };
        if written.runs.as_ref() != Some(&runs) {
            self.store_ports(&runs);
            written.runs = Some(runs);
        }
        let rules = match closed.is_empty() {
            true => String::new(),
            false => rules::render(&closed, &self.node_addresses(), &uplinks()),
        };
        if written.rules.as_ref() == Some(&rules) {
            return;
        }
        // The caller may be cancelled while `nft` runs.
        written.rules = None;
        let result = match closed.is_empty() {
            true => nftables::remove(&self.dir).await,
            false => nftables::replace(&self.dir, &rules).await,
        };
        let failure = result.err().filter(|_| !closed.is_empty());
        let failure = failure.map(|error| match rustix::process::geteuid().is_root() {
            true => error.to_string(),
            false => "the agent does not run as root".to_owned(),
        });
        if failure.is_none() {
            written.rules = Some(rules);
            *firewall.enforced.lock() = closed;
        }
        if *firewall.failure.borrow() != failure {
            if let Some(cause) = &failure {
                tracing::warn!(%cause, "the ports of replicas are open to the outside");
            }
            firewall.failure.send_replace(failure);
        }
    }

    /// The file is not synced, because no run survives a power loss.
    fn store_ports(&self, runs: &BTreeMap<AllocId, RunPorts>) {
        let path = self.dir.join(RUNS_FILE);
        let unfinished = path.with_extension("tmp");
        let stored = serde_json::to_vec(runs)
            .map_err(std::io::Error::other)
            .and_then(|bytes| fs::write(&unfinished, bytes))
            .and_then(|()| fs::rename(&unfinished, &path));
        if let Err(error) = stored {
            tracing::warn!(%error, "failed to store the ports of the replicas");
        }
    }

    /// Returns the address or host name of each node of the cluster.
    fn node_hosts(&self) -> Vec<String> {
        let state = self.state();
        let entries = state.table.entries.values();
        let hosts = entries.filter_map(|entry| match entry {
            Entry::Node(peer) => Some(peer.address.trim_matches(['[', ']']).to_owned()),
            _ => None,
        });
        hosts.collect()
    }

    fn node_addresses(&self) -> BTreeSet<IpAddr> {
        let hosts = self.node_hosts();
        let resolved = self.firewall.resolved.lock();
        let addresses = hosts.iter().flat_map(|host| match host.parse::<IpAddr>() {
            Ok(address) => vec![address.to_canonical()],
            Err(_) => resolved.get(host).cloned().unwrap_or_default(),
        });
        addresses.collect()
    }

    /// Looks up the host names of new nodes, or of all nodes. A name that fails keeps its addresses.
    async fn resolve_nodes(&self, is_refresh: bool) {
        let mut names = self.node_hosts();
        names.retain(|host| host.parse::<IpAddr>().is_err());
        let mut resolved = self.firewall.resolved.lock().clone();
        resolved.retain(|name, _| names.contains(name));
        names.retain(|name| is_refresh || !resolved.contains_key(name));
        let lookups = names.into_iter().map(|name| async move {
            let lookup = tokio::net::lookup_host((name.clone(), 0));
            (name, tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await)
        });
        for (name, found) in futures_util::future::join_all(lookups).await {
            let addresses = resolved.entry(name).or_default();
            if let Ok(Ok(found)) = found {
                *addresses = found.map(|socket| socket.ip()).collect();
            }
        }
        *self.firewall.resolved.lock() = resolved;
    }
}

/// Follows the routing table and the ended runs, until the agent shuts down.
pub(super) async fn run(proxy: Arc<Proxy>) {
    let clock = &proxy.env.clock;
    let mut table_changes = proxy.table_changes.subscribe();
    let mut refresh_at = Duration::ZERO;
    loop {
        let is_refresh = clock.monotonic() >= refresh_at;
        if is_refresh {
            refresh_at = clock.monotonic() + LOOKUP_INTERVAL;
        }
        proxy.resolve_nodes(is_refresh).await;
        proxy.update_firewall().await;
        tokio::select! {
            () = proxy.firewall.changed.notified() => {}
            Ok(()) = table_changes.changed() => {}
            () = clock.sleep(RECHECK_INTERVAL) => {}
            () = proxy.closing.cancelled() => return,
        }
    }
}

/// Returns whether another program uses a socket of a run. Blocking.
fn is_foreign(socket: &Socket, spec: &WorkloadSpec, run: Option<&dyn Run>) -> bool {
    match (run, socket.is_udp) {
        (None, false) => ports::is_free(socket.port).is_ok_and(|is_free| !is_free),
        (None, true) => ports::has_other_udp_user(socket.port, Vec::new),
        // The start has verified the TCP ports, and the engine holds the UDP ports that it publishes.
        (Some(_), false) => false,
        (Some(run), true) => {
            let is_published = (spec.container()).is_some_and(|found| !found.protocols.is_empty());
            !is_published && ports::has_other_udp_user(socket.port, || run.pids())
        }
    }
}

/// Returns the interfaces that have a default route.
fn uplinks() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    // The columns of the interface and of the mask or prefix length.
    for (file, name, mask) in [("route", 0, 7), ("ipv6_route", 9, 1)] {
        let table = fs::read_to_string(Path::new("/proc/net").join(file)).unwrap_or_default();
        for line in table.lines() {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let is_default =
                (columns.get(mask)).is_some_and(|mask| mask.bytes().all(|b| b == b'0'));
            let name = (columns.get(name)).filter(|name| is_default && !name.contains('"'));
            names.extend(name.map(|name| (*name).to_owned()));
        }
    }
    names
}
