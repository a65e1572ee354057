//! Waits for a backup operation to finish, and displays its progress.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use optimus_api_types::v1::{BackupPhase, BackupProgress, BackupRun, BackupRunResponse};
use optimus_common::WorkloadKey;

use super::format::{format_progress, task_label};
use crate::client::{Session, target};
use crate::flags::WaitArgs;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{format_elapsed, now};
use crate::ui::wait::WaitNotice;

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const FOLLOW_ERROR: &str = "cannot follow the backup operation";

/// Waits for a backup run to finish. Ctrl-C stops the wait, not the run.
pub(super) async fn wait_for_run(
    session: &Session,
    key: &WorkloadKey,
    response: BackupRunResponse,
    wait: &WaitArgs,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let BackupRunResponse {
        mut run,
        mut index,
        backup: _,
    } = response;
    let name = format!("{} of {key}", task_label(run.task));
    let Some(limit) = wait.limit() else {
        if terminal.json {
            terminal.json_document(&run)?;
        }
        terminal.note(&format!(
            "requested the {name} (operation {})\n  hint: optimus backup",
            run.number
        ));
        return Ok(());
    };
    terminal.note(&format!(
        "waiting for the {name}; Ctrl-C stops waiting but does not cancel it"
    ));
    let deadline = tokio::time::Instant::now() + limit;
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let run_path = format!("{}/backup-runs/{}", target::path(key), run.number);
    let progress_path = format!("{run_path}/progress");
    let spinner = terminal.stderr_tty.then(|| {
        ProgressBar::new_spinner()
            .with_style(ProgressStyle::with_template("  {wide_msg}").expect("a constant"))
    });
    let mut first_sample = None;
    let mut notice = WaitNotice::start();
    let mut ticks = tokio::time::interval_at(
        tokio::time::Instant::now() + PROGRESS_INTERVAL,
        PROGRESS_INTERVAL,
    );
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut change = Box::pin(session.client.long_poll::<BackupRun>(
        &run_path,
        index,
        FOLLOW_ERROR,
    ));
    while !run.phase.is_final() {
        tokio::select! {
            changed = &mut change => {
                let changed = changed?;
                index = changed.index.unwrap_or(index);
                run = changed.value;
                change = Box::pin(session.client.long_poll::<BackupRun>(&run_path, index, FOLLOW_ERROR));
            }
            _ = ticks.tick() => {
                let detail = if run.message.is_empty() { String::new() } else { format!(": {}", escape_control(&run.message)) };
                let waiting = format!("waiting for the {name}{detail}");
                let Some(spinner) = &spinner else {
                    notice.report(&waiting);
                    continue;
                };
                // Progress is for display only, so errors are ignored. The long poll above tracks the run's state.
                let fetched = session.client.get::<BackupProgress>(&progress_path, &[], "cannot read the progress").await;
                spinner.set_message(match fetched.map(|response| response.value) {
                    Ok(done) if done != BackupProgress::default() => {
                        let (since, before) = *first_sample.get_or_insert((tokio::time::Instant::now(), done.bytes));
                        format_progress(done, done.bytes.saturating_sub(before), since.elapsed())
                    }
                    _ => format!("{waiting} ({})", format_elapsed(now().since(run.created_at))),
                });
                spinner.tick();
            }
            () = tokio::time::sleep_until(deadline) => {
                let failure = Failure::new(Exit::TimedOut, format!("timed out after {}s; the {name} continues", limit.as_secs()));
                return Err(failure.hint("optimus backup"));
            }
            _ = &mut interrupt => {
                terminal.note(&format!("stopped waiting; the {name} continues\n  hint: optimus backup cancel {key}"));
                return Err(Failure::quiet(Exit::Interrupted));
            }
        }
    }
    if terminal.json {
        terminal.json_document(&run)?;
    }
    let duration = format_elapsed(run.ended_at.unwrap_or_else(now).since(run.created_at));
    match run.phase {
        BackupPhase::Succeeded => {
            terminal.note(&format!(
                "done in {duration}: {}",
                escape_control(&run.message)
            ));
            Ok(())
        }
        BackupPhase::Cancelled => Err(Failure::new(
            Exit::Conflict,
            format!("the {name} was cancelled after {duration}"),
        )),
        _ => Err(
            Failure::new(Exit::Failed, format!("the {name} failed after {duration}"))
                .because(escape_control(&run.message)),
        ),
    }
}
