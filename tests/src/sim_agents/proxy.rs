//! A simulated proxy. It acknowledges every routing table at once, and keeps only a summary of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures_util::future::BoxFuture;
use optimus_agent::link::handler::RoutingHandler;
use optimus_common::routing::{Entry, EntryKey, ProxyReport, TableUpdate, Traffic};
use optimus_common::{NodeId, WorkloadKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The parts of a routing table that tests and benchmarks observe.
#[derive(Debug, Clone, Default)]
pub struct TableSummary {
    pub generation: u64,
    /// The number of updates received.
    pub updates: u64,
    /// The nodes that are known to run a proxy.
    pub peers: BTreeSet<NodeId>,
    pub services: BTreeMap<WorkloadKey, ServiceSummary>,
    pub certificates: BTreeSet<String>,
    pub has_api_route: bool,
}

#[derive(Debug, Clone, Default)]
pub struct ServiceSummary {
    pub replicas: usize,
    /// The hosts of the service's routes, each with the time at which it arrived.
    pub hosts: BTreeMap<String, Instant>,
}

#[derive(Default)]
struct Inner {
    table: TableSummary,
    traffic: Vec<Traffic>,
    has_report: bool,
    is_stalled: bool,
}

#[derive(Default)]
pub struct SimProxy {
    inner: Mutex<Inner>,
    wake: Notify,
}

impl SimProxy {
    pub fn with_table<T>(&self, read: impl FnOnce(&TableSummary) -> T) -> T {
        read(&self.inner.lock().table)
    }

    /// Returns the time at which a route for `host` arrived.
    pub fn route_arrival(&self, host: &str) -> Option<Instant> {
        self.with_table(|table| {
            table
                .services
                .values()
                .find_map(|service| service.hosts.get(host).copied())
        })
    }

    /// Reports requests as if the ingress had served them.
    pub fn serve(&self, traffic: Traffic) {
        let mut inner = self.inner.lock();
        inner.traffic.push(traffic);
        inner.has_report = true;
        self.wake.notify_one();
    }

    /// Stops or resumes reporting. A stalled proxy still receives tables.
    pub fn stall(&self, is_stalled: bool) {
        self.inner.lock().is_stalled = is_stalled;
        self.wake.notify_one();
    }
}

impl TableSummary {
    fn apply(
        &mut self,
        TableUpdate {
            generation,
            replace,
            put,
            remove,
        }: TableUpdate,
    ) {
        if replace {
            *self = TableSummary {
                updates: self.updates,
                ..TableSummary::default()
            };
        }
        self.generation = generation;
        self.updates += 1;
        for key in remove {
            match key {
                EntryKey::Node(id) => _ = self.peers.remove(&id),
                EntryKey::Service(key) => _ = self.services.remove(&key),
                EntryKey::Certificate(name) => _ = self.certificates.remove(&name),
                EntryKey::Settings | EntryKey::Challenge(_) => {}
            }
        }
        for entry in put {
            match entry {
                Entry::Settings(settings) => self.has_api_route = settings.api.is_some(),
                Entry::Node(peer) if peer.tunnel_port.is_some() => _ = self.peers.insert(peer.id),
                Entry::Node(peer) => _ = self.peers.remove(&peer.id),
                Entry::Service(service) => {
                    let summary = self.services.entry(service.key).or_default();
                    let arrival = |host: &String| {
                        summary
                            .hosts
                            .get(host)
                            .copied()
                            .unwrap_or_else(Instant::now)
                    };
                    let hosts = service
                        .routes
                        .iter()
                        .map(|route| (route.host.clone(), arrival(&route.host)))
                        .collect();
                    *summary = ServiceSummary {
                        replicas: service.replicas.len(),
                        hosts,
                    };
                }
                Entry::Certificate(certificate) => _ = self.certificates.insert(certificate.name),
                Entry::Challenge(_) => {}
            }
        }
    }
}

impl RoutingHandler for SimProxy {
    fn update_table(&self, update: TableUpdate) {
        let mut inner = self.inner.lock();
        inner.table.apply(update);
        inner.has_report = true;
        self.wake.notify_one();
    }

    fn next_proxy_report(&self) -> BoxFuture<'_, ProxyReport> {
        Box::pin(async move {
            loop {
                {
                    let mut inner = self.inner.lock();
                    if !inner.is_stalled && std::mem::take(&mut inner.has_report) {
                        return ProxyReport {
                            generation: inner.table.generation,
                            traffic: std::mem::take(&mut inner.traffic),
                            in_use: vec![],
                        };
                    }
                }
                self.wake.notified().await;
            }
        })
    }
}
