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
use optimus_core::deployments::{Fetch, Fetched, Findings};
use optimus_core::state::State;
use tokio::task::JoinSet;

use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

/// Maximum number of attempts per node.
const TRIES: u32 = 3;
/// Pause between attempts.
const PAUSE: Duration = Duration::from_secs(2);

type Key = (DeploymentId, NodeId);

/// Tracks prefetch requests and their results.
pub struct Fetches {
    store: Store,
    agents: Option<Arc<dyn AgentCalls>>,
    findings: Findings,
    tries: BTreeMap<Key, u32>,
    asking: JoinSet<(Key, Result<(), AgentCallError>)>,
}

impl Fetches {
    /// Without `agents`, nothing is prefetched, and replicas fetch when they start.
    pub fn new(store: Store, agents: Option<Arc<dyn AgentCalls>>) -> Self {
        let findings = Findings { fetched: agents.is_some().then(BTreeMap::new), ..Findings::default() };
        Fetches { store, agents, findings, tries: BTreeMap::new(), asking: JoinSet::new() }
    }

    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// Starts the wanted prefetches that are not yet in progress, and forgets finished deployments.
    pub fn ask(&mut self, state: &State, wanted: Vec<Fetch>) {
        let goes_on = |key: &Key| state.deployments.get(&key.0).is_some_and(|d| !d.prepared && !d.phase.is_final());
        self.tries.retain(|key, _| goes_on(key));
        self.findings.fetched.iter_mut().for_each(|fetched| fetched.retain(|key, _| goes_on(key)));
        for Fetch { deployment, node } in wanted {
            let key = (deployment, node);
            let spec = state.deployments.get(&deployment).and_then(|d| state.release(&d.key, d.release)).map(|r| r.spec.clone());
            let Some(spec) = spec.filter(|_| !self.tries.contains_key(&key)) else { continue };
            self.tries.insert(key, 0);
            self.spawn(key, spec, Duration::ZERO);
        }
    }

    fn spawn(&mut self, key: Key, spec: Arc<WorkloadSpec>, after: Duration) {
        let Some(agents) = self.agents.clone() else { return };
        let clock = self.store.env.clock.clone();
        self.asking.spawn(async move {
            if !after.is_zero() {
                clock.sleep(after).await;
            }
            (key, agents.fetch(key.1, spec).await)
        });
    }

    /// Waits for the next prefetch result and records it. Cancel-safe.
    pub async fn found(&mut self) {
        let Some(ended) = self.asking.join_next().await else { return std::future::pending().await };
        let Ok((key, got)) = ended else { return }; // the task panicked
        let Some(tries) = self.tries.get_mut(&key) else { return }; // the result is no longer needed
        *tries += 1;
        let found = match got {
            Err(AgentCallError::Refused(why)) if *tries >= TRIES => Fetched::Never(why),
            Err(AgentCallError::Refused(why)) => {
                let state = self.store.state();
                let row = state.deployments.get(&key.0);
                if let Some(release) = row.and_then(|d| state.release(&d.key, d.release)) {
                    self.spawn(key, release.spec.clone(), PAUSE);
                }
                Fetched::Not(why)
            }
            // Do not wait for an unreachable node: its replicas fetch when they start.
            Ok(()) | Err(_) => Fetched::Done,
        };
        self.findings.fetched.iter_mut().for_each(|fetched| drop(fetched.insert(key, found.clone())));
    }
}
