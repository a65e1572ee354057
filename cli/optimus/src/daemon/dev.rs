//! `optimus dev`: runs a server and an agent in one process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use optimus_agent::agent::{Agent, dev_cgroup_owner};
use optimus_agent::link;
use optimus_cli::client::{Session, context};
use optimus_cli::commands::console;
use optimus_cli::deploy_paths;
use optimus_cli::dirs::container_engine;
use optimus_cli::project::Scope;
use optimus_cli::ui::output::Terminal;
use optimus_cli::ui::wait::WaitNotice;
use optimus_common::Span;
use optimus_common::env::Env;
use optimus_common::join_token::Role;
use optimus_control_plane::artifacts::sources::Sources;
use optimus_control_plane::identity::join_tokens::JoinTokens;
use optimus_host::env::HostEnv;
use optimus_server::Server;
use tokio_util::sync::CancellationToken;

use super::dev_data::DevData;
use super::{
    admin_context, create_agent_dirs, host_name, init_logging, proxy, runner_path, service,
    stop_replicas, sync_context_ca, warn_unenforced,
};
use crate::commands::dev::DevConfig;
use crate::commands::proxy::ListenAddresses;
use crate::uploaded::UploadedSourceReader;

/// Maximum time `dev` waits at shutdown for workloads to stop gracefully. Their own grace period is usually shorter.
const STOP_DEADLINE: Duration = Duration::from_secs(30);
/// Lifetime of the join token for `dev`'s own agent. A longer join means something is wrong.
const TOKEN_TTL: Span = Span::secs(300);
/// Maximum time `dev` waits at startup for the toolchain scan, which then continues in the background.
const SCAN_DEADLINE: Duration = Duration::from_secs(10);
/// Time `dev` waits for each project that it deploys at startup.
const DEPLOY_DEADLINE: Duration = Duration::from_secs(300);

