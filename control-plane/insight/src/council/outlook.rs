//! Summarizes metric history: right-sizing, forecasts and unusual load.

use std::collections::BTreeMap;

use optimus_analysis::sizing::{self, Resource};
use optimus_analysis::{Sample, anomaly, trend};
use optimus_common::gauge::{Finite, Gauge};
use optimus_common::model::council::{
    Forecast, ForecastKind, Outlook, RecommendedSize, ResourceSizing, UnusualLoad,
};
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::healing::headroom;
use optimus_core::observation::Measured;
use optimus_core::scheduler;
use optimus_core::state::Node;

use super::{DAY, HOUR, Sources};

const HISTORY: Span = Span(14 * DAY.0);
/// The history in which slow growth is looked for, in hourly steps.
const SLOW_TREND: Span = Span(3 * DAY.0);
/// The history and step for fast growth, which is looked for only once half of a resource is used.
const FAST_TREND: (Span, Span) = (Span(2 * HOUR.0), Span::secs(300));
/// A series whose last sample is older than this says nothing about the present.
const SAMPLE_AGE_MAX: Span = Span(2 * HOUR.0);
/// The hour in progress is compared with earlier days only after this time.
const HOUR_PART_MIN: Span = Span::secs(900);
/// The minimum and the step of recommended limits. The minimums leave capacity for starts, which samples can miss.
const CPU_SIZES: (u64, u64) = (100, 50);
const MEMORY_SIZES: (u64, u64) = (32 << 20, 8 << 20);

/// Returns a workload's right sizes, forecasts and unusual load.
pub fn of_workload(sources: Sources<'_>, key: &WorkloadKey) -> Outlook {
    let Sources { state, now, .. } = sources;
    let Some(release) = state
        .workload(key)
        .and_then(|row| state.release(key, row.release))
    else {
        return Outlook::default();
    };
    let resources = release.spec.resources;
    let subject = Measured::Workload(key.clone());
    let has_requests = sources
        .observation
        .and_then(|seen| seen.workloads.get(key)?.get(Gauge::RequestRate))
        .is_some();
    // A smaller difference from the usual load is not worth reporting.
    let (load_gauge, difference_min) = if has_requests {
        (Gauge::RequestRate, 1.0)
    } else {
        (Gauge::Cpu, 100.0)
    };
    let series = (sources.history)(
        &subject,
        &[Gauge::ReplicaCpu, Gauge::ReplicaMemory, load_gauge],
        now - HISTORY,
        now,
        HOUR,
    );
    let [cpu, memory, load] = [0, 1, 2].map(|n| series.get(n).map_or(&[][..], Vec::as_slice));

    // A restart releases leaked memory, so only the time since the oldest replica started shows the trend.
    let started = headroom::replicas(state, key)
        .filter_map(|alloc| alloc.status.as_ref()?.started_at)
        .min()
        .unwrap_or_default();
    let memory_trend = Trend {
        kind: ForecastKind::Memory,
        name: key.workload.as_str(),
        limit: resources.memory_limit.0 as f64,
        since: started,
    };
    let mut forecasts =
        Vec::from_iter(memory_trend.of_gauge(sources, &subject, Gauge::ReplicaMemory, memory));
    if !release.spec.placement.volumes.is_empty() {
        forecasts.extend(disk_forecast(
            sources,
            &subject,
            ForecastKind::Volume,
            key.workload.as_str(),
        ));
    }
    let load = &load[..load.partition_point(|sample| sample.at <= (now - HOUR_PART_MIN).0)];
    let unusual = latest(load, now)
        .and_then(|_| anomaly::check(load))
        .filter(|found| (found.value - found.expected).abs() >= difference_min);
    let replicas = headroom::replicas(state, key).count().max(1) as i64;
    // Hourly steps overstate the history of a young workload.
    let age = state
        .workload(key)
        .map_or(HISTORY, |row| now.since(row.created_at));
    let right_size = |resource, samples, current| {
        let mut sizing = right_size(resource, samples, current, replicas, now);
        if sizing.recommended.is_none() {
            sizing.history = sizing.history.min(Span::secs(age.0 / 60_000 * 60));
        }
        sizing
    };
    Outlook {
        cpu: Some(right_size(
            Resource::Cpu,
            cpu,
            u64::from(resources.reserved_cpu().0),
        )),
        memory: Some(right_size(
            Resource::Memory,
            memory,
            resources.memory_limit.0,
        )),
        forecasts,
        unusual_load: unusual.map(|found| UnusualLoad {
            metric: load_gauge,
            value: Finite::new(found.value),
            expected: Finite::new(found.expected),
        }),
    }
}

fn right_size(
    resource: Resource,
    samples: &[Sample],
    current: u64,
    replicas: i64,
    now: Timestamp,
) -> ResourceSizing {
    let (minimum, step) = if resource == Resource::Cpu {
        CPU_SIZES
    } else {
        MEMORY_SIZES
    };
    match sizing::recommend(resource, samples, now.0) {
        Ok(found) => {
            // A limit that a user has set below the minimum is not raised for that reason alone.
            let limit = (found.limit as u64)
                .div_ceil(step)
                .saturating_mul(step)
                .max(minimum.min(current));
            let saving = (current as i64)
                .saturating_sub(limit as i64)
                .saturating_mul(replicas);
            let recommended = RecommendedSize {
                limit,
                peak: found.peak as u64,
                saving,
                risk: Finite::new(found.risk),
            };
            ResourceSizing {
                current,
                history: Span(found.span),
                history_needed: None,
                recommended: Some(recommended),
            }
        }
        Err(lack) => ResourceSizing {
            current,
            history: Span(lack.have),
            history_needed: Some(Span(lack.need)),
            recommended: None,
        },
    }
}

