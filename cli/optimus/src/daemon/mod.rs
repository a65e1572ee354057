//! The long-running modes of the binary: server, agent, proxy and dev. Each takes its parsed flags and runs until it is
//! asked to stop.

pub mod allocator;
mod dev;
mod dev_agent_dir;
mod dev_data;
mod parent_dir;
mod proxy;
mod service;

pub use dev::dev;
pub use proxy::proxy;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use optimus_agent::agent::{Agent, stored_cgroup_owner};
use optimus_agent::driver::dynamic_user::WorkloadUser;
use optimus_agent::{link, systemd};
use optimus_api::SOCKET_FILE;
use optimus_cli::client::context::{self, Context};
use optimus_cli::dirs;
use optimus_cli::ui::output::Terminal;
use optimus_common::protocol::NodeFingerprint;
use optimus_common::{ClusterId, Name};
use optimus_control_plane::identity::admin_token::TOKEN_FILE;
use optimus_control_plane::identity::record::IdentityRecord;
use optimus_host::env::HostEnv;
use optimus_host::open_files;
use optimus_host::resolve::resolve;
use optimus_host::telemetry::{self, Format};
use optimus_server::Server;
use tokio_util::sync::CancellationToken;

use self::service::StopSignals;
use crate::commands::agent::AgentConfig;
use crate::commands::config_file;
use crate::commands::doctor::probe::connectable;
use crate::commands::server::ServerConfig;

/// Same as the runners' score, so that the OOM killer picks workloads first.
const AGENT_OOM_SCORE: &str = "-900";
/// Interval at which a server checks whether the context it wrote needs new CA certificates.
const CA_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The status of a daemon that may still have to join a cluster.
const JOINING: &str = "waiting to join the cluster";
/// A documentation address (RFC 5737), which only the default route matches. Nothing is sent to it.
const BEYOND_DEFAULT_ROUTE: ([u8; 4], u16) = ([192, 0, 2, 1], 9);

/// Runs `optimus server`: one server of the control plane.
///
/// # Errors
/// Fails if the server cannot start or stops unexpectedly.
pub async fn server(config: ServerConfig) -> anyhow::Result<()> {
    // openraft warns about conditions that resolve themselves; the others reach us as errors. Its replication module
    // logs every failed call to a dead server. We log that once ourselves, and openraft's core logs other replication
    // errors.
    init_logging("info,openraft=error,openraft::replication=off")?;
    open_files::raise_limit();
    let mut signals = StopSignals::listen()?;
    let data_dir = config.data_dir.clone();
    let agent_listen = config.agent_listen;
    let bootstrap = config.bootstrap;
    let socket = std::path::absolute(data_dir.join(SOCKET_FILE))
        .context("failed to find the data directory")?;
    parent_dir::create_parent(&data_dir)?;
    let advertised = config
        .advertise
        .as_ref()
        .and_then(|address| address.parse::<SocketAddr>().ok());
    if let Some(advertised) =
        advertised.filter(|address| agent_listen.ip().is_loopback() && !address.ip().is_loopback())
    {
        tracing::warn!(
            "this server advertises {advertised} but listens only on {agent_listen}; set --agent-listen, or forward the port"
        );
    }
    let mut config = optimus_server::ServerConfig {
        data_dir: config.data_dir,
        api_listen: config.api_listen,
        agent_listen: config.agent_listen,
        join: config.join,
        peers: config.peers,
        advertise: config.advertise.into_iter().collect(),
        allow_hosts: config.allow_hosts,
        recovery: config.recovery,
        raft_snapshot_threshold: config.raft_snapshot_threshold,
        http: optimus_server::HttpOptions {
            console: crate::console::load(),
            ..config.http
        },
    };
    signals
        .exit_during(JOINING, Box::pin(bootstrap.prepare_server(&mut config)))
        .await?;
    let status = if config.join.is_some() {
        JOINING
    } else {
        "loading the cluster state"
    };
    let server = signals
        .exit_during(status, Server::start(config, HostEnv::new()))
        .await?;
    server.gateway.watch_hosts();
    let credentials = write_server_context(&server, socket);
    println!("Optimus server {}", env!("CARGO_PKG_VERSION"));
    let origin = if server.created_cluster {
        " (new: this server has just created it)"
    } else {
        ""
    };
    println!("  cluster      {}{origin}", server.identity.cluster());
    println!("  API          https://{}", server.api_addr);
    println!("  agents       {agent_listen} (UDP)");
    println!("  data         {}", data_dir.display());
    println!("  credentials  {credentials}");
    println!("next: `optimus nodes join-token` prints the command that adds a node");
    println!("      `optimus console` prints a single-use login link for the web console");
    service::report_ready(&format!("serving the API on {}", server.api_addr));
    let outcome = tokio::select! {
        () = signals.received() => Ok(()),
        cause = server.fatal() => Err(anyhow::anyhow!("fatal server error: {cause}")),
        never = sync_context_ca(&server) => match never {},
        message = server.left() => {
            println!("{message}; its data directory may be removed");
            Ok(())
        }
    };
    service::report_stopping();
    server.stop().await;
    outcome
}

