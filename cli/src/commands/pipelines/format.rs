//! Prints pipeline runs and previews. Branch names, commit messages and reasons are untrusted text.

use std::io;

use optimus_api_types::pipelines::{
    GitRef, PipelineRun, PipelineStage, PipelineStatus, PipelineTrigger, Preview, StageStatus,
};
use optimus_api_types::v1::{Hazard, HazardName};

use super::select::RunId;
use crate::ui::format::{ago, local_time, short_id, with_local_times};
use crate::ui::output::{Paint, Terminal, format_age, format_elapsed, now};
use crate::ui::remote_text::{commit_text, escaped_line, plain_text};

fn run_status(status: PipelineStatus, paint: Paint) -> String {
    match status {
        PipelineStatus::Succeeded => paint.good(status.as_str()),
        PipelineStatus::Failed => paint.bad(status.as_str()),
        PipelineStatus::Queued | PipelineStatus::Running | PipelineStatus::Waiting => {
            paint.busy(status.as_str())
        }
        PipelineStatus::Cancelled | PipelineStatus::Superseded | PipelineStatus::Skipped => {
            paint.dim(status.as_str())
        }
    }
}

pub(super) fn stage_status(status: StageStatus, paint: Paint) -> String {
    match status {
        StageStatus::Succeeded => paint.good(status.as_str()),
        StageStatus::Failed => paint.bad(status.as_str()),
        StageStatus::Running | StageStatus::Waiting => paint.busy(status.as_str()),
        StageStatus::Pending | StageStatus::Cancelled | StageStatus::Skipped => {
            paint.dim(status.as_str())
        }
    }
}

/// Formats a reason or a line of a stage's log, which may quote the output of a program.
pub(super) fn message_text(message: &str) -> String {
    with_local_times(&plain_text(message))
}

/// Returns the stage that is in progress, or the one at which the run stopped.
pub(super) fn current_stage(run: &PipelineRun) -> Option<&PipelineStage> {
    run.stages
        .iter()
        .find(|stage| !matches!(stage.status, StageStatus::Succeeded | StageStatus::Skipped))
}

/// Returns the command that lets a waiting run continue.
pub(super) fn approval_hint(run: &PipelineRun) -> Option<String> {
    if let [first, ..] = run.hazards() {
        let (remedy, names) = (
            message_text(&first.remedy),
            HazardName::join(&Hazard::names(run.hazards())),
        );
        return Some(format!(
            "{remedy}; or go ahead with `optimus pipelines accept {} {names}`",
            RunId::of(run)
        ));
    }
    if run.pending_approval().is_some() {
        return Some(format!(
            "continue with `optimus pipelines approve {}`",
            RunId::of(run)
        ));
    }
    let stage = current_stage(run).filter(|stage| stage.status == StageStatus::Waiting)?;
    let environment = stage.spec.environment.as_ref()?;
    let held = stage
        .releases
        .iter()
        .filter(|release| release.deployment.is_some());
    let commands: Vec<String> = held
        .map(|release| {
            format!(
                "`optimus approve {}/{environment}/{} --release {}`",
                run.project, release.workload, release.release
            )
        })
        .collect();
    (!commands.is_empty()).then(|| format!("continue with {}", commands.join(" and ")))
}

pub(super) fn print_runs(runs: &[PipelineRun], terminal: Terminal) -> io::Result<()> {
    let row = |run: &PipelineRun| {
        let commit = run.commit.as_ref();
        vec![
            RunId::of(run).to_string(),
            run_status(run.status, terminal.stdout_paint())
                + if run.warnings.is_empty() {
                    ""
                } else {
                    " (warnings)"
                },
            current_stage(run)
                .map_or_else(|| "-".to_owned(), |stage| escaped_line(&stage.spec.name)),
            match &run.git_ref {
                GitRef::Branch { name } => escaped_line(name),
                GitRef::Tag { name } => format!("tag:{}", escaped_line(name)),
                GitRef::PullRequest { number } => format!("#{number}"),
            },
            commit.map_or_else(|| "-".to_owned(), |commit| escaped_line(commit.short())),
            format_age(now().since(run.created_at)),
            commit
                .map(|commit| escaped_line(&commit.author))
                .unwrap_or_default(),
            commit
                .map(|commit| escaped_line(&commit.message))
                .unwrap_or_default(),
        ]
    };
    terminal.table(
        &[
            "ID", "STATUS", "STAGE", "REF", "COMMIT", "AGE", "AUTHOR", "MESSAGE",
        ],
        runs.iter().map(row).collect(),
    )
}

