//! `optimus signal`: sends a signal to the main process of a replica.

use optimus_api_types::v1::{ActionResponse, SignalRequest};
use optimus_common::attach::Signal;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus signal web-0 HUP  # Many servers reload their config on SIGHUP
  optimus signal web-1 USR1";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Replica such as `web-0`
    #[arg(value_name = "REPLICA")]
    copy: String,
    /// HUP, INT, QUIT, USR1, USR2, TERM, WINCH or CONT
    signal: Signal,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.resolve_replica(&args.copy).await?;
    let request = SignalRequest {
        signal: args.signal,
    };
    let signal = args.signal.name();
    let response = session
        .client
        .post::<ActionResponse>(
            &format!("{path}:signal"),
            &request,
            &format!("cannot signal {name}"),
        )
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    terminal.note(&format!("sent SIG{signal} to {name}"));
    Ok(())
}
