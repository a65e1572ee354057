//! The modelled load on a scenario's services, and the observations that it causes.

use std::collections::BTreeMap;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::observation::Observation;
use optimus_core::state::State;

/// How long a new replica uses [`Load::startup_cpu`].
const STARTUP: Span = Span::secs(25);

#[derive(Debug, Clone, Copy, Default)]
pub struct Load {
    /// CPU usage in percent of one replica's limit. The ready replicas share it evenly.
    pub cpu: f64,
    /// Requests per second. `None` means that they are not measured.
    pub rate: Option<f64>,
    /// The additional CPU usage of a replica that has just been placed.
    pub startup_cpu: f64,
    /// The CPU usage of each replica that is not ready.
    pub unready_cpu: f64,
    /// The number of replicas that report metrics. `None` means all.
    pub measured: Option<usize>,
}

pub fn observe(state: &State, loads: &BTreeMap<WorkloadKey, Load>, now: Timestamp) -> Observation {
    let mut observation = Observation {
        at: now,
        servers: state.servers.keys().copied().collect(),
        ..Observation::default()
    };
    for (key, load) in loads {
        let (ready, unready): (Vec<_>, Vec<_>) = state
            .allocs_of(key)
            .filter(|alloc| alloc.run)
            .partition(|alloc| alloc.is_ready());
        for alloc in unready {
            let gauges = Gauges::default().with(Gauge::CpuPercent, load.unready_cpu);
            observation.replicas.insert(alloc.id, gauges);
        }
        for alloc in ready.iter().take(load.measured.unwrap_or(usize::MAX)) {
            let startup = if now.since(alloc.created_at) < STARTUP {
                load.startup_cpu
            } else {
                0.0
            };
            let percent = load.cpu / ready.len() as f64 + startup;
            let limit = state
                .release(key, alloc.release)
                .map_or(0, |release| release.spec.resources.cpu.0);
            let gauges = Gauges::default()
                .with(Gauge::CpuPercent, percent)
                .with(Gauge::Cpu, percent * f64::from(limit) / 100.0);
            observation.replicas.insert(alloc.id, gauges);
        }
        observation.workloads.extend(load.rate.map(|rate| {
            (
                key.clone(),
                Gauges::default().with(Gauge::RequestRate, rate),
            )
        }));
    }
    observation
}
