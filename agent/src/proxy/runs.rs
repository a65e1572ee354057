//! Sets up the network of each run, and registers the run with the proxy while it lives.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::BoxFuture;
use optimus_common::protocol::DesiredAlloc;
use optimus_common::reason::PRIVATE_PORTS;
use optimus_common::spec::{ContainerNetwork, Driver as SpecDriver, WorkloadSpec};
use optimus_common::{AllocId, Name, Reason, Span};
use optimus_host::net::namespace::{NetworkNamespace, RESOLVER};
use optimus_proxy::control::{ENGINE_RESOLVER, Run as Attachment, RunNetwork, has_engine_resolver};
use tokio::sync::{oneshot, watch};

use super::hosts::{self, HostsFile, LOCALHOST_ENTRIES, LookupBlock};
use super::nsswitch::NSSWITCH_PATH;
use super::state::KnownRun;
use super::{Proxy, inspect, mounts, run_blocking, variables};
use crate::data_dir::{VOLUMES, alloc_dir, make_dir};
use crate::driver::{
    Driver, HOSTS_PATH, NetworkSetup, RESOLV_CONF_PATH, Run, StartError, StartRequest,
};
use crate::network::ports::run_ports;

/// Files in the allocation's directory. A run has [`RESOLV_CONF_FILE`] exactly if its network is private.
const HOSTS_FILE: &str = "hosts";
const RESOLV_CONF_FILE: &str = "resolv.conf";
const BRIDGED_RESOLV_CONF_FILE: &str = "resolv-bridged.conf";
const NSSWITCH_FILE: &str = "nsswitch.conf";
/// Maximum time a start waits for the services that its variables refer to. Well below the start deadline.
const SERVICES_WAIT: Duration = Duration::from_secs(5);
/// Maximum time a name lookup waits for its run to be attached. The start itself may be waiting for that lookup.
const LOOKUP_DELAY_MAX: Duration = Duration::from_secs(5);
const LOOKUP_POLL_INTERVAL: Duration = Duration::from_millis(250);
const NO_PRIVATE_NETWORKS: &str =
    "this node has no private networks, which need root, Linux 5.9 or later, and a running proxy";

/// The networking of this node's runs. Without a proxy, runs use the network that their driver gives them.
#[derive(Clone, Default)]
pub struct RunNetworks(pub Option<Arc<Proxy>>);

impl RunNetworks {
    /// Returns the spec with the references in its variables replaced. The result may contain secrets.
    pub fn resolve_env(
        &self,
        alloc: &DesiredAlloc,
        spec: &Arc<WorkloadSpec>,
    ) -> Result<Arc<WorkloadSpec>, Reason> {
        if !spec.has_env_references() {
            return Ok(Arc::clone(spec));
        }
        let caller = &alloc.key;
        let mut spec = WorkloadSpec::clone(spec);
        let port = run_ports(alloc, &spec).first().map(|port| port.inner);
        if let Some((own, port)) = spec.bindings.own_ports.get_mut(&caller.workload).zip(port) {
            *own = port;
        }
        let env = match &self.0 {
            Some(proxy) => {
                let mut state = proxy.state();
                state.assign_addresses(caller);
                spec.resolve_env(&|name: &Name| variables::endpoint(&state, caller, &spec, name))
            }
            // Simulated workloads connect to nothing.
            None => spec.resolve_env(&|name: &Name| Some((name.to_string(), 0))),
        };
        let env = env.map_err(|error| Reason::StartFailed {
            step: "resolve the environment variables".to_owned(),
            error,
        })?;
        Ok(Arc::new(WorkloadSpec { env, ..spec }))
    }