/// Runs `optimus dev`: one server and one agent in this process.
///
/// # Errors
/// Fails if either cannot start or stops unexpectedly.
pub async fn dev(config: DevConfig) -> anyhow::Result<()> {
    init_logging("warn")?;
    let DevConfig {
        dirs,
        data_dir,
        api_listen,
        agent_listen,
        proxy: listen,
        ports,
        keep,
        terminal,
    } = config;
    let env = HostEnv::new();
    let dev_data = DevData::open(&data_dir, keep)?;
    let server_config = optimus_server::ServerConfig {
        data_dir: data_dir.join("server"),
        api_listen,
        agent_listen,
        advertise: vec![],
        allow_hosts: vec![],
        join: None,
        peers: vec![],
        recovery: Default::default(),
        raft_snapshot_threshold: None,
        // Allow webhooks to a program under development on the same machine.
        http: optimus_server::HttpOptions {
            local_webhooks: true,
            local_ingress: true,
            console: crate::console::load(),
            sources: Some(Sources::new(UploadedSourceReader)),
            ..Default::default()
        },
    };
    let server = Server::start(server_config, env.clone()).await?;
    // From here on, there is something to clean up.
    let mut signals = service::StopSignals::listen()?;
    let previous_context = context::current();
    let context = admin_context(&server);
    context::write_context("dev", &context)?;
    context::set_current("dev")?;

    let shutdown = CancellationToken::new();
    let (agent, link) = match dev_agent(
        &server,
        &dev_data.agent_dir,
        (*ports.start(), *ports.end()),
        listen,
        &env,
        &shutdown,
    )
    .await
    {
        Ok(started) => started,
        Err(error) => {
            server.stop().await;
            return Err(error);
        }
    };
    let session = Session::from_context(context, Scope::default(), terminal)
        .map_err(|failure| anyhow::anyhow!("{}", failure.summary))?;
    print_banner(&terminal, &server, &dev_data, keep);
    print_console_link(&session).await;
    warn_unenforced(&terminal, &agent.handlers().facts.facts());
    proxy::report_problems(&agent, move |problem| {
        terminal.note(&format!(
            "{} {problem}",
            terminal.stderr_paint().error("WARNING:")
        ))
    });

    let deployed = deploy_paths(&session, &dirs, Some(DEPLOY_DEADLINE));
    let mut outcome = None;
    if !dirs.is_empty() {
        tokio::select! {
            () = signals.received() => outcome = Some(Ok(())),
            cause = server.fatal() => outcome = Some(Err(anyhow::anyhow!("fatal server error: {cause}"))),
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
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => tokio::select! {
            () = signals.received() => Ok(()),
            cause = server.fatal() => Err(anyhow::anyhow!("fatal server error: {cause}")),
            never = sync_context_ca(&server) => match never {},
        },
    };

    if keep && service::stops_workloads_on_exit() {
        stop_replicas(agent).await;
        shutdown.cancel();
        let _ = link.await;
        server.stop().await;
    } else if keep {
        terminal.note("leaving workloads running; `optimus dev --keep` reattaches to them");
        shutdown.cancel();
        let _ = link.await;
        agent.detach().await;
        server.stop().await;
    } else {
        terminal.note("stopping all workloads (press Ctrl-C again to leave them running)");
        let toolchains = agent.external_toolchain_cache();
        let mut notice = WaitNotice::start();
        tokio::select! {
            in_time = notice.during("waiting for workloads to stop", agent.stop_all(STOP_DEADLINE)) => if !in_time {
                terminal.note("some workloads did not stop in time and were killed");
            },
            () = signals.received() => {
                bail!("workloads are still running; `optimus dev --data-dir {}` reattaches to them", data_dir.display());
            }
        }
        shutdown.cancel();
        let _ = link.await;
        server.stop().await;
        if !dev_data.remove_if_unused(toolchains) {
            terminal.note(&format!(
                "the cluster and its volumes are kept for the next run; to start afresh, delete {}",
                data_dir.display()
            ));
        }
        context::remove_context("dev", previous_context.as_deref())?;
    }
    outcome
}

async fn dev_agent(
    server: &Server,
    dir: &Path,
    ports: (u16, u16),
    listen: ListenAddresses,
    env: &Env,
    shutdown: &CancellationToken,
) -> anyhow::Result<(Agent, tokio::task::JoinHandle<()>)> {
    let name = host_name();
    create_agent_dirs(dir)?;
    let stored = link::AgentIdentity::open(dir)?;
    let is_new = stored.is_none();
    let identity = match stored {
        Some(identity) => identity,
        None => {
            let token = server
                .gateway
                .create(Role::Agent, TOKEN_TTL, 1)
                .await
                .context("failed to create a join token")?;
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
            cgroup_owner: dev_cgroup_owner(identity.node),
            labels: BTreeMap::new(),
            mock: false,
            container_engine: container_engine(),
            proxy: Some(proxy::config(&identity, listen, true)),
        },
        env.clone(),
    )
    .await?;
    // A database would be unschedulable on a node without toolchains. A known node must not delay its heartbeats.
    if is_new {
        let _ = tokio::time::timeout(SCAN_DEADLINE, agent.wait_for_toolchains()).await;
    }
    let link = tokio::spawn(link::run(
        identity,
        agent.handlers(),
        env.clone(),
        shutdown.child_token(),
    ));
    Ok((agent, link))
}

fn print_banner(terminal: &Terminal, server: &Server, data: &DevData, keep: bool) {
    let data_dir = &data.dir;
    let paint = terminal.stderr_paint();
    terminal.note(&format!(
        "{} {}: a server and an agent in one process\n  API     https://{}\n  login   the CLI is logged in (context `dev`); the token is in {}\n  data    {}{}",
        paint.bold("Optimus dev"),
        env!("CARGO_PKG_VERSION"),
        server.api_addr,
        data_dir.join("server/admin.token").display(),
        data_dir.display(),
        if data.is_temporary { ", removed on exit unless a volume has files" } else { ", kept" },
    ));
    let end = if keep && !service::stops_workloads_on_exit() {
        "leaves the workloads running"
    } else {
        "stops everything"
    };
    terminal.note(&format!(
        "  next    in another terminal: `optimus status`, `optimus deploy DIR`, `optimus logs -f NAME`; Ctrl-C here {end}\n"
    ));
}

/// Prints a login link for the console. Nothing depends on it, so a failure is only reported.
async fn print_console_link(session: &Session) {
    let terminal = session.terminal;
    if !crate::console::load().is_built() {
        return terminal.note(
            "  console not included in this binary: run `scripts/web build`, then rebuild\n",
        );
    }
    match console::create_login_link(session).await {
        Ok((link, _)) => {
            terminal.note(&format!("  console {link}\n          single use, valid for 5 minutes; `optimus console` prints a new link\n"))
        }
        Err(failure) => failure.print(&terminal),
    }
}

fn next_steps(dirs: &[PathBuf]) -> String {
    format!(
        "deployed {}; Ctrl-C stops everything",
        dirs.iter()
            .map(|d| d.display().to_string())
            .collect::<Vec<_>>()
            .join(", ")
    )
}
