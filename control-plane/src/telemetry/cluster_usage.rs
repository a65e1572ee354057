//! The cluster's total resource usage over the last hour, so that the overview does not have to query every node.

use std::collections::BTreeMap;

use optimus_api_types::usage::{MetricHistory, MetricSeries};
use optimus_common::usage::USAGE_INTERVAL;
use optimus_common::{Metric, Span, Timestamp};

use super::usage::{NodeUsage, UsageTotal};

/// The agents' reporting interval when no user is watching.
pub(crate) const STEP: Span = USAGE_INTERVAL;

/// One hour of steps.
const POINTS: u64 = 360;

pub(crate) fn step_start(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % STEP.0)
}

pub(crate) fn sum_hosts<'a>(usages: impl Iterator<Item = &'a NodeUsage>) -> UsageTotal {
    let total = |NodeUsage { host, .. }: &NodeUsage| UsageTotal {
        cpu: host.cpu.map_or(0, |cpu| cpu.0.into()),
        memory: host.stats.memory_working().unwrap_or(0),
    };
    usages.map(total).sum()
}

/// The cluster's usage totals, keyed by the start of their step.
#[derive(Debug, Clone, Default)]
pub struct ClusterUsageHistory(BTreeMap<Timestamp, UsageTotal>);

impl ClusterUsageHistory {
    pub(crate) fn record(&mut self, now: Timestamp, total: UsageTotal) {
        let now = step_start(now);
        // Samples in the future were taken before the clock was set back.
        self.0
            .retain(|&at, _| at < now && now.since(at).0 < POINTS * STEP.0);
        self.0.insert(now, total);
    }

    /// Returns the hour up to `now`. The last step may be incomplete.
    pub fn history(&self, now: Timestamp) -> MetricHistory {
        let last = step_start(now);
        let steps = (0..POINTS)
            .rev()
            .map(|back| self.0.get(&(last - Span(back * STEP.0))));
        let series = |metric: Metric, value: fn(&UsageTotal) -> u64| {
            let values: Vec<_> = steps.clone().map(|total| total.map(value)).collect();
            MetricSeries {
                metric,
                unit: metric.unit(),
                mean: values.clone(),
                max: values,
            }
        };
        let series = vec![
            series(Metric::Cpu, |total| total.cpu),
            series(Metric::MemoryWorking, |total| total.memory),
        ];
        MetricHistory {
            from: last - Span((POINTS - 1) * STEP.0),
            to: last + STEP,
            step: STEP,
            series,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_hour_is_kept_and_missing_samples_are_gaps() {
        let at = |step: u64| Timestamp(step * STEP.0 + 17);
        let total = |cpu| UsageTotal {
            cpu,
            memory: cpu * 2,
        };
        let mut totals = ClusterUsageHistory::default();
        for step in [1000, 1001, 1003] {
            totals.record(at(step), total(step));
        }
        let history = totals.history(at(1003));
        assert_eq!(
            (history.from, history.to),
            (Timestamp(644 * STEP.0), Timestamp(1004 * STEP.0))
        );
        let [cpu, memory] = &history.series[..] else {
            panic!("two series")
        };
        assert_eq!(
            cpu.mean[355..],
            [None, Some(1000), Some(1001), None, Some(1003)]
        );
        assert_eq!(
            (cpu.mean.len(), memory.mean.last()),
            (360, Some(&Some(2006)))
        );

        totals.record(at(1361), total(5));
        let cpu = &totals.history(at(1361)).series[0].mean;
        assert_eq!(
            (cpu[0], cpu[1], cpu[359]),
            (None, Some(1003), Some(5)),
            "samples older than an hour must be dropped"
        );

        totals.record(at(1200), total(6));
        assert_eq!(
            totals.0.len(),
            2,
            "future samples must be dropped after the clock is set back"
        );
    }
}
