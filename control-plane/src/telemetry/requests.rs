//! Ingress request counts: each server's counters, and the last hour of all servers' counts. Both are kept only in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_api_types::v1::{TrafficHistory, TrafficSummary, WorkloadTraffic};
use optimus_common::routing::{LATENCY_BUCKETS, RequestCounts};
use optimus_common::{Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::cluster_usage::{STEP, step_start};

/// Maximum number of workloads with counters, and with a history. Requests to further workloads are not counted.
pub const WORKLOADS_MAX: usize = 2000;
/// One hour of steps.
const POINTS: usize = 360;
/// The number of steps that count as current: one minute.
const CURRENT_POINTS: usize = 6;
/// Maximum number of workloads listed with the cluster's history.
const BUSIEST_MAX: usize = 100;

/// The requests that the proxies connected to one server have reported since that server started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RequestCounters {
    pub server: u64,
    /// The time at which the counters were zero.
    pub started_at: Timestamp,
    pub workloads: BTreeMap<WorkloadKey, RequestCounts>,
}

impl RequestCounters {
    pub(crate) fn add(&mut self, key: &WorkloadKey, counts: &RequestCounts) {
        if let Some(sum) = self.workloads.get_mut(key) {
            sum.add(counts);
        } else if self.workloads.len() < WORKLOADS_MAX {
            self.workloads.insert(key.clone(), counts.clone());
        }
    }

    /// Returns the requests to each workload since `baseline`, which are earlier counters of the same server.
    pub(super) fn growth_since<'a>(
        &'a self,
        baseline: &'a RequestCounters,
    ) -> impl Iterator<Item = (&'a WorkloadKey, RequestCounts)> {
        self.workloads.iter().map(move |(key, counts)| {
            // Counters start again at zero when their server restarts or their workload is recreated.
            let is_continued = |before: &&RequestCounts| {
                baseline.started_at == self.started_at && before.requests() <= counts.requests()
            };
            (
                key,
                baseline
                    .workloads
                    .get(key)
                    .filter(is_continued)
                    .map_or_else(|| counts.clone(), |before| subtract(counts, before)),
            )
        })
    }
}

/// The requests to each workload in the last hour.
#[derive(Debug, Clone, Default)]
pub struct RequestHistory {
    /// The first step that was measured.
    first_step: Option<Timestamp>,
    /// The counts of the steps that had requests, by the start of the step.
    workloads: BTreeMap<WorkloadKey, Arc<BTreeMap<Timestamp, RequestCounts>>>,
    /// The last counters of each server.
    baselines: BTreeMap<u64, Arc<RequestCounters>>,
}

impl RequestHistory {
    /// Adds the growth of a server's counters to the step that contains `at`. A server's first counters only set its
    /// baseline, because the time of those requests is unknown.
    pub(crate) fn record(&mut self, at: Timestamp, counters: RequestCounters) {
        let step = step_start(at);
        self.first_step = Some(self.first_step.map_or(step, |first| first.min(step)));
        let counters = Arc::new(counters);
        let Some(baseline) = self.baselines.insert(counters.server, counters.clone()) else {
            return;
        };
        for (key, growth) in counters.growth_since(&baseline) {
            if growth.requests() > 0
                && (self.workloads.len() < WORKLOADS_MAX || self.workloads.contains_key(key))
            {
                Arc::make_mut(self.workloads.entry(key.clone()).or_default())
                    .entry(step)
                    .or_default()
                    .add(&growth);
            }
        }
    }

    /// Drops removed workloads and servers, steps older than an hour, and steps from before the clock was set back.
    pub(crate) fn prune(
        &mut self,
        now: Timestamp,
        has_workload: impl Fn(&WorkloadKey) -> bool,
        has_server: impl Fn(u64) -> bool,
    ) {
        let kept = range_start(now)..=step_start(now);
        self.baselines.retain(|server, _| has_server(*server));
        self.workloads.retain(|key, steps| {
            Arc::make_mut(steps).retain(|step, _| kept.contains(step));
            has_workload(key) && !steps.is_empty()
        });
    }

