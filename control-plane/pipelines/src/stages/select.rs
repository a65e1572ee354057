//! The first half of the `source` stage: selects the run's commit and evaluates the triggers.

use optimus_api_types::pipelines::{CommitInfo, PipelineTrigger};
use optimus_common::spec::pipeline::PipelineSpec;
use optimus_common::spec::{SpecError, SpecErrors, read_pipeline};
use optimus_control_plane::git::{Checkout, Git, GitError, Remote};
use optimus_core::pipelines::poll_cursor::{BRANCHES, missing_branch};
use optimus_core::pipelines::triggers::{
    commit_behind_marker, is_lagging, needs_trusted_triggers, path_bases, skip_marker, skip_reason,
};
use optimus_core::state::{PipelineChange, PipelineRun, StageRecord, StageStep};

use super::context::{self, Stage, StageError, StageResult};

/// Number of times that a fetch from an unavailable git host is repeated before the run fails.
pub(super) const FETCH_RETRIES_MAX: u32 = 3;
/// Maximum number of errors in the project file that a run's reason lists.
const FILE_ERRORS_MAX: usize = 3;

/// The reason why no commit was selected.
enum Stop {
    Skip(Option<CommitInfo>, String),
    Git(GitError),
    Stage(StageError),
}

impl From<GitError> for Stop {
    fn from(error: GitError) -> Self {
        Stop::Git(error)
    }
}

/// Fetches and records the commit to run. Returns `None` after skipping the run.
pub(super) async fn commit_to_run(
    stage: &Stage,
    git: &Git,
    failures: u32,
) -> StageResult<Option<Checkout>> {
    let run = &stage.run;
    let selected = match Remote::open(&*stage.deps.secrets, &stage.state, &stage.repository) {
        Ok(remote) => Box::pin(Selector { stage, git, remote }.select()).await,
        Err(error) => Err(Stop::Git(error)),
    };
    let checkout = match selected {
        Ok(checkout) => checkout,
        Err(Stop::Skip(commit, reason)) => {
            return stage
                .propose(StageStep::Skip { commit, reason })
                .await
                .map(|()| None);
        }
        Err(Stop::Stage(error)) => return Err(error),
        Err(Stop::Git(cause)) => {
            let error = fetch_error(run, &cause, failures);
            let is_outage = matches!(cause, GitError::Unavailable(_) | GitError::Denied(_));
            if is_outage && run.commit.is_none() && matches!(error, StageError::Failed(_)) {
                stage
                    .set_checkpoint(PipelineRun::UNREACHABLE, "true".into(), vec![])
                    .await?;
            }
            return Err(error);
        }
    };
    if run.commit.is_none() {
        let commit = commit_info(&checkout);
        let notes = vec![format!(
            "Fetched commit {} of {}",
            commit.short(),
            run.git_ref
        )];
        stage
            .add(StageRecord {
                notes,
                commit: Some(commit),
                ..StageRecord::default()
            })
            .await?;
    }
    Ok(Some(checkout))
}

struct Selector<'a> {
    stage: &'a Stage,
    git: &'a Git,
    remote: Remote,
}

