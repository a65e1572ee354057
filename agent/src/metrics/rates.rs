//! Converts the kernel's cumulative counters to gauges and rates.

use std::time::Duration;

use optimus_common::{ResourceStats, Timestamp};

use super::Metric;
use super::chunk::Row;

/// The kernel's counters for a subject at one point in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    pub at: Timestamp,
    /// The same time on the monotonic clock.
    pub mono: Duration,
    pub stats: ResourceStats,
}

/// Minimum interval for computing a rate. Over shorter ones, counter granularity dominates.
const RATE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Builds the row for `now`. Rates cover the time since `before`, and are omitted without it.
///
/// A counter that decreased (the subject was replaced, a device was unplugged) has no rate in this row.
pub fn row(before: Option<&Reading>, now: &Reading) -> Row {
    let mut row = Row::empty(now.at);
    let stats = &now.stats;
    let mut gauge = |metric, value: Option<u64>| {
        if let Some(value) = value {
            row.set(metric, value);
        }
    };
    gauge(Metric::Memory, stats.memory);
    gauge(Metric::MemoryWorking, stats.memory_working());
    gauge(Metric::MemoryPeak, stats.memory_peak);
    gauge(Metric::OomKills, stats.oom_kills);
    gauge(Metric::Pids, stats.pids);
    gauge(Metric::Fds, stats.fds);
    gauge(Metric::Load, stats.load);
    gauge(Metric::Disk, stats.disk);
    gauge(Metric::DiskFree, stats.disk_free);
    let Some(before) = before else { return row };
    let elapsed = now.mono.saturating_sub(before.mono);
    if elapsed < RATE_INTERVAL_MIN {
        return row;
    }
    let elapsed = elapsed.as_micros();
    let before = &before.stats;
    // `units` is the resulting rate of a counter that grows by one per microsecond.
    let mut rate = |metric, before: Option<u64>, now: Option<u64>, units: u128| {
        if let (Some(before), Some(now)) = (before, now)
            && let Some(delta) = now.checked_sub(before)
        {
            let rounded = (u128::from(delta) * units + elapsed / 2) / elapsed;
            row.set(metric, u64::try_from(rounded).unwrap_or(u64::MAX));
        }
    };
    const MILLI: u128 = 1000;
    const PER_SECOND: u128 = 1_000_000;
    rate(Metric::Cpu, before.cpu_usec, stats.cpu_usec, MILLI);
    rate(
        Metric::CpuThrottled,
        before.throttled_usec,
        stats.throttled_usec,
        MILLI,
    );
    rate(
        Metric::PressureCpu,
        before.pressure_cpu,
        stats.pressure_cpu,
        MILLI,
    );
    rate(
        Metric::PressureMemory,
        before.pressure_memory,
        stats.pressure_memory,
        MILLI,
    );
    rate(
        Metric::PressureIo,
        before.pressure_io,
        stats.pressure_io,
        MILLI,
    );
    rate(Metric::IoRead, before.io_read, stats.io_read, PER_SECOND);
    rate(Metric::IoWrite, before.io_write, stats.io_write, PER_SECOND);
    rate(
        Metric::NetReceive,
        before.net_receive,
        stats.net_receive,
        PER_SECOND,
    );
    rate(
        Metric::NetTransmit,
        before.net_transmit,
        stats.net_transmit,
        PER_SECOND,
    );
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64, resource_stats: ResourceStats) -> Reading {
        Reading {
            at: Timestamp(1_800_000_000_000 + ms),
            mono: Duration::from_millis(ms),
            stats: resource_stats,
        }
    }

    #[test]
    fn rates_use_the_elapsed_time() {
        let before = at(
            1000,
            ResourceStats {
                cpu_usec: Some(5_000_000),
                io_read: Some(1000),
                memory: Some(900),
                inactive_file: Some(1000),
                ..ResourceStats::default()
            },
        );
        let now = at(
            3000,
            ResourceStats {
                cpu_usec: Some(6_000_000),
                io_read: Some(5000),
                memory: Some(900),
                inactive_file: Some(200),
                ..ResourceStats::default()
            },
        );
        let row = row(Some(&before), &now);
        assert_eq!(row.get(Metric::Cpu), Some(500), "half a core");
        assert_eq!(row.get(Metric::IoRead), Some(2000));
        assert_eq!(row.get(Metric::MemoryWorking), Some(700));
        assert_eq!(
            row.get(Metric::NetReceive),
            None,
            "a missing counter must be None, not zero"
        );
    }

    #[test]
    fn first_reading_and_decreased_counter_have_no_rate() {
        let now = at(
            1000,
            ResourceStats {
                cpu_usec: Some(10),
                pids: Some(3),
                ..ResourceStats::default()
            },
        );
        assert_eq!(row(None, &now).get(Metric::Cpu), None);
        assert_eq!(row(None, &now).get(Metric::Pids), Some(3));
        let later = at(
            2000,
            ResourceStats {
                cpu_usec: Some(5),
                ..ResourceStats::default()
            },
        );
        assert_eq!(row(Some(&now), &later).get(Metric::Cpu), None);
        assert_eq!(
            row(Some(&now), &now).get(Metric::Cpu),
            None,
            "no time has passed"
        );
    }

    #[test]
    fn wall_clock_jump_does_not_affect_rates() {
        let before = at(
            1000,
            ResourceStats {
                cpu_usec: Some(0),
                ..ResourceStats::default()
            },
        );
        let now = Reading {
            at: Timestamp(5),
            ..at(
                2000,
                ResourceStats {
                    cpu_usec: Some(250_000),
                    ..ResourceStats::default()
                },
            )
        };
        assert_eq!(row(Some(&before), &now).get(Metric::Cpu), Some(250));
    }
}
