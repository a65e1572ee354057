//! Applies the agent's requests to the shared state and the listeners.

use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use optimus_common::protocol::ProxyFacts;
use optimus_common::routing::{RoutingTable, TableUpdate, Traffic};
use optimus_host::net::namespace::NetworkNamespace;
use optimus_host::net::steering::Destinations;
use tokio::net::TcpListener;

use crate::control::{
    self, AccessLog, Collected, FALLBACK_PORT, ListenerKey, NodeSettings, Purpose, Request,
    Response, Run, RunNetwork, Snapshot, Status,
};
use crate::listeners::{Listeners, Wanted};
use crate::shared::Shared;
use crate::table::Table;
use crate::upstream;
use crate::workloads::LocalRun;

/// Maximum number of problems in the status, which is stored in the cluster's state.
const PROBLEMS_MAX: usize = 8;

pub struct Controller {
    shared: Arc<Shared>,
    build: String,
    settings: Option<NodeSettings>,
    source: RoutingTable,
    listeners: Listeners,
    /// The link that steers the host's connections to service addresses, or the reason that there is none. `None` until
    /// it has been tried.
    steering: Option<Result<OwnedFd, String>>,
    problems: Vec<String>,
}

impl Controller {
    pub fn new(shared: Arc<Shared>) -> io::Result<Self> {
        let listeners = Listeners::new(&shared).map_err(io::Error::other)?;
        let build = control::build_id();
        Ok(Controller {
            shared,
            build,
            settings: None,
            source: RoutingTable::default(),
            listeners,
            steering: None,
            problems: vec![],
        })
    }

    pub async fn handle(&mut self, request: Request) -> io::Result<Response> {
        match request {
            Request::Status | Request::Drain(..) | Request::Handover => {
                return Ok(Response::Status(self.status()));
            }
            Request::Collect => return Ok(Response::Collected(self.collect())),
            Request::ServerContact => {
                self.shared.connectivity.record_server_contact();
                return Ok(Response::Status(self.status()));
            }
            Request::LocalServerContact => {
                self.shared.connectivity.record_session();
                return Ok(Response::Status(self.status()));
            }
            Request::Visitors => return Ok(Response::Visitors(self.shared.visitors.load_full())),
            Request::Shutdown => self.settings = None,
            Request::Configure(settings) => self.configure(settings)?,
            Request::Update(update) => self.update(update),
            Request::SetAddresses(addresses) => self
                .shared
                .addresses
                .store(Arc::new(addresses.into_iter().collect())),
            Request::Attach(run) => self.attach(run)?,
            Request::Detach(alloc) => self.shared.runs.remove(alloc),
        }
        self.open_listeners(BTreeMap::new()).await;
        Ok(Response::Status(self.status()))
    }

    pub fn snapshot(&mut self) -> (Snapshot, Vec<Arc<TcpListener>>) {
        self.listeners.prepare_handover();
        let (listeners, sockets) = self
            .listeners
            .all()
            .map(|(key, socket)| (key.clone(), Arc::clone(socket)))
            .unzip();
        let snapshot = Snapshot {
            settings: self.settings.clone(),
            table: self.source.to_update(),
            addresses: self
                .shared
                .addresses
                .load()
                .iter()
                .map(|(address, key)| (*address, key.clone()))
                .collect(),
            runs: self
                .shared
                .runs
                .matching(|_| true)
                .iter()
                .map(|local| local.run.clone())
                .collect(),
            listeners,
        };
        (snapshot, sockets)
    }

    pub async fn restore(
        &mut self,
        snapshot: Snapshot,
        inherited: BTreeMap<ListenerKey, OwnedFd>,
    ) -> io::Result<()> {
        let Snapshot {
            settings,
            table,
            addresses,
            runs,
            listeners: _,
        } = snapshot;
        settings
            .map(|settings| self.configure(settings))
            .transpose()?;
        self.update(table);
        self.shared
            .addresses
            .store(Arc::new(addresses.into_iter().collect()));
        for run in runs {
            let alloc = run.alloc;
            if let Err(error) = self.attach(run) {
                tracing::warn!(%alloc, %error, "failed to take over a replica's network");
            }
        }
        self.open_listeners(inherited).await;
        Ok(())
    }

    pub fn close_listeners(&mut self) {
        self.steering = None;
        self.listeners.close_all();
    }

    /// Forgets exited runs, closes idle connections, and retries the ports that could not be opened.
    pub async fn sweep(&mut self) {
        for local in self.shared.runs.matching(LocalRun::has_exited) {
            self.shared.runs.remove(local.run.alloc);
        }
        let table = self.shared.table.load_full();
        let now = Instant::now();
        for backend in table.services.values().chain(&table.api) {
            backend.activity.rate_limiter.lock().prune(now);
            backend.activity.path_limiters.lock().retain(|_, limiter| {
                limiter.prune(now);
                !limiter.is_empty()
            });
            backend.activity.verifier.wrong_passwords.lock().prune(now);
            backend
                .endpoints
                .iter()
                .for_each(|endpoint| endpoint.health.pool.lock().prune(now));
        }
        self.open_listeners(BTreeMap::new()).await;
    }

