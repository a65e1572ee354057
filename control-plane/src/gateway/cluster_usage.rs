//! Collects the cluster's total resource usage into a [`ClusterUsageHistory`].
//!
//! At each step, every server adds the usage of its own nodes to the totals that the other servers report. The history
//! is kept only in memory and is lost on restart.

use std::sync::{Arc, Mutex, PoisonError};

use super::{Shared, relay};
use crate::telemetry::cluster_usage::{ClusterUsageHistory, STEP, step_start};
use crate::telemetry::usage::UsageTotal;

/// This server's shared [`ClusterUsageHistory`].
#[derive(Default)]
pub(super) struct ClusterUsageStore(Mutex<ClusterUsageHistory>);

impl ClusterUsageStore {
    pub fn snapshot(&self) -> ClusterUsageHistory {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Records a sample at the start of each step until the gateway stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let clock = &shared.store.env.clock;
    loop {
        let now = clock.now();
        tokio::select! {
            () = shared.stop.cancelled() => return,
            () = clock.sleep((step_start(now) + STEP).since(now).as_duration()) => {}
        }
        let now = clock.now();
        let local = shared.usages.total(clock.monotonic());
        let remote = relay::totals(&shared, &shared.endpoint).await;
        let total: UsageTotal = remote.into_iter().chain([local]).sum();
        // If no node has reported yet, leave a gap instead of recording zero usage.
        if total != UsageTotal::default() {
            shared.cluster_usage.0.lock().unwrap_or_else(PoisonError::into_inner).record(now, total);
        }
    }
}
