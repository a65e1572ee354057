//! The disaster recovery subcommands of `optimus cluster`, which use the control plane's file formats and keys.

pub mod archive;
pub mod keys;
pub mod recover;
pub mod restore;
pub mod root_key;
mod server_dir;
pub mod snapshot;

use optimus_cli::ui::error::{Exit, Failure};
use optimus_host::telemetry::ErrorChain;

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
