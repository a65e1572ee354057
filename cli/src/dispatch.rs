//! Runs the command that the user typed.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::client::Session;
use crate::commands;
use crate::commands::args::Command;
use crate::commands::rollout::RolloutAction;
use crate::flags::GlobalArgs;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

/// Dispatches the commands that every build has.
pub fn run(global: GlobalArgs, command: Command, terminal: Terminal) -> Result<(), Failure> {
    match command {
        Command::Init(args) => block_on(commands::init::run(&args, &global, &terminal)),
        Command::Import(args) => commands::import::run(&args, &terminal),
        Command::Validate(args) => commands::validate::run(&args, &terminal),
        Command::Completion(args) => commands::completion::run(&args),
        Command::Manpages(args) => commands::manpages::run(&args),
        Command::PickJar(args) => commands::pick_jar::run(&args),
        Command::Serve(args) => block_on(commands::serve::run(args, terminal)),
        Command::Context(args) => commands::context::run(&args, &terminal),
        Command::Help(args) => commands::help::run(&args, &terminal),
        command => block_on(run_async(global, command, terminal)),
    }
}

/// Dispatches the commands that may call a server.
async fn run_async(
    global: GlobalArgs,
    command: Command,
    terminal: Terminal,
) -> Result<(), Failure> {
    match command {
        Command::Deploy(args) => commands::deploy::run(&args, &global, terminal).await,
        Command::Plan(args) => commands::plan::run(&args, &global, terminal).await,
        Command::Repo(args) => commands::repo::run(&args, &global, terminal).await,
        Command::Pipelines(args) => commands::pipelines::run(&args, &global, terminal).await,
        Command::Status(args) => commands::status::run(&args, &global, terminal).await,
        Command::Ps(args) => commands::ps::run(&args, &global, terminal).await,
        Command::Logs(args) => Box::pin(commands::logs::run(&args, &global, terminal)).await,
        Command::Errors(args) => commands::errors::run(&args, &global, terminal).await,
        Command::Requests(args) => commands::requests::run(&args, &global, terminal).await,
        Command::Exec(args) => commands::exec::run(&args, &global, terminal).await,
        Command::Action(args) => commands::exec::action(&args, &global, terminal).await,
        Command::PortForward(args) => commands::forward::run(&args, &global, terminal).await,
        Command::Cp(args) => commands::cp::run(&args, &global, terminal).await,
        Command::Signal(args) => commands::signal::run(&args, &global, terminal).await,
        Command::Set(args) => commands::overrides::set::set(&args, &global, terminal).await,
        Command::Unset(args) => commands::overrides::set::unset(&args, &global, terminal).await,
        Command::Overrides(args) => commands::overrides::run(&args, &global, terminal).await,
        Command::Vars(args) => commands::vars::run(&args, &global, terminal).await,
        Command::History(args) => commands::history::run(&args, &global, terminal).await,
        Command::Scale(args) => commands::scale::run(&args, &global, terminal).await,
        Command::Restart(args) => commands::restart::run(&args, &global, terminal).await,
        Command::Deployments(args) => commands::deployments::run(&args, &global, terminal).await,
        Command::Releases(args) => commands::releases::run(&args, &global, terminal).await,
        Command::Promote(args) => commands::promote::run(&args, &global, terminal).await,
        Command::Pause(args) => {
            commands::rollout::run(RolloutAction::Pause, &args, &global, terminal).await
        }
        Command::Resume(args) => {
            commands::rollout::run(RolloutAction::Resume, &args, &global, terminal).await
        }
        Command::Abort(args) => {
            commands::rollout::run(RolloutAction::Abort, &args, &global, terminal).await
        }
        Command::Retry(args) => commands::rollout::retry(&args, &global, terminal).await,
        Command::Approve(args) => commands::rollout::approve(&args, &global, terminal).await,
        Command::Rollback(args) => commands::rollback::run(&args, &global, terminal).await,
        Command::Maintenance(args) => commands::maintenance::run(&args, &global, terminal).await,
        Command::Stop(args) => commands::stop::run(&args, &global, terminal).await,
        Command::Rm(args) => commands::rm::run(&args, &global, terminal).await,
        Command::Stack(args) => commands::stack::run(&args, &global, terminal).await,
        Command::Down(args) => commands::stack::remove(&args, &global, terminal).await,
        Command::Template(args) => commands::template::run(&args, &global, terminal).await,
        Command::Run(args) => commands::run::run(&args, &global, terminal).await,
        Command::Runs(args) => commands::runs::run(&args, &global, terminal).await,
        Command::Jobs(args) => commands::jobs::run(&args, &global, terminal).await,
        Command::Rebalance(args) => commands::rebalance::run(&args, &global, terminal).await,
        Command::Diagnose(args) => commands::diagnose::run(&args, &global, terminal).await,
        Command::Explain(args) => commands::explain::run(&args, &global, terminal).await,
        Command::Top(args) => commands::top::run(&args, &global, terminal).await,
        Command::Nodes(args) => commands::nodes::run(&args, &global, terminal).await,
        Command::Pool(args) => commands::pool::run(&args, &global, terminal).await,
        Command::Policy(args) => commands::policy::run(&args, &global, terminal).await,
        Command::Quota(args) => commands::quota::run(&args, &global, terminal).await,
        Command::Secret(args) => commands::secret::run(&args, &global, terminal).await,
        Command::Domains(args) => commands::domains::run(&args, &global, terminal).await,
        Command::Config(args) => commands::config::run(&args, &global, terminal).await,
        Command::SupportBundle(args) => {
            commands::support_bundle::run(&args, &global, terminal).await
        }
        Command::Projects(args) => commands::projects::run(&args, &global, terminal).await,
        Command::Env(args) => commands::env::run(&args, &global, terminal).await,
        Command::Db(args) => commands::db::run(&args, &global, terminal).await,
        Command::Volume(args) => commands::volume::run(&args, &global, terminal).await,
        Command::Backup(args) => commands::backup::run(&args, &global, terminal).await,
        Command::Builds(args) => commands::builds::run(&args, &global, terminal).await,
        Command::Events(args) => commands::events::run(&args, &global, terminal).await,
        Command::Login(args) => commands::login::login(&args, &global, terminal).await,
        Command::Logout(_) => commands::login::logout(&global, terminal).await,
        Command::Whoami(_) => commands::login::whoami(&global, terminal).await,
        Command::Access(args) => commands::access::run(&args, &global, terminal).await,
        Command::Audit(args) => commands::audit::run(&args, &global, terminal).await,
        Command::Notifications(args) => {
            commands::notifications::run(&args, &global, terminal).await
        }
        Command::Alerts(args) => commands::alerts::run(&args, &global, terminal).await,
        Command::Webhooks(args) => commands::webhooks::run(&args, &global, terminal).await,
        Command::Otlp(args) => commands::otlp::run(&args, &global, terminal).await,
        Command::Council(args) => commands::council::run(&args, &global, terminal).await,
        Command::Api(args) => commands::api::run(&args, &global, terminal).await,
        Command::Mcp(args) => commands::mcp::run(&args, &global).await,
        Command::Console(args) => commands::console::run(&args, &global, terminal).await,
        Command::Open(args) => commands::open::run(&args, &global, terminal).await,
        Command::CompleteNames(args) => commands::complete_names::run(&args, terminal).await,
        Command::Version(args) => commands::version::run(&args, &global, terminal).await,
        Command::Cluster(args) => commands::cluster::run(args, &global, terminal).await,
        Command::Setup(args) => match &args.ssh {
            Some(host) => commands::remote_setup::run(&args, host, terminal).await,
            None => Err(Failure::client_only()
                .hint("to set up a host from this machine, pass `--ssh USER@HOST`")),
        },
        // A binary that has these commands does not pass them on.
        Command::Dev(_)
        | Command::Server(_)
        | Command::Agent(_)
        | Command::Proxy(_)
        | Command::Doctor(_)
        | Command::Healthcheck(_)
        | Command::Teardown(_)
        | Command::BackupWorker { .. }
        | Command::Wal(_) => Err(Failure::client_only()),
        Command::Init(_)
        | Command::Import(_)
        | Command::Validate(_)
        | Command::Completion(_)
        | Command::Manpages(_)
        | Command::PickJar(_)
        | Command::Serve(_)
        | Command::Context(_)
        | Command::Help(_) => {
            unreachable!("run() handles the commands that need no server")
        }
    }
}

/// Boxes [`commands::deploy::deploy_paths`], so that the deploy command is not compiled again in the caller's crate.
pub fn deploy_paths<'a>(
    session: &'a Session,
    paths: &'a [PathBuf],
    limit: Option<Duration>,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(commands::deploy::deploy_paths(session, paths, limit))
}

/// Runs a client command on a single-threaded runtime.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime
        .map_err(|error| Failure::from(anyhow::Error::from(error)).context("cannot start"))?
        .block_on(work)
}
