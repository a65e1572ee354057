//! The `optimus` binary: server, agent, dev mode and all client commands.
//!
//! This crate parses the command line, calls the API and prints the response. It makes no decisions about workloads;
//! the server and agent live in their own crates.

#![allow(clippy::result_large_err, reason = "a verb fails once, at its end: the size of its error costs nothing")]

mod args;
mod client;
mod commands;
mod context;
mod error;
mod follow;
mod hidden;
mod import;
mod live;
mod origin;
mod output;
mod project;
mod renewal;
mod roles;
mod socket;
mod source;
mod target;
mod uploaded;

use std::process::ExitCode;

use clap::Parser;
use rustix::process::{Resource, Rlimit, setrlimit};

use args::{Cli, Verb};
use commands::steer::Ask;
use error::{Exit, Failure};
use output::Terminal;

fn main() -> ExitCode {
    // Disable core dumps: this process handles keys and secrets. Lowering a limit always succeeds.
    let none = Rlimit { current: Some(0), maximum: Some(0) };
    let lowered = setrlimit(Resource::Core, none);
    debug_assert!(lowered.is_ok(), "anybody may lower a limit");
    let cli = Cli::parse();
    // rustls panics without a crypto provider, so install one before anything connects.
    let installed = rustls::crypto::ring::default_provider().install_default();
    debug_assert!(installed.is_ok(), "nothing else installs a TLS provider");
    let terminal = Terminal::detect(cli.global.color, cli.global.json);
    let exit = match run(cli, terminal) {
        Ok(()) => Exit::Ok as u8,
        Err(failure) => {
            failure.print(&terminal);
            failure.status()
        }
    };
    ExitCode::from(exit)
}

fn run(cli: Cli, terminal: Terminal) -> Result<(), Failure> {
    let Cli { global, verb } = cli;
    match verb {
        Verb::Dev(args) => block_on_role(roles::dev(args.config(terminal)?)),
        Verb::Server(args) => block_on_role(roles::server(args.config()?)),
        Verb::Cluster(args) => match commands::cluster::server_to_join(args) {
            Ok(server) => block_on_role(roles::server(server.config()?)),
            Err(args) => block_on(commands::cluster::run(args, &global, terminal)),
        },
        Verb::Agent(args) => block_on_role(roles::agent(args.config()?)),
        Verb::Init(args) => commands::init::run(&args, &terminal),
        Verb::Import(args) => commands::import::run(&args, &terminal),
        Verb::Validate(args) => commands::validate::run(&args, &terminal),
        Verb::Completion(args) => commands::completion::run(&args),
        Verb::PickJar(args) => commands::pick_jar::run(&args),
        Verb::Serve(args) => block_on(commands::serve::run(args, terminal)),
        Verb::Context(args) => commands::context::run(&args, &terminal),
        Verb::Help(args) => commands::help::run(&args, &terminal),
        Verb::Wal(args) => commands::wal::run(&args),
        Verb::BackupWorker { thaw: Some(switches), .. } => Ok(optimus_backup::worker::thaw(&switches)?),
        Verb::BackupWorker { keep: Some(directory), .. } => Ok(optimus_backup::worker::keep(&directory)?),
        Verb::BackupWorker { follow: true, .. } => Ok(optimus_backup::worker::follow()?),
        Verb::BackupWorker { thaw: None, keep: None, follow: false } => match optimus_backup::worker::run() {
            true => Ok(()),
            false => Err(Failure::quiet(Exit::Failed)), // the worker already reported the error to the agent
        },
        verb => block_on(client_verb(global, verb, terminal)),
    }
}