    fn configure(&mut self, settings: NodeSettings) -> io::Result<()> {
        self.shared.identity.store(Some(Arc::new(
            upstream::identity(settings.node, &settings.key.0).map_err(io::Error::other)?,
        )));
        if self
            .settings
            .as_ref()
            .is_some_and(|old| old.subnet != settings.subnet)
        {
            self.steering = None;
        }
        self.shared
            .allow_metadata
            .store(settings.allow_metadata, Ordering::Relaxed);
        self.settings = Some(settings);
        Ok(())
    }

    fn update(&mut self, update: TableUpdate) {
        self.source.apply(update);
        let table = Table::build(&self.source, &self.shared.table.load());
        let login = table.settings.login.as_ref();
        let visitors = login.and_then(|login| login.visitors.clone());
        self.shared.visitors.store(visitors);
        self.shared.table.store(Arc::new(table));
        self.shared.table_changed.notify_waiters();
    }

    fn attach(&self, run: Run) -> io::Result<()> {
        let subnet = self
            .settings
            .as_ref()
            .ok_or_else(|| io::Error::other("the proxy is not configured"))?
            .subnet;
        let namespace = match run.network {
            RunNetwork::Host { .. } => None,
            RunNetwork::Bridged | RunNetwork::Private => {
                Some(NetworkNamespace::of_process(run.pid)?)
            }
        };
        let id = namespace.as_ref().map(NetworkNamespace::id).transpose()?;
        // Steering all of the host's connections to the proxy would take the node off the network.
        if id == Some(NetworkNamespace::current()?.id()?) {
            return Err(io::Error::other(format!(
                "process {} is in the host's network",
                run.pid
            )));
        }
        let is_same_network = |old: &Arc<LocalRun>| {
            old.namespace
                .as_ref()
                .and_then(|namespace| namespace.id().ok())
                == id
        };
        let old = self.shared.runs.get(run.alloc).filter(is_same_network);
        let (detached, connections, outbound) = old
            .as_ref()
            .map(|old| {
                (
                    old.detached.clone(),
                    old.connections.clone(),
                    Arc::clone(&old.outbound),
                )
            })
            .unwrap_or_default();
        let same_process = old.as_ref().filter(|old| old.run.pid == run.pid);
        let draining = same_process
            .map(|old| old.draining.clone())
            .unwrap_or_default();
        let local = Arc::new(LocalRun {
            run,
            namespace,
            detached,
            connections,
            draining,
            outbound,
            metadata_warning: std::sync::Once::new(),
        });
        if old.is_some() {
            self.shared.runs.insert(local);
            return Ok(());
        }
        self.shared.runs.remove(local.run.alloc);
        self.shared.runs.insert(Arc::clone(&local));
        self.listeners
            .serve_namespace(&local, subnet)
            .inspect_err(|_| self.shared.runs.remove(local.run.alloc))
    }

    async fn open_listeners(&mut self, mut inherited: BTreeMap<ListenerKey, OwnedFd>) {
        // Whether steering works decides which other listeners are needed, so its listener comes first.
        if let (Some(subnet), None) = (
            self.settings.as_ref().map(|settings| settings.subnet),
            &self.steering,
        ) {
            let key = ListenerKey {
                purpose: Purpose::HostSteering,
                address: control::steering_address(subnet),
            };
            let mut wanted = self.wanted_listeners();
            let socket = inherited.remove_entry(&key);
            wanted.retain(|wanted, _| {
                *wanted == key || self.listeners.all().any(|(open, _)| open == wanted)
            });
            self.listeners
                .reconcile(wanted, socket.into_iter().collect())
                .await;
            self.steering = self
                .listeners
                .find(&Purpose::HostSteering)
                .map(|listener| steer_host(listener, subnet));
        }
        let failures = self
            .listeners
            .reconcile(self.wanted_listeners(), inherited)
            .await;
        self.shared.https_port.store(
            self.listeners.port(&Purpose::Https).unwrap_or(0),
            Ordering::Relaxed,
        );
        let is_open = [Purpose::Http, Purpose::Https]
            .iter()
            .any(|purpose| self.listeners.port(purpose).is_some());
        self.shared
            .is_ingress_open
            .store(is_open, Ordering::Relaxed);
        let unavailable = self
            .steering
            .iter()
            .filter_map(|steering| steering.as_ref().err().cloned());
        let problems: Vec<String> = unavailable
            .chain(failures.iter().map(describe_failure))
            .take(PROBLEMS_MAX)
            .collect();
        problems
            .iter()
            .filter(|problem| !self.problems.contains(problem))
            .for_each(|problem| tracing::warn!("{problem}"));
        self.problems = problems;
    }

