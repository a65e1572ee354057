//! Follows a pipeline run, and turns its outcome into an exit code.

use std::time::Duration;

use optimus_api_types::pipelines::{PipelineRun, PipelineStatus, StageKind, StageStatus};
use optimus_common::reason::code;
use tokio::time::Instant;

use super::format::{approval_hint, current_stage, message_text, stage_detail, stage_status};
use super::select::RunId;
use crate::client::Session;
use crate::commands::vars::INITIAL_VARIABLE_HINT;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Paint, Terminal, format_elapsed, now};
use crate::ui::progress::heartbeat::Heartbeat;
use crate::ui::remote_text::{commit_text, escaped_line};

/// Time the server may be unreachable, during a restart or an election, before following fails.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);
/// Pause before another request after the server was unreachable.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowMode {
    /// Follows until the run ends or is held for a hazard. `--json` prints the run after each change.
    Watch,
    /// Also stops when the run waits for approval, as `optimus deploy` does. `--json` prints only the last state.
    AfterAction,
}

/// Reports the progress of a run. Ctrl-C and the time limit stop the wait, not the run.
pub(super) async fn follow(
    session: &Session,
    mut run: PipelineRun,
    limit: Duration,
    mode: FollowMode,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let id = RunId::of(&run);
    let resume = format!("resume following with `optimus pipelines follow {id}`");
    let timeout = tokio::time::sleep(limit);
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(timeout, interrupt);
    let mut heartbeat = Heartbeat::new(terminal);
    let mut shown = None;
    let mut index = run.revision;
    let waited = loop {
        if shown.as_ref() != Some(&run) {
            if terminal.json && mode == FollowMode::Watch {
                terminal.json_line(&run)?;
            }
            for line in progress_lines(shown.as_ref(), &run, terminal.stderr_paint()) {
                terminal.note(&line);
                heartbeat.reset();
            }
            shown = Some(run.clone());
        }
        if run.status.is_final()
            || !run.hazards().is_empty()
            || (mode == FollowMode::AfterAction && run.status == PipelineStatus::Waiting)
        {
            break Ok(());
        }
        let stage = current_stage(&run)
            .map(|stage| format!(" at stage {}", escaped_line(&stage.spec.name)))
            .unwrap_or_default();
        let reason = run
            .reason
            .as_ref()
            .map(|reason| format!("; {}", message_text(reason)))
            .unwrap_or_default();
        let waiting = format!("run {id} is {}{stage}{reason}", run.status.as_str());
        tokio::select! {
            polled = heartbeat.during(&waiting, poll(session, &id, index)) => match polled {
                Ok(polled) => (run, index) = polled,
                Err(failure) => break Err(failure),
            },
            () = &mut timeout => {
                let failure = Failure::new(Exit::TimedOut, format!("timed out after {}s; the run continues", limit.as_secs()));
                break Err(failure.because(waiting.as_str()).hint(resume));
            }
            _ = &mut interrupt => {
                terminal.note(&format!("detached; the run continues\n  hint: {resume}"));
                break Err(Failure::quiet(Exit::Interrupted));
            }
        }
    };
    if terminal.json && mode == FollowMode::AfterAction {
        terminal.json_document(&run)?;
    }
    waited.and_then(|()| report_outcome(&run, terminal))
}

