//! `optimus runs`: lists the runs of a job, or cancels one.

use optimus_api_types::v1::{JobRun, Page, RunPhase, RunResponse, RunTrigger};

use crate::client::target::Purpose;
use crate::client::{Session, target};
use crate::commands::run::phase_label;
use crate::commands::scale::resolve_workload_for;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::Failure;
use crate::ui::format::local_time;
use crate::ui::output::{Terminal, format_age, format_elapsed, now};
use crate::ui::remote_text::reason_text;

pub const EXAMPLES: &str = "Examples:
  optimus runs report               list the runs of a job, newest first
  optimus runs report --cancel 12   cancel a waiting or active run";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `report`, `env/report` or `project/env/report`
    job: String,
    /// Cancel the run with this number
    #[arg(long, value_name = "NUMBER")]
    cancel: Option<u64>,
    /// Do not prompt for confirmation
    #[arg(long, short, requires = "cancel")]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let purpose = args.cancel.map_or(Purpose::Read, |_| Purpose::Change);
    let key = resolve_workload_for(purpose, &session, &args.job, "runs").await?;
    let path = target::path(&key);
    if let Some(number) = args.cancel {
        confirm_if_interactive(
            &terminal,
            args.yes,
            &format!("This will stop run {number} of {key}. A cancelled run cannot be resumed."),
        )?;
        let at = format!("{path}/runs/{number}:cancel");
        let response = session
            .client
            .post::<RunResponse>(
                &at,
                &serde_json::json!({}),
                &format!("cannot cancel run {number} of {key}"),
            )
            .await?;
        if terminal.json {
            terminal.json_document(&response.value)?;
        }
        terminal.note(&format!("cancelled run {number} of {key}"));
        return Ok(());
    }
    let runs: Page<JobRun> = session
        .client
        .list(&format!("{path}/runs"), &[], "cannot list the runs")
        .await?;
    if terminal.json {
        terminal.json_document(&runs)?;
        return Ok(());
    }
    if runs.items.is_empty() {
        terminal.note(&format!(
            "{key} has not run yet; start it with `optimus run {key}`"
        ));
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let rows = runs
        .items
        .iter()
        .map(|run| {
            let phase = match run.phase {
                RunPhase::Succeeded => paint.good(phase_label(run.phase)),
                RunPhase::Failed => paint.bad(phase_label(run.phase)),
                RunPhase::Waiting | RunPhase::Active => paint.busy(phase_label(run.phase)),
                RunPhase::Cancelled => paint.dim(phase_label(run.phase)),
            };
            let trigger = match run.trigger {
                RunTrigger::Schedule => "schedule",
                RunTrigger::Deploy => "deploy",
                RunTrigger::Request => "request",
            };
            let duration = run.started_at.map_or_else(
                || "-".to_owned(),
                |at| format_elapsed(run.ended_at.unwrap_or(now).since(at)),
            );
            vec![
                run.number.to_string(),
                phase,
                trigger.to_owned(),
                run.scheduled_for.map_or_else(|| "-".to_owned(), local_time),
                format_age(now.since(run.created_at)),
                duration,
                format!("{}/{}", run.replicas_done, run.replicas_desired),
                run.failures.to_string(),
                run.exit
                    .map_or_else(|| "-".to_owned(), |code| code.to_string()),
                run.reason.as_ref().map(reason_text).unwrap_or_default(),
            ]
        })
        .collect();
    terminal.table(
        &[
            "RUN",
            "STATUS",
            "TRIGGER",
            "SCHEDULED",
            "AGE",
            "DURATION",
            "DONE",
            "FAILED",
            "EXIT",
            "REASON",
        ],
        rows,
    )?;
    Ok(())
}