    /// Returns the summed history of the selected workloads. The step in progress counts only toward `total`.
    pub fn history(
        &self,
        now: Timestamp,
        is_selected: &dyn Fn(&WorkloadKey) -> bool,
    ) -> TrafficHistory {
        let from = range_start(now);
        let to = step_start(now);
        let first_step = self.first_step.unwrap_or(to);
        let current_from = (to - Span(CURRENT_POINTS as u64 * STEP.0))
            .max(first_step)
            .min(to);
        let mut points = vec![RequestCounts::default(); POINTS];
        let mut current = RequestCounts::default();
        let mut total = RequestCounts::default();
        let mut workloads = Vec::new();
        for (key, steps) in self.workloads.iter().filter(|(key, _)| is_selected(key)) {
            for (step, counts) in steps.range(from..=to) {
                total.add(counts);
                if let Some(point) = points.get_mut((step.since(from).0 / STEP.0) as usize) {
                    point.add(counts);
                }
            }
            let mut recent = RequestCounts::default();
            steps
                .range(current_from..to)
                .for_each(|(_, counts)| recent.add(counts));
            current.add(&recent);
            if recent.requests() > 0 {
                workloads.push(WorkloadTraffic {
                    key: key.clone(),
                    current: summarize(&recent, to.since(current_from)),
                });
            }
        }
        workloads.sort_by_key(|workload| std::cmp::Reverse(workload.current.requests));
        workloads.truncate(BUSIEST_MAX);
        let is_measured = |n: usize| from + Span(n as u64 * STEP.0) >= first_step;
        let summaries: Vec<_> = points
            .iter()
            .enumerate()
            .map(|(n, counts)| is_measured(n).then(|| summarize(counts, STEP)))
            .collect();
        let series = |value: fn(&TrafficSummary) -> Option<f64>| -> Vec<Option<f64>> {
            summaries
                .iter()
                .map(|summary| summary.as_ref().and_then(value))
                .collect()
        };
        TrafficHistory {
            from,
            to,
            step: STEP,
            request_rate: series(|summary| Some(summary.request_rate)),
            error_rate: series(|summary| Some(summary.error_rate)),
            p50_ms: series(|summary| summary.p50_ms),
            p95_ms: series(|summary| summary.p95_ms),
            p99_ms: series(|summary| summary.p99_ms),
            current: summarize(&current, to.since(current_from)),
            total: summarize(&total, now.since(from.max(first_step))),
            workloads,
        }
    }
}

fn range_start(now: Timestamp) -> Timestamp {
    step_start(now) - Span(POINTS as u64 * STEP.0)
}

fn subtract(counts: &RequestCounts, before: &RequestCounts) -> RequestCounts {
    RequestCounts {
        statuses: std::array::from_fn(|n| counts.statuses[n].saturating_sub(before.statuses[n])),
        not_found: counts.not_found.saturating_sub(before.not_found),
        latency: std::array::from_fn(|n| counts.latency[n].saturating_sub(before.latency[n])),
        latency_sum_us: counts.latency_sum_us.saturating_sub(before.latency_sum_us),
    }
}

fn summarize(counts: &RequestCounts, period: Span) -> TrafficSummary {
    let rate = |count: u64| {
        if period.0 == 0 {
            0.0
        } else {
            round(count as f64 * 1000.0 / period.0 as f64)
        }
    };
    TrafficSummary {
        requests: counts.requests(),
        client_errors: counts.statuses[3],
        errors: counts.errors(),
        request_rate: rate(counts.requests()),
        error_rate: rate(counts.errors()),
        p50_ms: quantile_ms(counts, 0.5),
        p95_ms: quantile_ms(counts, 0.95),
        p99_ms: quantile_ms(counts, 0.99),
    }
}

fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

/// Returns the upper bound of a latency bucket in milliseconds. The last bucket has none.
pub(crate) fn bucket_bound_ms(bucket: usize) -> Option<f64> {
    (bucket < LATENCY_BUCKETS - 1).then(|| f64::from(1_u32 << bucket))
}

