//! The cluster's total resource usage over the last hour, so that the overview does not have to query every node.
//!
//! At each step, every server adds the usage of its own nodes to the totals that the other servers report. The history
//! is kept only in memory and is lost on restart.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::sync::{Arc, Mutex, PoisonError};

use optimus_common::api::usage::{MetricHistory, MetricSeries};
use optimus_common::usage::USAGE_INTERVAL;
use optimus_common::{Metric, Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Shared, relay};

/// The agents' reporting interval when no user is watching.
const STEP: Span = USAGE_INTERVAL;
/// One hour of steps.
const POINTS: u64 = 360;

/// Summed CPU and memory usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageTotal {
    /// Millicores.
    pub cpu: u64,
    /// Working set in bytes.
    pub memory: u64,
}

impl Sum for UsageTotal {
    fn sum<I: Iterator<Item = UsageTotal>>(all: I) -> UsageTotal {
        all.fold(UsageTotal::default(), |a, b| UsageTotal { cpu: a.cpu.saturating_add(b.cpu), memory: a.memory.saturating_add(b.memory) })
    }
}

fn step_start(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % STEP.0)
}

/// The cluster's usage totals, keyed by the start of their step.
#[derive(Debug, Clone, Default)]
pub struct ClusterUsageHistory(BTreeMap<Timestamp, UsageTotal>);

impl ClusterUsageHistory {
    fn record(&mut self, now: Timestamp, total: UsageTotal) {
        let now = step_start(now);
        // Samples in the future were taken before the clock was set back.
        self.0.retain(|&at, _| at < now && now.since(at).0 < POINTS * STEP.0);
        self.0.insert(now, total);
    }

    /// Returns the hour up to `now`. The last step may be incomplete.
    pub fn history(&self, now: Timestamp) -> MetricHistory {
        let last = step_start(now);
        let steps = (0..POINTS).rev().map(|back| self.0.get(&(last - Span(back * STEP.0))));
        let series = |metric: Metric, value: fn(&UsageTotal) -> u64| {
            let values: Vec<_> = steps.clone().map(|total| total.map(value)).collect();
            MetricSeries { metric, unit: metric.unit(), mean: values.clone(), max: values }
        };
        let series = vec![series(Metric::Cpu, |total| total.cpu), series(Metric::MemoryWorking, |total| total.memory)];
        MetricHistory { from: last - Span((POINTS - 1) * STEP.0), to: last + STEP, step: STEP, series }
    }
}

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
        let here = shared.usages.total(clock.monotonic());
        let elsewhere = relay::totals(&shared, &shared.endpoint).await;
        let total: UsageTotal = elsewhere.into_iter().chain([here]).sum();
        // If no node has reported yet, leave a gap instead of recording zero usage.
        if total != UsageTotal::default() {
            shared.cluster_usage.0.lock().unwrap_or_else(PoisonError::into_inner).record(now, total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_hour_is_kept_and_missing_samples_are_gaps() {
        let at = |step: u64| Timestamp(step * STEP.0 + 17);
        let total = |cpu| UsageTotal { cpu, memory: cpu * 2 };
        let mut totals = ClusterUsageHistory::default();
        for step in [1000, 1001, 1003] {
            totals.record(at(step), total(step));
        }
        let history = totals.history(at(1003));
        assert_eq!((history.from, history.to), (Timestamp(644 * STEP.0), Timestamp(1004 * STEP.0)));
        let [cpu, memory] = &history.series[..] else { panic!("two series") };
        assert_eq!(cpu.mean[355..], [None, Some(1000), Some(1001), None, Some(1003)]);
        assert_eq!((cpu.mean.len(), memory.mean.last()), (360, Some(&Some(2006))));

        totals.record(at(1361), total(5));
        let cpu = &totals.history(at(1361)).series[0].mean;
        assert_eq!((cpu[0], cpu[1], cpu[359]), (None, Some(1003), Some(5)), "what is older than an hour is forgotten");

        totals.record(at(1200), total(6));
        assert_eq!(totals.0.len(), 2, "after a clock was set back, what is ahead of it is no history");
    }
}
