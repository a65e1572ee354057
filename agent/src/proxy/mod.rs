//! The agent's side of the node's proxy: supervises the process and connects runs to it.
//!
//! Callers only change [`state`]. One task, the [`supervisor`], sends the changes to the proxy, and sends everything
//! again to a new one. A proxy that hangs or cannot start therefore delays a workload only briefly.

mod access_log;
mod addresses;
mod firewall;
mod hosts;
mod inspect;
mod mounts;
pub mod nsswitch;
mod process;
mod reports;
mod runs;
mod state;
mod store;
mod supervisor;
mod variables;
mod watchdog;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Env;
use optimus_common::protocol::ProxyFacts;
use optimus_common::routing::{ProxyReport, SecretBytes, TableUpdate, access_log_id};
use optimus_common::{AllocId, NodeId, WorkloadKey};
use optimus_host::files::create_private_dir;
use optimus_proxy::control::{Client, NodeSettings};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::firewall::Firewall;
pub use self::process::{detach_from_agent, shut_down_unsupervised};
use self::reports::Reports;
pub use self::runs::RunNetworks;
use self::state::State;
use self::store::Store;
use crate::data_dir::PROXY;
use crate::ledger::Sealer;

/// Maximum time that a starting agent waits for its proxy.
const STARTUP_WAIT: Duration = Duration::from_secs(15);
/// Maximum time that a caller waits for its changes to reach the proxy.
const SYNC_WAIT: Duration = Duration::from_secs(5);

/// The identity and listen addresses of the node's proxy.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    pub node: NodeId,
    /// The node's private key, PKCS#8 DER.
    pub key: SecretBytes,
    pub http: SocketAddr,
    pub https: SocketAddr,
    pub tunnel: SocketAddr,
    /// Whether a free port is used if an ingress port is taken.
    pub any_ingress_port: bool,
    /// Whether the outbound relay connects to cloud metadata addresses.
    pub allow_metadata: bool,
}

/// The supervised proxy of this node.
pub struct Proxy {
    env: Env,
    dir: PathBuf,
    allocs_dir: PathBuf,
    /// Whether exposed ports may use the host's network where private networks are unavailable.
    allow_unenforced: bool,
    client: Client,
    settings: NodeSettings,
    store: Store,
    state: Mutex<State>,
    /// Held while a hosts file is rendered and written, so that old text never replaces newer text.
    writing_hosts: Mutex<()>,
    /// Wakes the supervisor.
    changed: Notify,
    /// The highest [`State::revision`] that needs no more waiting. `u64::MAX` while the proxy cannot be started.
    synced: watch::Sender<u64>,
    table_changes: watch::Sender<()>,
    facts: watch::Sender<ProxyFacts>,
    reports: Reports,
    firewall: Firewall,
    /// The tasks are separate from the agent's, because workers still use the proxy while they shut down.
    tasks: TaskTracker,
    closing: CancellationToken,
}

impl Proxy {
    /// Adopts or starts the proxy, and restores its stored table. A failure becomes a problem in [`Proxy::facts`].
    pub async fn start(
        config: ProxyConfig,
        allocs_dir: &Path,
        access_log_size: optimus_common::Bytes,
        allow_unenforced: bool,
        sealer: Sealer,
        env: Env,
    ) -> Arc<Proxy> {
        let ProxyConfig {
            node,
            key,
            http,
            https,
            tunnel,
            any_ingress_port,
            allow_metadata,
        } = config;
        let dir = allocs_dir.with_file_name(PROXY);
        let _ = create_private_dir(&dir); // starting the process tries again, and reports the error
        let store = Store::new(dir.clone(), sealer);
        let addresses = store
            .read_addresses()
            .unwrap_or_else(|| addresses::Addresses::in_free_subnet(node));
        let settings = NodeSettings {
            node,
            key,
            http,
            https,
            any_ingress_port,
            allow_metadata,
            tunnel,
            subnet: addresses.subnet,
        };
        let proxy = Arc::new(Proxy {
            client: Client::new(dir.clone()),
            firewall: Firewall::open(&dir),
            state: Mutex::new(State::new(
                store.read_table(),
                addresses,
                hosts::read_host_entries(),
            )),
            env,
            dir,
            allocs_dir: allocs_dir.to_owned(),
            allow_unenforced,
            settings,
            store,
            writing_hosts: Mutex::default(),
            changed: Notify::new(),
            synced: watch::Sender::new(0),
            table_changes: watch::Sender::new(()),
            facts: watch::Sender::default(),
            reports: Reports::default(),
            tasks: TaskTracker::new(),
            closing: CancellationToken::new(),
        });
        let (access_logs, batches) = mpsc::channel(access_log::BATCH_QUEUE_MAX);
        proxy.spawn("proxy", supervisor::run(Arc::clone(&proxy), access_logs));
        proxy.spawn(
            "proxy-table",
            store::save_table_changes(Arc::clone(&proxy), proxy.table_changes.subscribe()),
        );
        proxy.spawn(
            "proxy-logs",
            access_log::run(Arc::clone(&proxy), batches, access_log_size),
        );
        proxy.spawn("firewall", firewall::run(Arc::clone(&proxy)));
        proxy.spawn("listeners", firewall::watch_listeners(Arc::clone(&proxy)));
        proxy.sync_within(STARTUP_WAIT).await;
        proxy
    }