pub(super) fn print_run(run: &PipelineRun, terminal: Terminal) -> io::Result<()> {
    let now = now();
    let paint = terminal.stdout_paint();
    let trigger = match run.trigger {
        PipelineTrigger::Webhook => "a webhook",
        PipelineTrigger::Poll => "a poll",
        PipelineTrigger::Manual => run.started_by.as_deref().unwrap_or("a user"),
    };
    let pull_request = run.pull_request.as_ref().map(|request| {
        format!(
            " by {}{}: {}",
            request.author,
            if request.fork { " from a fork" } else { "" },
            request.title
        )
    });
    let deadline = current_stage(run).and_then(|stage| stage.deadline_at);
    let fields = [
        ("run", Some(RunId::of(run).to_string())),
        (
            "attempt",
            (run.attempt > 1).then(|| run.attempt.to_string()),
        ),
        ("status", Some(run_status(run.status, paint))),
        ("reason", run.reason.as_deref().map(message_text)),
        (
            "ref",
            Some(escaped_line(&format!(
                "{}{}",
                run.git_ref,
                pull_request.unwrap_or_default()
            ))),
        ),
        ("commit", run.commit.as_ref().map(commit_text)),
        (
            "started",
            Some(format!(
                "{} ({}) by {}",
                local_time(run.created_at),
                ago(run.created_at, now),
                escaped_line(trigger)
            )),
        ),
        (
            "deadline",
            deadline.map(|at| format!("{} ({})", local_time(at), ago(at, now))),
        ),
        ("preview", run.preview_url.as_deref().map(escaped_line)),
    ];
    for (key, value) in fields {
        if let Some(value) = value {
            terminal.paragraph(&format!("{key:<9} {value}"))?;
        }
    }
    for warning in &run.warnings {
        terminal.paragraph(&format!(
            "{}   {}",
            paint.busy("warning"),
            escaped_line(warning)
        ))?;
    }
    let row = |stage: &PipelineStage| {
        vec![
            escaped_line(&stage.spec.name),
            stage_status(stage.status, paint),
            stage
                .spec
                .environment
                .as_ref()
                .map_or_else(|| "-".to_owned(), ToString::to_string),
            stage.started_at.map_or_else(
                || "-".to_owned(),
                |at| format_elapsed(stage.ended_at.unwrap_or(now).since(at)),
            ),
            stage_detail(stage),
        ]
    };
    terminal.line("")?;
    terminal.table(
        &["STAGE", "STATUS", "ENVIRONMENT", "DURATION", "DETAIL"],
        run.stages.iter().map(row).collect(),
    )?;
    for line in run.hazards().iter().flat_map(crate::ui::hazards::evidence) {
        terminal.line(&format!("  {line}"))?;
    }
    if let Some(hint) = approval_hint(run) {
        terminal.note(&format!("  hint: {hint}"));
    }
    Ok(())
}

/// Describes why a stage waits or failed, or else what it produced.
pub(super) fn stage_detail(stage: &PipelineStage) -> String {
    if let Some(reason) = &stage.reason {
        return message_text(reason);
    }
    let builds = stage
        .builds
        .iter()
        .map(|build| format!("{} build {}", build.workload, short_id(build.id)));
    let releases = stage
        .releases
        .iter()
        .map(|release| format!("{} release {}", release.workload, release.release));
    let approver = stage
        .approved_by
        .as_ref()
        .map(|user| format!("approved by {user}"));
    escaped_line(
        &builds
            .chain(releases)
            .chain(approver)
            .chain(stage.url.clone())
            .collect::<Vec<_>>()
            .join(", "),
    )
}

pub(super) fn print_previews(previews: &[Preview], terminal: Terminal) -> io::Result<()> {
    let row = |preview: &Preview| {
        vec![
            format!("{}/{}", preview.project, preview.environment),
            preview
                .url
                .as_deref()
                .map_or_else(|| "-".to_owned(), escaped_line),
            if preview.removing.is_some() {
                "removing".to_owned()
            } else {
                ago(preview.expires_at, now())
            },
            preview.run.to_string(),
            escaped_line(&preview.pull_request.author),
            escaped_line(&preview.pull_request.title),
        ]
    };
    terminal.table(
        &[
            "ENVIRONMENT",
            "URL",
            "EXPIRES",
            "RUN",
            "AUTHOR",
            "DESCRIPTION",
        ],
        previews.iter().map(row).collect(),
    )
}
