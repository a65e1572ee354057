//! `optimus restart`: starts a rolling restart of a workload.

use optimus_api_types::v1::ActionResponse;
use optimus_common::model::kept_files::kept_files_note;

use crate::client::change::Change;
use crate::client::{Session, target};
use crate::commands::scale::resolve_workload;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus restart web
  optimus restart shop/prod/web --no-wait";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    workload: String,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let key = resolve_workload(&session, &args.workload, "restart").await?;
    let path = format!("{}:restart", target::path(&key));
    let response = Change::post(&path, &format!("cannot restart {key}"))
        .send::<ActionResponse>(&session, &serde_json::json!({}))
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    let message = if args.wait.no_wait {
        format!("restarting {key}\n  {}", kept_files_note(&key))
    } else {
        format!("restarted {key}\n  {}", kept_files_note(&key))
    };
    session
        .finish_action(
            response.value,
            &args.wait,
            &message,
            response.request_id.as_deref(),
        )
        .await
}
