//! The long-running modes of the binary: server, agent and dev. Each takes its parsed flags and runs until it is asked
//! to stop.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use optimus_agent::agent::Agent;
use optimus_agent::driver::dynamic_user::WorkloadUser;
use optimus_agent::link;
use optimus_common::env::Env;
use optimus_common::join_token::Role;
use optimus_common::protocol::NodeFingerprint;
use optimus_common::{Name, Span};
use optimus_control_plane::api::SOCKET_FILE;
use optimus_control_plane::join_tokens::JoinTokens;
use optimus_control_plane::server::{self, Server};
use optimus_control_plane::sources::Sources;
use optimus_host::env::HostEnv;
use optimus_host::open_files;
use optimus_host::telemetry::{self, Format};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::commands::agent::AgentConfig;
use crate::commands::deploy::deploy_paths;
use crate::commands::dev::DevConfig;
use crate::commands::server::ServerConfig;
use crate::commands::{Session, console};
use crate::context::{self, Context};
use crate::output::Terminal;
use crate::target::Scope;
use crate::uploaded::UploadedSourceReader;

/// Same as the runners' score, so that the OOM killer picks workloads first.
const AGENT_OOM_SCORE: &str = "-900";
/// Maximum time `dev` waits at shutdown for workloads to stop gracefully. Their own grace period is usually shorter.
const STOP_DEADLINE: Duration = Duration::from_secs(30);
/// Lifetime of the join token for `dev`'s own agent. A longer join means something is wrong.
const TOKEN_TTL: Span = Span::secs(300);
/// Interval at which a server checks whether the context it wrote needs new CA certificates.
const CA_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time `dev` waits for each project that it deploys at startup.
const DEPLOY_DEADLINE: Duration = Duration::from_secs(300);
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
    let config = server::ServerConfig {
        data_dir: config.data_dir,
        api_listen: config.api_listen,
        agent_listen: config.agent_listen,
        join: config.join,
        advertise: config.advertise.into_iter().collect(),
        allow_hosts: config.allow_hosts,
        recovery: config.recovery,
        http: config.http,
    };
    let server = Box::pin(Server::start(config, HostEnv::new())).await?;
    let socket = std::path::absolute(data_dir.join(SOCKET_FILE)).context("failed to find the data directory")?;
    let credentials = context::write_context("server", &Context { socket: Some(socket), ..admin_context(&server) })?;
    println!("Optimus server {}", env!("CARGO_PKG_VERSION"));
    println!("  API          https://{}", server.api_addr);
    println!("  agents       {agent_listen} (UDP)");
    println!("  data         {}", data_dir.display());
    println!("  credentials  {} (read by the CLI)", credentials.display());
    println!("next: `optimus nodes join-token`, then `optimus agent --join TOKEN` on each host");
    println!("      `optimus console` prints a link that opens the web console, logged in, once");
    let ended = tokio::select! {
        result = shutdown_signal() => result,
        why = server.fatal() => Err(anyhow::anyhow!("the server must stop: {why}")),
        never = sync_context_ca(&server) => match never {},
        news = server.left() => {
            println!("{news}; its data directory may be removed");
            Ok(())
        }
    };
    server.stop().await;
    ended
}

/// Runs `optimus agent`: the agent of this host. Its workloads outlive it.
///
/// # Errors
/// Fails if the agent cannot start or join, or stops unexpectedly.
pub async fn agent(config: AgentConfig) -> anyhow::Result<()> {
    init_logging("info")?;
    // Make the OOM killer prefer other processes. Workloads and their runners set their own scores.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", AGENT_OOM_SCORE) {
        tracing::debug!(%error, "the kernel may choose this agent when the host is out of memory");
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
    let link = tokio::spawn(link::run(identity, agent.request_handler(), env, shutdown.child_token()));
    let ended = shutdown_signal().await;
    shutdown.cancel();
    let _ = link.await;
    agent.detach().await;
    ended
}

