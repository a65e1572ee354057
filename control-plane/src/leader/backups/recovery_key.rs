//! Adds a new recovery key to the existing repositories. Those that cannot be reached get it when they can.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{BackupEvent, BackupOperation, BackupRequest, Inspection};
use optimus_common::{NodeId, RunId, Timestamp};
use optimus_core::backups::{RepositoryId, node_for_repository, used_repositories};
use tokio::task::{JoinError, JoinSet};

use super::keys::{BackupKeys, RepositoryLocation};
use super::wait_for_result;
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::leader::driver::{LeaderTask, NextPass, Ownership, Wake};
use crate::store::Store;

/// Maximum number of repositories that are opened at once.
const MAX_CONCURRENT: usize = 8;
/// Delay before a repository is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval between searches for repositories, while the key does not change.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of one repository.
#[derive(Clone, Copy)]
enum Progress {
    Adding,
    RetryAt(Duration),
    Added,
}

/// Runs one job for each repository that is getting the key.
pub struct RecoveryKeyTask {
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
    jobs: JoinSet<(RepositoryId, bool)>,
    /// The creation time of the key that `progress` refers to.
    created_at: Option<Timestamp>,
    progress: BTreeMap<RepositoryId, Progress>,
    next_search: Duration,
}

impl RecoveryKeyTask {
    pub fn new(agents: Arc<dyn AgentCalls>, keys: BackupKeys) -> Self {
        RecoveryKeyTask {
            agents,
            keys,
            jobs: JoinSet::new(),
            created_at: None,
            progress: BTreeMap::new(),
            next_search: Duration::ZERO,
        }
    }
}

impl LeaderTask for RecoveryKeyTask {
    const NAME: &'static str = "recovery key";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(100),
    };
    const PERIOD: Duration = SEARCH_INTERVAL;
    const OWNERSHIP: Ownership = Ownership::Required;
    type Job = (RepositoryId, bool);

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader && !store.state().is_in_recovery_hold()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        let now = store.env.clock.monotonic();
        let created_at = state.recovery_key.as_ref().map(|key| key.created_at);
        if created_at != self.created_at {
            self.reset();
            self.created_at = created_at;
        }
        if created_at.is_none() || now < self.next_search {
            return NextPass::within(SEARCH_INTERVAL);
        }
        self.next_search = now + SEARCH_INTERVAL;
        for (id, repository) in used_repositories(&state) {
            let is_due = match self.progress.get(&id) {
                None => !repository.has_key && !repository.is_read_only,
                Some(Progress::RetryAt(at)) => now >= *at,
                Some(Progress::Adding | Progress::Added) => false,
            };
            let node = node_for_repository(&state, repository.point).ok();
            let is_up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.up);
            let may_start = is_due && self.jobs.len() < MAX_CONCURRENT;
            let Some(node) = node.filter(|node| may_start && is_up(node)) else {
                continue;
            };
            let request = self.keys.build_request(
                &state,
                repository.workload,
                RunId(store.env.new_id()),
                0,
                RepositoryLocation {
                    node,
                    to: repository.point.to.as_ref(),
                },
                BackupOperation::Inspect(Inspection::AddRecoveryKey),
            );
            self.progress.insert(id.clone(), Progress::Adding);
            let agents = self.agents.clone();
            self.jobs.spawn(async move {
                let added = match request {
                    Ok(request) => add_key(&*agents, node, request).await,
                    Err(why) => Err(AgentCallError::Refused(why)),
                };
                if let Err(error) = &added {
                    tracing::warn!(environment = %id.0, %error, "failed to add the recovery key to a repository; retrying");
                }
                (id, added.is_ok())
            });
        }
        NextPass::within(SEARCH_INTERVAL)
    }

    fn reset(&mut self) {
        self.jobs = JoinSet::new();
        self.progress.clear();
        self.next_search = Duration::ZERO;
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        let Ok((id, is_added)) = ended else {
            return self.reset();
        };
        let progress = match is_added {
            true => Progress::Added,
            false => Progress::RetryAt(store.env.clock.monotonic() + RETRY_DELAY),
        };
        self.progress.insert(id, progress);
        self.next_search = Duration::ZERO;
    }
}

async fn add_key(
    agents: &dyn AgentCalls,
    node: NodeId,
    request: BackupRequest,
) -> Result<(), AgentCallError> {
    match wait_for_result(agents, node, request).await? {
        BackupEvent::Failed(failure) => Err(AgentCallError::Refused(failure.message)),
        _ => Ok(()),
    }
}