    /// Like [`RunNetworks::resolve_env`], but waits briefly for services that were deployed at the same time.
    pub async fn resolve_env_for_start(
        &self,
        alloc: &DesiredAlloc,
        spec: &Arc<WorkloadSpec>,
    ) -> Result<Arc<WorkloadSpec>, Reason> {
        let Some(proxy) = self.0.as_ref().filter(|_| !spec.env_services().is_empty()) else {
            return self.resolve_env(alloc, spec);
        };
        let mut changes = proxy.table_changes.subscribe();
        let mut timeout = proxy.env.clock.sleep(SERVICES_WAIT);
        loop {
            let reason = match self.resolve_env(alloc, spec) {
                Err(reason) => reason,
                resolved => return resolved,
            };
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = &mut timeout => return Err(reason),
            }
        }
    }

    /// Starts a run with service names and, if it exposes ports, a private network. Call [`RunNetworks::detach`] when
    /// the run has ended or the future was dropped.
    pub async fn start(
        &self,
        driver: &dyn Driver,
        request: StartRequest,
    ) -> Result<Arc<dyn Run>, StartError> {
        let Some(proxy) = &self.0 else {
            return driver.start(request).await;
        };
        let alloc = request.alloc.id;
        proxy.close_ports(&request.alloc, &request.spec, None).await;
        let started = Box::pin(proxy.start_run(driver, request)).await;
        if started.is_err() {
            self.detach(alloc).await;
        }
        started
    }

    /// Registers a run that a previous agent started.
    pub async fn adopt(
        &self,
        alloc: &Arc<DesiredAlloc>,
        spec: &Arc<WorkloadSpec>,
        run: &Arc<dyn Run>,
    ) {
        let Some(proxy) = &self.0 else { return };
        let dir = alloc_dir(&proxy.allocs_dir, alloc.id);
        let hosts = HostsFile::open(&dir.join(HOSTS_FILE)).ok().map(Arc::new);
        proxy
            .attach(alloc, spec, run, hosts, dir.join(RESOLV_CONF_FILE).exists())
            .await;
    }

    /// Opens or closes the host ports of a run whose spec has changed.
    pub async fn update_ports(
        &self,
        alloc: &Arc<DesiredAlloc>,
        spec: &Arc<WorkloadSpec>,
        run: &Arc<dyn Run>,
    ) {
        if let Some(proxy) = &self.0 {
            proxy.close_ports(alloc, spec, Some(run)).await;
        }
    }

    /// Removes the firewall rules of the allocations that `keep` rejects.
    pub fn retain_ports(&self, keep: impl Fn(AllocId) -> bool) {
        if let Some(proxy) = &self.0 {
            proxy.firewall.retain(keep);
        }
    }

    /// Whether this node's firewall rules keep outside traffic from a host port right now.
    pub fn is_port_closed(&self, port: u16, is_udp: bool) -> bool {
        (self.0.as_ref()).is_some_and(|proxy| proxy.firewall.is_closed(port, is_udp))
    }

    /// Subscribes to the reason why host ports that should be closed are open.
    pub fn firewall_failure(&self) -> Option<watch::Receiver<Option<String>>> {
        self.0.as_ref().map(|proxy| proxy.firewall.failure())
    }

    /// Forgets the run of an allocation, which frees the host ports that the proxy relayed for it.
    pub async fn detach(&self, alloc: AllocId) {
        let Some(proxy) = &self.0 else { return };
        {
            let mut state = proxy.state();
            state.runs.remove(&alloc);
            state.pending.runs.insert(alloc);
        }
        proxy.sync().await;
        proxy.firewall.retain(|other| other != alloc);
        proxy.remove_files(alloc);
    }

    /// Returns a future that stops new connections to a run and waits at most `limit` for its running requests, or
    /// `None` if the run has no ports.
    pub fn drain(&self, alloc: AllocId, limit: Span) -> Option<BoxFuture<'static, ()>> {
        let proxy = Arc::clone(self.0.as_ref()?);
        let attachment = proxy.state().runs.get(&alloc)?.attachment.clone()?;
        let has_ports = !attachment.ports.is_empty() || attachment.all_ports.is_some();
        let drain = async move {
            tokio::select! {
                drained = proxy.client.drain(alloc, limit) => if let Err(error) = drained {
                    tracing::debug!(%alloc, %error, "failed to drain a replica's connections");
                },
                () = proxy.env.clock.sleep(limit.as_duration()) => {}
            }
        };
        if has_ports {
            Some(Box::pin(drain))
        } else {
            None
        }
    }

    /// Whether an allocation is answering visitors, as far as this node's proxy can tell.
    pub fn is_answering(&self, alloc: AllocId) -> bool {
        (self.0.as_ref()).is_some_and(|proxy| {
            proxy
                .reports
                .is_answering(alloc, proxy.env.clock.monotonic())
        })
    }

    /// Whether the run of an allocation has a private network.
    pub fn is_private(&self, alloc: AllocId) -> bool {
        let network = self.0.as_ref().and_then(|proxy| {
            Some(
                proxy
                    .state()
                    .runs
                    .get(&alloc)?
                    .attachment
                    .as_ref()?
                    .network
                    .clone(),
            )
        });
        network == Some(RunNetwork::Private)
    }

    /// Describes the missing isolation of a run whose exposed ports are in the host's network.
    pub fn unenforced(&self, alloc: AllocId, spec: &WorkloadSpec) -> Option<String> {
        let is_unenforced =
            self.0.is_some() && !spec.network.expose.is_empty() && !self.is_private(alloc);
        is_unenforced.then(|| format!("{PRIVATE_PORTS}: {NO_PRIVATE_NETWORKS}"))
    }
}

