//! The cluster's total resource usage over the last hour, so that the overview does not have to query every node.
//!
//! At each step, every server adds the usage of its own nodes to the totals that the other servers report. The history
//! is kept only in memory and is lost on restart.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::sync::{Arc, Mutex, PoisonError};

use optimus_common::api::usage::{MetricHistory, MetricSeries};
use optimus_common::usage::USAGE_EVERY;
use optimus_common::{Metric, Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Shared, relay};

/// The agents' reporting interval when no user is watching.
const STEP: Span = USAGE_EVERY;
/// One hour of steps.
const POINTS: u64 = 360;

/// Summed CPU and memory usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Total {
    /// Millicores.
    pub cpu: u64,
    /// Working set in bytes.
    pub memory: u64,
}

impl Sum for Total {
    fn sum<I: Iterator<Item = Total>>(all: I) -> Total {
        all.fold(Total::default(), |a, b| Total { cpu: a.cpu.saturating_add(b.cpu), memory: a.memory.saturating_add(b.memory) })
    }
}

fn start(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % STEP.0)
}

/// The cluster's usage totals, keyed by the start of their step.
#[derive(Debug, Clone, Default)]
pub struct Totals(BTreeMap<Timestamp, Total>);

impl Totals {
    fn take(&mut self, now: Timestamp, total: Total) {
        let now = start(now);
        // Samples in the future were taken before the clock was set back.
        self.0.retain(|&at, _| at < now && now.since(at).0 < POINTS * STEP.0);
        self.0.insert(now, total);
    }

    /// Returns the hour up to `now`. The last step may be incomplete.
    pub fn history(&self, now: Timestamp) -> MetricHistory {
        let last = start(now);
        let steps = (0..POINTS).rev().map(|back| self.0.get(&(last - Span(back * STEP.0))));
        let series = |metric: Metric, value: fn(&Total) -> u64| {
            let values: Vec<_> = steps.clone().map(|total| total.map(value)).collect();
            MetricSeries { metric, unit: metric.unit(), mean: values.clone(), max: values }
        };
        let series = vec![series(Metric::Cpu, |total| total.cpu), series(Metric::MemoryWorking, |total| total.memory)];
        MetricHistory { from: last - Span((POINTS - 1) * STEP.0), to: last + STEP, step: STEP, series }
    }
}

/// This server's shared [`ClusterUsageHistory`].
#[derive(Default)]
pub(super) struct Kept(Mutex<Totals>);

impl Kept {
    pub fn all(&self) -> Totals {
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
            () = clock.sleep((start(now) + STEP).since(now).as_duration()) => {}
        }
        let now = clock.now();
        let here = shared.usages.total(clock.monotonic());
        let elsewhere = relay::totals(&shared, &shared.endpoint).await;
        let total: Total = elsewhere.into_iter().chain([here]).sum();
        // If no node has reported yet, leave a gap instead of recording zero usage.
        if total != Total::default() {
            shared.totals.0.lock().unwrap_or_else(PoisonError::into_inner).take(now, total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_hour_is_kept_and_what_was_not_measured_is_a_gap() {
        let at = |step: u64| Timestamp(step * STEP.0 + 17);
        let total = |cpu| Total { cpu, memory: cpu * 2 };
        let mut totals = Totals::default();
        for step in [1000, 1001, 1003] {
            totals.take(at(step), total(step));
        }
        let history = totals.history(at(1003));
        assert_eq!((history.from, history.to), (Timestamp(644 * STEP.0), Timestamp(1004 * STEP.0)));
        let [cpu, memory] = &history.series[..] else { panic!("two series") };
        assert_eq!(cpu.mean[355..], [None, Some(1000), Some(1001), None, Some(1003)]);
        assert_eq!((cpu.mean.len(), memory.mean.last()), (360, Some(&Some(2006))));

        totals.take(at(1361), total(5));
        let cpu = &totals.history(at(1361)).series[0].mean;
        assert_eq!((cpu[0], cpu[1], cpu[359]), (None, Some(1003), Some(5)), "what is older than an hour is forgotten");

        totals.take(at(1200), total(6));
        assert_eq!(totals.0.len(), 2, "after a clock was set back, what is ahead of it is no history");
    }
}
