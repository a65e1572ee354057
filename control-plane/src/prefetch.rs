//! Makes nodes prefetch a new release's image or artifact while the previous release still runs.
//! [`optimus_core::deployments::Fetch`] selects the nodes.
//!
//! Only the current leader knows the results. A new leader repeats the requests, and nodes that have finished respond
//! immediately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::spec::WorkloadSpec;
use optimus_common::{DeploymentId, NodeId};
use optimus_core::deployments::{LeaderObservations, PrefetchResult, PrefetchTask};
use optimus_core::state::State;
use tokio::task::JoinSet;

use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum number of attempts per node.
const MAX_ATTEMPTS: u32 = 3;
/// Pause between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(2);

type Key = (DeploymentId, NodeId);

/// Tracks prefetch requests and their results.
pub struct Prefetcher {
    store: Store,
    agents: Option<Arc<dyn AgentCalls>>,
    findings: LeaderObservations,
    attempts: BTreeMap<Key, u32>,
    tasks: JoinSet<(Key, Result<(), AgentCallError>)>,
}

impl Prefetcher {
    /// Without `agents`, nothing is prefetched, and replicas fetch when they start.
    pub fn new(store: Store, agents: Option<Arc<dyn AgentCalls>>) -> Self {
        let findings = LeaderObservations { fetched: agents.is_some().then(BTreeMap::new), ..LeaderObservations::default() };
        Prefetcher { store, agents, findings, attempts: BTreeMap::new(), tasks: JoinSet::new() }
    }

    pub fn findings(&self) -> &LeaderObservations {
        &self.findings
    }

    /// Starts the wanted prefetches that are not yet in progress, and forgets finished deployments.
    pub fn request(&mut self, state: &State, wanted: Vec<PrefetchTask>) {
        let is_active = |key: &Key| state.deployments.get(&key.0).is_some_and(|d| !d.prepared && !d.phase.is_final());
        self.attempts.retain(|key, _| is_active(key));
        self.findings.fetched.iter_mut().for_each(|fetched| fetched.retain(|key, _| is_active(key)));
        for PrefetchTask { deployment, node } in wanted {
            let key = (deployment, node);
            let spec = state.deployments.get(&deployment).and_then(|d| state.release(&d.key, d.release)).map(|r| r.spec.clone());
            let Some(spec) = spec.filter(|_| !self.attempts.contains_key(&key)) else { continue };
            self.attempts.insert(key, 0);
            self.spawn(key, spec, Duration::ZERO);
        }
    }

    fn spawn(&mut self, key: Key, spec: Arc<WorkloadSpec>, after: Duration) {
        let Some(agents) = self.agents.clone() else { return };
        let clock = self.store.env.clock.clone();
        self.tasks.spawn(async move {
            if !after.is_zero() {
                clock.sleep(after).await;
            }
            (key, agents.prefetch(key.1, spec).await)
        });
    }

    /// Waits for the next prefetch result and records it. Cancel-safe.
    pub async fn next_result(&mut self) {
        let Some(ended) = self.tasks.join_next().await else { return std::future::pending().await };
        let Ok((key, got)) = ended else { return }; // the task panicked
        let Some(tries) = self.attempts.get_mut(&key) else { return }; // the result is no longer needed
        *tries += 1;
        let found = match got {
            Err(AgentCallError::Refused(why)) if *tries >= MAX_ATTEMPTS => PrefetchResult::Failed(why),
            Err(AgentCallError::Refused(why)) => {
                let state = self.store.state();
                let row = state.deployments.get(&key.0);
                if let Some(release) = row.and_then(|d| state.release(&d.key, d.release)) {
                    self.spawn(key, release.spec.clone(), RETRY_DELAY);
                }
                PrefetchResult::Retrying(why)
            }
            // Do not wait for an unreachable node: its replicas fetch when they start.
            Ok(()) | Err(_) => PrefetchResult::Done,
        };
        self.findings.fetched.iter_mut().for_each(|fetched| drop(fetched.insert(key, found.clone())));
    }
}