impl Proxy {
    async fn start_run(
        self: &Arc<Self>,
        driver: &dyn Driver,
        request: StartRequest,
    ) -> Result<Arc<dyn Run>, StartError> {
        let alloc = Arc::clone(&request.alloc);
        let spec = Arc::clone(&request.spec);
        let has_names = self.state().has_names;
        let exposes_ports = !spec.network.expose.is_empty();
        if exposes_ports && !has_names && !self.allow_unenforced {
            let reason = Reason::LimitNotEnforceable {
                what: PRIVATE_PORTS.to_owned(),
                why: NO_PRIVATE_NETWORKS.to_owned(),
            };
            return Err(StartError::retryable(reason));
        }
        let mut network = NetworkSetup {
            is_private: exposes_ports && has_names,
            owner: request.network.owner,
            ..NetworkSetup::default()
        };
        let hosts = self.create_files(&alloc, &spec, has_names, &mut network);
        let hosts = hosts
            .map_err(|error| StartError::step("write the hosts and resolv.conf files", error))?;

        // A process's namespace is connected before the program starts. Its host ports wait until the driver has
        // checked that they are free.
        let mut holder = None;
        if network.is_private && spec.driver == SpecDriver::Process {
            let created = NamespaceHolder::new()
                .await
                .map_err(|error| StartError::step("create the private network", error))?;
            network.namespace = Some(Arc::clone(&holder.insert(created).namespace));
        }
        let id = alloc.id;
        let workload = alloc.key.clone();
        let attachment = holder.as_ref().map(|holder| Attachment {
            alloc: id,
            workload,
            pid: holder.thread,
            network: RunNetwork::Private,
            ports: vec![],
            bind: None,
            all_ports: None,
            volumes_dir: None,
        });
        let own_entries = has_own_entries(&spec).then(|| LOCALHOST_ENTRIES.to_owned());
        self.register(
            id,
            KnownRun {
                workload: alloc.key.clone(),
                hosts: hosts.clone(),
                own_entries,
                attachment,
                error: None,
            },
        )
        .await;
        let mut env = {
            let state = self.state();
            if let Some(error) = state.runs.get(&id).and_then(|run| run.error.as_ref()) {
                return Err(StartError::step("connect the private network", error));
            }
            variables::service_variables(&state, &alloc.key, &spec)
        };
        env.extend(spec.env.clone());
        self.write_hosts(vec![id]).await;

        let block = hosts.as_ref().and_then(HostsFile::block_lookups);
        let is_private = network.is_private;
        let start = async {
            let run_spec = Arc::new(WorkloadSpec {
                env,
                ..WorkloadSpec::clone(&spec)
            });
            let run = driver
                .start(StartRequest {
                    spec: run_spec,
                    network,
                    ..request
                })
                .await?;
            self.attach(&alloc, &spec, &run, hosts, is_private).await;
            Ok(run)
        };
        tokio::select! {
            started = start => started,
            never = self.limit_lookup_delay(block) => match never {},
        }
    }

