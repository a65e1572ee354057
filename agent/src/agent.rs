//! Agent configuration, startup and shutdown.
//!
//! Startup order: data directory lock, ledger key, ledger, cgroups and drivers, proxy, node fingerprint, manager
//! (which recovers existing runs). Shutdown is the reverse. An agent that exits or crashes leaves all workloads running.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::env::Env;
use optimus_common::protocol::ProxyFacts;
use optimus_common::{Bytes, NodeId};
use optimus_host::open_files;
use optimus_host::spawn::restart_on_panic;
use tokio::sync::{Notify, watch};

use crate::alloc::context::AllocContext;
use crate::alloc::reports::Reports;
use crate::backup::{self, Backups};
use crate::builds::{BuildConfig, Builds};
use crate::data_dir::{ALLOCS, ARTIFACTS, VOLUMES, make_dir};
use crate::driver::Driver;
use crate::driver::container::images::ImageGcWatermarks;
use crate::driver::container::{ContainerConfig, ContainerDriver, containers_cgroup};
use crate::driver::dynamic_user::WorkloadUser;
use crate::driver::mock::MockDriver;
use crate::driver::process::volume_users::close_volume_dirs;
use crate::driver::process::{ProcessConfig, ProcessDriver};
use crate::handlers;
use crate::handlers::facts::NodeFacts;
use crate::handlers::otlp::NodeSource;
use crate::isolation::protect_reservations;
use crate::ledger::{self, LedgerError, Sealer};
use crate::link::handler::Handlers;
use crate::manager::Manager;
use crate::metrics::collector::{Collector, SAMPLE_INTERVAL};
use crate::metrics::history::HistoryConfig;
use crate::metrics::node_memory::NodeMemory;
use crate::node;
use crate::node::conditions::{self, Conditions};
use crate::node::devices::Devices;
use crate::node::fingerprint::{self, ConfiguredFacts};
use crate::otlp::Exporter;
use crate::proxy::{Proxy, ProxyConfig, RunNetworks};
use crate::runtime::Runtime;
use crate::storage::artifacts::Artifacts;
use crate::storage::config_files::ConfigFileRenderer;
use crate::toolchains::Toolchains;

/// Maximum time a detaching agent waits for its own tasks. A start in progress is allowed to finish.
const DETACH_DEADLINE: Duration = Duration::from_secs(35);
/// Time beyond the longest grace period that stopping all workloads may take. A start in progress must finish first.
const STOP_ALL_MARGIN: Duration = Duration::from_secs(60);

/// Disk budget of the metrics history.
const METRICS_BYTES_MAX: Bytes = Bytes::mib(256);

/// Interval between reports of the host's load average. Each change costs a cluster commit.
const LOAD_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between toolchain scans. Installed tools rarely change, and a scan spawns several processes.
const TOOLCHAIN_SCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// The time between two checks for newly installed packages, which start a search for toolchains.
const PACKAGE_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Agent settings. Validated by [`Agent::start`].
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Directory for all agent state, created if missing. Only one agent may use it at a time.
    pub data_dir: PathBuf,
    /// The `optimus-runner` binary.
    pub runner: PathBuf,
    /// First and last port of the dynamic range.
    pub ports: (u16, u16),
    /// Start workloads even if a requested limit cannot be enforced, and report that in their status (`dev` without
    /// root). If false, such workloads are rejected.
    pub allow_unenforced: bool,
    /// Host user for workloads that do not specify one. Defaults to the agent's own user.
    pub workload_user: Option<WorkloadUser>,
    /// Address at which users and other hosts reach this node's workloads.
    pub address: String,
    /// Node name. Defaults to the host name.
    pub name: Option<String>,
    /// Name of the parent cgroup of all workloads. Agents that share a host need different names.
    pub cgroup_owner: String,
    /// User-defined node labels.
    pub labels: BTreeMap<String, String>,
    /// Simulate workloads instead of running them. No process is started; each workload follows the script in the
    /// `MOCK` variable of its spec ([`crate::driver::script`]).
    pub mock: bool,
    /// Socket of the container engine. Defaults to the standard Docker or Podman socket, if one exists.
    pub container_engine: Option<PathBuf>,
    /// The node's proxy, which is started from the agent's own executable. `None` disables the ingress and service names.
    pub proxy: Option<ProxyConfig>,
}

