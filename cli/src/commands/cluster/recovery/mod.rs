//! The disaster recovery subcommands of `optimus cluster`, which use the control plane's file formats and keys.

pub(super) mod archive;
pub(crate) mod keys;
pub(super) mod recover;
pub(super) mod restore;
pub(super) mod root_key;
mod server_dir;
pub(super) mod snapshot;

use optimus_host::telemetry::ErrorChain;

use super::ClusterCommand;
use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub(super) async fn run(
    command: ClusterCommand,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let session = || Session::open(global, &ScopeArgs::default(), terminal);
    match command {
        ClusterCommand::Join { .. } => Err(Failure::usage("`cluster join` starts a server")),
        ClusterCommand::Snapshot(args) => snapshot::run(args, global, terminal).await,
        ClusterCommand::Restore(args) => restore::run(args, terminal),
        ClusterCommand::Recover(args) => recover::run(args, terminal).await,
        ClusterCommand::Archive(args) => archive::run(&args, terminal),
        ClusterCommand::RootKey(args) => root_key::run(args, session, terminal).await,
        _ => unreachable!("cluster::run() handles the other subcommands"),
    }
}

/// Converts an error and its chain of causes to a [`Failure`].
fn failure_from_error(headline: &str, error: &(dyn std::error::Error + 'static)) -> Failure {
    let mut failure = Failure::new(Exit::Failed, headline).because(error.to_string());
    let mut cause = error.source();
    while let Some(error) = cause {
        failure = failure.because(error.to_string());
        cause = error.source();
    }
    tracing::debug!(error = %ErrorChain(error), "{headline}");
    failure
}