    /// Creates the files that a run needs and adds their mounts to `network`. Returns the hosts file, still empty.
    fn create_files(
        &self,
        alloc: &DesiredAlloc,
        spec: &WorkloadSpec,
        has_names: bool,
        network: &mut NetworkSetup,
    ) -> io::Result<Option<Arc<HostsFile>>> {
        let dir = alloc_dir(&self.allocs_dir, alloc.id);
        make_dir(&dir)?;
        self.remove_files(alloc.id);
        let uses_engine_resolver = has_names
            && spec.network.all_ports
            && has_engine_resolver(&inspect::ports(alloc, spec));
        if network.is_private || uses_engine_resolver {
            let name = if network.is_private {
                RESOLV_CONF_FILE
            } else {
                BRIDGED_RESOLV_CONF_FILE
            };
            let resolver = if uses_engine_resolver {
                ENGINE_RESOLVER
            } else {
                RESOLVER
            };
            hosts::write_resolv_conf(&dir.join(name), resolver)?;
            if !variables::mounts_over(spec, RESOLV_CONF_PATH) {
                network.mounts.push((dir.join(name), RESOLV_CONF_PATH));
            }
        }
        // The owner of a shared network may rewrite its resolver settings, and those must apply to all who join.
        if let Some((owner, _)) = network
            .owner
            .filter(|_| !variables::mounts_over(spec, RESOLV_CONF_PATH))
        {
            let files = [RESOLV_CONF_FILE, BRIDGED_RESOLV_CONF_FILE]
                .map(|name| alloc_dir(&self.allocs_dir, owner).join(name));
            let file = files.into_iter().find(|file| file.exists());
            network
                .mounts
                .extend(file.map(|file| (file, RESOLV_CONF_PATH)));
        }
        if !has_names || !variables::wants_hosts_file(spec) {
            return Ok(None);
        }
        network.mounts.push((dir.join(HOSTS_FILE), HOSTS_PATH));
        if spec.driver == SpecDriver::Process
            && !variables::mounts_over(spec, NSSWITCH_PATH)
            && hosts::write_nsswitch_conf(&dir.join(NSSWITCH_FILE))?
        {
            network
                .mounts
                .push((dir.join(NSSWITCH_FILE), NSSWITCH_PATH));
        }
        Ok(Some(Arc::new(HostsFile::create(&dir.join(HOSTS_FILE))?)))
    }

    /// Mounts the files of all runs again where the host's files have taken their place.
    pub(super) async fn restore_mounts(&self) {
        let runs: Vec<_> = self
            .state()
            .runs
            .iter()
            .filter_map(|(alloc, run)| Some((*alloc, run.attachment.as_ref()?.pid)))
            .collect();
        let allocs_dir = self.allocs_dir.clone();
        let restore = move || {
            for (alloc, main) in runs {
                for (name, target) in [
                    (HOSTS_FILE, HOSTS_PATH),
                    (NSSWITCH_FILE, NSSWITCH_PATH),
                    (RESOLV_CONF_FILE, RESOLV_CONF_PATH),
                ] {
                    let source = alloc_dir(&allocs_dir, alloc).join(name);
                    for pid in if source.exists() {
                        mounts::with_siblings(main)
                    } else {
                        vec![]
                    } {
                        if let Some(error) = mounts::restore(pid, &source, target.as_ref())
                            .err()
                            .filter(|_| inspect::is_alive(pid))
                        {
                            tracing::warn!(%alloc, file = target, %error, "failed to restore a replica's file; restart the replica");
                        }
                    }
                }
            }
        };
        run_blocking(restore).await;
    }

