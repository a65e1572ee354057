//! `optimus doctor`: checks this host and its connection to the cluster, and shows how to fix each problem.
//!
//! The command changes nothing: it takes no lock, binds none of the service ports and opens no agent session. Each
//! module gathers facts, and judges them in pure functions.

mod apparmor;
mod certificates;
mod cluster;
mod disk;
mod engine;
mod host_security;
mod kernel;
mod packages;
mod ports;
pub mod probe;
mod process;
mod report;
mod resolver;
mod roles;
mod selinux;
mod servers;
mod service;

use std::path::{Path, PathBuf};

use optimus_cli::client::Session;
use optimus_cli::commands::address::Address;
use optimus_cli::commands::token_file;
use optimus_cli::flags::{GlobalArgs, ScopeArgs};
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::{Terminal, now};
use optimus_common::join_token::{self, JoinToken};

use self::report::{Report, Verdict};
use self::roles::Host;

pub const EXAMPLES: &str = "Examples:
  sudo optimus doctor                        # Check this host
  sudo optimus doctor --join-file token.txt  # Check it before it joins
  optimus doctor --server 10.0.0.5:7601      # Test the UDP path to a server
  optimus doctor --json";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Also test this server's UDP address; the default port is 7601 (repeatable)
    #[arg(long = "server", value_name = "HOST:PORT")]
    servers: Vec<Address>,
    /// Also test the servers in this join token, without using the token
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Check the server with this data directory, instead of detecting the host's roles
    #[arg(long, value_name = "DIR")]
    server_data_dir: Option<PathBuf>,
    /// Check the agent with this data directory, instead of detecting the host's roles
    #[arg(long, value_name = "DIR")]
    agent_data_dir: Option<PathBuf>,
    /// Check only the host's packages that runtimes and builds need
    #[arg(long, conflicts_with_all = ["servers", "join_file", "server_data_dir", "agent_data_dir"])]
    packages: bool,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    if args.packages {
        return Ok(Report::new(Vec::new(), packages::check()).print(terminal)?);
    }
    let token = args.join_file.as_deref().map(read_token).transpose()?;
    let session = match Session::open(global, &ScopeArgs::default(), terminal) {
        Err(failure) if global.context.is_some() => return Err(failure),
        session => session,
    };
    let joins_as = token
        .as_ref()
        .map(|token| token.role)
        .or((!args.servers.is_empty()).then_some(join_token::Role::Agent));
    let (host, mut checks) = Host::detect(
        args.server_data_dir.as_deref(),
        args.agent_data_dir.as_deref(),
        joins_as,
        session.is_ok(),
    );

    checks.extend(service::check(&host).await);
    if let Some(agent) = &host.agent {
        checks.extend(kernel::check());
        checks.extend([selinux::check(), resolver::check()]);
        checks.push(apparmor::check(&agent.instance.data_dir));
        checks.extend(packages::check());
        checks.push(Box::pin(engine::check(agent)).await);
    } else {
        let reason = "not checked; if this host runs an agent, pass --agent-data-dir";
        checks.push(Verdict::skipped(reason).of("agent"));
    }
    checks.extend(ports::check(&host));
    if !host.roles().is_empty() {
        let client = session.as_ref().ok().map(|session| &session.client);
        checks.extend(Box::pin(host_security::check(&host, client)).await);
    }
    checks.extend(disk::check(&host));

    if let Some(token) = &token {
        checks.push(judge_token(token).of("join-token"));
    }
    let cluster = match &session {
        Ok(session) => Ok(Box::pin(cluster::gather(&session.client)).await),
        Err(failure) => Err(failure),
    };
    let targets = servers::targets(&host, &args.servers, token.as_ref(), cluster.as_ref().ok());
    let probes = futures_util::future::join_all(targets.into_iter().map(servers::probe)).await;
    checks.extend(servers::judge(
        &probes,
        cluster.as_ref().ok(),
        !host.roles().is_empty(),
    ));
    match &cluster {
        // A server or agent works without the user's context, so an outdated context is not a failure there.
        Ok(facts) => checks.extend(cluster::judge(
            facts,
            host.roles().is_empty() || global.context.is_some(),
        )),
        Err(failure) => checks.push(Verdict::skipped(cluster::reason(failure)).of("api")),
    }
    checks.extend(certificates::check(
        &host,
        &probes,
        cluster.as_ref().ok(),
        now(),
    ));

    let report = Report::new(host.roles(), checks);
    report.print(terminal)?;
    if report.summary.failed == 0 {
        Ok(())
    } else {
        Err(Failure::quiet(Exit::Failed))
    }
}

fn read_token(file: &Path) -> Result<JoinToken, Failure> {
    let invalid = Failure::usage(format!("cannot read the join token in {}", file.display()));
    JoinToken::decode(&token_file::read(file)?).map_err(|error| invalid.because(error.to_string()))
}

fn judge_token(token: &JoinToken) -> Verdict {
    let command = if token.role.is_agent() {
        "nodes"
    } else {
        "cluster"
    };
    match token.check_expiry(now()) {
        Ok(()) => Verdict::ok(format!("{} token, not expired", token.role)),
        Err(_) => Verdict::failed(
            "the token has expired",
            format!("create another with `optimus {command} join-token`"),
        ),
    }
}