/// Estimates a quantile by linear interpolation within its bucket, like Prometheus's `histogram_quantile`.
pub(super) fn quantile_ms(counts: &RequestCounts, quantile: f64) -> Option<f64> {
    let mut rank = quantile
        * counts
            .latency
            .iter()
            .map(|count| *count as f64)
            .sum::<f64>();
    for (bucket, count) in counts
        .latency
        .iter()
        .enumerate()
        .filter(|(_, count)| **count > 0)
    {
        let count = *count as f64;
        if rank <= count {
            let lower = bucket
                .checked_sub(1)
                .and_then(bucket_bound_ms)
                .unwrap_or(0.0);
            return Some(round(
                lower + (bucket_bound_ms(bucket).unwrap_or(lower) - lower) * rank / count,
            ));
        }
        rank -= count;
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use optimus_common::Name;

    use super::*;

    fn key(workload: &str) -> WorkloadKey {
        let name = |text: &str| Name::new(text).unwrap();
        WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name(workload),
        }
    }

    fn at(step: u64) -> Timestamp {
        Timestamp((1000 + step) * STEP.0)
    }

    fn counts(requests: u64, status: u16, millis: u64) -> RequestCounts {
        let mut counts = RequestCounts::default();
        (0..requests).for_each(|_| counts.record(status, Duration::from_millis(millis)));
        counts
    }

    fn counters(server: u64, started_at: u64, workloads: &[(&str, u64)]) -> RequestCounters {
        let workloads = workloads
            .iter()
            .map(|(name, requests)| (key(name), counts(*requests, 200, 3)))
            .collect();
        RequestCounters {
            server,
            started_at: Timestamp(started_at),
            workloads,
        }
    }

    #[test]
    fn history_sums_the_growth_of_all_servers_across_restarts() {
        let mut history = RequestHistory::default();
        history.record(at(0), counters(1, 5, &[]));
        history.record(at(0), counters(2, 5, &[("web", 900)]));
        history.record(at(1), counters(1, 5, &[("web", 10), ("api", 70)]));
        history.record(at(1), counters(2, 5, &[("web", 920)]));
        history.record(at(2), counters(2, 6, &[("web", 1000)]));
        history.record(at(3), counters(1, 5, &[("web", 15), ("api", 70)]));
        let web = history.history(at(3), &|selected| *selected == key("web"));
        assert_eq!(
            web.request_rate[POINTS - 4..],
            [None, Some(0.0), Some(3.0), Some(100.0)]
        );
        assert_eq!(web.p50_ms[POINTS - 3..], [None, Some(3.0), Some(3.0)]);
        assert_eq!(
            (web.current.requests, web.total.requests),
            (1030, 1035),
            "only the total includes the step in progress"
        );
        let all = history.history(at(3), &|_| true);
        let busiest: Vec<_> = all
            .workloads
            .iter()
            .map(|row| (row.key.workload.as_str(), row.current.requests))
            .collect();
        assert_eq!(busiest, [("web", 1030), ("api", 70)]);
    }

    #[test]
    fn old_steps_and_removed_workloads_are_dropped() {
        let mut history = RequestHistory::default();
        history.record(at(0), counters(1, 5, &[]));
        history.record(at(0), counters(1, 5, &[("web", 1), ("api", 1)]));
        history.prune(at(POINTS as u64), |kept| *kept == key("web"), |_| true);
        assert_eq!(history.workloads.keys().collect::<Vec<_>>(), [&key("web")]);
        history.prune(at(POINTS as u64 + 1), |_| true, |_| false);
        assert!(history.workloads.is_empty() && history.baselines.is_empty());
    }

    #[test]
    fn counters_are_bounded() {
        let mut all = counters(1, 5, &[]);
        (0..=WORKLOADS_MAX).for_each(|n| all.add(&key(&format!("w{n}")), &counts(1, 200, 1)));
        all.add(&key("w0"), &counts(1, 200, 1));
        assert_eq!(
            (all.workloads.len(), all.workloads[&key("w0")].requests()),
            (WORKLOADS_MAX, 2)
        );
    }

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let mut mixed = counts(90, 200, 0);
        mixed.add(&counts(10, 503, 100));
        let summary = summarize(&mixed, Span::secs(10));
        assert_eq!((summary.request_rate, summary.error_rate), (10.0, 1.0));
        assert_eq!(
            (summary.p50_ms, summary.p95_ms, summary.p99_ms),
            (Some(0.556), Some(96.0), Some(121.6))
        );
        assert_eq!(
            quantile_ms(&counts(1, 200, 3_600_000), 0.5),
            bucket_bound_ms(LATENCY_BUCKETS - 2)
        );
    }
}
