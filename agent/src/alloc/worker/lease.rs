//! Passes lease renewals to the run of an exclusive allocation.

use std::time::Duration;

use tokio::sync::watch;

use super::Worker;
use crate::alloc::lease::{LeaseDemand, Leases};

/// An exclusive allocation's subscription to the node's lease.
pub(super) struct LeaseState {
    /// Lease expiry, on the agent's monotonic clock.
    pub(super) renewals: watch::Receiver<Duration>,
    _demand: LeaseDemand,
}

impl LeaseState {
    pub(super) fn new(leases: &Leases) -> Self {
        LeaseState {
            renewals: leases.renewals(),
            _demand: leases.register_demand(),
        }
    }
}

impl Worker {
    /// Forwards a lease renewal to the runner. The runner enforces the lease, so if this fails it stops the run at
    /// expiry.
    pub(super) async fn renew_lease(&mut self) {
        let Some((lease, run)) = self.lease.as_mut().zip(self.run.clone()) else {
            return;
        };
        let until = *lease.renewals.borrow_and_update();
        if let Err(error) = run.extend_lease(until).await {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, error = %crate::ledger::error_chain(&error), "failed to extend the replica's lease");
        }
    }
}