    fn remove_files(&self, alloc: AllocId) {
        for name in [
            HOSTS_FILE,
            NSSWITCH_FILE,
            RESOLV_CONF_FILE,
            BRIDGED_RESOLV_CONF_FILE,
        ] {
            let _ = fs::remove_file(alloc_dir(&self.allocs_dir, alloc).join(name)); // usually absent
        }
    }

    /// Records a run, and waits until the proxy knows it and the addresses of its services.
    async fn register(&self, alloc: AllocId, run: KnownRun) {
        {
            let mut state = self.state();
            state.assign_addresses(&run.workload);
            state.runs.insert(alloc, run);
            state.pending.runs.insert(alloc);
        }
        self.sync().await;
    }

    async fn attach(
        self: &Arc<Self>,
        alloc: &Arc<DesiredAlloc>,
        spec: &Arc<WorkloadSpec>,
        run: &Arc<dyn Run>,
        hosts: Option<Arc<HostsFile>>,
        is_private: bool,
    ) {
        self.close_ports(alloc, spec, Some(run)).await;
        let id = alloc.id;
        let alloc = Arc::clone(alloc);
        let spec = Arc::clone(spec);
        let run = Arc::clone(run);
        let volumes_dir = self.allocs_dir.with_file_name(VOLUMES);
        let describe = move || KnownRun {
            workload: alloc.key.clone(),
            own_entries: hosts
                .as_ref()
                .and_then(|_| inspect::container_entries(run.pid(), &alloc.key, &spec)),
            hosts,
            attachment: inspect::attachment(&alloc, &spec, &*run, is_private, &volumes_dir),
            error: None,
        };
        let Some(known) = run_blocking(describe).await else {
            return;
        };
        self.register(id, known).await;
        self.write_hosts(vec![id]).await;
    }

    /// Holds back the run's name lookups until the future is dropped, or until one has waited too long.
    async fn limit_lookup_delay(&self, block: Option<LookupBlock>) -> Infallible {
        if let Some(block) = block {
            while !block.has_waiter() {
                self.env.clock.sleep(LOOKUP_POLL_INTERVAL).await;
            }
            self.env.clock.sleep(LOOKUP_DELAY_MAX).await;
        }
        std::future::pending().await
    }
}

/// Whether a run is a container with a host name and network of its own, to which the host's entries do not apply.
fn has_own_entries(spec: &WorkloadSpec) -> bool {
    matches!(&spec.driver, SpecDriver::Container(container) if container.network != ContainerNetwork::Host)
}

/// A new network namespace, with an idle thread through which the proxy opens it while it has no process.
struct NamespaceHolder {
    namespace: Arc<NetworkNamespace>,
    thread: u32,
    /// The thread exits when this is dropped.
    _release: oneshot::Sender<()>,
}

impl NamespaceHolder {
    async fn new() -> io::Result<Self> {
        let (created_tx, created) = oneshot::channel();
        let (release, released) = oneshot::channel();
        std::thread::Builder::new()
            .name("network".into())
            .spawn(move || {
                let enter = || -> io::Result<NamespaceHolder> {
                    let (namespace, _) = NetworkNamespace::new(false)?;
                    namespace.enter()?;
                    let thread = rustix::thread::gettid()
                        .as_raw_nonzero()
                        .get()
                        .unsigned_abs();
                    Ok(NamespaceHolder {
                        namespace: Arc::new(namespace),
                        thread,
                        _release: release,
                    })
                };
                if created_tx.send(enter()).is_ok() {
                    let _ = released.blocking_recv();
                }
            })?;
        created.await.map_err(io::Error::other)?
    }
}
