//! Waits for a backup operation to finish, and displays its progress.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use optimus_common::WorkloadKey;
use optimus_common::api::v1::{BackupPhase, BackupProgress, BackupRun, BackupRunResponse};

use super::format::{format_progress, task_label};
use crate::client::{Session, target};
use crate::flags::WaitArgs;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{format_elapsed, now};

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for a backup run to finish. Ctrl-C stops the wait, not the run.
pub(super) async fn wait_for_run(session: &Session, key: &WorkloadKey, answer: BackupRunResponse, wait: &WaitArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let BackupRunResponse { mut run, mut index, backup: _ } = answer;
    let name = format!("{} of {key}", task_label(run.task));
    let Some(limit) = wait.limit() else {
        if terminal.json {
            terminal.json_document(&run)?;
        }
        terminal.note(&format!("{name}: asked for, as number {}\n  hint: optimus backup", run.number));
        return Ok(());
    };
    terminal.note(&format!("{name}; ctrl-c stops waiting, not the work"));
    let until = tokio::time::Instant::now() + limit;
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let at = format!("{}/backup-runs/{}", target::path(key), run.number);
    let progress = format!("{at}/progress");
    let line = terminal
        .stderr_tty
        .then(|| ProgressBar::new_spinner().with_style(ProgressStyle::with_template("  {wide_msg}").expect("a constant")));
    let mut first = None;
    let mut change = Box::pin(session.client.long_poll::<BackupRun>(&at, index, "cannot follow it"));
    while !run.phase.is_final() {
        tokio::select! {
            changed = &mut change => {
                let changed = changed?;
                index = changed.index.unwrap_or(index);
                run = changed.value;
                change = Box::pin(session.client.long_poll::<BackupRun>(&at, index, "cannot follow it"));
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL), if line.is_some() => {
                // Progress is for display only, so errors are ignored. The long poll above tracks the run's state.
                let Ok(now) = session.client.get::<BackupProgress>(&progress, &[], "cannot tell how far it is").await else { continue };
                let (since, before) = *first.get_or_insert((tokio::time::Instant::now(), now.value.bytes));
                if let Some(line) = line.as_ref().filter(|_| now.value != BackupProgress::default()) {
                    line.set_message(format_progress(now.value, now.value.bytes.saturating_sub(before), since.elapsed()));
                    line.tick();
                }
            }
            () = tokio::time::sleep_until(until) => {
                let failure = Failure::new(Exit::TimedOut, format!("the {name} has not ended after {} s; it goes on", limit.as_secs()));
                return Err(failure.hint("optimus backup"));
            }
            _ = &mut interrupt => {
                terminal.note(&format!("detached; it goes on\n  hint: optimus backup cancel {key}"));
                return Err(Failure::quiet(Exit::Interrupted));
            }
        }
    }
    if terminal.json {
        terminal.json_document(&run)?;
    }
    let lasted = format_elapsed(run.ended_at.unwrap_or_else(now).since(run.created_at));
    match run.phase {
        BackupPhase::Succeeded => {
            terminal.note(&format!("done in {lasted}: {}", escape_control(&run.message)));
            Ok(())
        }
        BackupPhase::Cancelled => Err(Failure::new(Exit::Conflict, format!("the {name} was called off after {lasted}"))),
        _ => Err(Failure::new(Exit::Failed, format!("the {name} failed after {lasted}")).because(escape_control(&run.message))),
    }
}
