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
use optimus_core::deployments::{
    LeaderObservations, PrefetchResult, PrefetchTask, spec_to_prefetch,
};
use optimus_core::state::State;
use tokio::task::JoinSet;

use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum number of attempts per node.
const MAX_ATTEMPTS: u32 = 3;
/// Pause between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(2);

type Key = (DeploymentId, NodeId);
/// The result of one attempt to prefetch a deployment on a node.
pub type PrefetchOutput = (Key, Result<(), AgentCallError>);

/// Tracks prefetch requests and their results.
pub struct Prefetcher {
    store: Store,
    agents: Option<Arc<dyn AgentCalls>>,
    observations: LeaderObservations,
    attempts: BTreeMap<Key, u32>,
    tasks: JoinSet<PrefetchOutput>,
}

impl Prefetcher {
    /// Without `agents`, nothing is prefetched, and replicas fetch when they start.
    pub fn new(store: Store, agents: Option<Arc<dyn AgentCalls>>) -> Self {
        let findings = LeaderObservations {
            fetched: agents.is_some().then(BTreeMap::new),
            ..LeaderObservations::default()
        };
        Prefetcher {
            store,
            agents,
            observations: findings,
            attempts: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Returns the facts that come from the agents.
    pub fn observations(&self) -> LeaderObservations {
        let suspects = self
            .agents
            .as_ref()
            .map(|agents| agents.suspected_deployments());
        LeaderObservations {
            suspects: suspects.unwrap_or_default(),
            ..self.observations.clone()
        }
    }

    /// Starts the wanted prefetches that are not yet in progress, and forgets finished deployments.
    pub fn request(&mut self, state: &State, wanted: Vec<PrefetchTask>) {
        let is_active = |key: &Key| {
            state
                .deployments
                .get(&key.0)
                .is_some_and(|d| !d.prepared && !d.phase.is_final())
        };
        self.attempts.retain(|key, _| is_active(key));
        self.observations
            .fetched
            .iter_mut()
            .for_each(|fetched| fetched.retain(|key, _| is_active(key)));
        for PrefetchTask { deployment, node } in wanted {
            let key = (deployment, node);
            let spec = state
                .deployments
                .get(&deployment)
                .and_then(|d| spec_to_prefetch(state, d));
            let Some(spec) = spec.filter(|_| !self.attempts.contains_key(&key)) else {
                continue;
            };
            self.attempts.insert(key, 0);
            self.spawn(key, spec, Duration::ZERO);
        }
    }

    fn spawn(&mut self, key: Key, spec: Arc<WorkloadSpec>, after: Duration) {
        let Some(agents) = self.agents.clone() else {
            return;
        };
        let clock = self.store.env.clock.clone();
        self.tasks.spawn(async move {
            if !after.is_zero() {
                clock.sleep(after).await;
            }
            (key, agents.prefetch(key.1, spec).await)
        });
    }

    /// The prefetches in progress. Pass each one's output to [`Self::record`].
    pub fn jobs(&mut self) -> &mut JoinSet<PrefetchOutput> {
        &mut self.tasks
    }

    /// Records the result of a prefetch, and retries a refused one.
    pub fn record(&mut self, (key, result): PrefetchOutput) {
        let Some(tries) = self.attempts.get_mut(&key) else {
            return;
        }; // the result is no longer needed
        *tries += 1;
        let outcome = match result {
            Err(AgentCallError::Refused(why)) if *tries >= MAX_ATTEMPTS => {
                PrefetchResult::Failed(why)
            }
            Err(AgentCallError::Refused(why)) => {
                let state = self.store.state();
                let row = state.deployments.get(&key.0);
                if let Some(spec) = row.and_then(|d| spec_to_prefetch(&state, d)) {
                    self.spawn(key, spec, RETRY_DELAY);
                }
                PrefetchResult::Retrying(why)
            }
            // Do not wait for an unreachable node: its replicas fetch when they start.
            Ok(()) | Err(_) => PrefetchResult::Done,
        };
        self.observations
            .fetched
            .iter_mut()
            .for_each(|fetched| drop(fetched.insert(key, outcome.clone())));
    }
}
