//! The leader task that runs each database's checkup, and commits its faults when they change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use optimus_common::WorkloadKey;
use optimus_common::attach::AttachRequest;
use optimus_common::spec::database::command;
use optimus_core::databases::{self, checkup};
use optimus_core::state::{Command, DatabaseChange, DatabaseFault};
use optimus_host::speedup::shorten;

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::{AgentCalls, call_replica};
use crate::store::Store;

const CHECKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of checkups at a time. Each takes one of its node's attach sessions.
const CONCURRENT_MAX: usize = 8;

type Faults = BTreeSet<DatabaseFault>;

pub struct CheckupTask {
    agents: Arc<dyn AgentCalls>,
    /// The results of the previous pass.
    previous: BTreeMap<WorkloadKey, Faults>,
}

impl CheckupTask {
    pub fn new(agents: Arc<dyn AgentCalls>) -> Self {
        CheckupTask {
            agents,
            previous: BTreeMap::new(),
        }
    }

    /// Returns `None` without a reply, which leaves the stored faults as they are.
    async fn check(&self, store: &Store, key: WorkloadKey) -> Option<(WorkloadKey, Faults)> {
        let state = store.state();
        let replica = databases::ready_replica(&state, &key)?;
        let request = AttachRequest::Exec {
            argv: command(&["checkup"]),
            terminal: None,
        };
        let (_, output) = tokio::select! {
            reply = call_replica(&*self.agents, replica, &request, &[]) => reply.ok()?,
            () = store.env.clock.sleep(CHECKUP_TIMEOUT) => return None,
        };
        let stored = store.state().databases.faults.get(&key).cloned();
        let stored = stored.unwrap_or_default();
        let found = checkup::judge(&String::from_utf8_lossy(&output), &stored)?;
        let faults = checkup::confirmed(self.previous.get(&key).unwrap_or(&stored), &found);
        if faults != stored {
            let command = Command::Database {
                key: key.clone(),
                change: DatabaseChange::Checkup { faults },
            };
            if let Err(error) = store.propose_as_leader(command).await {
                tracing::debug!(database = %key, %error, "failed to record a checkup");
            }
        }
        Some((key, found))
    }
}

impl LeaderTask for CheckupTask {
    const NAME: &'static str = "database checkups";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(15);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        // Every database has a volume, and most workloads have none.
        let keys: Vec<WorkloadKey> = state
            .volumes
            .keys()
            .filter_map(databases::owner_of)
            .filter(|key| databases::release(&state, key).is_some())
            .collect();
        let results: Vec<_> = stream::iter(keys)
            .map(|key| self.check(store, key))
            .buffer_unordered(CONCURRENT_MAX)
            .collect()
            .await;
        self.previous = results.into_iter().flatten().collect();
        NextPass::after(shorten(Self::PERIOD))
    }

    fn reset(&mut self) {
        self.previous.clear();
    }
}