/// Forecasts a node's data disk.
pub fn disk(sources: Sources<'_>, node: NodeId) -> Option<Forecast> {
    disk_forecast(
        sources,
        &Measured::Node(node),
        ForecastKind::Disk,
        &sources.state.nodes.get(&node)?.facts.name,
    )
}

fn disk_forecast(
    sources: Sources<'_>,
    subject: &Measured,
    kind: ForecastKind,
    name: &str,
) -> Option<Forecast> {
    let hourly = sources.series(subject, Gauge::DiskPercent, SLOW_TREND, HOUR);
    Trend {
        kind,
        name,
        limit: 100.0,
        since: Timestamp(0),
    }
    .of_gauge(sources, subject, Gauge::DiskPercent, &hourly)
}

/// Forecasts whether each pool of at least two schedulable nodes can absorb the loss of its largest node.
pub fn node_loss(sources: Sources<'_>) -> Vec<Forecast> {
    let mut pools = BTreeMap::<&str, Vec<&Node>>::new();
    for node in sources
        .state
        .nodes
        .values()
        .filter(|node| node.up && !node.cordoned)
    {
        pools.entry(node.pool()).or_default().push(node);
    }
    pools
        .into_iter()
        .filter(|(_, nodes)| nodes.len() > 1)
        .filter_map(|(pool, nodes)| pool_forecast(sources, pool, &nodes))
        .collect()
}

fn pool_forecast(sources: Sources<'_>, pool: &str, nodes: &[&Node]) -> Option<Forecast> {
    // For CPU and for memory: each node's capacity, the capacity without the largest node, and the reserved share of that.
    let loads = [false, true].map(|is_memory| {
        let pick = |cpu: u64, memory: u64| (if is_memory { memory } else { cpu }) as f64;
        let sizes: Vec<f64> = nodes
            .iter()
            .map(|node| scheduler::capacity(node))
            .map(|(cpu, memory, _)| pick(cpu, memory))
            .collect();
        let rest = (sizes.iter().sum::<f64>() - sizes.iter().copied().fold(0.0, f64::max)).max(1.0);
        let reserved: f64 = nodes
            .iter()
            .filter_map(|node| sources.state.allocated_on(node.id))
            .map(|used| pick(used.cpu, used.memory))
            .sum();
        (sizes, rest, 100.0 * reserved / rest)
    });
    let (sizes, rest, used) = loads.into_iter().max_by(|a, b| a.2.total_cmp(&b.2))?;
    let mut totals = BTreeMap::<u64, f64>::new();
    for (node, size) in nodes.iter().zip(sizes) {
        for sample in sources.series(
            &Measured::Node(node.id),
            Gauge::ReservedPercent,
            HISTORY,
            HOUR,
        ) {
            *totals.entry(sample.at).or_default() += sample.mean * size / rest;
        }
    }
    let samples: Vec<Sample> = totals
        .into_iter()
        .map(|(at, mean)| Sample {
            at,
            mean,
            peak: mean,
        })
        .collect();
    let trend = Trend {
        kind: ForecastKind::NodeLoss,
        name: pool,
        limit: 100.0,
        since: Timestamp(0),
    };
    Some(trend.extrapolate(used, trend::forecast(&samples, trend.limit), sources.now))
}

/// Returns the last mean of a series, unless it is outdated.
fn latest(samples: &[Sample], now: Timestamp) -> Option<f64> {
    samples
        .last()
        .filter(|last| now.since(Timestamp(last.at)) <= SAMPLE_AGE_MAX)
        .map(|last| last.mean)
}

/// A resource that is full at `limit`. Samples from before `since` are ignored.
struct Trend<'a> {
    kind: ForecastKind,
    name: &'a str,
    limit: f64,
    since: Timestamp,
}

impl Trend<'_> {
    /// Forecasts a gauge from its hourly samples, or from recent finer ones if those grow faster.
    fn of_gauge(
        &self,
        sources: Sources<'_>,
        subject: &Measured,
        gauge: Gauge,
        hourly: &[Sample],
    ) -> Option<Forecast> {
        let now = sources.now;
        let observed = sources
            .observation
            .and_then(|seen| seen.of(subject)?.get(gauge));
        let current = observed.or_else(|| latest(hourly, now))?;
        let recent = if current >= self.limit / 2.0 {
            sources.series(subject, gauge, FAST_TREND.0, FAST_TREND.1)
        } else {
            Vec::new()
        };
        let from = self.since.max(now - SLOW_TREND).0;
        let growth = |samples: &[Sample]| {
            trend::forecast(
                &samples[samples.partition_point(|sample| sample.at < from)..],
                self.limit,
            )
        };
        let fastest = growth(hourly)
            .into_iter()
            .chain(growth(&recent))
            .max_by(|a, b| a.per_hour.total_cmp(&b.per_hour));
        Some(self.extrapolate(current, fastest, now))
    }

    fn extrapolate(
        &self,
        current: f64,
        growth: Option<trend::Forecast>,
        now: Timestamp,
    ) -> Forecast {
        let percent = |value: f64| Finite::new((1000.0 * value / self.limit).round() / 10.0);
        let per_hour = growth.map(|growth| growth.per_hour);
        // The cast saturates, so a resource that is already full has no time left.
        let left = per_hour
            .map(|per_hour| Span(((self.limit - current) / per_hour * HOUR.0 as f64) as u64));
        Forecast {
            kind: self.kind,
            name: self.name.to_owned(),
            used_percent: percent(current),
            percent_per_day: percent(per_hour.unwrap_or(0.0) * 24.0),
            full_at: left
                .filter(|left| *left <= optimus_common::time::SPAN_MAX)
                .map(|left| now + left),
        }
    }
}
