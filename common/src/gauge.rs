//! The values that servers record for each workload and node. The 30-day history, alert rules and autoscaling use them.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The unit of a [`Gauge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum GaugeUnit {
    Millicores,
    Bytes,
    Percent,
    Count,
    PerSecond,
    Milliseconds,
}

// `$word` is a token tree, because utoipa ignores a `rename` whose value is a `literal` fragment.
macro_rules! gauges {
    ($($(#[doc = $doc:literal])+ $name:ident = $id:literal, $word:tt, $unit:ident, $workload:literal, $node:literal;)+) => {
        /// A metric of a workload or node. The numeric IDs are stored and never change meaning.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
        #[repr(u8)]
        pub enum Gauge { $($(#[doc = $doc])+ #[serde(rename = $word)] $name = $id),+ }

        impl Gauge {
            /// Every gauge, in the order of the IDs.
            pub const ALL: &[Gauge] = &[$(Gauge::$name),+];

            pub fn as_str(self) -> &'static str {
                match self { $(Gauge::$name => $word),+ }
            }

            pub fn unit(self) -> GaugeUnit {
                match self { $(Gauge::$name => GaugeUnit::$unit),+ }
            }

            /// Returns a one-sentence description.
            pub fn about(self) -> &'static str {
                match self { $(Gauge::$name => concat!($($doc),+).trim_ascii()),+ }
            }

            pub fn applies_to_workloads(self) -> bool {
                match self { $(Gauge::$name => $workload),+ }
            }

            pub fn applies_to_nodes(self) -> bool {
                match self { $(Gauge::$name => $node),+ }
            }
        }
    };
}

gauges! {
    /// CPU usage of the node, or of all replicas together.
    Cpu = 0, "cpu", Millicores, true, true;
    /// CPU usage as a share of the node's capacity, or of the replicas' combined limit.
    CpuPercent = 1, "cpu_percent", Percent, true, true;
    /// CPU usage of the busiest replica.
    ReplicaCpu = 2, "replica_cpu", Millicores, true, false;
    /// Share of time during which the most throttled replica waited for its CPU limit.
    ThrottledPercent = 3, "throttled_percent", Percent, true, false;
    /// Working set of the node, or of all replicas together.
    Memory = 4, "memory", Bytes, true, true;
    /// Working set as a share of the node's capacity, or of the limit of the replica that is closest to its limit.
    MemoryPercent = 5, "memory_percent", Percent, true, true;
    /// Working set of the largest replica.
    ReplicaMemory = 6, "replica_memory", Bytes, true, false;
    /// Number of ready replicas.
    ReadyReplicas = 7, "ready_replicas", Count, true, false;
    /// Requests through the ingress.
    RequestRate = 8, "request_rate", PerSecond, true, false;
    /// Share of the requests through the ingress that got a 5xx response.
    ErrorPercent = 9, "error_percent", Percent, true, false;
    /// 95th percentile of the time to the response headers.
    LatencyP95 = 10, "latency_p95", Milliseconds, true, false;
    /// Mean number of requests that are waiting for response headers.
    Concurrency = 11, "concurrency", Count, true, false;
    /// Used share of the node's data disk, or of the workload's fullest volume that has a size.
    DiskPercent = 12, "disk_percent", Percent, true, true;
    /// Processes and threads of the node, or of the replica that has most.
    Pids = 13, "pids", Count, true, true;
    /// Open files of the replica that has most.
    Fds = 14, "fds", Count, true, false;
    /// Share of time during which some process of the node, or of the most affected replica, waited for a CPU.
    CpuPressure = 15, "cpu_pressure", Percent, true, true;
    /// Reserved share of the node's CPU or memory, whichever is greater.
    ReservedPercent = 16, "reserved_percent", Percent, false, true;
}

impl Gauge {
    /// Formats a value of this gauge with its unit.
    pub fn format(self, value: f64) -> String {
        let number = if value.abs() >= 100.0 {
            value.round()
        } else {
            (value * 10.0).round() / 10.0
        };
        match self.unit() {
            GaugeUnit::Millicores => format!("{} millicores", value.round()),
            GaugeUnit::Bytes if value >= f64::from(1 << 30) => {
                format!("{:.1} GiB", value / f64::from(1 << 30))
            }
            GaugeUnit::Bytes => format!("{:.0} MiB", value / f64::from(1 << 20)),
            GaugeUnit::Percent => format!("{number}%"),
            GaugeUnit::Count => format!("{number}"),
            GaugeUnit::PerSecond => format!("{number}/s"),
            GaugeUnit::Milliseconds => format!("{number} ms"),
        }
    }
}

impl fmt::Display for Gauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for Gauge {
    type Err = crate::metric::UnknownMetric;
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Gauge::ALL
            .iter()
            .copied()
            .find(|gauge| gauge.as_str() == name)
            .ok_or_else(|| crate::metric::UnknownMetric(name.to_owned()))
    }
}

/// The gauges of one workload, replica or node at one time. A gauge that was not measured has no value.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Gauges([Option<f32>; Gauge::ALL.len()]);

impl Gauges {
    pub fn get(&self, gauge: Gauge) -> Option<f64> {
        self.0[gauge as usize].map(f64::from)
    }

    /// Sets a gauge. A value that is not finite, such as the result of a division by zero, counts as not measured.
    pub fn set(&mut self, gauge: Gauge, value: f64) {
        self.0[gauge as usize] = Some(value as f32).filter(|value| value.is_finite());
    }

    pub fn with(mut self, gauge: Gauge, value: f64) -> Self {
        self.set(gauge, value);
        self
    }

    /// Returns the gauges that have a value.
    pub fn iter(&self) -> impl Iterator<Item = (Gauge, f64)> + '_ {
        Gauge::ALL
            .iter()
            .filter_map(|gauge| Some((*gauge, self.get(*gauge)?)))
    }
}

/// A finite number. Unlike `f64` it implements `Eq`, so that it can be part of a spec or of the replicated state.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd, Serialize, ToSchema)]
#[serde(transparent)]
pub struct Finite(f64);

impl Eq for Finite {}

impl Finite {
    /// Replaces NaN with zero and clamps infinities.
    pub fn new(value: f64) -> Self {
        Finite(if value.is_nan() {
            0.0
        } else {
            value.clamp(f64::MIN, f64::MAX)
        })
    }

    pub fn get(self) -> f64 {
        self.0
    }
}

impl<'de> Deserialize<'de> for Finite {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        f64::deserialize(deserializer).map(Finite::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_indexes_and_names_round_trip() {
        for (index, gauge) in Gauge::ALL.iter().enumerate() {
            assert_eq!(*gauge as usize, index);
            assert_eq!(gauge.as_str().parse(), Ok(*gauge));
        }
    }

    #[test]
    fn division_by_zero_is_not_a_measurement() {
        let gauges = Gauges::default()
            .with(Gauge::Cpu, 250.0)
            .with(Gauge::ErrorPercent, f64::NAN);
        assert_eq!(gauges.iter().collect::<Vec<_>>(), [(Gauge::Cpu, 250.0)]);
    }
}