    /// Subscribes to the proxy's ports, abilities and problems.
    pub fn facts(&self) -> watch::Receiver<ProxyFacts> {
        self.facts.subscribe()
    }

    /// Applies a server's change to the routing table, and queues it for the proxy.
    pub fn update_table(&self, update: TableUpdate) {
        self.state().update_table(update);
        self.table_changes.send_replace(());
        self.changed.notify_one();
    }

    /// Reports to the proxy's health path that a server is reachable.
    pub async fn report_server_contact(&self, may_be_cut_off: bool) {
        let reported = match may_be_cut_off {
            true => self.client.report_local_server_contact().await,
            false => self.client.report_server_contact().await,
        };
        if let Err(error) = reported {
            tracing::debug!(%error, "failed to report the server connection to the proxy");
        }
    }

    /// Waits until the proxy has applied a table or has served requests. Cancel-safe.
    pub async fn next_report(&self) -> ProxyReport {
        self.reports.next().await
    }

    /// Returns the directory of an access log, if the log exists or its service is in the table.
    pub fn access_log_dir(&self, id: AllocId) -> Option<PathBuf> {
        let dir = access_log::dir(&self.dir, id);
        (dir.is_dir()
            || self
                .state()
                .table
                .services()
                .any(|service| access_log_id(&service.key) == id))
        .then_some(dir)
    }

    /// Returns the directory that has a subdirectory for each access log, named by its ID.
    pub fn access_logs_dir(&self) -> PathBuf {
        let mut dir = access_log::dir(&self.dir, AllocId(uuid::Uuid::nil()));
        dir.pop();
        dir
    }

    /// Returns the services that require authentication, as many as fit in a handshake.
    pub fn private_sites(&self) -> Vec<optimus_common::WorkloadKey> {
        const LISTED_MAX: usize = 256;
        let state = self.state();
        let private = state
            .table
            .entries
            .values()
            .filter_map(|entry| match entry {
                optimus_common::routing::Entry::Service(service) if service.gate.is_some() => {
                    Some(service.key.clone())
                }
                _ => None,
            });
        private.take(LISTED_MAX).collect()
    }

    /// Returns the services in the routing table.
    pub fn services(&self) -> Vec<WorkloadKey> {
        let state = self.state();
        let services = state.table.services();
        services.map(|service| service.key.clone()).collect()
    }

    /// Stops supervising the proxy, and leaves it running for the next agent.
    pub async fn close(&self) {
        self.closing.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Stops supervising the proxy, makes it exit, and removes the firewall rules. All runs must have ended.
    pub async fn shut_down(&self) {
        self.close().await;
        if let Err(error) = process::shut_down(&self.client).await {
            tracing::debug!(%error, "failed to shut down the proxy");
        }
        self.firewall.retain(|_| false);
        self.update_firewall().await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.env
            .spawn
            .spawn(name, Box::pin(self.tasks.track_future(task)));
    }

    /// Waits briefly until the proxy has all changes made so far. If it is unavailable, it receives them later.
    async fn sync(&self) {
        self.sync_within(SYNC_WAIT).await;
    }

    async fn sync_within(&self, limit: Duration) {
        let revision = self.state().next_revision();
        let mut synced = self.synced.subscribe();
        self.changed.notify_one();
        tokio::select! {
            _ = synced.wait_for(|synced| *synced >= revision) => {}
            () = self.closing.cancelled() => {}
            () = self.env.clock.sleep(limit) => tracing::warn!("timed out waiting for the proxy"),
        }
    }

    /// Brings the hosts files of the given allocations up to date.
    async fn write_hosts(self: &Arc<Self>, allocs: Vec<AllocId>) {
        let proxy = Arc::clone(self);
        let write = move || {
            for alloc in allocs {
                let _one_at_a_time = proxy.writing_hosts.lock();
                let Some((file, text)) = proxy.state().render_hosts(alloc) else {
                    continue;
                };
                if let Err(error) = file.write(&text) {
                    tracing::warn!(%alloc, %error, "failed to write a replica's hosts file");
                }
            }
        };
        run_blocking(write).await;
    }
}

/// Runs blocking work. Returns `None` if it panicked or the runtime is shutting down.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod fixtures {
    use optimus_common::WorkloadKey;
    use optimus_common::routing::{Entry, Service, ServicePort, TableUpdate};

    /// Parses `project/environment/workload`.
    pub fn key(text: &str) -> WorkloadKey {
        let mut names = text.split('/').map(|name| name.parse().unwrap());
        WorkloadKey {
            project: names.next().unwrap(),
            environment: names.next().unwrap(),
            workload: names.next().unwrap(),
        }
    }

    /// Returns a service with port 5432.
    pub fn service(name: &str) -> Service {
        Service {
            key: key(name),
            ports: vec![ServicePort {
                number: 5432,
                name: "main".parse().unwrap(),
            }],
            allow_from: vec![],
            routes: vec![],
            gate: None,
            http_port: "main".parse().unwrap(),
            published: vec![],
            policy: Default::default(),
            expected: true,
            scales_to_zero: false,
            all_ports: false,
            unready: vec![],
            aliases: vec![],
            fails_over: false,
            noindex_hosts: vec![],
            redirects: Default::default(),
            maintenance: None,
            replicas: vec![],
        }
    }

    pub fn put(generation: u64, services: Vec<Service>) -> TableUpdate {
        TableUpdate {
            generation,
            replace: false,
            put: services.into_iter().map(Entry::Service).collect(),
            remove: vec![],
        }
    }
}
