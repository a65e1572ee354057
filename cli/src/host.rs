//! Dispatches the commands that run or manage a server or an agent on this host.

use crate::commands::args::Command;
use crate::flags::GlobalArgs;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;
use crate::{block_on, commands, daemon, run_client};

/// Runs a host command, and passes any other command to the client.
pub fn run(global: GlobalArgs, command: Command, terminal: Terminal) -> Result<(), Failure> {
    match command {
        Command::Dev(args) => block_on_daemon(daemon::dev(args.config(terminal)?)),
        Command::Server(args) => block_on_daemon(daemon::server(args.config()?)),
        Command::Cluster(args) => match commands::cluster::server_to_join(args) {
            Ok(server) => block_on_daemon(daemon::server(server.config()?)),
            Err(args) => run_client(global, Command::Cluster(args), terminal),
        },
        Command::Agent(args) => block_on_daemon(daemon::agent(args.config()?)),
        Command::Proxy(args) => block_on_daemon(daemon::proxy(args)),
        Command::Wal(args) => commands::wal::run(&args),
        Command::BackupWorker {
            thaw: Some(switches),
            ..
        } => Ok(optimus_backup_engine::worker::thaw(&switches)?),
        Command::BackupWorker {
            keep: Some(directory),
            ..
        } => Ok(optimus_backup_engine::worker::serve_repository(&directory)?),
        Command::BackupWorker { follow: true, .. } => Ok(optimus_backup_engine::worker::follow()?),
        Command::BackupWorker {
            thaw: None,
            keep: None,
            follow: false,
        } => match optimus_backup_engine::worker::run() {
            true => Ok(()),
            false => Err(Failure::quiet(Exit::Failed)), // the worker already reported the error to the agent
        },
        Command::Setup(args) if args.ssh.is_none() => {
            block_on(commands::setup::run(&args, terminal))
        }
        Command::Doctor(args) => block_on(commands::doctor::run(&args, &global, terminal)),
        Command::Healthcheck(args) => block_on(commands::healthcheck::run(&args)),
        Command::Teardown(args) => block_on(commands::teardown::run(&args, terminal)),
        command => run_client(global, command, terminal),
    }
}

/// Runs the server or agent on a multi-threaded runtime.
fn block_on_daemon(work: impl Future<Output = anyhow::Result<()>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build();
    let runtime = runtime
        .map_err(|error| Failure::from(anyhow::Error::from(error)).context("cannot start"))?;
    Ok(runtime.block_on(work)?)
}
