//! Waits for a backup operation to finish, and displays its progress.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use optimus_api_types::v1::{
    BackupPhase, BackupProgress, BackupRun, BackupRunResponse, BackupTask,
};
use optimus_common::WorkloadKey;
use optimus_common::backup::Finding;

use super::format::{format_progress, task_label};
use super::preview::advise_other_backup;
use crate::client::{Session, target};
use crate::flags::WaitArgs;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::with_zoned_times;
use crate::ui::output::{format_elapsed, now};
use crate::ui::wait::WaitNotice;

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const FOLLOW_ERROR: &str = "cannot follow the backup operation";
/// How long the server may be unreachable before the wait ends.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for a run to change after `index`, also across a restart of the server. Returns the run and its new index.
async fn next_change(
    session: &Session,
    path: &str,
    index: u64,
    name: &str,
) -> Result<(BackupRun, u64), Failure> {
    let mut unreachable_since = None;
    loop {
        // After an outage, request the current state, so that a later outage gets its own time limit.
        let response = match unreachable_since {
            None => {
                session
                    .client
                    .long_poll::<BackupRun>(path, index, FOLLOW_ERROR)
                    .await
            }
            Some(_) => {
                session
                    .client
                    .get::<BackupRun>(path, &[], FOLLOW_ERROR)
                    .await
            }
        };
        let failure = match response {
            Ok(response) => return Ok((response.value, response.index.unwrap_or(index))),
            Err(failure) if failure.exit == Exit::Unreachable => failure,
            Err(failure) => return Err(failure),
        };
        if unreachable_since.is_none() {
            session.terminal.note(&format!(
                "the server is unreachable, but the {name} continues; reconnecting"
            ));
        }
        let since = *unreachable_since.get_or_insert_with(tokio::time::Instant::now);
        if since.elapsed() > UNREACHABLE_MAX {
            return Err(failure
                .context(format!("stopped waiting; the {name} continues"))
                .hint("when the server is back, run `optimus backup` to see the result"));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Waits for a backup run to finish. Ctrl-C stops the wait, not the run.
pub async fn wait_for_run(
    session: &Session,
    key: &WorkloadKey,
    response: BackupRunResponse,
    wait: &WaitArgs,
) -> Result<(), Failure> {
    let run = wait_for_result(session, key, response, wait).await?;
    match run.is_some_and(|run| run.has_found(Finding::MayNotRestore)) {
        true => Err(
            Failure::new(Exit::Failed, format!("the backup of {key} may not restore"))
                .because("its repository has corrupt data, which new backups reuse")
                .hint("set `backup.to` to a new destination, deploy, and back up again"),
        ),
        false => Ok(()),
    }
}

/// Like [`wait_for_run`], but returns the ended run, unless the user chose not to wait.
pub async fn wait_for_result(
    session: &Session,
    key: &WorkloadKey,
    response: BackupRunResponse,
    wait: &WaitArgs,
) -> Result<Option<BackupRun>, Failure> {
    let terminal = session.terminal;
    let BackupRunResponse {
        mut run,
        mut index,
        backup,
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
        return Ok(None);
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
    let mut change = Box::pin(next_change(session, &run_path, index, &name));
    while !run.phase.is_final() {
        tokio::select! {
            changed = &mut change => {
                (run, index) = changed?;
                change = Box::pin(next_change(session, &run_path, index, &name));
            }
            _ = ticks.tick() => {
                let detail = if run.message.is_empty() { String::new() } else { format!(": {}", with_zoned_times(&escape_control(&run.message))) };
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
                with_zoned_times(&escape_control(&run.message))
            ));
            Ok(Some(run))
        }
        BackupPhase::Cancelled => Err(Failure::new(
            Exit::Conflict,
            format!("the {name} was cancelled after {duration}"),
        )),
        _ => {
            let mut failure =
                Failure::new(Exit::Failed, format!("the {name} failed after {duration}"))
                    .because(escape_control(&run.message));
            if let Some(backup) = backup.filter(|_| run.task == BackupTask::Restore) {
                failure.hint = advise_other_backup(session, key, &backup, &run).await;
            }
            Err(failure)
        }
    }
}