/// Returns the [`AgentConfig::cgroup_owner`] of a node. It includes the node's ID, so that two agents on one host do not
/// mistake each other's cgroups for leaked ones.
pub fn cgroup_owner(node: NodeId) -> String {
    format!("optimus-{}", node.short())
}

/// Returns the [`cgroup_owner`] of the first node that used `data_dir`. A host that rejoins is a new node, but its
/// replicas are still in the same cgroups.
pub fn stored_cgroup_owner(data_dir: &Path, node: NodeId) -> String {
    let path = data_dir.join("first-node");
    let first = fs::read_to_string(&path)
        .ok()
        .and_then(|id| id.parse().ok());
    if first.is_none()
        && let Err(error) =
            optimus_host::files::write_atomic(&path, node.to_string().as_bytes(), 0o600)
    {
        tracing::warn!(%error, "failed to store the name of the cgroups; a rejoin will restart the replicas");
    }
    cgroup_owner(first.unwrap_or(node))
}

/// Like [`cgroup_owner`], for the node of `optimus dev`.
pub fn dev_cgroup_owner(node: NodeId) -> String {
    format!("optimus-dev-{}", node.short())
}

/// Error that prevents the agent from starting.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("invalid `{field}`: {why}")]
    Config { field: &'static str, why: String },
    #[error("failed to {step} {}", path.display())]
    File {
        step: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} is in use by another agent", .0.display())]
    InUse(PathBuf),
    #[error("failed to open the ledger")]
    Ledger(#[from] LedgerError),
}

/// A running agent.
pub struct Agent {
    handlers: Handlers,
    ctx: Arc<AllocContext>,
    manager: Arc<Manager>,
    process: Arc<ProcessDriver>,
    container: Arc<ContainerDriver>,
    toolchains: Arc<Toolchains>,
    /// Lock on the data directory, held for the lifetime of the agent.
    _lock: File,
}

impl Agent {
    /// Starts the agent. Allocations in the ledger are recovered or started before the future resolves.
    ///
    /// The future is boxed so that its code is generated once, in this crate, and not in every caller.
    pub fn start(config: AgentConfig, env: Env) -> BoxFuture<'static, Result<Agent, AgentError>> {
        Box::pin(Agent::open(config, env))
    }

    async fn open(config: AgentConfig, env: Env) -> Result<Agent, AgentError> {
        let AgentConfig {
            data_dir,
            runner,
            ports,
            allow_unenforced,
            workload_user,
            address,
            name,
            cgroup_owner,
            labels,
            mock,
            container_engine,
            proxy,
        } = config;
        validate_config(&runner, ports, &cgroup_owner)?;
        open_files::raise_limit();
        let allocs_dir = create_dirs(&data_dir)?;
        let lock = lock_data_dir(&data_dir)?;

        let key = data_dir.join("ledger.key");
        let sealer = match Sealer::from_file(&key, Arc::clone(&env.entropy)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let aside = data_dir.join(format!("ledger.key.damaged-{}", env.clock.now().0));
                tracing::error!(%error, moved_to = %aside.display(), "the ledger key is corrupt; generating a new one");
                fs::rename(&key, &aside)
                    .and_then(|()| Sealer::from_file(&key, Arc::clone(&env.entropy)))
            }
            other => other,
        };
        let sealer = sealer.map_err(|source| AgentError::File {
            step: "open",
            path: key,
            source,
        })?;
        let (writer, ledger_state) = ledger::open(&data_dir, &sealer, &env)?;

        let node_config =
            node::config::read(&data_dir)
                .await
                .map_err(|source| AgentError::File {
                    step: "read",
                    path: data_dir.join("node.toml"),
                    source,
                })?;
        let volumes_dir = data_dir.join(VOLUMES);
        let retention = node_config.retention;
        let devices = Devices::new(node_config.devices.clone());
        let node_info = ConfiguredFacts {
            name,
            address,
            ports,
            labels,
            data_dir: data_dir.clone(),
            node_config,
        };
        let build = node_info.node_config.build.clone();
        let node = node_info.name.clone().unwrap_or_else(|| {
            rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned()
        });
        let artifacts_dir = data_dir.join(ARTIFACTS);
        let artifacts =
            Artifacts::open(&artifacts_dir, env.clone()).map_err(|source| AgentError::File {
                step: "open",
                path: artifacts_dir,
                source,
            })?;
        let container = ContainerConfig {
            socket: container_engine,
            sealer: Some(sealer.clone()),
            address: node_info.address.clone(),
            settings: node_info.node_config.container.clone(),
            data_dir: data_dir.clone(),
            allocs_dir: allocs_dir.clone(),
            runner: runner.clone(),
            allow_unenforced,
            node: node.clone(),
            cgroup_owner: cgroup_owner.clone(),
            devices: devices.clone(),
            volumes_dir: volumes_dir.clone(),
            artifacts: Arc::clone(&artifacts),
        };
        let container = ContainerDriver::new(container, env.clone()).await;
        let container = Arc::new(container.map_err(|source| AgentError::File {
            step: "write to",
            path: data_dir.clone(),
            source,
        })?);
        let backups = Backups::new(
            &data_dir,
            &volumes_dir,
            &cgroup_owner,
            node_info.node_config.backup.clone(),
        );
        let files =
            ConfigFileRenderer::new(&cgroup_owner, Some((data_dir.clone(), sealer.clone())));
        let toolchains = Toolchains::open(
            node_info.node_config.toolchains.clone(),
            &data_dir,
            &cgroup_owner,
        );
        let reserved = node_info.node_config.reserved.memory;
        let for_workloads = crate::node::fingerprint::memory()
            .0
            .saturating_sub(reserved.0);
        let memory = Arc::new(NodeMemory::new(
            node.to_string(),
            optimus_common::Bytes(for_workloads),
        ));
        let builds = BuildConfig {
            memory: Arc::clone(&memory),
            toolchains: Arc::clone(&toolchains),
            data_dir: data_dir.clone(),
            runner: runner.clone(),
            allow_unenforced,
            cgroup_owner: cgroup_owner.clone(),
            settings: build,
            artifacts: Arc::clone(&artifacts),
            container: Arc::clone(&container),
        };
        let builds = Builds::open(builds).map_err(|source| AgentError::File {
            step: "open",
            path: data_dir.join("builds"),
            source,
        })?;
        let parent_cgroups = [containers_cgroup(&cgroup_owner), cgroup_owner.clone()];
        let process = ProcessConfig {
            toolchains: Arc::clone(&toolchains),
            runner,
            allocs_dir: allocs_dir.clone(),
            allow_unenforced,
            workload_user,
            node: node.clone(),
            cgroup_owner,
            reserved: node_info.node_config.reserved,
            devices,
            volumes_dir,
            artifacts: Arc::clone(&artifacts),
        };
        // Without the ledger, the users of running processes are unknown.
        if !ledger_state.rebuilt {
            close_volume_dirs(&process, ledger_state.desired.values());
        }
        let process = Arc::new(ProcessDriver::new(process, env.clone()));
        // The proxy must start after the process driver, which may move the agent into a leaf cgroup.
        let proxy = match proxy {
            Some(proxy) => Some(
                Proxy::start(
                    proxy,
                    &allocs_dir,
                    retention.access_log,
                    allow_unenforced,
                    sealer.clone(),
                    env.clone(),
                )
                .await,
            ),
            None => None,
        };
        let mut facts = fingerprint::gather(
            &node_info,
            process.cgroup(),
            &[process.fingerprint(), container.fingerprint()],
            BTreeMap::new(),
        );
        facts.proxy = proxy.as_ref().map(|proxy| proxy.facts().borrow().clone());

        let history = HistoryConfig {
            dir: data_dir.join("metrics"),
            keep: retention.metrics,
            bytes_max: METRICS_BYTES_MAX,
        };
        // A collector failure is not fatal: workloads then run without metrics.
        let metrics = Collector::start(history, SAMPLE_INTERVAL, Arc::clone(&env.clock))
            .inspect_err(|error| tracing::error!(%error, "failed to start the metrics collector; this node will report no metrics"))
            .ok();
        let ctx = Arc::new(AllocContext {
            runtime: Runtime::new(env),
            reports: Arc::new(Reports::new(ledger_state.epoch)),
            ledger: Arc::new(writer),
            allocs_dir,
            retention,
            worker_ended: Notify::new(),
            metrics,
            leases: Arc::default(),
            run_registry: Arc::default(),
            memory,
            checks: Arc::default(),
            scrapes: Arc::default(),
            artifacts: Some(artifacts),
            backups,
            files: Arc::new(files),
            networks: RunNetworks(proxy),
        });
        // The mock replaces the process driver. Only the agent's configuration can enable it, never a spec.
        let runs: Arc<dyn Driver> = if mock {
            Arc::new(MockDriver::new(ctx.runtime.env.clone()))
        } else {
            Arc::clone(&process) as _
        };
        let drivers = BTreeMap::from([
            (process.name(), runs),
            (container.name(), Arc::clone(&container) as Arc<dyn Driver>),
        ]);
        // The facts must be set first: config files of recovered allocations can refer to them.
        let facts = Arc::new(NodeFacts::new(
            facts,
            Arc::clone(&ctx.files),
            ctx.allocs_dir.with_file_name(VOLUMES),
        ));
        let manager = Manager::start(Arc::clone(&ctx), drivers, sealer.clone(), ledger_state).await;
        let source = Arc::new(NodeSource {
            manager: Arc::clone(&manager),
            ctx: Arc::clone(&ctx),
        });
        let otlp = Exporter::start(
            node,
            &data_dir,
            &ctx.allocs_dir,
            sealer,
            ctx.runtime.clone(),
            source,
        );
        let disk = handlers::disk::DiskRequests {
            data_dir: data_dir.clone(),
            toolchains_dir: toolchains.external_cache(),
            artifacts: ctx.artifacts.clone(),
            runs: Arc::clone(&ctx.run_registry),
            builds: Arc::clone(&builds),
            container: Arc::clone(&container),
        };
        let handlers = handlers::create(&manager, &ctx, Arc::clone(&facts), builds, otlp, disk);
        let owners = Arc::clone(&manager);
        backup::wal::listen(
            &data_dir,
            &ctx.backups,
            Arc::new(move |pid| owners.owner_of(pid)),
            &ctx.runtime,
        );
        ctx.backups.run_pending_hooks(&ctx.for_backups(vec![]));
        let agent = Agent {
            handlers,
            ctx,
            manager,
            process,
            container,
            toolchains,
            _lock: lock,
        };
        agent.spawn_fingerprint_task(node_info, facts);
        agent.spawn_protection_task(parent_cgroups);
        agent.spawn_kept_files_task();
        Ok(agent)
    }

    /// Spawns the task that deletes the expired files of ended replicas.
    fn spawn_kept_files_task(&self) {
        let runtime = self.ctx.runtime.clone();
        let store = crate::storage::kept_files::KeptStore::beside(&self.ctx.allocs_dir);
        self.ctx.runtime.spawn("kept-files", async move {
            tokio::select! {
                never = store.sweep_periodically(&*runtime.env.clock) => match never {},
                () = runtime.detach.cancelled() => {}
                () = runtime.leave.cancelled() => {}
            }
        });
    }

    /// Spawns the task that passes the replicas' CPU and memory reservations on to the cgroups above them.
    fn spawn_protection_task(&self, parent_cgroups: [String; 2]) {
        let runtime = self.ctx.runtime.clone();
        self.ctx.runtime.spawn("memory-protection", async move {
            tokio::select! {
                never = crate::isolation::weights::balance(&parent_cgroups, &*runtime.env.clock) => match never {},
                never = protect_reservations(&parent_cgroups, &*runtime.env.clock) => match never {},
                () = runtime.detach.cancelled() => {}
                () = runtime.leave.cancelled() => {}
            }
        });
    }

    /// Spawns the task that reports container engine availability, node conditions, proxy facts and installed toolchains
    /// to the control plane. The toolchain scan runs in the background, so only workloads that need a toolchain wait for it.
    fn spawn_fingerprint_task(&self, node_info: ConfiguredFacts, published: Arc<NodeFacts>) {
        let toolchains = Arc::clone(&self.toolchains);
        let process = Arc::clone(&self.process);
        let container = Arc::clone(&self.container);
        let detach = self.ctx.runtime.detach.clone();
        let leave = self.ctx.runtime.leave.clone();
        let clock = Arc::clone(&self.ctx.runtime.env.clock);
        let proxy_facts = self.proxy_facts();
        let firewall = self.ctx.networks.firewall_failure();
        self.ctx.runtime.spawn("facts", async move {
            let drivers = || [process.fingerprint(), container.fingerprint()];
            let gather = || fingerprint::gather(&node_info, process.cgroup(), &drivers(), toolchains.attributes());
            let update_loop = || async {
                let mut changes = container.changes();
                let mut proxy_facts = proxy_facts.clone();
                let mut firewall = firewall.clone();
                let mut search: BoxFuture<'_, ()> = Box::pin(toolchains.scan_once());
                let mut facts = gather();
                let mut conditions = Conditions::default();
                let mut load_sampled_at = clock.monotonic();
                loop {
                    let engine = container.engine_available();
                    facts.conditions = conditions.update(conditions::sample(&node_info.data_dir, clock.now(), clock.monotonic(), engine));
                    let cause = firewall.as_mut().and_then(|failure| failure.borrow_and_update().clone());
                    facts.conditions.extend(cause.as_deref().map(conditions::ports_open));
                    facts.proxy = proxy_facts.as_mut().map(|facts| facts.borrow_and_update().clone());
                    published.set(facts.clone());
                    tokio::select! {
                        () = &mut search => {
                            facts = gather();
                            let clock = Arc::clone(&clock);
                            let toolchains = Arc::clone(&toolchains);
                            search = Box::pin(async move {
                                let due = clock.monotonic() + TOOLCHAIN_SCAN_INTERVAL;
                                clock.sleep(PACKAGE_POLL_INTERVAL).await;
                                while clock.monotonic() < due && !toolchains.has_host_changed() {
                                    clock.sleep(PACKAGE_POLL_INTERVAL).await;
                                }
                                toolchains.scan().await;
                            });
                        }
                        () = toolchains.changed() => facts = gather(),
                        Some(()) = async { proxy_facts.as_mut()?.changed().await.ok() } => {}
                        Some(()) = async { firewall.as_mut()?.changed().await.ok() } => {}
                        changed = changes.changed() => match changed {
                            Ok(()) => facts = gather(),
                            Err(_) => return,
                        },
                        () = clock.sleep(conditions::SAMPLE_INTERVAL) => if clock.monotonic() >= load_sampled_at + LOAD_REPORT_INTERVAL {
                            facts.load = fingerprint::load();
                            load_sampled_at = clock.monotonic();
                        },
                        () = detach.cancelled() => return,
                        () = leave.cancelled() => return,
                    }
                }
            };
            restart_on_panic("facts", &*clock, &detach, update_loop).await;
        });
    }

    /// Returns the directory of the downloaded toolchains, if the agent put it outside its data directory.
    pub fn external_toolchain_cache(&self) -> Option<PathBuf> {
        self.toolchains.external_cache()
    }

    /// Waits for the first scan of the host's toolchains and database servers.
    pub async fn wait_for_toolchains(&self) {
        self.toolchains.scan_once().await;
    }

    /// Returns the handlers for requests from the control plane link.
    pub fn handlers(&self) -> Handlers {
        self.handlers.clone()
    }

    /// Subscribes to the ports and problems of the node's proxy, if the agent runs one.
    pub fn proxy_facts(&self) -> Option<watch::Receiver<ProxyFacts>> {
        self.ctx.networks.0.as_ref().map(|proxy| proxy.facts())
    }

    /// Deletes unused container images that were pulled for workloads, according to the given watermarks. Returns the
    /// number deleted. Image garbage collection also runs periodically.
    pub async fn collect_images(&self, marks: ImageGcWatermarks) -> usize {
        self.container.collect_images(marks).await
    }

    /// Returns a deadline for [`Agent::stop_all`] that gives every workload its full grace period.
    pub fn stop_deadline(&self) -> Duration {
        self.manager
            .longest_stop_grace()
            .saturating_add(STOP_ALL_MARGIN)
    }

    /// Stops all workloads with their own grace periods, kills any that remain at `deadline`, and removes the cgroups.
    /// The workloads stay in the desired set and restart with the next agent. Returns true if all exited in time.
    /// The future is boxed like that of [`Agent::start`].
    pub fn stop_all(self, deadline: Duration) -> BoxFuture<'static, bool> {
        Box::pin(self.stop_workloads(deadline))
    }

    async fn stop_workloads(self, deadline: Duration) -> bool {
        self.ctx.runtime.leave.cancel();
        let stopped = tokio::select! {
            () = self.manager.workers_ended() => true,
            () = self.ctx.runtime.env.clock.sleep(deadline) => false,
        };
        // Databases write WAL until they exit, so archiving and shipping end after them.
        if stopped {
            self.ctx.backups.wait_for_followers().await;
        }
        self.ctx.backups.finish_wal();
        let in_time = stopped && self.join_tasks(DETACH_DEADLINE).await;
        self.ctx.runtime.detach.cancel();
        self.process.remove_all().await;
        self.container.remove_all().await;
        let files = Arc::clone(&self.ctx.files);
        let _ = tokio::task::spawn_blocking(move || files.root().sweep(&BTreeSet::new())).await; // errors are logged by the sweep
        self.container.close().await;
        if let Some(proxy) = &self.ctx.networks.0 {
            proxy.shut_down().await;
        }
        self.join_tasks(DETACH_DEADLINE).await && in_time
    }

    /// Shuts down the agent and leaves all workloads and the proxy running for the next agent to recover.
    pub async fn detach(self) {
        self.ctx.runtime.detach.cancel();
        if !self.join_tasks(DETACH_DEADLINE).await {
            tracing::error!(
                tasks = self.ctx.runtime.tasks.len(),
                "timed out waiting for agent tasks to stop"
            );
        }
        if let Some(proxy) = &self.ctx.networks.0 {
            proxy.close().await;
        }
        self.container.close().await;
    }

    /// Waits for the agent's tasks to finish. Returns false if `deadline` passes first.
    async fn join_tasks(&self, deadline: Duration) -> bool {
        self.ctx.runtime.tasks.close();
        tokio::select! {
            () = self.ctx.runtime.tasks.wait() => true,
            () = self.ctx.runtime.env.clock.sleep(deadline) => false,
        }
    }
}