/// Sends a long poll, and returns the run with the index for the next poll.
async fn poll(session: &Session, id: &RunId, index: u64) -> Result<(PipelineRun, u64), Failure> {
    let started = Instant::now();
    let headline = format!("cannot follow pipeline run {id}");
    loop {
        match session
            .client
            .long_poll::<PipelineRun>(&id.path(), index, &headline)
            .await
        {
            Ok(response) => {
                let index = response.index.unwrap_or(response.value.revision).max(index);
                return Ok((response.value, index));
            }
            Err(failure)
                if failure.exit == Exit::Unreachable && started.elapsed() < UNREACHABLE_MAX =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Describes what changed in a run since it was last `shown`.
fn progress_lines(shown: Option<&PipelineRun>, run: &PipelineRun, paint: Paint) -> Vec<String> {
    let mut lines = Vec::new();
    if shown.is_none() {
        lines.push(format!(
            "run {} of {}",
            RunId::of(run),
            escaped_line(&run.git_ref.to_string())
        ));
    }
    if shown.is_none_or(|shown| shown.commit != run.commit) {
        lines.extend(
            run.commit
                .as_ref()
                .map(|commit| format!("commit {}", commit_text(commit))),
        );
    }
    for (position, stage) in run.stages.iter().enumerate() {
        let before = shown.and_then(|shown| shown.stages.get(position));
        let name = escaped_line(&stage.spec.name);
        // Stages that ended before following began get only their status line.
        if shown.is_some() || stage.status.is_active() {
            let notes = stage
                .notes
                .iter()
                .filter(|note| before.is_none_or(|before| !before.notes.contains(note)));
            lines.extend(
                notes.map(|note| format!("{name}: {}", paint.dim(&message_text(&note.text)))),
            );
        }
        let changed = before
            .is_none_or(|before| (before.status, &before.reason) != (stage.status, &stage.reason));
        if changed && !matches!(stage.status, StageStatus::Pending | StageStatus::Skipped) {
            let detail = Some(stage_detail(stage))
                .filter(|detail| !detail.is_empty())
                .map(|detail| format!(" ({detail})"));
            lines.push(format!(
                "{name}: {}{}",
                stage_status(stage.status, paint),
                detail.unwrap_or_default()
            ));
            if stage.status == StageStatus::Waiting && stage.hazards.is_empty() {
                lines.extend(approval_hint(run).map(|hint| format!("  hint: {hint}")));
            }
        }
    }
    lines
}

fn report_outcome(run: &PipelineRun, terminal: Terminal) -> Result<(), Failure> {
    let id = RunId::of(run);
    let status = run.status.as_str();
    let reason = run.reason.as_deref().map(message_text);
    let failure = |exit, summary: String| Failure {
        causes: Vec::from_iter(reason.clone()),
        ..Failure::new(exit, summary)
    };
    if !run.hazards().is_empty() {
        let mut held = Failure::new(Exit::Conflict, format!("pipeline run {id} is held"))
            .with_code(&code::CHANGE_HELD);
        held.causes
            .extend(run.hazards().iter().map(ToString::to_string));
        held.detail
            .extend(run.hazards().iter().flat_map(crate::ui::hazards::evidence));
        held.hint = approval_hint(run);
        return Err(held);
    }
    let summary = match run.status {
        PipelineStatus::Failed => {
            let stage = current_stage(run)
                .map(|stage| format!(" --stage {}", stage.spec.name))
                .unwrap_or_default();
            let mut hint = format!("optimus pipelines logs {id}{stage}");
            if current_stage(run).is_some_and(|stage| stage.spec.kind == StageKind::Build) {
                hint = format!(
                    "see `{hint}`; {INITIAL_VARIABLE_HINT}, then run `optimus pipelines retry {id}`"
                );
            }
            return Err(failure(Exit::Failed, format!("pipeline run {id} failed")).hint(hint));
        }
        PipelineStatus::Cancelled => {
            return Err(failure(
                Exit::Failed,
                format!("pipeline run {id} was cancelled"),
            ));
        }
        PipelineStatus::Superseded => {
            return Err(failure(
                Exit::Conflict,
                format!("pipeline run {id} was superseded"),
            ));
        }
        PipelineStatus::Succeeded => format!(
            "succeeded in {}",
            format_elapsed(run.ended_at.unwrap_or_else(now).since(run.created_at))
        ),
        PipelineStatus::Skipped => format!(
            "was skipped{}",
            reason
                .as_ref()
                .map(|reason| format!(": {reason}"))
                .unwrap_or_default()
        ),
        PipelineStatus::Queued | PipelineStatus::Running | PipelineStatus::Waiting => {
            format!("is {status}")
        }
    };
    terminal.note(&format!("run {id} {summary}"));
    Ok(())
}
