//! Collects each workload's resource usage into a [`WorkloadUsageHistory`].
//!
//! Every minute, each server sums the replica usage that its own nodes report and queries the other servers for theirs.
//! Like [`cluster_usage`](super::cluster_usage), the history is kept only in memory and is lost on restart.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use optimus_common::WorkloadKey;
use optimus_common::usage::USAGE_INTERVAL;

use super::{Shared, relay};
use crate::telemetry::usage::UsageTotal;
use crate::telemetry::workload_usage::{STEP, WorkloadUsageHistory, sum_by_workload};

/// This server's shared [`WorkloadUsageHistory`].
#[derive(Default)]
pub(super) struct WorkloadUsageStore(Mutex<Arc<WorkloadUsageHistory>>);

impl WorkloadUsageStore {
    pub fn snapshot(&self) -> Arc<WorkloadUsageHistory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Sums the usage of the replicas on this server's nodes by workload.
pub(super) fn local_usage(shared: &Shared) -> BTreeMap<WorkloadKey, UsageTotal> {
    let replicas = shared.usages.by_alloc(shared.store.env.clock.monotonic());
    let state = shared.store.state();
    sum_by_workload(replicas.into_iter().filter_map(|(id, total)| Some((state.allocs.get(&id)?.key.clone(), total))))
}

/// Records a sample at each step until the gateway stops.
pub(super) async fn run(shared: Arc<Shared>) {
    loop {
        let remote = relay::workload_totals(&shared, &shared.endpoint).await;
        let used = sum_by_workload(remote.into_iter().chain([local_usage(&shared)]).flatten());
        // Agents need a moment after startup. Sample again soon, so that users do not wait a whole step for data.
        let pause = if used.is_empty() { USAGE_INTERVAL } else { STEP };
        Arc::make_mut(&mut shared.workload_usage.0.lock().unwrap_or_else(PoisonError::into_inner)).record(used);
        tokio::select! {
            () = shared.stop.cancelled() => return,
            () = shared.store.env.clock.sleep(pause.as_duration()) => {}
        }
    }
}
