//! An in-memory store without Raft, for testing code that uses a [`Store`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use optimus_common::env::Env;
use optimus_control_plane::store::{Consensus, ConsensusStatus, ProposeError, Store};
use optimus_core::state::{ApplyResult, Proposal, State};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Applies each proposal immediately, at its own index.
pub struct MemoryConsensus {
    state: Mutex<State>,
    applied: watch::Sender<u64>,
}

/// Creates an empty store for a single server that is the leader.
pub fn memory_store(env: Env) -> Store {
    Store::new(
        Arc::new(MemoryConsensus {
            state: Mutex::default(),
            applied: watch::Sender::new(0),
        }),
        env,
    )
}

impl Consensus for MemoryConsensus {
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        let (result, index) = {
            let mut state = self.state.lock();
            let index = state.index + 1;
            let result = state.apply(index, proposal);
            // A server raises the version of a new cluster before it serves.
            if let Some(cluster) = state
                .cluster
                .as_mut()
                .filter(|cluster| cluster.version == 1)
            {
                cluster.version = optimus_core::state::LEVEL;
            }
            (result, index)
        };
        self.applied.send_replace(index);
        Box::pin(async move { Ok(result) })
    }

    fn state(&self) -> Arc<State> {
        Arc::new(self.state.lock().clone())
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
        Box::pin(async { Ok(()) })
    }

    fn status(&self) -> ConsensusStatus {
        let applied = *self.applied.borrow();
        ConsensusStatus {
            server: 1,
            leader: Some(1),
            term: 1,
            last_log: applied,
            applied,
            voters: 1,
            is_leader: true,
            leader_age: Some(std::time::Duration::ZERO),
            ..ConsensusStatus::default()
        }
    }
}