/// Writes the context with which this user's CLI reaches the server, if possible. Returns where the CLI finds credentials.
fn write_server_context(server: &Server, socket: PathBuf) -> String {
    let is_default_socket = socket == dirs::system_data_dir("server").join(SOCKET_FILE);
    let token_file = socket.with_file_name(TOKEN_FILE);
    match context::write_context(
        "server",
        &Context {
            socket: Some(socket),
            ..admin_context(server)
        },
    ) {
        Ok(path) => format!("{} (read by the CLI)", path.display()),
        Err(_) if is_default_socket => {
            "not needed on this host, for root and the server's user".to_owned()
        }
        Err(error) => {
            tracing::warn!(
                "failed to write the CLI context: {:#}",
                anyhow::Error::from(error)
            );
            format!("{} (see `optimus help credentials`)", token_file.display())
        }
    }
}

/// Runs `optimus agent`: the agent of this host. Its workloads outlive it, unless the host is shutting down.
///
/// # Errors
/// Fails if the agent cannot start or join, or stops unexpectedly.
pub async fn agent(config: AgentConfig) -> anyhow::Result<()> {
    init_logging("info")?;
    // Make the OOM killer prefer other processes. Workloads and their runners set their own scores.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", AGENT_OOM_SCORE) {
        tracing::debug!(%error, "failed to protect the agent from the OOM killer");
    }
    let env = HostEnv::new();
    let name = config.name.as_ref().map_or_else(host_name, Name::to_string);
    let mut signals = StopSignals::listen()?;
    create_agent_dirs(&config.data_dir)?;
    let join = async {
        let token = match &config.join {
            Some(token) => Some(token.clone()),
            None => config.bootstrap.agent_token(&config.data_dir).await?,
        };
        anyhow::Ok(
            link::join_or_update(
                token.as_deref(),
                &config.servers,
                &name,
                &config.data_dir,
                &env,
            )
            .await?,
        )
    };
    let identity = signals.exit_during(JOINING, Box::pin(join)).await?;
    let address = match config.address {
        Some(ip) => ip.to_string(),
        None => {
            signals
                .exit_during(
                    "resolving the servers' names",
                    local_address_towards(&identity.servers),
                )
                .await
        }
    };
    let workload_user = config
        .workload_user
        .map(WorkloadUser::Named)
        .or_else(|| is_root().then_some(WorkloadUser::Own));
    let starting = Agent::start(
        optimus_agent::agent::AgentConfig {
            data_dir: config.data_dir.clone(),
            runner: runner_path()?,
            ports: (*config.ports.start(), *config.ports.end()),
            allow_unenforced: false,
            workload_user,
            address,
            name: Some(name.clone()),
            cgroup_owner: stored_cgroup_owner(&config.data_dir, identity.node),
            labels: BTreeMap::new(),
            mock: config.mock,
            container_engine: dirs::container_engine(),
            proxy: (!config.mock).then(|| optimus_agent::proxy::ProxyConfig {
                allow_metadata: config.allow_metadata,
                ..proxy::config(&identity, config.proxy, false)
            }),
        },
        env.clone(),
    );
    let agent = service::with_status("recovering replicas", starting).await?;
    println!(
        "Optimus agent {} on {name}, node {}",
        env!("CARGO_PKG_VERSION"),
        identity.node
    );
    println!("  data         {}", config.data_dir.display());
    proxy::report_problems(&agent, |problem| tracing::warn!("proxy: {problem}"));
    service::report_ready(&format!("running as node {name}"));
    let shutdown = CancellationToken::new();
    let local_server = local_server_address(identity.cluster);
    let link = link::Link::new(identity, agent.handlers(), env).with_local_server(local_server);
    let link = tokio::spawn(link.run(shutdown.child_token()));
    signals.received().await;
    service::report_stopping();
    let close_link = async move {
        shutdown.cancel();
        let _ = link.await;
    };
    if service::stops_workloads_on_exit() || systemd::workloads_are_stopping().await {
        // The link stays open, because it renews leases and carries WAL to other nodes.
        stop_replicas(agent).await;
        close_link.await;
    } else {
        close_link.await;
        agent.detach().await;
    }
    Ok(())
}

async fn stop_replicas(agent: Agent) {
    tracing::info!("stopping all replicas, because their host, unit or container is stopping");
    let deadline = agent.stop_deadline();
    if !service::with_status("stopping replicas", agent.stop_all(deadline)).await {
        tracing::warn!("some replicas did not stop in time and were killed");
    }
}

