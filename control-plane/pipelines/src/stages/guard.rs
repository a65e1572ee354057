//! Stops a run whose ref has lost its rights, or has dropped or reverted the run's commit.

use optimus_api_types::pipelines::StageStatus;
use optimus_control_plane::git::{Git, GitError, Remote, Withdrawal};
use optimus_core::pipelines::authority::revocation;
use optimus_core::pipelines::poll_cursor::cursor_name;
use optimus_core::state::{PipelineChange, StageStep};

use super::context::{self, Stage, StageError, StageResult};
use super::deploy;

/// The checkpoint that holds the [`ref_version`] at which a waiting stage last checked its commit.
const VERIFIED: &str = "verified";

/// Returns whether the stage may take its next step. The git host is queried before a deployment starts, and whenever
/// the ref of a waiting run may have moved.
pub(super) async fn may_continue(stage: &Stage, git: &Git) -> StageResult<bool> {
    let run = &stage.run;
    let settings = &stage.repository.settings;
    if run.aborting.is_some() || stage.is_overdue() {
        return Ok(true);
    }
    if let Some(reason) = revocation(settings, run) {
        return cancel(stage, reason).await.map(|()| false);
    }
    let is_waiting = stage.record().status == StageStatus::Waiting && run.commit.is_some();
    let unverified = is_waiting
        .then(|| ref_version(stage))
        .filter(|version| stage.checkpoint(VERIFIED) != Some(version.as_str()));
    if unverified.is_none() && !deploy::is_about_to_start(stage) {
        return Ok(true);
    }
    let unknown = |error: GitError| {
        StageError::Transient(format!(
            "failed to check that {} still has the commit: {error}",
            run.git_ref
        ))
    };
    let remote =
        Remote::open(&*stage.deps.secrets, &stage.state, &stage.repository).map_err(unknown)?;
    let withdrawal = Box::pin(git.withdrawal(&remote, run, settings.directory.as_deref()))
        .await
        .map_err(unknown)?;
    match (withdrawal, unverified) {
        (Some(Withdrawal { reason, head }), _) => {
            stage.propose(StageStep::Withdraw { reason, head }).await?
        }
        (None, Some(version)) => stage.set_checkpoint(VERIFIED, version, vec![]).await?,
        // A user may have cancelled the run or changed the connection during the query.
        (None, None) => {
            let now = Stage::current(&stage.deps, &run.project, run.number);
            return Ok(now.is_some_and(|now| {
                now.run.status_version == run.status_version
                    && now.repository.revision == stage.repository.revision
            }));
        }
    }
    Ok(false)
}

/// Returns a text that changes when a poll or a later run finds the ref at another commit.
fn ref_version(stage: &Stage) -> String {
    let run = &stage.run;
    let polled = stage
        .repository
        .heads
        .as_ref()
        .and_then(|heads| heads.get(&cursor_name(&run.git_ref)));
    let last_ended = stage
        .state
        .pipeline_runs(&run.project)
        .rfind(|other| other.git_ref == run.git_ref && other.status.is_final());
    format!(
        "{}/{}",
        polled.map_or("", String::as_str),
        last_ended.map_or(0, |other| other.number)
    )
}

async fn cancel(stage: &Stage, reason: String) -> StageResult {
    let change = PipelineChange::Cancel {
        run: stage.run.number,
        by: stage.repository.identity(),
        reason: Some(reason),
    };
    context::propose(&stage.deps.store, &stage.run.project, change).await
}
