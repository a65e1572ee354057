//! The leader task that advances pipeline runs.
//!
//! Each live run has a worker that repeats one step: read the state, then do the next thing for the run's current stage.
//! Workers keep nothing that matters in memory, so a new leader continues where the previous one stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::Name;
use optimus_common::backoff::Backoff;
use optimus_control_plane::git::Git;
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;
use optimus_core::pipelines::runs_with_expired_jobs;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use crate::deps::PipelineDeps;
use crate::stages::{self, Stage};

/// Time for which state changes are collected before they are acted on.
const COALESCE: Duration = Duration::from_millis(20);
/// Maximum time between two steps of a run, and therefore the precision of deadlines.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a transient error. The step is retried until the stage's deadline.
const RETRY_DELAY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// The purpose of a background job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Run(Name, u64),
    RemoveJobs(Name),
}

/// Starts a worker for each live run, and removes the jobs of old runs.
pub(crate) struct RunTask {
    deps: PipelineDeps,
    git: Git,
    jobs: JoinSet<()>,
    /// Bounded by the limit on live runs per project.
    working: BTreeMap<Work, AbortHandle>,
}

impl RunTask {
    pub fn new(deps: PipelineDeps) -> Self {
        let git = Git::new(deps.allow_loopback);
        RunTask {
            deps,
            git,
            jobs: JoinSet::new(),
            working: BTreeMap::new(),
        }
    }

    fn ensure_started(&mut self, work: Work) {
        self.working
            .entry(work)
            .or_insert_with_key(|work| match work.clone() {
                Work::Run(project, number) => self.jobs.spawn(drive_run(
                    self.deps.clone(),
                    self.git.clone(),
                    project,
                    number,
                )),
                Work::RemoveJobs(project) => {
                    self.jobs.spawn(remove_jobs(self.deps.clone(), project))
                }
            });
    }
}

impl LeaderTask for RunTask {
    const NAME: &'static str = "pipeline runs";
    const WAKE: Wake = Wake::StateChange { coalesce: COALESCE };
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        self.working.retain(|_, job| !job.is_finished());
        let state = store.state();
        for run in state.pipelines.runs.values().filter(|run| run.is_live()) {
            self.ensure_started(Work::Run(run.project.clone(), run.number));
        }
        for project in state
            .pipelines
            .repositories
            .keys()
            .filter(|project| !runs_with_expired_jobs(&state, project).is_empty())
        {
            self.ensure_started(Work::RemoveJobs(project.clone()));
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {
        self.jobs.abort_all();
        self.working.clear();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<()>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<(), JoinError>) {
        if let Some(error) = ended.err().filter(JoinError::is_panic) {
            tracing::error!(%error, "a pipeline worker panicked and will be restarted");
            store.env.clock.sleep(RETRY_DELAY.initial).await;
        }
    }
}

/// Advances a run until it has ended and its interrupted work has been aborted.
async fn drive_run(deps: PipelineDeps, git: Git, project: Name, number: u64) {
    let store = &deps.store;
    let clock = &deps.store.env.clock;
    // A new leader may not have applied the previous leader's last changes yet.
    if store.read_barrier().await.is_err() {
        return clock.sleep(RETRY_DELAY.initial).await;
    }
    let mut applied = store.applied();
    let mut failures = 0;
    loop {
        applied.mark_unchanged();
        let Some(stage) = Stage::current(&deps, &project, number) else {
            return;
        };
        let result = Box::pin(stages::step(&stage, &git, failures)).await;
        drop(stage);
        if let Err(error) = result {
            tracing::debug!(%project, run = number, error, "a pipeline step will be retried");
            clock.sleep(RETRY_DELAY.delay(failures)).await;
            failures = failures.saturating_add(1);
            continue;
        }
        failures = 0;
        tokio::select! {
            Ok(()) = applied.changed() => clock.sleep(COALESCE).await,
            () = clock.sleep(STEP_INTERVAL) => {}
        }
    }
}

async fn remove_jobs(deps: PipelineDeps, project: Name) {
    if let Err(error) = Box::pin(stages::remove_expired_jobs(&deps, &project)).await {
        tracing::warn!(%project, %error, "failed to remove the jobs of old pipeline runs; retrying");
        deps.store.env.clock.sleep(RETRY_DELAY.max).await;
    }
}