/// Creates the agent's data directory, which workloads running as other users must traverse, and its private identity
/// directory.
fn create_agent_dirs(dir: &Path) -> anyhow::Result<()> {
    parent_dir::create_parent(dir)?;
    let created = std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(dir);
    created
        .and_then(|()| optimus_host::files::create_private_dir(&dir.join("identity")))
        .with_context(|| format!("failed to create {}", dir.display()))
}

/// Warns about limits that this host cannot enforce, and explains how to enable them.
fn warn_unenforced(terminal: &Terminal, facts: &NodeFingerprint) {
    if facts.unenforced.is_empty() {
        return;
    }
    let paint = terminal.stderr_paint();
    terminal.note(&paint.error("WARNING: limits are not enforced on this host"));
    for limit in &facts.unenforced {
        terminal.note(&format!("  {limit}"));
    }
    terminal.note(
        "  Workloads still run. To enforce limits, run as root or delegate a cgroup to this user:\n  systemd-run --user --scope -p Delegate=yes optimus dev\n",
    );
}

/// Keeps the CA certificates in the context written at startup up to date while this server runs.
async fn sync_context_ca(server: &Server) -> std::convert::Infallible {
    let admin = admin_context(server);
    let mut stored_pem = admin.ca_pem;
    loop {
        tokio::time::sleep(CA_POLL_INTERVAL).await;
        let ca_pem = server.identity.ca_pem();
        if ca_pem == stored_pem {
            continue;
        }
        let is_admin_context =
            |context: &Context| context.url == admin.url && context.token == admin.token;
        // A user without a home directory has no contexts to update.
        match context::ContextStore::open()
            .map_or(Ok(()), |store| store.update_ca(is_admin_context, &ca_pem))
        {
            Ok(()) => stored_pem = ca_pem,
            Err(error) => {
                tracing::warn!(%error, "failed to update the CA certificates in the CLI context; retrying")
            }
        }
    }
}

fn admin_context(server: &Server) -> Context {
    Context {
        url: format!("https://{}", connectable_addr(server.api_addr)),
        ca_pem: server.identity.ca_pem(),
        token: server.admin_token.clone(),
        ..Context::default()
    }
}

/// Maps a wildcard listen address to the loopback address, so that clients can connect to it.
fn connectable_addr(addr: SocketAddr) -> SocketAddr {
    let ip = match addr.ip() {
        ip if !ip.is_unspecified() => ip,
        IpAddr::V4(_) => IpAddr::from([127, 0, 0, 1]),
        IpAddr::V6(_) => IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]),
    };
    SocketAddr::new(ip, addr.port())
}

/// Returns the local address on the route to the first server. Other hosts most likely reach this one there. If no
/// server's name resolves yet, as can happen at boot, the default route is used.
async fn local_address_towards(servers: &[String]) -> String {
    let source_towards = |target: SocketAddr| {
        // Connecting a UDP socket sends nothing; it only selects the local address.
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
        socket.connect(target).ok()?;
        Some(socket.local_addr().ok()?.ip().to_string())
    };
    let mut is_any_resolved = false;
    for server in servers {
        let Ok(targets) = resolve(server).await else {
            continue;
        };
        is_any_resolved = true;
        if let Some(found) = targets.into_iter().find_map(source_towards) {
            return found;
        }
    }
    let found = if is_any_resolved {
        None
    } else {
        source_towards(BEYOND_DEFAULT_ROUTE.into())
    };
    found.unwrap_or_else(|| "127.0.0.1".into())
}

/// Returns the local address of the packaged server on this host, if it belongs to `cluster`.
fn local_server_address(cluster: ClusterId) -> Option<String> {
    let config = config_file::effective_server().ok()?;
    let record = IdentityRecord::load(&config.data_dir).ok()??;
    (record.cluster.id == cluster).then(|| connectable(config.agent_listen).to_string())
}

/// Returns the path of `optimus-runner`, next to this binary.
fn runner_path() -> anyhow::Result<PathBuf> {
    let current_binary =
        std::env::current_exe().context("failed to find the path of this binary")?;
    let runner = current_binary.with_file_name("optimus-runner");
    if !runner.exists() {
        bail!(
            "{} is missing; install it in the same directory as {}",
            runner.display(),
            current_binary.display()
        );
    }
    Ok(runner)
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map_or_else(|_| "localhost".into(), |name| name.trim().to_owned())
}

fn is_root() -> bool {
    // SAFETY: geteuid has no arguments and cannot fail.
    unsafe { libc::geteuid() == 0 }
}

fn init_logging(filter: &str) -> anyhow::Result<()> {
    telemetry::init(&telemetry::Options {
        format: Format::Text,
        filter: filter.into(),
    })?;
    Ok(())
}
