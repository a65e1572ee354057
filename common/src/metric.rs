//! The metrics that are recorded for hosts and replicas, and their units.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The unit of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    Millicores,
    /// Thousandths of the time.
    Permille,
    Bytes,
    BytesPerSecond,
    Count,
    /// Hundredths, as used for the load average.
    Hundredths,
}

macro_rules! metrics {
    ($($(#[doc = $doc:literal])+ $name:ident = $id:literal, $word:literal, $unit:ident;)+) => {
        /// A metric of a host or replica. The numeric IDs are stored and never change meaning.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
        #[serde(rename_all = "snake_case")]
        #[repr(u8)]
        pub enum Metric { $($(#[doc = $doc])+ $name = $id),+ }

        impl Metric {
            pub const ALL: &[Metric] = &[$(Metric::$name),+];

            pub fn from_id(id: u8) -> Option<Metric> {
                match id { $($id => Some(Metric::$name),)+ _ => None }
            }
            /// Returns the name used in queries.
            pub fn as_str(self) -> &'static str {
                match self { $(Metric::$name => $word),+ }
            }
            pub fn unit(self) -> Unit {
                match self { $(Metric::$name => Unit::$unit),+ }
            }
        }
    };
}

metrics! {
    /// CPU usage since the previous sample.
    Cpu = 1, "cpu", Millicores;
    /// Share of time throttled by the CPU quota. It can exceed 1000 with several threads.
    CpuThrottled = 2, "cpu_throttled", Permille;
    /// The working set: memory in use, excluding inactive file cache.
    MemoryWorking = 3, "memory_working", Bytes;
    /// All charged memory, including file cache.
    Memory = 4, "memory", Bytes;
    /// Peak charged memory.
    MemoryPeak = 5, "memory_peak", Bytes;
    /// Total number of processes killed by the OOM killer.
    OomKills = 6, "oom_kills", Count;
    /// Processes and threads.
    Pids = 7, "pids", Count;
    /// Open files of all processes.
    Fds = 8, "fds", Count;
    /// Disk read throughput.
    IoRead = 9, "io_read", BytesPerSecond;
    /// Disk write throughput.
    IoWrite = 10, "io_write", BytesPerSecond;
    /// Receive throughput on external network interfaces.
    NetReceive = 11, "net_receive", BytesPerSecond;
    /// Transmit throughput on external network interfaces.
    NetTransmit = 12, "net_transmit", BytesPerSecond;
    /// Share of time during which some process was stalled on CPU (pressure stall information).
    PressureCpu = 13, "pressure_cpu", Permille;
    /// Share of time during which some process was stalled on memory.
    PressureMemory = 14, "pressure_memory", Permille;
    /// Share of time during which some process was stalled on I/O.
    PressureIo = 15, "pressure_io", Permille;
    /// One-minute load average. Host only.
    Load = 16, "load", Hundredths;
    /// Bytes used on the file system that holds the agent's data. Host only.
    Disk = 17, "disk", Bytes;
    /// Bytes available on that file system. Host only.
    DiskFree = 18, "disk_free", Bytes;
}

impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for Metric {
    type Err = UnknownMetric;
    fn from_str(name: &str) -> Result<Self, UnknownMetric> {
        Metric::ALL
            .iter()
            .copied()
            .find(|m| m.as_str() == name)
            .ok_or_else(|| UnknownMetric(name.to_owned()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown metric `{0}`")]
pub struct UnknownMetric(pub String);

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn metric_ids_and_names_round_trip() {
        for metric in Metric::ALL {
            assert_eq!(Metric::from_id(*metric as u8), Some(*metric));
            assert_eq!(metric.as_str().parse::<Metric>().unwrap(), *metric);
        }
        assert_eq!(Metric::from_id(0), None);
        assert!("cpus".parse::<Metric>().is_err());
    }
}