impl Selector<'_> {
    async fn select(self) -> Result<Checkout, Stop> {
        let run = &self.stage.run;
        let settings = &self.stage.repository.settings;
        let mut checkout = Box::pin(self.fetch_head()).await?;
        if run.trigger == PipelineTrigger::Manual {
            return Ok(checkout);
        }
        let head = commit_info(&checkout);
        let skip = |reason: String| Stop::Skip(Some(head.clone()), reason);
        let triggers = match needs_trusted_triggers(settings, run) {
            true => Box::pin(self.trusted_triggers(&head)).await?,
            // The run fails for its invalid file once the commit is recorded.
            false => pipeline_of(&checkout).unwrap_or_default(),
        };
        if let Some(reason) = skip_reason(settings, run, &triggers, None) {
            return Err(skip(reason));
        }
        if let Some(marker) = skip_marker(&checkout.message().await?) {
            let history = Box::pin(self.git.history(
                &self.remote,
                &head.sha,
                settings.directory.as_deref(),
            ))
            .await?;
            let earlier = commit_behind_marker(&self.stage.state, run, &history)
                .ok_or_else(|| skip(format!("the commit message contains {marker}")))?;
            checkout = self.fetch(earlier).await?;
        }
        let changed = Box::pin(self.changed_paths(&triggers, &checkout)).await;
        match skip_reason(settings, run, &triggers, changed.as_deref()) {
            Some(reason) => Err(skip(reason)),
            None => Ok(checkout),
        }
    }

    async fn fetch(&self, revision: &str) -> Result<Checkout, GitError> {
        let directory = self
            .stage
            .repository
            .settings
            .directory
            .as_deref()
            .unwrap_or_default();
        Box::pin(self.git.fetch(&self.remote, revision, directory)).await
    }

    /// Fetches the ref's head. A retry keeps its commit, and a fork gets the commit that was approved.
    async fn fetch_head(&self) -> Result<Checkout, Stop> {
        let run = &self.stage.run;
        if let Some(pinned) = run.sha().filter(|_| run.commit.is_some() || run.is_fork()) {
            return Ok(self.fetch(pinned).await?);
        }
        // For a missing `refs/heads/main`, git would fetch a branch or tag that has this whole text as its name.
        let name = self.remote.ref_name(&run.git_ref);
        let head = self.git.resolve_ref(&self.remote, &name).await?;
        if is_lagging(&self.stage.state, run, head.as_deref(), self.stage.now()) {
            return Err(Stop::Stage(StageError::Transient(format!(
                "{} does not have the announced commit yet",
                run.git_ref
            ))));
        }
        let missing = || format!("{name} does not exist");
        match head {
            Some(_) => Ok(self.fetch(&name).await?),
            None if run.is_requested() => Err(GitError::NotFound(missing()).into()),
            None if run.pull_request.is_some() => Err(GitError::Unavailable(missing()).into()),
            None => Err(Stop::Skip(None, missing())),
        }
    }

    /// Reads the pipeline at the head of the connection's branch. Without that branch, no push is trusted.
    async fn trusted_triggers(&self, commit: &CommitInfo) -> Result<PipelineSpec, Stop> {
        let repository = &self.stage.repository;
        let branch = &repository.settings.default_branch;
        let name = format!("{BRANCHES}{branch}");
        let listed = self.git.list_refs(&self.remote).await?;
        if !listed.refs.contains_key(&name) {
            let error = missing_branch(branch, listed.default_branch.as_deref());
            let change = PipelineChange::PollFailed {
                revision: repository.revision,
                error: error.clone(),
            };
            context::propose(&self.stage.deps.store, &repository.project, change)
                .await
                .map_err(Stop::Stage)?;
            return Err(Stop::Skip(Some(commit.clone()), error));
        }
        pipeline_of(&self.fetch(&name).await?).map_err(|errors| {
            Stop::Stage(StageError::Failed(format!(
                "failed to read the triggers on branch {branch}: {errors}"
            )))
        })
    }

    /// Returns the files that differ from the ref's earlier runs, if a trigger needs them and they are known.
    async fn changed_paths(
        &self,
        triggers: &PipelineSpec,
        checkout: &Checkout,
    ) -> Option<Vec<String>> {
        if triggers.paths.is_empty() {
            return None;
        }
        let mut changed = Vec::new();
        for base in path_bases(&self.stage.state, &self.stage.run)? {
            changed.extend(checkout.changed_paths(base).await?);
        }
        Some(changed)
    }
}

pub(super) fn fetch_error(run: &PipelineRun, error: &GitError, failures: u32) -> StageError {
    let message = format!("failed to fetch {}: {error}", run.git_ref);
    if error.is_transient() && failures < FETCH_RETRIES_MAX {
        StageError::Transient(message)
    } else {
        StageError::Failed(message)
    }
}

pub(super) fn commit_info(checkout: &Checkout) -> CommitInfo {
    let fetched = checkout.commit.clone();
    CommitInfo {
        sha: fetched.id,
        author: fetched.author,
        message: fetched.subject,
        working_tree: None,
    }
}

pub(super) fn pipeline_of(checkout: &Checkout) -> Result<PipelineSpec, String> {
    let text = checkout.project_file.as_deref().unwrap_or_default();
    read_pipeline(text).map_err(|errors| describe_errors(text, &errors))
}

/// Lists the first errors of a project file on one line, with their line numbers.
fn describe_errors(text: &str, errors: &SpecErrors) -> String {
    let describe = |error: &SpecError| {
        let before = error.span.as_ref().and_then(|span| text.get(..span.start));
        let line = before
            .map(|before| format!(":{}", before.matches('\n').count() + 1))
            .unwrap_or_default();
        let hint = error
            .hint
            .as_ref()
            .map(|hint| format!(" ({hint})"))
            .unwrap_or_default();
        format!("{}{line}: {}{hint}", errors.file, error.message)
    };
    errors
        .errors
        .iter()
        .take(FILE_ERRORS_MAX)
        .map(describe)
        .collect::<Vec<_>>()
        .join("; ")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn project_file_error_is_one_line_with_its_line_number() {
        let text = "name = \"web\"\nreplicas = \"two\n";
        let reason = describe_errors(text, &read_pipeline(text).unwrap_err());
        assert!(
            reason.starts_with("optimus.toml:2: the string is not closed (add the closing quote)"),
            "{reason}"
        );
        assert!(!reason.contains('\n'), "{reason}");
    }
}
