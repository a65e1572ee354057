//! Decisions that compare a run with the other runs of its ref: duplicates, successors and retries.
//!
//! - A commit counts as dropped if it is not among its ref's last 50 first parents. A revert is recognised by the message of
//!   `git revert`, or by a file that has returned to an earlier version. A change that is undone by hand among other edits to
//!   the same file is not recognised.
//! - A deployment that waits for a freeze or a build learns of a revert from a webhook or the next poll.
//! - Polls cover 2,000 refs. Beyond that, tags and then other refs rely on webhooks. The connection's branch is always polled.

use optimus_common::Name;
use optimus_common::model::pipelines::{PipelineStatus, PipelineTrigger, StageStatus};
use optimus_common::spec::pipeline::StageKind;

use crate::state::{Feature, NewPipelineRun, PipelineError, PipelineRun, Repository, State};

/// Returns whether a webhook or poll announces a commit that already has a run. Only the ref's newest run counts, so a
/// force-push back to an earlier commit runs again.
pub fn is_duplicate(state: &State, project: &Name, request: &NewPipelineRun) -> bool {
    let Some(sha) = request
        .sha
        .as_deref()
        .filter(|_| request.trigger != PipelineTrigger::Manual)
    else {
        return false;
    };
    let mut runs = state
        .pipeline_runs(project)
        .rev()
        .filter(|run| run.git_ref == request.git_ref)
        .peekable();
    if runs
        .peek()
        .is_some_and(|newest| covers_commit(state, newest, sha))
    {
        return true;
    }
    // A fork's head is not fetched before approval, so only its history shows that a delivery is late.
    let is_fork = request.pull_request.as_ref().is_some_and(|pull| pull.fork);
    is_fork
        && request.trigger == PipelineTrigger::Webhook
        && !request.reopened
        && runs.skip(1).any(|run| run.sha() == Some(sha))
}

/// Returns the ref's previous run if it has the commit that `run` has just fetched, which makes `run` unnecessary.
pub fn duplicated_run(state: &State, run: &PipelineRun) -> Option<u64> {
    let sha = run.sha().filter(|_| !run.is_requested())?;
    let is_earlier = |other: &PipelineRun| {
        other.git_ref == run.git_ref && other.number < run.number && other.source.is_some()
    };
    let previous = state
        .pipeline_runs(&run.project)
        .rfind(|other| is_earlier(other))?;
    covers_commit(state, previous, sha).then_some(previous.number)
}

/// Returns whether `run` makes another automatic run of the commit `sha` pointless.
fn covers_commit(state: &State, run: &PipelineRun, sha: &str) -> bool {
    if run.sha() != Some(sha)
        || run.has_checkpoint(PipelineRun::WITHDRAWN)
        || is_outdated_skip(state, run)
    {
        return false;
    }
    match (run.ended_at, &run.pull_request) {
        (None, _) => true,
        // The commit was never fetched, for example because the git host was down.
        (Some(_), _) if run.commit.is_none() => false,
        // A reopened pull request needs a new preview.
        (Some(ended_at), Some(pull)) if run.status != PipelineStatus::Failed => state
            .preview(&run.project, pull.number)
            .is_some_and(|preview| preview.removing.is_none() && preview.created_at <= ended_at),
        (Some(_), _) => true,
    }
}

/// Returns whether a run was skipped under settings that have since been replaced.
pub(super) fn is_outdated_skip(state: &State, run: &PipelineRun) -> bool {
    run.status == PipelineStatus::Skipped
        && state.had(Feature::PipelineTrust)
        && state
            .repository(&run.project)
            .is_some_and(|row| row.revision > run.created_index)
}

/// Returns a later run of the same ref that is in progress or has succeeded, so that `run` need not wait for a user.
pub fn successor(state: &State, run: &PipelineRun) -> Option<u64> {
    let later = state
        .pipeline_runs(&run.project)
        .rev()
        .take_while(|other| other.number > run.number);
    let mut fetched = later.filter(|other| other.git_ref == run.git_ref && other.source.is_some());
    fetched
        .find(|other| !other.status.is_final() || other.status == PipelineStatus::Succeeded)
        .map(|other| other.number)
}

/// Returns the position of the stage from which a retry starts. It may be earlier than the `requested` stage.
pub fn retry_position(
    state: &State,
    repository: &Repository,
    run: &PipelineRun,
    requested: Option<&str>,
) -> Result<usize, PipelineError> {
    let number = run.number;
    let incomplete = run
        .stages
        .iter()
        .position(|stage| stage.status != StageStatus::Succeeded);
    let incomplete = incomplete.filter(|_| {
        matches!(
            run.status,
            PipelineStatus::Failed | PipelineStatus::Cancelled
        )
    });
    let incomplete = incomplete.ok_or(PipelineError::NotRetryable(number))?;
    if run.aborting.is_some() {
        return Err(PipelineError::Aborting(number));
    }
    let mut from = match requested {
        None => incomplete,
        Some(name) => {
            let unknown = || PipelineError::NoSuchStage {
                run: number,
                stage: name.chars().take(optimus_common::ids::NAME_MAX).collect(),
            };
            run.stages
                .iter()
                .position(|stage| stage.spec.name == name)
                .ok_or_else(unknown)?
        }
    };
    if from > incomplete {
        return Err(PipelineError::EarlierStageIncomplete {
            run: number,
            stage: run.stages[incomplete].spec.name.clone(),
        });
    }
    // A failed check has rolled its deployment back.
    if run.stages[incomplete].spec.kind == StageKind::Check
        && let Some((deploy, _)) = run.deploy_before(incomplete as u32)
    {
        from = from.min(deploy as usize);
    }
    if let Some(pull) = &run.pull_request {
        if !repository.settings.previews.enabled || repository.closed.contains(&pull.number) {
            return Err(PipelineError::PreviewClosed(pull.number));
        }
        // An expired preview must be created again.
        if state
            .preview(&run.project, pull.number)
            .is_none_or(|preview| preview.removing.is_some())
        {
            from = from.min(
                run.stages
                    .iter()
                    .position(|stage| stage.spec.kind == StageKind::Source)
                    .unwrap_or(0),
            );
        }
    }
    let environments = run.stages[from..]
        .iter()
        .filter_map(|stage| stage.spec.environment.as_ref());
    let deployer = environments
        .filter_map(|environment| repository.deployed.get(environment))
        .max()
        .copied();
    // A run without a commit would fetch the ref's head, which belongs to the newest run.
    let newest = state
        .pipeline_runs(&run.project)
        .rfind(|other| other.git_ref == run.git_ref)
        .filter(|_| run.commit.is_none());
    match deployer
        .max(newest.map(|newest| newest.number))
        .filter(|later| *later > number)
    {
        Some(by) => Err(PipelineError::Superseded { run: number, by }),
        None => Ok(from),
    }
}
