//! The leader task that compares repositories with their runs, when a server becomes leader and at intervals. It starts
//! runs for changed branches, tags and pull requests, and closes the previews of closed pull requests. A webhook only
//! makes that happen sooner.
//!
//! A poll that finds nothing new writes nothing to the Raft log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use optimus_api_types::pipelines::{GitRef, PipelineTrigger, PullRequestInfo};
use optimus_common::Span;
use optimus_control_plane::git::hosts::{HostApi, PullRequest};
use optimus_control_plane::git::{Git, GitError, Remote};
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;
use optimus_core::pipelines::authority::is_untrusted_author;
use optimus_core::pipelines::poll_cursor::{self, BRANCHES, Heads, PULL_REQUESTS, PollPlan, TAGS};
use optimus_core::state::{
    ApplyResult, Command, NewPipelineRun, PIPELINE_TEXT_MAX, POLLED_REFS_MAX, PipelineChange,
    Repository,
};
use optimus_insight::notifications::text::one_line;
use tokio::task::{JoinError, JoinSet};

use crate::deps::PipelineDeps;
use crate::host_jobs::{HostJobs, JobEnd};

/// Maximum number of pull requests whose closure one poll confirms with the host.
const CLOSURES_MAX: usize = 20;
/// The poll interval of a connection that relies on webhooks.
const CATCH_UP_INTERVAL: Span = Span::secs(120);

/// Runs one job for each poll in progress.
pub(crate) struct PollTask {
    deps: PipelineDeps,
    git: Git,
    jobs: HostJobs,
}

impl PollTask {
    pub fn new(deps: PipelineDeps) -> Self {
        PollTask {
            git: Git::new(deps.allow_loopback),
            deps,
            jobs: HostJobs::default(),
        }
    }
}

impl LeaderTask for PollTask {
    const NAME: &'static str = "repository polling";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(200),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = JobEnd;

