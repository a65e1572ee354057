//! The leader task that keeps one comment on each pull request up to date with its preview.
//!
//! The state has the digest of each comment's last text, so a new leader writes only what has changed. No run waits for
//! a comment, or fails because of one.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use optimus_api_types::pipelines::{GitRef, PipelineStatus};
use optimus_common::artifact::Digest;
use optimus_control_plane::git::{Git, GitError, Remote};
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;
use optimus_core::ingress;
use optimus_core::state::{Command, PipelineChange, PreviewComment, Repository, State};
use sha2::{Digest as _, Sha256};
use tokio::task::{JoinError, JoinSet};

use crate::deps::PipelineDeps;
use crate::host_jobs::{HostJobs, JobEnd};

/// GitHub asks for a second between requests that change something.
const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct CommentTask {
    deps: PipelineDeps,
    git: Git,
    jobs: HostJobs,
}

impl CommentTask {
    pub fn new(deps: PipelineDeps) -> Self {
        CommentTask {
            git: Git::new(deps.allow_loopback),
            deps,
            jobs: HostJobs::default(),
        }
    }
}

impl LeaderTask for CommentTask {
    const NAME: &'static str = "preview comments";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(500),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = JobEnd;

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        let interval = |row: &Repository| next_comment(&state, row).map(|_| INTERVAL);
        let job = |repository| write_next(self.deps.clone(), self.git.clone(), repository);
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

/// A comment whose text has changed.
struct Comment {
    number: u64,
    text: String,
    digest: Digest,
}

fn next_comment(state: &State, repository: &Repository) -> Option<Comment> {
    if repository.settings.previews.comment != Some(true) || !state.can_write_to_host(repository) {
        return None;
    }
    let previews = state
        .previews(&repository.project)
        .filter(|row| row.removing.is_none());
    let written = repository
        .comments
        .iter()
        .filter(|(_, comment)| comment.id.is_some());
    let numbers: BTreeSet<u64> = (previews.map(|row| row.pull_request.number))
        .chain(written.map(|(number, _)| *number))
        .collect();
    numbers.into_iter().find_map(|number| {
        let text = comment_text(state, repository, number);
        let digest = Digest(Sha256::digest(&text).into());
        let is_current =
            (repository.comments.get(&number)).is_some_and(|last| last.digest == digest);
        (!is_current).then_some(Comment {
            number,
            text,
            digest,
        })
    })
}

/// Describes a preview. Reasons are left out, because they can quote logs, and a public repository shows its comments
/// to everyone.
fn comment_text(state: &State, repository: &Repository, number: u64) -> String {
    let project = &repository.project;
    let Some(preview) = state
        .preview(project, number)
        .filter(|row| row.removing.is_none())
    else {
        return format!("**The preview of {project} was removed.**\n");
    };
    let run = state
        .pipeline_runs(project)
        .rfind(|run| run.git_ref == GitRef::PullRequest { number } && !run.did_nothing());
    let outcome = match run.map(|run| run.status) {
        Some(PipelineStatus::Succeeded) => "is ready",
        Some(PipelineStatus::Failed) => "failed to deploy",
        Some(PipelineStatus::Waiting) => "is waiting for approval",
        Some(PipelineStatus::Queued | PipelineStatus::Running) => "is being deployed",
        Some(PipelineStatus::Cancelled | PipelineStatus::Superseded | PipelineStatus::Skipped) => {
            "was not updated"
        }
        None => "has no recent run",
    };
    let mut text = format!("**The preview of {project} {outcome}.**\n\n");
    let workloads = state.workloads_in(project, &preview.environment);
    for row in workloads.filter(|row| row.stable.is_some() && !row.stopped) {
        if let Some(url) = ingress::urls_of(state, &row.key).first() {
            let _ = writeln!(text, "- {}: <{url}>", row.key.workload);
        }
    }
    if let Some((run, sha)) = run.and_then(|run| Some((run.number, run.sha()?))) {
        let _ = match &repository.settings.cluster_url {
            Some(base) => writeln!(
                text,
                "\nCommit {sha}, [run {run}]({base}/pipelines/{project}/{run})"
            ),
            None => writeln!(text, "\nCommit {sha}, run {run}"),
        };
    }
    text
}

/// Writes one comment and records the outcome. Returns false if it must be written again.
async fn write_next(deps: PipelineDeps, git: Git, repository: Arc<Repository>) -> bool {
    let state = deps.store.state();
    let Some(comment) = next_comment(&state, &repository) else {
        return true;
    };
    let known = repository
        .comments
        .get(&comment.number)
        .and_then(|last| last.id);
    let (id, error) = match write(&deps, &git, &state, &repository, &comment, known).await {
        Ok(id) => (Some(id), None),
        Err(error) if error.is_transient() => return false,
        // The next text is tried again, in case the token has been given the right since.
        Err(error) => (known, Some(error.to_string())),
    };
    let change = PipelineChange::Commented {
        revision: repository.revision,
        number: comment.number,
        comment: PreviewComment {
            id,
            digest: comment.digest,
        },
        error,
    };
    let command = Command::Pipeline {
        project: repository.project.clone(),
        change,
    };
    deps.store.propose_as_leader(command).await.is_ok()
}

async fn write(
    deps: &PipelineDeps,
    git: &Git,
    state: &State,
    repository: &Repository,
    comment: &Comment,
    known: Option<u64>,
) -> Result<u64, GitError> {
    let remote = Remote::open(&*deps.secrets, state, repository)?;
    let host = git
        .host_api(&remote)
        .ok_or_else(|| GitError::Invalid("the git host has no comments".into()))?;
    // Nobody can predict the marker, and so get their own comment taken for this one.
    let subject = format!("preview comment {} {}", repository.project, comment.number);
    let id = Digest(Sha256::digest(deps.secrets.keyed_digest(subject.as_bytes())).into());
    let marker = format!("<!-- optimus preview {id} -->");
    host.write_comment(comment.number, known, &marker, &comment.text)
        .await
}
