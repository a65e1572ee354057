//! Keeps a container in the network of another service's replica on this node.
//!
//! A network ends with the container that owns it. A container that has joined it is then cut off, which keeps its
//! traffic from leaving around a VPN, and is restarted once the owner runs again.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::reason::Reason;
use optimus_common::{AllocId, WorkloadKey};
use optimus_host::net::namespace::NetworkNamespace;

use super::Worker;
use crate::alloc::machine::Event;
use crate::driver::{Run, StartError};

/// The pause between two searches for the owner, which may be starting at the same time.
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of searches. Together they take well below the start deadline.
const OWNER_POLLS_MAX: u32 = 40;

impl Worker {
    fn network_owner(&self) -> Option<WorkloadKey> {
        Some(WorkloadKey {
            workload: self.spec.network_owner()?.clone(),
            ..self.alloc.key.clone()
        })
    }

    /// Returns a future for the allocation and attempt whose network a new run joins, if it joins one.
    pub(super) fn find_network_owner(
        &self,
    ) -> impl Future<Output = Result<Option<(AllocId, u32)>, StartError>> + Send + use<> {
        let owner = self.network_owner();
        let registry = Arc::clone(&self.ctx.run_registry);
        let clock = Arc::clone(&self.ctx.runtime.env.clock);
        async move {
            let Some(owner) = owner else { return Ok(None) };
            let step = format!("join the network of {}", owner.workload);
            for _ in 0..OWNER_POLLS_MAX {
                if let Some((alloc, run)) = registry.allocs_of(&owner).pop() {
                    // A security policy may forbid the host's network to this workload.
                    if network_of(run.pid())
                        .is_some_and(|id| Some(id) == network_of(std::process::id()))
                    {
                        return Err(StartError::step(
                            &step,
                            "that service uses the host's network",
                        ));
                    }
                    return Ok(Some((alloc, run.attempt())));
                }
                clock.sleep(OWNER_POLL_INTERVAL).await;
            }
            Err(StartError::step(
                &step,
                "no replica of that service is running on this node",
            ))
        }
    }

    /// Restarts the run if its owner has a new network. Returns whether it did.
    pub(super) async fn rejoin_network(&mut self, run: &dyn Run) -> bool {
        let Some(owner) = self.network_owner() else {
            return false;
        };
        let owners = self.ctx.run_registry.replicas_of(&owner);
        let networks: Vec<u64> = owners
            .iter()
            .filter_map(|run| network_of(run.pid()))
            .collect();
        if networks.is_empty() || network_of(run.pid()).is_none_or(|own| networks.contains(&own)) {
            return false;
        }
        // This reason is not a failure of the workload.
        let files = format!("the network of {}", owner.workload);
        let reason = Reason::FilesChanged { files };
        tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting the replica");
        let attempt = run.attempt();
        self.dispatch(Event::LivenessFailed { attempt, reason })
            .await;
        true
    }
}

fn network_of(pid: u32) -> Option<u64> {
    NetworkNamespace::of_process(pid)
        .and_then(|namespace| namespace.id())
        .ok()
}