/// Runs `optimus dev`: one server and one agent in this process.
///
/// # Errors
/// Fails if either cannot start or stops unexpectedly.
pub async fn dev(config: DevConfig) -> anyhow::Result<()> {
    init_logging("warn")?;
    let DevConfig { dirs, data_dir, api_listen, agent_listen, ports, keep, terminal } = config;
    let env = HostEnv::new();
    let ours = DevData::open(&data_dir)?;
    let server_config = server::ServerConfig {
        data_dir: data_dir.join("server"),
        api_listen,
        agent_listen,
        advertise: vec![],
        allow_hosts: vec![],
        join: None,
        recovery: Default::default(),
        // Allow webhooks to a program under development on the same machine.
        http: server::HttpOptions { local_webhooks: true, sources: Some(Sources::new(UploadedSourceReader)), ..Default::default() },
    };
    let server = Box::pin(Server::start(server_config, env.clone())).await?;
    let before = context::current();
    let context = admin_context(&server);
    context::write_context("dev", &context)?;
    context::set_current("dev")?;

    let shutdown = CancellationToken::new();
    let (agent, link) = match dev_agent(&server, &data_dir.join("agent"), (*ports.start(), *ports.end()), &env, &shutdown).await {
        Ok(started) => started,
        Err(error) => {
            server.stop().await;
            return Err(error);
        }
    };
    let session = Session::from_context(context, Scope::default(), terminal).map_err(|failure| anyhow::anyhow!("{}", failure.summary))?;
    print_banner(&terminal, &server, &data_dir, keep);
    print_console_link(&session).await;
    warn_unenforced(&terminal, &agent.request_handler().facts());

    let mut stop_requested = std::pin::pin!(shutdown_signal());
    let deployed = deploy_paths(&session, &dirs, Some(DEPLOY_DEADLINE));
    let mut ended = None;
    if !dirs.is_empty() {
        tokio::select! {
            result = &mut stop_requested => ended = Some(result),
            why = server.fatal() => ended = Some(Err(anyhow::anyhow!("the server must stop: {why}"))),
            deployed = deployed => match deployed {
                Ok(()) => {
                    terminal.note(&next_steps(&dirs));
                    // Print a new link: the first may have expired during the build and startup.
                    print_console_link(&session).await;
                }
                // Print the error and keep running, so that the user can investigate.
                Err(failure) => failure.print(&terminal),
            }
        }
    }
    let ended = match ended {
        Some(ended) => ended,
        None => tokio::select! {
            result = stop_requested => result,
            why = server.fatal() => Err(anyhow::anyhow!("the server must stop: {why}")),
            never = sync_context_ca(&server) => match never {},
        },
    };

    if keep {
        terminal.note("leaving workloads running; `optimus dev --keep` finds them again");
        shutdown.cancel();
        let _ = link.await;
        agent.detach().await;
        server.stop().await;
    } else {
        terminal.note("stopping every workload (again: leave them)");
        tokio::select! {
            in_time = agent.stop_all(STOP_DEADLINE) => if !in_time {
                terminal.note("some workloads did not stop by themselves and were killed");
            },
            again = shutdown_signal() => {
                again?;
                bail!("left workloads behind; `optimus dev --data-dir {}` takes them up again", data_dir.display());
            }
        }
        shutdown.cancel();
        let _ = link.await;
        server.stop().await;
        ours.remove();
        context::remove_context("dev", before.as_deref())?;
    }
    ended
}

async fn dev_agent(
    server: &Server,
    dir: &Path,
    ports: (u16, u16),
    env: &Env,
    shutdown: &CancellationToken,
) -> anyhow::Result<(Agent, tokio::task::JoinHandle<()>)> {
    let name = host_name();
    create_agent_dirs(dir)?;
    let identity = match link::AgentIdentity::open(dir)? {
        Some(identity) => identity,
        None => {
            let token = server.gateway.create(Role::Agent, TOKEN_TTL, 1).await.context("failed to make a join token")?;
            link::join_or_open(Some(&token.token), &name, dir, env).await?
        }
    };
    let agent = Agent::start(
        optimus_agent::agent::AgentConfig {
            data_dir: dir.to_owned(),
            runner: runner_path()?,
            ports,
            allow_unenforced: true,
            workload_user: None,
            address: "127.0.0.1".into(),
            name: Some(name),
            // Two `dev` clusters on one machine must not mistake each other's cgroups for leaked ones.
            cgroup_owner: format!("{CGROUP_OWNER}-dev-{}", identity.node.short()),
            labels: BTreeMap::new(),
            mock: false,
            container_engine: container_engine(),
        },
        env.clone(),
    )
    .await?;
    let link = tokio::spawn(link::run(identity, agent.request_handler(), env.clone(), shutdown.child_token()));
    Ok((agent, link))
}

