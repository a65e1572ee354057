//! Collects the usage and the request counters of all servers every 10 seconds, and records them.
//!
//! A server that does not respond in time is left out, together with its nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::{NodeId, Timestamp};
use optimus_core::state::State;
use parking_lot::Mutex;

use super::{Shared, relay};
use crate::telemetry::cluster_usage::{ClusterUsageHistory, STEP, step_start, sum_hosts};
use crate::telemetry::observer::{Observer, Readings};
use crate::telemetry::usage::{NodeUsage, UsageTotal, freshest};
use crate::telemetry::workload_usage::{self, WorkloadUsageHistory};

/// The short histories of the overview and of workload lists. They are kept only in memory.
#[derive(Default)]
pub(super) struct RecentUsage {
    cluster: Mutex<ClusterUsageHistory>,
    workloads: Mutex<Arc<WorkloadUsageHistory>>,
}

impl RecentUsage {
    pub fn cluster(&self) -> ClusterUsageHistory {
        self.cluster.lock().clone()
    }

    pub fn workloads(&self) -> Arc<WorkloadUsageHistory> {
        self.workloads.lock().clone()
    }
}

/// The state that the loop carries from step to step.
#[derive(Default)]
struct Recorder {
    observer: Observer,
    /// The number of steps to skip before the next sample of [`RecentUsage::workloads`].
    steps_to_skip: u64,
}

impl Recorder {
    /// Blocks, because a large cluster takes tens of milliseconds and the history is on disk.
    fn record(&mut self, shared: &Shared, state: &State, readings: Readings) {
        self.record_recent(&shared.recent_usage, state, readings.at, &readings.usages);
        if let Some(telemetry) = shared.telemetry.get() {
            let mut observation = self.observer.observe(state, readings);
            if let Some(history) = shared.log_history() {
                history.watch_traffic(observation.congested());
                observation.logs = history.findings();
            }
            observation.hosts = shared.host_reports.lock().clone();
            telemetry.record(observation);
        }
    }

    fn record_recent(
        &mut self,
        recent: &RecentUsage,
        state: &State,
        now: Timestamp,
        usages: &BTreeMap<NodeId, NodeUsage>,
    ) {
        let total = sum_hosts(usages.values());
        // If no node has reported yet, leave a gap instead of recording zero usage.
        if total != UsageTotal::default() {
            recent.cluster.lock().record(now, total);
        }
        if self.steps_to_skip > 0 {
            self.steps_to_skip -= 1;
            return;
        }
        let used = workload_usage::sum_replicas(state, usages.values());
        // Agents need a moment after startup. Sample again soon, so that users do not wait a whole minute for data.
        self.steps_to_skip = if used.is_empty() {
            0
        } else {
            workload_usage::STEP.0 / STEP.0 - 1
        };
        Arc::make_mut(&mut recent.workloads.lock()).record(used);
    }
}

/// Records the cluster at the end of each step until the gateway stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let clock = &shared.store.env.clock;
    let mut recorder = Recorder::default();
    loop {
        let began = clock.now();
        tokio::select! {
            () = shared.stop.cancelled() => break,
            () = clock.sleep((step_start(began) + STEP).since(began).as_duration()) => {}
        }
        // The timer follows the monotonic clock, so it can end just before the step does.
        if step_start(clock.now()) == step_start(began) {
            continue;
        }
        let readings = collect(&shared, began).await;
        let task_shared = shared.clone();
        let task = tokio::task::spawn_blocking(move || {
            recorder.record(&task_shared, &task_shared.store.state(), readings);
            recorder
        });
        recorder = task.await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to record the cluster's metrics");
            Recorder::default()
        });
    }
    if let Some(telemetry) = shared.telemetry.get().cloned() {
        let _ = tokio::task::spawn_blocking(move || telemetry.flush()).await; // it logs its own errors
    }
}

/// Queries all servers, and completes the request history's step that contains `began`.
async fn collect(shared: &Shared, began: Timestamp) -> Readings {
    let clock = &shared.store.env.clock;
    let at = clock.now();
    let monotonic = clock.monotonic();
    let local = shared.requests.counters();
    shared.requests.updated_history(began);
    let (remote, mut requests) = tokio::join!(
        relay::usages_by_server(shared, &shared.endpoint),
        relay::request_counters(shared, &shared.endpoint)
    );
    shared
        .requests
        .close_step(began, clock.now(), &requests, &shared.store.state());
    let servers = remote.keys().copied().chain([local.server]).collect();
    requests.push(local);
    let usages = freshest(
        remote.into_values().flatten().chain(shared.usages.all()),
        clock.monotonic(),
    );
    Readings {
        at,
        monotonic,
        usages,
        requests,
        servers,
    }
}