/// Dispatches the commands that may call a server.
async fn client_verb(global: args::Global, verb: Verb, terminal: Terminal) -> Result<(), Failure> {
    match verb {
        Verb::Deploy(args) => commands::deploy::run(&args, &global, terminal).await,
        Verb::Plan(args) => commands::plan::run(&args, &global, terminal).await,
        Verb::Status(args) => commands::status::run(&args, &global, terminal).await,
        Verb::Ps(args) => commands::ps::run(&args, &global, terminal).await,
        Verb::Logs(args) => commands::logs::run(&args, &global, terminal).await,
        Verb::Exec(args) => commands::exec::run(&args, &global, terminal).await,
        Verb::Action(args) => commands::exec::action(&args, &global, terminal).await,
        Verb::PortForward(args) => commands::forward::run(&args, &global, terminal).await,
        Verb::Cp(args) => commands::cp::run(&args, &global, terminal).await,
        Verb::Signal(args) => commands::signal::run(&args, &global, terminal).await,
        Verb::Scale(args) => commands::scale::run(&args, &global, terminal).await,
        Verb::Restart(args) => commands::restart::run(&args, &global, terminal).await,
        Verb::Deployments(args) => commands::deployments::run(&args, &global, terminal).await,
        Verb::Releases(args) => commands::releases::run(&args, &global, terminal).await,
        Verb::Promote(args) => commands::promote::run(&args, &global, terminal).await,
        Verb::Pause(args) => commands::steer::run(Ask::Pause, &args, &global, terminal).await,
        Verb::Resume(args) => commands::steer::run(Ask::Resume, &args, &global, terminal).await,
        Verb::Abort(args) => commands::steer::run(Ask::Abort, &args, &global, terminal).await,
        Verb::Retry(args) => commands::steer::run(Ask::Retry, &args, &global, terminal).await,
        Verb::Approve(args) => commands::steer::run(Ask::Approve, &args, &global, terminal).await,
        Verb::Rollback(args) => commands::steer::rollback(&args, &global, terminal).await,
        Verb::Stop(args) => commands::stop::run(&args, &global, terminal).await,
        Verb::Rm(args) => commands::rm::run(&args, &global, terminal).await,
        Verb::Run(args) => commands::run::run(&args, &global, terminal).await,
        Verb::Runs(args) => commands::runs::run(&args, &global, terminal).await,
        Verb::Jobs(args) => commands::jobs::run(&args, &global, terminal).await,
        Verb::Rebalance(args) => commands::rebalance::run(&args, &global, terminal).await,
        Verb::Explain(args) => commands::explain::run(&args, &global, terminal).await,
        Verb::Top(args) => commands::top::run(&args, &global, terminal).await,
        Verb::Nodes(args) => commands::nodes::run(&args, &global, terminal).await,
        Verb::Pool(args) => commands::pool::run(&args, &global, terminal).await,
        Verb::Quota(args) => commands::quota::run(&args, &global, terminal).await,
        Verb::Secret(args) => commands::secret::run(&args, &global, terminal).await,
        Verb::Config(args) => commands::config::run(&args, &global, terminal).await,
        Verb::SupportBundle(args) => commands::support_bundle::run(&args, &global, terminal).await,
        Verb::Projects(args) => commands::projects::run(&args, &global, terminal).await,
        Verb::Env(args) => commands::env::run(&args, &global, terminal).await,
        Verb::Volume(args) => commands::volume::run(&args, &global, terminal).await,
        Verb::Backup(args) => commands::backup::run(&args, &global, terminal).await,
        Verb::Builds(args) => commands::builds::run(&args, &global, terminal).await,
        Verb::Events(args) => commands::events::run(&args, &global, terminal).await,
        Verb::Login(args) => commands::login::login(&args, &global, terminal).await,
        Verb::Logout(_) => commands::login::logout(&global, terminal).await,
        Verb::Whoami(_) => commands::login::whoami(&global, terminal).await,
        Verb::Access(args) => commands::access::run(&args, &global, terminal).await,
        Verb::Audit(args) => commands::audit::run(&args, &global, terminal).await,
        Verb::Webhooks(args) => commands::webhooks::run(&args, &global, terminal).await,
        Verb::Api(args) => commands::api::run(&args, &global, terminal).await,
        Verb::Console(args) => commands::console::run(&args, &global, terminal).await,
        Verb::Version(args) => commands::version::run(&args, &global, terminal).await,
        Verb::Dev(_)
        | Verb::Server(_)
        | Verb::Cluster(_)
        | Verb::Agent(_)
        | Verb::Init(_)
        | Verb::Import(_)
        | Verb::Validate(_)
        | Verb::Completion(_)
        | Verb::BackupWorker { .. }
        | Verb::Wal(_)
        | Verb::PickJar(_)
        | Verb::Serve(_)
        | Verb::Context(_)
        | Verb::Help(_) => {
            unreachable!("run() keeps the verbs that ask no server")
        }
    }
}

/// Runs a client command on a single-threaded runtime.
fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::from(anyhow::Error::from(error)).doing("cannot start"))?.block_on(work)
}

/// Runs the server or agent on a multi-threaded runtime.
fn block_on_role(work: impl Future<Output = anyhow::Result<()>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::from(anyhow::Error::from(error)).doing("cannot start"))?;
    Ok(runtime.block_on(work)?)
}
