//! The leader's backup task: starts queued runs and sends them to agents.
//!
//! [`optimus_core::backups`] makes the decisions. The current leader repeats the request for a run in progress. The
//! agent identifies the run by its id, starts it only once and reports its progress.

mod keys;
pub mod recovery_key;
mod requests;
pub mod rescan;
pub mod wal;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{BackupEvent, BackupOperation, BackupRequest};
use optimus_common::{DeploymentId, NodeId, RunId, WorkloadKey};
use optimus_core::backups::{self, START_TIMEOUT};
use optimus_core::state::{
    ApplyResult, BackupPhase, BackupResult, BackupRun, BackupStep, BackupTask, Command, RunFailure,
    SecretScope,
};
use tokio::task::{JoinError, JoinSet};

pub use self::keys::{BackupKeys, RepositoryLocation, is_empty_repository};
pub use self::requests::{request_for_run, result_of_event};

use super::driver::{LeaderTask, NextPass, Ownership, Wake};
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum and minimum time between passes. Every state change triggers a pass.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before retrying an agent that did not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Longest silence allowed from a working agent, which reports every second.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Commits the backup decisions and runs one job for each run in progress.
pub struct BackupRunTask {
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    jobs: JoinSet<TrackedRun>,
    /// The runs that a job is following.
    requested: BTreeSet<TrackedRun>,
}

impl BackupRunTask {
    pub fn new(agents: Arc<dyn AgentCalls>, keys: BackupKeys) -> Self {
        BackupRunTask {
            agents,
            keys,
            jobs: JoinSet::new(),
            requested: BTreeSet::new(),
        }
    }
}

