//! The work of each kind of stage.
//!
//! A step reads one snapshot of the state, makes at most a few writes and returns; it never waits for a build, job or
//! deployment. Every step can be repeated, because its API calls have idempotency keys.

mod context;
mod deploy;
mod deploy_jobs;
mod guard;
mod history;
mod job_spec;
mod jobs;
mod rollback;
mod select;
mod site_access;
mod source;
#[cfg(test)]
mod tests;

use optimus_api_types::pipelines::{StageKind, StageStatus};
use optimus_common::Span;
use optimus_control_plane::git::Git;
use optimus_core::pipelines::{StageGate, stage_gate};
use optimus_core::state::{Feature, StageStep};

pub(super) use context::Stage;
use context::{StageError, StageResult};
pub(super) use jobs::remove_expired_jobs;

/// Maximum time for aborting a stage, during which other runs cannot use its environment.
const ABORT_MAX: Span = Span::secs(15 * 60);

/// Does the next thing for a stage. `failures` counts the directly preceding steps that returned an error.
///
/// # Errors
/// Returns the cause of a transient failure. Any other failure ends the run.
pub(super) async fn step(stage: &Stage, git: &Git, failures: u32) -> Result<(), String> {
    match Box::pin(guard::may_continue(stage, git)).await {
        Ok(true) => Box::pin(work(stage, git, failures)).await,
        Ok(false) => Ok(()),
        Err(error) => {
            // A stage that waits still follows its deployments while the git host is down.
            if stage.record().status == StageStatus::Waiting {
                Box::pin(work(stage, git, failures)).await?;
            }
            retry_after(stage, error).await
        }
    }
}

async fn work(stage: &Stage, git: &Git, failures: u32) -> Result<(), String> {
    let result = match stage.run.aborting {
        Some(_) => Box::pin(abort(stage)).await,
        None => match Box::pin(advance(stage, git, failures)).await {
            Err(StageError::Held(hazards))
                if stage.record().spec.kind.deploys()
                    && stage.state.supports(Feature::Admission) =>
            {
                stage.propose(StageStep::Hazards(hazards)).await
            }
            Err(error @ StageError::Held(_)) => Box::pin(fail(stage, error.to_string())).await,
            Err(StageError::Failed(reason)) => Box::pin(fail(stage, reason)).await,
            result => result,
        },
    };
    let Err(error) = result else { return Ok(()) };
    retry_after(stage, error).await
}

async fn retry_after(stage: &Stage, error: StageError) -> Result<(), String> {
    // If the note cannot be stored either, the next step will fail for the same reason.
    let _ = stage
        .note(format!("Retrying after an error: {error}"))
        .await;
    Err(error.to_string())
}

async fn advance(stage: &Stage, git: &Git, failures: u32) -> StageResult {
    if stage.record().status == StageStatus::Pending {
        return begin(stage).await;
    }
    if stage.is_overdue() {
        return stage.propose(StageStep::TimeOut).await;
    }
    match (stage.record().spec.kind, rollback::cause(stage)) {
        (StageKind::Source, _) => Box::pin(source::advance(stage, git, failures)).await,
        (StageKind::Build, _) => Box::pin(jobs::advance_build(stage)).await,
        (_, Some(reason)) => match Box::pin(rollback::advance(stage)).await? {
            Some(outcome) => {
                stage
                    .propose(StageStep::Fail {
                        reason: format!("{reason}; {outcome}"),
                    })
                    .await
            }
            None => Ok(()),
        },
        (StageKind::Test | StageKind::Check, _) => Box::pin(jobs::advance_command(stage)).await,
        (StageKind::Deploy | StageKind::Promote, _) => Box::pin(deploy::advance(stage, git)).await,
        (StageKind::Approve, _) => Ok(()),
    }
}

async fn begin(stage: &Stage) -> StageResult {
    if source::follows_another_fetch(stage) {
        return Ok(());
    }
    match stage_gate(&stage.state, &stage.run) {
        // The first attempt records the reason for the wait.
        StageGate::Busy { .. } if stage.record().reason.is_some() => Ok(()),
        StageGate::Busy { .. } | StageGate::Open | StageGate::Overtaken { .. } => {
            stage.propose(StageStep::Begin).await
        }
    }
}

/// Fails the stage. A check first has to roll back, which later steps do.
async fn fail(stage: &Stage, reason: String) -> StageResult {
    jobs::stop(stage).await?;
    if stage.record().spec.kind == StageKind::Check && rollback::cause(stage).is_none() {
        return rollback::begin(stage, reason).await;
    }
    stage.propose(StageStep::Fail { reason }).await
}

/// Stops the work of a stage that was cancelled, superseded or timed out.
async fn abort(stage: &Stage) -> StageResult {
    let is_abandoned = stage
        .run
        .ended_at
        .is_some_and(|ended_at| stage.now().since(ended_at) > ABORT_MAX);
    let note = match is_abandoned {
        true => Some(format!(
            "Gave up stopping the stage's work after {ABORT_MAX}"
        )),
        false => match Box::pin(stop_work(stage)).await {
            Ok(true) => None,
            Ok(false) => return Ok(()),
            Err(StageError::Failed(reason)) => {
                Some(format!("Failed to stop the stage's work: {reason}"))
            }
            Err(error) => return Err(error),
        },
    };
    if let Some(note) = note {
        stage.note(note).await?;
    }
    stage.propose(StageStep::Aborted).await
}

/// Returns whether the stage's work has been stopped.
async fn stop_work(stage: &Stage) -> StageResult<bool> {
    let kind = stage.record().spec.kind;
    let status = stage.record().status;
    if kind.deploys() {
        deploy::abort(stage).await?;
    }
    jobs::stop(stage).await?;
    // A stage that timed out has failed. One that was cancelled says nothing about the release.
    let has_timed_out =
        status == StageStatus::Failed && (kind == StageKind::Check || kind.deploys());
    if has_timed_out || rollback::cause(stage).is_some() {
        let Some(outcome) = rollback::advance(stage).await? else {
            return Ok(false);
        };
        stage
            .note(format!("The stage did not pass; {outcome}"))
            .await?;
    }
    Ok(true)
}