/// Returns the container engine socket from `OPTIMUS_CONTAINER_ENGINE`, for a non-standard location.
fn container_engine() -> Option<PathBuf> {
    std::env::var_os("OPTIMUS_CONTAINER_ENGINE").filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Creates the agent's data directory, which workloads running as other users must traverse, and its private identity
/// directory.
fn create_agent_dirs(dir: &Path) -> anyhow::Result<()> {
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o711).create(dir);
    made.and_then(|()| optimus_host::files::create_private_dir(&dir.join("identity")))
        .with_context(|| format!("failed to create {}", dir.display()))
}

/// The data directory of `dev`, which is cleaned up on exit unless `--keep` is set.
struct DevData {
    dir: PathBuf,
    created: bool,
}

const DEV_PARTS: [&str; 2] = ["server", "agent"];

impl DevData {
    fn open(dir: &Path) -> anyhow::Result<Self> {
        let made = !dir.exists();
        std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
        Ok(DevData { dir: dir.to_owned(), created: made })
    }

    fn remove(self) {
        for part in DEV_PARTS {
            let path = self.dir.join(part);
            if let Err(error) = std::fs::remove_dir_all(&path)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(path = %path.display(), %error, "could not be removed");
            }
        }
        if self.created {
            let _ = std::fs::remove_dir(&self.dir);
        }
    }
}

fn print_banner(terminal: &Terminal, server: &Server, data_dir: &Path, keep: bool) {
    let paint = terminal.stderr_paint();
    terminal.note(&format!(
        "{} {}: a server and an agent in one process\n  API     https://{}\n  login   the CLI is logged in (context `dev`); the token for others is in {}\n  data    {}{}",
        paint.bold("Optimus dev"),
        env!("CARGO_PKG_VERSION"),
        server.api_addr,
        data_dir.join("server/admin.token").display(),
        data_dir.display(),
        if keep { ", kept" } else { ", removed at the end" },
    ));
    let end = if keep { "leaves the workloads running" } else { "stops everything" };
    terminal.note(&format!(
        "  next    in another terminal: `optimus status`, `optimus deploy DIR`, `optimus logs -f NAME`; Ctrl-C here {end}\n"
    ));
}

/// Prints a login link for the console. Nothing depends on it, so a failure is only reported.
async fn print_console_link(session: &Session) {
    let terminal = session.terminal;
    if !optimus_control_plane::api::console_is_built() {
        return terminal.note("  console not in this binary: build it with `scripts/web build`, then build again\n");
    }
    match console::create_login_link(session).await {
        Ok((link, _)) => {
            terminal.note(&format!("  console {link}\n          good once, for five minutes; `optimus console` prints another\n"))
        }
        Err(failure) => failure.print(&terminal),
    }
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
        "  Workloads run all the same. To have the limits enforced, run as root, or give this user a cgroup of its own:\n  systemd-run --user --scope -p Delegate=yes optimus dev\n",
    );
}

fn next_steps(dirs: &[PathBuf]) -> String {
    format!("deployed {}; Ctrl-C stops everything", dirs.iter().map(|d| d.display().to_string()).collect::<Vec<_>>().join(", "))
}

/// Keeps the CA certificates in the context written at startup up to date while this server runs.
async fn sync_context_ca(server: &Server) -> std::convert::Infallible {
    let ours = admin_context(server);
    let mut known = ours.ca_pem;
    loop {
        tokio::time::sleep(CA_POLL_INTERVAL).await;
        let ca_pem = server.identity.ca_pem();
        if ca_pem == known {
            continue;
        }
        let mine = |context: &Context| context.url == ours.url && context.token == ours.token;
        match context::ContextStore::open().and_then(|store| store.update_ca(mine, &ca_pem)) {
            Ok(()) => known = ca_pem,
            Err(error) => tracing::warn!(%error, "the CLI's context does not know the cluster's CAs yet; trying again"),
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
    let own = std::env::current_exe().context("failed to find the path of this binary")?;
    let runner = own.with_file_name("optimus-runner");
    if !runner.exists() {
        bail!("{} is missing; it belongs beside {}", runner.display(), own.display());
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
