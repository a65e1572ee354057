//! `optimus rm`: stops and removes a workload after confirmation.

use optimus_api_types::v1::ActionResponse;

use crate::client::{Session, target};
use crate::commands::scale::resolve_workload_for;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::change_report;
use crate::ui::confirm::confirm_required;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str =
    "This deletes its releases, and the log history of an environment that it leaves empty.

Examples:
  optimus rm web                  ask for confirmation, then remove
  optimus rm shop/dev/web --yes   remove without asking";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    workload: String,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    // Without a terminal, fail before any request is sent.
    if !(terminal.stdin_tty && terminal.stderr_tty) {
        confirm_required(&terminal, args.yes, &warning(&args.workload))
            .map_err(|failure| failure.hint(format!("optimus rm {} --yes", args.workload)))?;
    }
    let session = Session::open(global, &args.scope, terminal)?;
    let key =
        resolve_workload_for(target::Purpose::Destroy, &session, &args.workload, "rm").await?;
    let database = super::db::fetch(&session, &key).await.ok();
    let mut warning = warning(&key.to_string());
    if let Some(clients) = database.as_ref().map(|database| &database.clients) {
        warning += " The database's data and backups are kept.";
        for client in clients {
            warning += &format!(" {client} uses it, and will fail.");
        }
    }
    confirm_required(&terminal, args.yes, &warning).map_err(|failure| {
        Failure::new(failure.exit, format!("cancelled; {key} was not removed"))
    })?;
    let replicas = session
        .all_replicas(&target::path(&key))
        .await
        .unwrap_or_default();
    let stopped = super::stop::check_stopped(&session, &key, &replicas).await;
    let response = session
        .client
        .delete::<ActionResponse>(&target::path(&key), &format!("cannot remove {key}"))
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    terminal.note(&format!("removed {key}; its replicas are stopping"));
    if stopped.is_err() {
        change_report::warn(
            &terminal,
            "the replicas on nodes that are down may keep running until those nodes return",
        );
    }
    if let Some(database) = database {
        for client in database.clients {
            change_report::warn(
                &terminal,
                &format!("{client} still refers to {key}, and will fail"),
            );
        }
        terminal.note(&format!(
            "Its data and backups are kept, and a database of the same name will use them. To delete the data once it has stopped: optimus volume rm {key}-data --files"
        ));
    }
    Ok(())
}

fn warning(workload: &str) -> String {
    format!(
        "This will stop all replicas of {workload} and delete its releases. This cannot be undone. Its log history is kept only if its environment remains."
    )
}
