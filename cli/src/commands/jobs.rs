//! `optimus jobs`: lists jobs with their schedules and last runs.

use optimus_api_types::v1::{Job, Page};

use crate::client::Session;
use crate::commands::run::phase_label;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{Terminal, now};

pub const EXAMPLES: &str = "Examples:
  optimus jobs   list jobs with their next and last runs
  optimus jobs --env prod";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let jobs: Page<Job> = session
        .client
        .list("/v1/jobs", &session.scope.query(), "cannot list the jobs")
        .await?;
    if terminal.json {
        terminal.json_document(&jobs)?;
        return Ok(());
    }
    if jobs.items.is_empty() {
        terminal.note(
            "no jobs yet: add a [job.NAME] section to optimus.toml, then run `optimus deploy`",
        );
        return Ok(());
    }
    let now = now();
    let rows = jobs
        .items
        .iter()
        .map(|job| {
            let next_at = job.next_at.filter(|_| !job.stopped);
            let next = next_at.map_or_else(
                || if job.stopped { "stopped" } else { "-" }.to_owned(),
                |at| ago(at, now),
            );
            let last = job.last_run.as_ref();
            vec![
                job.key.to_string(),
                job.schedule.as_ref().map_or_else(
                    || "-".to_owned(),
                    |s| {
                        format!(
                            "{} {}",
                            escape_control(&s.cron),
                            escape_control(&s.timezone)
                        )
                    },
                ),
                next,
                format!("{}+{}", job.active, job.waiting),
                last.map_or_else(
                    || "-".to_owned(),
                    |run| {
                        format!(
                            "#{} {} {}",
                            run.number,
                            phase_label(run.phase),
                            ago(run.created_at, now)
                        )
                    },
                ),
                job.skipped.to_string(),
                next_at.map_or_else(|| "-".to_owned(), local_time),
            ]
        })
        .collect();
    terminal.table(
        &[
            "JOB",
            "SCHEDULE",
            "NEXT",
            "ACTIVE+WAITING",
            "LAST RUN",
            "SKIPPED",
            "NEXT AT",
        ],
        rows,
    )?;
    Ok(())
}
