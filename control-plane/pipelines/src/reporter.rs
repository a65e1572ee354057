//! The leader task that sends the status of runs to the git host, as commit statuses.
//!
//! Each run has a cursor in the replicated state, so a new leader sends what is left. Only a run's latest status is
//! sent. No run waits for the host.

use std::sync::Arc;
use std::time::Duration;

use optimus_api_types::pipelines::{GitHostKind, GitRef, PipelineStatus, StageKind, StageStatus};
use optimus_api_types::v1::{Hazard, HazardName, Rehearsal, RehearsalResult};
use optimus_control_plane::git::hosts::{CommitState, CommitStatus};
use optimus_control_plane::git::{Git, GitError, Remote};
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;
use optimus_core::state::{
    ApplyResult, Command, PIPELINE_TEXT_MAX, PipelineChange, PipelineRun, Repository, State,
};
use optimus_insight::notifications::text::one_line;
use tokio::task::{JoinError, JoinSet};

use crate::deps::PipelineDeps;
use crate::host_jobs::{HostJobs, JobEnd};

/// Runs one job for each status that is being sent.
pub(crate) struct ReportTask {
    deps: PipelineDeps,
    git: Git,
    jobs: HostJobs,
}

impl ReportTask {
    pub fn new(deps: PipelineDeps) -> Self {
        ReportTask {
            git: Git::new(deps.allow_loopback),
            deps,
            jobs: HostJobs::default(),
        }
    }
}

impl LeaderTask for ReportTask {
    const NAME: &'static str = "commit statuses";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(200),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = JobEnd;

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        let interval = |row: &Repository| {
            (state.can_write_to_host(row) && next_run(&state, row).is_some())
                .then_some(Duration::ZERO)
        };
        let job = |repository| report_next(self.deps.clone(), self.git.clone(), repository);
        let next = self
            .jobs
            .start_due(&state, store.env.clock.monotonic(), interval, job);
        NextPass::within(next.unwrap_or(Self::PERIOD).min(Self::PERIOD))
    }

    fn reset(&mut self) {
        self.jobs.reset();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<JobEnd>> {
        Some(&mut self.jobs.running)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<JobEnd, JoinError>) {
        self.jobs.finish(ended, store.env.clock.monotonic());
    }
}

/// Returns the oldest run with an unsent status. In this order, the later of two runs of a commit determines its status.
fn next_run<'s>(state: &'s State, repository: &Repository) -> Option<&'s Arc<PipelineRun>> {
    state
        .pipeline_runs(&repository.project)
        .find(|run| run.needs_report())
}

/// Sends one status and records the outcome. Returns false if it must be sent again.
async fn report_next(deps: PipelineDeps, git: Git, repository: Arc<Repository>) -> bool {
    let state = deps.store.state();
    let Some(run) = next_run(&state, &repository).cloned() else {
        return true;
    };
    let sent = send(&deps, &git, &state, &repository, &run).await;
    let blocks_others = state
        .pipeline_runs(&run.project)
        .any(|later| later.number > run.number && later.needs_report());
    let is_settled = sent
        .as_ref()
        .err()
        .is_none_or(|error| !should_retry(error, blocks_others));
    let error = sent
        .err()
        .map(|error| one_line(&error.to_string(), PIPELINE_TEXT_MAX));
    if let Some(error) = &error {
        if !is_settled
            && repository
                .report_failure
                .as_ref()
                .is_some_and(|known| known.error == *error)
        {
            return false;
        }
        tracing::warn!(project = %run.project, run = run.number, error, "failed to send a commit status");
    }
    let version = if is_settled {
        run.status_version
    } else {
        run.reported_version
    };
    let change = PipelineChange::Reported {
        run: run.number,
        version,
        error,
    };
    let recorded = deps
        .store
        .propose_as_leader(Command::Pipeline {
            project: run.project.clone(),
            change,
        })
        .await;
    is_settled && matches!(recorded, Ok(ApplyResult::Done { .. }))
}

/// Returns whether a status is sent again. One that the host rejects, or whose commit is gone, must not block later ones.
/// GitLab also denies access for single commits, such as those of a protected branch.
fn should_retry(error: &GitError, blocks_others: bool) -> bool {
    match error {
        GitError::Invalid(_) | GitError::NotFound(_) => false,
        GitError::Denied(_) => !blocks_others,
        _ => true,
    }
}

async fn send(
    deps: &PipelineDeps,
    git: &Git,
    state: &State,
    repository: &Repository,
    run: &PipelineRun,
) -> Result<(), GitError> {
    let host = git.host_api(&Remote::open(&*deps.secrets, state, repository)?);
    let (Some(host), Some(sha)) = (host, run.sha()) else {
        return Ok(());
    };
    // An interrupted run can end after a later run of the same commit has sent its status.
    let is_replaced = |later: &Arc<PipelineRun>| {
        later.number > run.number
            && later.reported_version > 0
            && later.sha() == Some(sha)
            && context(later) == context(run)
// GitLab keeps a status for each ref.
&& (repository.settings.host != GitHostKind::Gitlab || later.git_ref == run.git_ref)
    };
    if matches!(
        run.status,
        PipelineStatus::Superseded | PipelineStatus::Cancelled
    ) && state.pipeline_runs(&run.project).any(is_replaced)
    {
        return Ok(());
    }
    host.post_status(
        sha,
        &commit_status(state, repository.settings.cluster_url.as_deref(), run),
    )
    .await
}

