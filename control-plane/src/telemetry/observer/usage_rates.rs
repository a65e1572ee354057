//! Converts the counters of a node and its replicas into the gauges that do not depend on the state.

use std::collections::BTreeMap;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::{AllocId, Span, Timestamp};

use crate::telemetry::usage::{NodeUsage, UsageSample};

/// The gauges that are rates of the counters in [`Rates::counters`], in the same order. Each has the value that one
/// microsecond per millisecond stands for, and its maximum. Throttling is summed over CPUs, so it has to be capped.
const RATES: [(Gauge, f64, f64); 3] = [
    (Gauge::Cpu, 1.0, f64::MAX),
    (Gauge::ThrottledPercent, 0.1, 100.0),
    (Gauge::CpuPressure, 0.1, 100.0),
];

/// The gauges of a node and its replicas at the node's latest report.
pub(super) struct NodeRates {
    /// The time of the report on the agent's clock.
    at: Timestamp,
    host: Rates,
    replicas: BTreeMap<AllocId, Rates>,
}

struct Rates {
    /// Microseconds of CPU time, throttling and CPU pressure.
    counters: [Option<u64>; RATES.len()],
    gauges: Gauges,
}

impl NodeRates {
    /// Computes rates over the whole time since `previous`, however often the agent has reported meanwhile.
    pub fn new(usage: &NodeUsage, previous: Option<NodeRates>) -> NodeRates {
        let previous = match previous {
            // Reports and observations have the same interval, so an observation sometimes finds no new report.
            Some(previous) if previous.at == usage.at => return previous,
            previous => previous,
        };
        let previous = previous.as_ref();
        let elapsed = previous.map_or(Span(0), |previous| usage.at.since(previous.at));
        let replicas = usage.allocs.iter().map(|(id, sample)| {
            (
                *id,
                Rates::new(
                    sample,
                    previous.and_then(|previous| previous.replicas.get(id)),
                    elapsed,
                ),
            )
        });
        NodeRates {
            at: usage.at,
            host: Rates::new(
                &usage.host,
                previous.map(|previous| &previous.host),
                elapsed,
            ),
            replicas: replicas.collect(),
        }
    }

    pub fn host(&self) -> Gauges {
        self.host.gauges
    }

    pub fn replica(&self, id: AllocId) -> Option<Gauges> {
        self.replicas.get(&id).map(|rates| rates.gauges)
    }
}

impl Rates {
    fn new(sample: &UsageSample, previous: Option<&Rates>, elapsed: Span) -> Rates {
        let stats = &sample.stats;
        let mut gauges = Gauges::default();
        // Without earlier counters, the CPU usage between the agent's last two reports stands in.
        let cpu = sample.cpu.map(|cpu| u64::from(cpu.0));
        for (gauge, value) in [
            (Gauge::Cpu, cpu),
            (Gauge::Memory, stats.memory_working()),
            (Gauge::Pids, stats.pids),
            (Gauge::Fds, stats.fds),
        ] {
            gauges.set(gauge, value.map_or(f64::NAN, |value| value as f64));
        }
        if let Some((used, free)) = stats.disk.zip(stats.disk_free) {
            gauges.set(
                Gauge::DiskPercent,
                used as f64 * 100.0 / (used as f64 + free as f64),
            );
        }
        let counters = [stats.cpu_usec, stats.throttled_usec, stats.pressure_cpu];
        let before = previous
            .filter(|_| elapsed.0 > 0)
            .map(|previous| previous.counters)
            .unwrap_or_default();
        for ((gauge, scale, max), (before, now)) in
            RATES.into_iter().zip(before.into_iter().zip(counters))
        {
            // A counter that decreased belongs to a restarted process.
            if let Some(growth) = before
                .zip(now)
                .and_then(|(before, now)| now.checked_sub(before))
            {
                gauges.set(gauge, (growth as f64 / elapsed.0 as f64 * scale).min(max));
            }
        }
        Rates { counters, gauges }
    }
}