fn validate_config(runner: &Path, ports: (u16, u16), cgroup_owner: &str) -> Result<(), AgentError> {
    let invalid = |field, why: String| Err(AgentError::Config { field, why });
    if ports.0 == 0 || ports.0 > ports.1 {
        return invalid(
            "ports",
            format!("{}-{} is not a valid port range", ports.0, ports.1),
        );
    }
    let simple = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if cgroup_owner.is_empty() || cgroup_owner.starts_with('.') || !cgroup_owner.chars().all(simple)
    {
        return invalid(
            "cgroup_owner",
            format!("{cgroup_owner:?} is not a plain directory name"),
        );
    }
    match fs::metadata(runner) {
        Ok(meta) if meta.is_file() && meta.permissions().mode() & 0o111 != 0 => Ok(()),
        Ok(_) => invalid(
            "runner",
            format!("{} is not an executable file", runner.display()),
        ),
        Err(error) => invalid("runner", format!("{}: {error}", runner.display())),
    }
}

/// Creates the data and allocation directories. Workloads that run as other users must traverse them to reach their
/// private directories, so they are searchable but not listable.
fn create_dirs(data_dir: &Path) -> Result<PathBuf, AgentError> {
    let file_error = |step, path: &Path| {
        let path = path.to_owned();
        move |source| AgentError::File { step, path, source }
    };
    if let Some(parent) = data_dir.parent() {
        fs::create_dir_all(parent).map_err(file_error("create", parent))?;
    }
    let allocs_dir = data_dir.join(ALLOCS);
    for dir in [data_dir, &allocs_dir] {
        make_dir(dir).map_err(file_error("create", dir))?;
    }
    // Must be absolute: workloads use paths below it from their own working directories.
    fs::canonicalize(&allocs_dir).map_err(file_error("find", &allocs_dir))
}

pub(crate) fn lock_data_dir(data_dir: &Path) -> Result<File, AgentError> {
    let path = data_dir.join("lock");
    let opened = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path);
    let file = opened.map_err(|source| AgentError::File {
        step: "open",
        path: path.clone(),
        source,
    })?;
    match optimus_host::files::lock(&file) {
        Ok(true) => Ok(file),
        Ok(false) => Err(AgentError::InUse(data_dir.to_owned())),
        Err(source) => Err(AgentError::File {
            step: "lock",
            path,
            source,
        }),
    }
}