    fn wanted_listeners(&self) -> Wanted {
        let Some(settings) = &self.settings else {
            return BTreeMap::new();
        };
        let table = self.shared.table.load();
        let mut wanted = BTreeMap::new();
        let mut add = |address: SocketAddr, purpose, any_port| {
            wanted.insert(ListenerKey { purpose, address }, any_port);
        };
        add(settings.tunnel, Purpose::Tunnel, true);
        add(
            control::steering_address(settings.subnet),
            Purpose::HostSteering,
            false,
        );
        if table
            .nodes
            .get(&settings.node)
            .is_some_and(|node| node.peer.ingress)
        {
            if !table.routes.is_empty() {
                add(settings.http, Purpose::Http, settings.any_ingress_port);
                add(settings.https, Purpose::Https, settings.any_ingress_port);
            }
            table.published.keys().for_each(|port| {
                add(
                    SocketAddr::new(settings.http.ip(), *port),
                    Purpose::Published(*port),
                    false,
                )
            });
        }
        if matches!(self.steering, Some(Err(_))) {
            let addresses = self.shared.addresses.load();
            let existing = addresses
                .iter()
                .filter(|(_, key)| table.services.contains_key(key));
            existing.for_each(|(address, _)| {
                add((*address, FALLBACK_PORT).into(), Purpose::Fallback, false)
            });
        }
        for local in self
            .shared
            .runs
            .matching(|local| local.run.network == RunNetwork::Private)
        {
            for (host_port, name) in local
                .run
                .ports
                .iter()
                .filter_map(|port| Some((port.host?, port.name.clone())))
            {
                let address = local.run.bind.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
                add(
                    (address, host_port).into(),
                    Purpose::HostPort(local.run.alloc, name),
                    false,
                );
            }
        }
        wanted
    }

    fn status(&self) -> Status {
        let addresses = self
            .settings
            .iter()
            .flat_map(|settings| [settings.http, settings.https, settings.tunnel]);
        let facts = ProxyFacts {
            site_settings: true,
            site_revocation: true,
            tunnel_port: self.listeners.port(&Purpose::Tunnel),
            http_port: self.listeners.port(&Purpose::Http),
            https_port: self.listeners.port(&Purpose::Https),
            service_names: matches!(self.steering, Some(Ok(_))),
            problems: self.problems.clone(),
            unreachable_nodes: self.shared.unreachable_nodes.load().to_vec(),
            configured_ports: addresses
                .map(|address| address.port())
                .filter(|port| *port != 0)
                .collect(),
        };
        Status {
            build: self.build.clone(),
            pid: std::process::id(),
            generation: self.source.generation,
            facts,
        }
    }

    fn collect(&self) -> Collected {
        let mut collected = Collected {
            status: self.status(),
            ..Collected::default()
        };
        self.shared.logged.store(0, Ordering::Relaxed);
        for (key, backend) in &self.shared.table.load().services {
            collected
                .in_use
                .extend(backend.take_in_use().then(|| key.clone()));
            let mut records = backend.activity.records.lock();
            backend.count_broken(&mut records);
            let traffic = take(&mut records.counts)
                .into_iter()
                .map(|(alloc, counts)| Traffic {
                    service: key.clone(),
                    alloc,
                    counts,
                });
            collected.traffic.extend(traffic);
            let lines = records.take_access_log();
            if !lines.is_empty() {
                collected.access_logs.push(AccessLog {
                    service: key.clone(),
                    lines,
                });
            }
        }
        collected
    }
}

fn steer_host(listener: &TcpListener, subnet: u8) -> Result<OwnedFd, String> {
    let destinations = Destinations {
        loopback_subnet: Some(subnet),
        outbound: false,
    };
    let link = NetworkNamespace::current().and_then(|host| host.steer(listener, destinations));
    link.map_err(|error| format!("service names and private ports are unavailable; they need root and Linux 5.9 or later: {error}"))
}

fn describe_failure(
    (ListenerKey { purpose, address }, error): &(ListenerKey, io::Error),
) -> String {
    let (what, flag) = match purpose {
        Purpose::Http => ("HTTP", Some("--http-listen")),
        Purpose::Https => ("HTTPS", Some("--https-listen")),
        Purpose::Tunnel => ("tunnels from other nodes", Some("--tunnel-listen")),
        Purpose::Published(_) => ("a published port", None),
        Purpose::HostPort(..) => ("a replica's host port", None),
        Purpose::HostSteering | Purpose::Fallback | Purpose::Namespace(_) => {
            ("service addresses", None)
        }
    };
    let remedy = if error.kind() == io::ErrorKind::PermissionDenied {
        "run the agent as root"
    } else {
        "free the port"
    };
    let alternative = flag
        .map(|flag| format!(" or set {flag}"))
        .unwrap_or_default();
    format!("failed to listen on {address} for {what}: {error}; {remedy}{alternative}")
}
