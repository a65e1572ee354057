//! The long-running modes of the binary: server, agent and dev. Each takes its parsed flags and runs until it is asked
//! to stop.

mod dev;

pub use dev::dev;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use optimus_agent::agent::Agent;
use optimus_agent::driver::dynamic_user::WorkloadUser;
use optimus_agent::link;
use optimus_api::SOCKET_FILE;
use optimus_common::Name;
use optimus_common::protocol::NodeFingerprint;
use optimus_host::env::HostEnv;
use optimus_host::open_files;
use optimus_host::telemetry::{self, Format};
use optimus_server::Server;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::client::context::{self, Context};
use crate::commands::agent::AgentConfig;
use crate::commands::server::ServerConfig;
use crate::ui::output::Terminal;

/// Same as the runners' score, so that the OOM killer picks workloads first.
const AGENT_OOM_SCORE: &str = "-900";
/// Interval at which a server checks whether the context it wrote needs new CA certificates.
const CA_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Name prefix of the parent cgroup of all workloads.
const CGROUP_OWNER: &str = "optimus";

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
    let data_dir = config.data_dir.clone();
    let agent_listen = config.agent_listen;
    let config = optimus_server::ServerConfig {
        data_dir: config.data_dir,
        api_listen: config.api_listen,
        agent_listen: config.agent_listen,
        join: config.join,
        advertise: config.advertise.into_iter().collect(),
        allow_hosts: config.allow_hosts,
        recovery: config.recovery,
        http: config.http,
    };
    let server = Server::start(config, HostEnv::new()).await?;
    let socket = std::path::absolute(data_dir.join(SOCKET_FILE)).context("failed to find the data directory")?;
    let credentials = context::write_context("server", &Context { socket: Some(socket), ..admin_context(&server) })?;
    println!("Optimus server {}", env!("CARGO_PKG_VERSION"));
    println!("  API          https://{}", server.api_addr);
    println!("  agents       {agent_listen} (UDP)");
    println!("  data         {}", data_dir.display());
    println!("  credentials  {} (read by the CLI)", credentials.display());
    println!("next: `optimus nodes join-token`, then `optimus agent --join TOKEN` on each host");
    println!("      `optimus console` prints a single-use login link for the web console");
    let outcome = tokio::select! {
        result = shutdown_signal() => result,
        cause = server.fatal() => Err(anyhow::anyhow!("fatal server error: {cause}")),
        never = sync_context_ca(&server) => match never {},
        message = server.left() => {
            println!("{message}; its data directory may be removed");
            Ok(())
        }
    };
    server.stop().await;
    outcome
}

/// Runs `optimus agent`: the agent of this host. Its workloads outlive it.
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
    create_agent_dirs(&config.data_dir)?;
    let identity = link::join_or_open(config.join.as_deref(), &name, &config.data_dir, &env).await?;
    let address = config.address.map_or_else(|| local_address_towards(&identity.servers), |ip| ip.to_string());
    let workload_user = config.workload_user.map(WorkloadUser::Named).or_else(|| is_root().then_some(WorkloadUser::Own));
    let agent = Agent::start(
        optimus_agent::agent::AgentConfig {
            data_dir: config.data_dir.clone(),
            runner: runner_path()?,
            ports: (*config.ports.start(), *config.ports.end()),
            allow_unenforced: false,
            workload_user,
            address,
            name: Some(name.clone()),
            // Two agents on one machine must not mistake each other's cgroups for leaked ones.
            cgroup_owner: format!("{CGROUP_OWNER}-{}", identity.node.short()),
            labels: BTreeMap::new(),
            mock: config.mock,
            container_engine: container_engine(),
        },
        env.clone(),
    )
    .await?;
    println!("Optimus agent {} on {name}, node {}", env!("CARGO_PKG_VERSION"), identity.node);
    println!("  data         {}", config.data_dir.display());
    let shutdown = CancellationToken::new();
    let link = tokio::spawn(link::run(identity, agent.handlers(), env, shutdown.child_token()));
    let outcome = shutdown_signal().await;
    shutdown.cancel();
    let _ = link.await;
    agent.detach().await;
    outcome
}

/// Returns the container engine socket from `OPTIMUS_CONTAINER_ENGINE`, for a non-standard location.
fn container_engine() -> Option<PathBuf> {
    std::env::var_os("OPTIMUS_CONTAINER_ENGINE").filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Creates the agent's data directory, which workloads running as other users must traverse, and its private identity
/// directory.
fn create_agent_dirs(dir: &Path) -> anyhow::Result<()> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o711).create(dir);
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
        let is_admin_context = |context: &Context| context.url == admin.url && context.token == admin.token;
        match context::ContextStore::open().and_then(|store| store.update_ca(is_admin_context, &ca_pem)) {
            Ok(()) => stored_pem = ca_pem,
            Err(error) => tracing::warn!(%error, "failed to update the CA certificates in the CLI context; retrying"),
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

/// Returns the local address on the route to the first server. Other hosts most likely reach this one there.
fn local_address_towards(servers: &[String]) -> String {
    let found = servers.iter().find_map(|server| {
        // Connecting a UDP socket sends nothing; it only selects the local address.
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
        socket.connect(server.as_str()).ok()?;
        Some(socket.local_addr().ok()?.ip().to_string())
    });
    found.unwrap_or_else(|| "127.0.0.1".into())
}

/// Returns the path of `optimus-runner`, next to this binary.
fn runner_path() -> anyhow::Result<PathBuf> {
    let current_binary = std::env::current_exe().context("failed to find the path of this binary")?;
    let runner = current_binary.with_file_name("optimus-runner");
    if !runner.exists() {
        bail!("{} is missing; install it in the same directory as {}", runner.display(), current_binary.display());
    }
    Ok(runner)
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").map_or_else(|_| "localhost".into(), |name| name.trim().to_owned())
}

fn is_root() -> bool {
    // SAFETY: geteuid has no arguments and cannot fail.
    unsafe { libc::geteuid() == 0 }
}

fn init_logging(filter: &str) -> anyhow::Result<()> {
    telemetry::init(&telemetry::Options { format: Format::Text, filter: filter.into() })?;
    Ok(())
}

/// Waits for Ctrl-C or SIGTERM.
async fn shutdown_signal() -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("failed to listen for SIGINT")?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}