    async fn pass(&mut self, store: &Store) -> NextPass {
        let interval = |row: &Repository| {
            let interval = row.settings.poll_interval.unwrap_or(CATCH_UP_INTERVAL);
            (!row.disconnecting).then_some(interval.as_duration())
        };
        let job = |repository| {
            Poll {
                deps: self.deps.clone(),
                git: self.git.clone(),
                repository,
            }
            .run()
        };
        let next = self
            .jobs
            .start_due(&store.state(), store.env.clock.monotonic(), interval, job);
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

/// One poll of one repository.
struct Poll {
    deps: PipelineDeps,
    git: Git,
    /// The connection as it was before the poll.
    repository: Arc<Repository>,
}

impl Poll {
    /// Polls and records the outcome on the connection. Returns false if the poll failed.
    async fn run(self) -> bool {
        let outcome = self.poll().await;
        let succeeded = outcome.is_ok();
        if let Some(error) = outcome
            .unwrap_or_else(Some)
            .map(|error| one_line(&error, PIPELINE_TEXT_MAX))
            && self.current().is_some_and(|row| {
                row.poll_failure
                    .as_ref()
                    .is_none_or(|known| known.error != error)
            })
        {
            tracing::warn!(project = %self.repository.project, error, "failed to poll the repository");
            if let Err(error) = self
                .propose(PipelineChange::PollFailed {
                    revision: self.repository.revision,
                    error,
                })
                .await
            {
                tracing::debug!(project = %self.repository.project, error, "failed to record a failed poll");
            }
        }
        succeeded
    }

    /// Starts the runs that are due and advances the cursor. Returns the problem that affected only some refs, if any.
    async fn poll(&self) -> Result<Option<String>, String> {
        // A new leader may not have applied the previous leader's last changes yet.
        let store = &self.deps.store;
        store
            .read_barrier()
            .await
            .map_err(|error| error.to_string())?;
        let state = store.state();
        let repository = state
            .repository(&self.repository.project)
            .ok_or("the connection has changed")?;
        let Repository {
            settings,
            heads,
            poll_failure,
            revision,
            ..
        } = &**repository;
        let remote = Remote::open(&*self.deps.secrets, &state, repository)
            .map_err(|error| error.to_string())?;
        let listed = self
            .git
            .list_refs(&remote)
            .await
            .map_err(|error| error.to_string())?;
        let mut current = listed.refs;
        let previous: Arc<Heads> = heads.clone().unwrap_or_default();
        let mut kinds = vec![BRANCHES, TAGS];
        let mut open = BTreeMap::new();
        let mut problem = None;
        if let Some(host) = self
            .git
            .host_api(&remote)
            .filter(|_| settings.previews.enabled)
        {
            match self.poll_pull_requests(&host).await {
                Ok(requests) => {
                    kinds.insert(1, PULL_REQUESTS);
                    open.extend(
                        requests
                            .into_iter()
                            .map(|request| (format!("{PULL_REQUESTS}{}", request.number), request)),
                    );
                    current.extend(
                        open.iter()
                            .map(|(name, request)| (name.clone(), request.commit.clone())),
                    );
                }
                // Pushes still deploy. The pull requests keep their place in the cursor.
                Err(error) => {
                    problem = Some(format!("failed to poll pull requests: {error}"));
                    kinds.splice(
                        1..1,
                        previous
                            .contains_key(PULL_REQUESTS)
                            .then_some(PULL_REQUESTS),
                    );
                    let known = previous.iter().filter(|(name, commit)| {
                        name.starts_with(PULL_REQUESTS) && !commit.is_empty()
                    });
                    current.extend(known.map(|(name, commit)| (name.clone(), commit.clone())));
                }
            }
        }
        let PollPlan {
            mut cursor,
            mut starts,
            omitted,
        } = poll_cursor::compare(&state, repository, &current, &kinds);
        // Connecting with a webhook leaves time to set secrets and start the first run. The next poll runs the branch.
        let is_new = heads.is_none()
            && store.env.clock.now().since(repository.changed_at) < CATCH_UP_INTERVAL;
        if is_new && settings.poll_interval.is_none() {
            starts.clear();
        }
        if !omitted.is_empty() && settings.poll_interval.is_some() {
            let omitted = omitted.join(" and ");
            problem = Some(format!(
                "the repository has more than {POLLED_REFS_MAX} refs, so {omitted} is not polled; use a webhook"
            ));
        }
        let branch = &settings.default_branch;
        let awaits_first_push = repository.deployed.is_empty()
            && !current.keys().any(|name| name.starts_with(BRANCHES));
        if !awaits_first_push && !current.contains_key(&format!("{BRANCHES}{branch}")) {
            problem = Some(poll_cursor::missing_branch(
                branch,
                listed.default_branch.as_deref(),
            ));
        }
        for (name, commit) in starts {
            let Some(run) = self.new_run(&name, &commit, open.get(&name)) else {
                continue;
            };
            // A ref whose run was rejected keeps its old entry, so that the next poll tries again.
            match self.propose(PipelineChange::Start(run)).await {
                Ok(()) => cursor.extend([(name, commit)]),
                Err(error) => problem = Some(format!("failed to start a run for {name}: {error}")),
            }
        }
        if cursor != *previous || (poll_failure.is_some() && problem.is_none()) {
            self.propose(PipelineChange::Polled {
                revision: *revision,
                heads: cursor,
            })
            .await?;
        }
        Ok(problem)
    }

    /// Returns the open pull requests, and closes the others that have a preview or an unfinished run.
    async fn poll_pull_requests(&self, host: &HostApi) -> Result<Vec<PullRequest>, String> {
        let open = host
            .open_pull_requests()
            .await
            .map_err(|error| error.to_string())?;
        let missing: BTreeSet<u64> = {
            let state = self.deps.store.state();
            let project = &self.repository.project;
            let previews = state
                .previews(project)
                .filter(|row| row.removing.is_none())
                .map(|row| &row.pull_request);
            let runs = state
                .pipeline_runs(project)
                .filter(|run| !run.status.is_final())
                .filter_map(|run| run.pull_request.as_ref());
            previews
                .chain(runs)
                .map(|request| request.number)
                .filter(|number| open.iter().all(|open| open.number != *number))
                .collect()
        };
        for number in missing.into_iter().take(CLOSURES_MAX) {
            // The list has several pages and can miss an entry.
            match host.pull_request(number).await {
                Ok(request) if request.is_open => {}
                Ok(_) | Err(GitError::NotFound(_)) => {
                    self.propose(PipelineChange::ClosePullRequest { number })
                        .await?
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(open)
    }

    fn new_run(
        &self,
        name: &str,
        commit: &str,
        request: Option<&PullRequest>,
    ) -> Option<NewPipelineRun> {
        let was_closed =
            |row: &Repository| request.is_some_and(|request| row.closed.contains(&request.number));
        let reopened = was_closed(&self.repository);
        // A request that a webhook closed during the poll may still be in the list.
        if !reopened && self.current().is_some_and(|row| was_closed(&row)) {
            return None;
        }
        let branch = || {
            name.strip_prefix(BRANCHES).map(|name| GitRef::Branch {
                name: name.to_owned(),
            })
        };
        let tag = || {
            name.strip_prefix(TAGS).map(|name| GitRef::Tag {
                name: name.to_owned(),
            })
        };
        Some(NewPipelineRun {
            git_ref: request
                .map(|request| GitRef::PullRequest {
                    number: request.number,
                })
                .or_else(branch)
                .or_else(tag)?,
            sha: Some(commit.to_owned()),
            pull_request: request.map(|request| PullRequestInfo {
                number: request.number,
                title: request.title.clone(),
                author: request.author.clone(),
                branch: request.branch.clone(),
                fork: request.is_fork
                    || is_untrusted_author(&self.repository.settings, &request.author),
            }),
            reopened,
            trigger: PipelineTrigger::Poll,
            by: None,
        })
    }

    /// Returns the connection's latest row, unless it has been replaced or removed.
    fn current(&self) -> Option<Arc<Repository>> {
        self.deps
            .store
            .state()
            .repository(&self.repository.project)
            .filter(|row| row.revision == self.repository.revision)
            .cloned()
    }

    async fn propose(&self, change: PipelineChange) -> Result<(), String> {
        // The results may be those of another repository.
        self.current().ok_or("the connection has changed")?;
        match self
            .deps
            .store
            .propose_as_leader(Command::Pipeline {
                project: self.repository.project.clone(),
                change,
            })
            .await
        {
            Ok(ApplyResult::Refused(error)) => Err(error.to_string()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}