impl LeaderTask for BackupRunTask {
    const NAME: &'static str = "backups";
    const WAKE: Wake = Wake::StateChange {
        coalesce: MIN_POLL_INTERVAL,
    };
    const PERIOD: Duration = MAX_POLL_INTERVAL;
    const RUNS_DURING_RESTORE: bool = true;
    const OWNERSHIP: Ownership = Ownership::Checked;
    type Job = TrackedRun;

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader && !store.state().is_in_recovery_hold()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        let decision = backups::decide(&store.state(), store.env.clock.now(), &mut || {
            DeploymentId(store.env.new_id())
        });
        if let Err(error) = commit_steps(store, &self.keys, decision.steps).await {
            tracing::warn!(error, "failed to commit a backup step");
        }
        for (key, run) in decision.work {
            if self.requested.insert(TrackedRun::of(&run)) {
                self.jobs.spawn(drive_run(
                    store.clone(),
                    self.agents.clone(),
                    self.keys.clone(),
                    key,
                    run,
                ));
            }
        }
        NextPass::by_deadline(
            decision.wake_at,
            store.env.clock.now(),
            MIN_POLL_INTERVAL,
            MAX_POLL_INTERVAL,
        )
    }

    fn reset(&mut self) {
        if !self.requested.is_empty() {
            self.jobs.abort_all(); // the agents keep working
            self.requested.clear();
        }
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        match ended {
            Ok(ended) => drop(self.requested.remove(&ended)),
            Err(error) if error.is_panic() => {
                tracing::error!(%error, "backup tracking task panicked");
                self.requested.clear(); // the failed job is unknown, so request all again; agents ignore duplicates
                store.env.clock.sleep(RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
    }
}

/// Commits the steps. Creates the environment's backup key first if a new run needs it.
async fn commit_steps(
    store: &Store,
    keys: &BackupKeys,
    steps: Vec<(WorkloadKey, BackupStep)>,
) -> Result<(), String> {
    for (key, step) in steps {
        let state = store.state();
        let environment = SecretScope::for_workload(&key);
        if matches!(step, BackupStep::EnterPhase { .. })
            && !state.backup_keys.contains_key(&environment)
        {
            let command = keys.create_password(&state, environment, &*store.env.entropy)?;
            store
                .propose_as_leader(command)
                .await
                .map_err(|error| error.to_string())?;
        }
        store
            .propose_as_leader(Command::Backup { key, step })
            .await
            .map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Identifies a request to an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrackedRun {
    id: RunId,
    is_cancellation: bool,
    is_fetch: bool,
}

impl TrackedRun {
    fn of(run: &BackupRun) -> Self {
        TrackedRun {
            id: run.id,
            is_cancellation: run.cancelled,
            is_fetch: run.phase == BackupPhase::Fetching,
        }
    }
}

/// Requests the run from its agent until it ends, then commits the outcome.
async fn drive_run(
    store: Store,
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    key: WorkloadKey,
    run: Arc<BackupRun>,
) -> TrackedRun {
    let clock = store.env.clock.clone();
    let tracked = TrackedRun::of(&run);
    let mut last_heard = clock.monotonic();
    let outcome = loop {
        let requested = clock.monotonic();
        let response = tokio::select! {
            biased;
            () = wait_until_ended(&store, &key, run.id) => {
                // The agent may still be working, as on a demoted primary.
                let cancelled = BackupRun { cancelled: true, ..BackupRun::clone(&run) };
                if tracked.is_fetch || !matches!(run.task, BackupTask::Restore { .. }) {
                    let _ = request_run(&store, &*agents, &keys, &key, &cancelled).await; // its node may be lost
                }
                return tracked;
            }
            response = request_run(&store, &*agents, &keys, &key, &run) => response,
        };
        match response {
            Ok(outcome) => break outcome,
            Err(AgentCallError::Refused(why)) => break Err(why.into()),
            Err(error)
                if clock.monotonic().saturating_sub(last_heard) >= START_TIMEOUT.as_duration() =>
            {
                break Err(error.to_string().into());
            }
            Err(error) => {
                tracing::info!(workload = %key, run = run.number, %error, "backup request to the agent failed; retrying");
                if clock.monotonic().saturating_sub(requested) > 2 * IDLE_TIMEOUT {
                    last_heard = clock.monotonic(); // the agent was reporting until recently
                }
                clock.sleep(RETRY_INTERVAL).await;
            }
        }
    };
    if tracked.is_fetch && outcome.is_ok() {
        finish_fetch(&store, &*agents, &keys, &key, &run).await;
        return tracked;
    }
    let outcome = outcome.map_err(|why| {
        if tracked.is_fetch && !run.cancelled {
            let message = format!("the workload's data is unchanged: {why}");
            RunFailure { message, ..why }
        } else {
            why
        }
    });
    if let Err(why) = &outcome
        && !run.cancelled
    {
        tracing::warn!(workload = %key, run = run.number, %why, "backup run failed");
    }
    // A workload that was stopped for this run is started again, by a deployment with this id.
    let start = run.stopped.then(|| DeploymentId(store.env.new_id()));
    let end = Command::Backup {
        key: key.clone(),
        step: BackupStep::End {
            number: run.number,
            outcome,
            start,
        },
    };
    loop {
        match store.propose_as_leader(end.clone()).await {
            Ok(ApplyResult::Refused(refusal)) => {
                tracing::error!(workload = %key, %refusal, "the result of a backup run was rejected");
                break;
            }
            Ok(_) => break,
            Err(_) if !store.status().is_leader => break, // the next leader gets the result from the agent
            Err(_) => store.env.clock.sleep(RETRY_INTERVAL).await,
        }
    }
    tracked
}

/// Moves a restore on after its fetch. If it then ends without using the data, makes the agent remove it.
async fn finish_fetch(
    store: &Store,
    agents: &dyn AgentCalls,
    keys: &BackupKeys,
    key: &WorkloadKey,
    run: &BackupRun,
) {
    while let Some(step) = backups::step_after_fetch(&store.state(), key, run.number) {
        let command = Command::Backup {
            key: key.clone(),
            step,
        };
        let _ = store.propose_as_leader(command).await; // the state shows whether it was applied
        store.env.clock.sleep(MIN_POLL_INTERVAL).await;
    }
    wait_until_ended(store, key, run.id).await;
    let row = store.state().backups.get(key).cloned();
    if row.is_some_and(|row| row.lost().contains(&run.id)) {
        let cancelled = BackupRun {
            cancelled: true,
            ..run.clone()
        };
        let _ = request_run(store, agents, keys, key, &cancelled).await; // the workload's next operation also removes it
    }
}

/// Returns when the state records a run as ended.
async fn wait_until_ended(store: &Store, key: &WorkloadKey, id: RunId) {
    while store
        .state()
        .backups
        .get(key)
        .is_some_and(|row| row.live().any(|run| run.id == id))
    {
        store.env.clock.sleep(RETRY_INTERVAL).await;
    }
}

/// Sends a run to its agent and returns the outcome. `Err` means that the agent must be asked again.
async fn request_run(
    store: &Store,
    agents: &dyn AgentCalls,
    keys: &BackupKeys,
    key: &WorkloadKey,
    run: &BackupRun,
) -> Result<BackupResult, AgentCallError> {
    let state = store.state();
    let Some(node) = run.node else {
        return Ok(Err("the run is not assigned to a node".into()));
    };
    // A removed workload has no policy left, so the backup would get other data and another destination.
    let is_removed = state.workload(key).is_none_or(|workload| workload.removing);
    if run.task == BackupTask::Backup && is_removed && !run.cancelled {
        return Ok(Err(
            format!("{key} was removed before the backup ended").into()
        ));
    }
    let mut request = match request_for_run(&state, keys, key, run, node) {
        Ok(request) => request,
        Err(why) => return Ok(Err(why.into())),
    };
    let destination = request.to.clone();
    if matches!(request.task, BackupOperation::Check { wal: Some(_), .. })
        && let Some(to) = destination.as_deref().filter(|_| !run.cancelled)
        && let Some(file) = wal::newest_shipped_file(store, agents, keys, key, to).await
    {
        request.expected_wal = Some(file);
    }
    let last = wait_for_result(agents, node, request).await?;
    if matches!(last, BackupEvent::Done(_))
        && backups::was_started_during_backup(&state, &store.state(), key, run)
    {
        return Ok(Err(
            "the workload was started during a backup that requires it to be stopped".into(),
        ));
    }
    result_of_event(&state, key, run, last, node, destination).ok_or(AgentCallError::TimedOut)
}

/// Sends a backup request and waits for its final event.
pub async fn wait_for_result(
    agents: &dyn AgentCalls,
    node: NodeId,
    request: BackupRequest,
) -> Result<BackupEvent, AgentCallError> {
    let mut events = agents.backup(node, request).await?;
    loop {
        match tokio::time::timeout(IDLE_TIMEOUT, events.recv()).await {
            Ok(Some(BackupEvent::Progress(_) | BackupEvent::Chunk(_))) => {}
            Ok(Some(last)) => return Ok(last),
            Ok(None) => return Err(AgentCallError::NotConnected),
            Err(_) => return Err(AgentCallError::TimedOut),
        }
    }
}
