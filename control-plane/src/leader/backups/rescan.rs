//! Reads the backup repositories after a restore of the cluster state or the replacement of a storage node. It writes
//! nothing to them, so it also runs during the recovery hold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupOperation, BackupTaskOutput, Catalog, FailureKind,
    Inspection, InspectionResult,
};
use optimus_common::{NodeId, RunId, WorkloadKey};
use optimus_core::backups::rescan::{self, UnreadRepository};
use optimus_core::state::{ApplyResult, RescanStep, State};
use tokio::task::{JoinError, JoinSet};

use super::keys::{BackupKeys, RepositoryLocation};
use super::wait_for_result;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::leader::driver::{LeaderTask, NextPass, Wake};
use crate::store::Store;

/// Maximum number of repositories that are read at once.
const MAX_CONCURRENT: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a repository that could not be read is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(600);

/// A workload and one of its destinations.
type Target = (WorkloadKey, Option<String>);

/// Runs one job for each repository that is being read.
pub struct RescanTask {
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    jobs: JoinSet<Target>,
    /// The time at which each target's last job ended, or `None` while it runs.
    ended_at: BTreeMap<Target, Option<Duration>>,
}

impl RescanTask {
    pub fn new(agents: Arc<dyn AgentCalls>, keys: BackupKeys) -> Self {
        RescanTask {
            agents,
            keys,
            jobs: JoinSet::new(),
            ended_at: BTreeMap::new(),
        }
    }

    fn start_if_due(&mut self, store: &Store, repository: UnreadRepository) {
        let target = (repository.workload.clone(), repository.to.clone());
        let delay = if repository.is_pending() {
            Duration::from_secs(1)
        } else {
            RETRY_DELAY
        };
        let now = store.env.clock.monotonic();
        let last = self.ended_at.get(&target);
        let is_due = last.is_none_or(|ended| ended.is_some_and(|at| now >= at + delay));
        let may_start = is_due && self.jobs.len() < MAX_CONCURRENT;
        let Some(node) = repository.reader.filter(|_| may_start) else {
            return;
        };
        self.ended_at.insert(target.clone(), None);
        let job = RescanJob {
            store: store.clone(),
            agents: self.agents.clone(),
            keys: self.keys.clone(),
            repository,
            node,
        };
        self.jobs.spawn(async move {
            job.run().await;
            target
        });
    }
}

impl LeaderTask for RescanTask {
    const NAME: &'static str = "backup rescan";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(500),
    };
    const PERIOD: Duration = POLL_INTERVAL;
    const RUNS_DURING_RESTORE: bool = true;
    type Job = Target;

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        let mut due = vec![];
        let mut finished = vec![];
        for (key, _) in state.backups.iter().filter(|(_, row)| row.rescan.is_some()) {
            let unread = rescan::unread(&state, key);
            if unread.is_empty() && !state.is_in_recovery_hold() {
                finished.push(rescan::command(key, RescanStep::Finished));
            }
            due.extend(unread);
        }
        for (key, _) in state
            .backups
            .iter()
            .filter(|(_, row)| !row.unconfirmed.is_empty())
        {
            due.extend(rescan::unconfirmed(&state, key));
        }
        // Retries must not delay the first attempts, for which restores wait.
        due.sort_by_key(|repository| repository.error.is_some());
        for repository in due {
            self.start_if_due(store, repository);
        }
        for command in finished {
            if store.propose_as_leader(command).await.is_err() {
                break; // The next pass tries again.
            }
        }
        NextPass::within(POLL_INTERVAL)
    }

    fn reset(&mut self) {
        self.jobs = JoinSet::new();
        self.ended_at.clear();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        let Ok(target) = ended else {
            return self.reset();
        };
        self.ended_at
            .insert(target, Some(store.env.clock.monotonic()));
    }
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Failed(#[from] BackupFailure),
    #[error(transparent)]
    Agent(#[from] AgentCallError),
}

impl ReadError {
    fn is(&self, kind: FailureKind) -> bool {
        matches!(self, ReadError::Failed(failure) if failure.kind == kind)
    }
}

struct RescanJob {
    store: Store,
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    repository: UnreadRepository,
    node: NodeId,
}

impl RescanJob {
    async fn run(&self) {
        let state = self.store.state();
        let repository = &self.repository;
        let row = state.backups.get(&repository.workload);
        let id = repository.id();
        let must_exist =
            row.is_some_and(|row| row.points.iter().any(|point| point.repository() == id));
        let mut result = self.read_catalog(&state, false).await;
        if result
            .as_ref()
            .is_err_and(|error| error.is(FailureKind::WrongKey))
        {
            result = self.read_catalog(&state, true).await;
        }
        let commands = match result {
            Ok(catalog) => repository.record(&state, &catalog),
            // The agent will reconnect, or its node will be marked as down.
            Err(ReadError::Agent(
                AgentCallError::NotConnected | AgentCallError::CircuitOpen(_),
            )) => return,
            Err(error)
                if error.is(FailureKind::NoRepository) && repository.replaced_at.is_some() =>
            {
                repository.record_absence(&state)
            }
            Err(error) if error.is(FailureKind::NoRepository) && !must_exist => {
                vec![repository.attempted(None)]
            }
            Err(error) => {
                let error = Some(error.to_string());
                if error == repository.error {
                    return;
                }
                vec![repository.attempted(error.as_deref())]
            }
        };
        for command in commands {
            let result = self.store.propose_as_leader(command).await;
            if matches!(result, Err(_) | Ok(ApplyResult::Refused(_))) {
                tracing::warn!(workload = %repository.workload, "failed to record the backups in a repository; retrying");
                break;
            }
        }
    }

    /// Opens the repository with the environment's password, or with the keys of `optimus backup attach`.
    async fn read_catalog(
        &self,
        state: &State,
        uses_attached_keys: bool,
    ) -> Result<Catalog, ReadError> {
        let id = RunId(self.store.env.new_id());
        let location = RepositoryLocation {
            node: self.node,
            to: self.repository.to.as_ref(),
        };
        let operation = BackupOperation::Inspect(Inspection::Catalog);
        let mut request = self
            .keys
            .build_request(state, &self.repository.workload, id, 0, location, operation)
            .map_err(|why| BackupFailure::new(FailureKind::Refused, why))?;
        if !uses_attached_keys {
            request.attached.keys.clear();
        }
        let result = wait_for_result(&*self.agents, self.node, request);
        let result = tokio::time::timeout(READ_TIMEOUT, result).await;
        match result.map_err(|_| AgentCallError::TimedOut)?? {
            BackupEvent::Done(BackupTaskOutput::Inspected(InspectionResult::Catalog(catalog))) => {
                Ok(catalog)
            }
            BackupEvent::Failed(failure) => Err(failure.into()),
            _ => Err(AgentCallError::Refused("unexpected response".to_owned()).into()),
        }
    }
}