/// Returns the name of a run's check. A commit has separate checks as a branch's head, a tag and a pull request, so that
/// a pull request cannot replace the status of a deployment.
fn context(run: &PipelineRun) -> String {
    let suffix = match run.git_ref {
        GitRef::Branch { .. } => "",
        GitRef::Tag { .. } => "/tag",
        GitRef::PullRequest { .. } => "/preview",
    };
    format!("optimus/{}{suffix}", run.project)
}

/// Returns the worst result of the run's rehearsals.
fn rehearsal_result(state: &State, run: &PipelineRun) -> Option<RehearsalResult> {
    (run.stages.iter().flat_map(|stage| &stage.releases))
        .filter_map(|release| {
            state
                .deployments
                .get(&release.deployment?)?
                .rehearsal
                .as_ref()
        })
        .filter_map(|gate| Some(Rehearsal::new(gate.report.as_ref()?, &gate.accepted()).result))
        .max()
}

/// Describes a run for the git host. Reasons are left out, because a public repository shows its statuses to everyone.
fn commit_status(state: &State, cluster_url: Option<&str>, run: &PipelineRun) -> CommitStatus {
    let stage = run
        .stages
        .iter()
        .find(|stage| stage.status != StageStatus::Succeeded);
    let name = stage.map_or("", |stage| stage.spec.name.as_str());
    let is_preview_ready = run.status == PipelineStatus::Succeeded && run.pull_request.is_some();
    let preview_url = run
        .stages
        .iter()
        .rev()
        .find_map(|stage| stage.url.clone())
        .filter(|_| is_preview_ready);
    let rehearsal = rehearsal_result(state, run).map_or(String::new(), |result| {
        format!("; rehearsal {}", result.as_str())
    });
    let (state, outcome) = match run.status {
        PipelineStatus::Queued => (CommitState::Pending, "is queued".to_owned()),
        PipelineStatus::Running => (CommitState::Running, format!("is running stage {name}")),
        PipelineStatus::Waiting if !run.hazards().is_empty() => {
            let names = HazardName::join(&Hazard::names(run.hazards()));
            (CommitState::Pending, format!("is held for {names}"))
        }
        PipelineStatus::Waiting
            if stage.is_some_and(|stage| stage.spec.kind == StageKind::Approve) =>
        {
            (CommitState::Pending, "is waiting for approval".to_owned())
        }
        PipelineStatus::Waiting => (CommitState::Pending, format!("is waiting in stage {name}")),
        PipelineStatus::Succeeded => (
            CommitState::Success,
            preview_url.as_ref().map_or("succeeded".to_owned(), |url| {
                format!("deployed the preview to {url}")
            }),
        ),
        PipelineStatus::Failed if run.has_checkpoint(PipelineRun::ROLLED_BACK) => (
            CommitState::Failure,
            format!("was rolled back after stage {name}"),
        ),
        PipelineStatus::Failed => (CommitState::Failure, format!("failed in stage {name}")),
        PipelineStatus::Cancelled => (CommitState::Cancelled, "was cancelled".to_owned()),
        PipelineStatus::Superseded => (
            CommitState::Cancelled,
            "was superseded by a later run".to_owned(),
        ),
        PipelineStatus::Skipped => (CommitState::Success, "was skipped".to_owned()),
    };
    let run_url = cluster_url.map(|base| {
        format!(
            "{}/pipelines/{}/{}",
            base.trim_end_matches('/'),
            run.project,
            run.number
        )
    });
    let caveat = if run.warnings().next().is_some() {
        ", with warnings"
    } else {
        ""
    };
    CommitStatus {
        context: context(run),
        state,
        description: format!("Run {} {outcome}{caveat}{rehearsal}", run.number),
        url: preview_url.or(run_url),
        ref_name: match &run.git_ref {
            GitRef::Branch { name } | GitRef::Tag { name } => Some(name.clone()),
            // With the branch's name, GitLab would create a pipeline that displaces the merge request's own.
            GitRef::PullRequest { .. } => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_outage_delays_later_statuses() {
        let errors = [GitError::Unavailable, GitError::Denied, GitError::Invalid]
            .map(|error| error(String::new()));
        assert_eq!(
            errors.each_ref().map(|error| should_retry(error, true)),
            [true, false, false]
        );
        assert_eq!(
            errors.each_ref().map(|error| should_retry(error, false)),
            [true, true, false]
        );
    }
}
