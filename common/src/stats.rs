//! A sample of the kernel's resource statistics for a host or replica, and its delta encoding.

use serde::{Deserialize, Serialize};

macro_rules! figures {
    ($($(#[doc = $doc:literal])+ $name:ident = $id:literal;)+) => {
        /// Resource statistics at one instant. Counters are cumulative since the host or replica started, and gauges
        /// are current values. A field is unset if it is unavailable. Field numbers are sent on the wire and must never
        /// change meaning.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct ResourceStats { $($(#[doc = $doc])+ pub $name: Option<u64>),+ }

        impl ResourceStats {
            /// The number of fields.
            pub const COUNT: usize = [$($id),+].len();

            /// Returns the fields that differ from `before`, by number. This includes fields that have become
            /// unavailable.
            pub fn since(&self, before: &ResourceStats) -> Vec<StatChange> {
                let mut changes = Vec::new();
                $(if self.$name != before.$name { changes.push(StatChange { metric: $id, value: self.$name }); })+
                changes
            }

            /// Applies changes from [`ResourceStats::since`]. Unknown field numbers from a newer agent are ignored.
            pub fn take(&mut self, changes: &[StatChange]) {
                for StatChange { metric: figure, value } in changes {
                    match figure { $($id => self.$name = *value,)+ _ => {} }
                }
            }
        }
    };
}

figures! {
    /// CPU time, microseconds.
    cpu_usec = 1;
    /// Time throttled by the CPU quota, microseconds.
    throttled_usec = 2;
    /// Memory charged, bytes.
    memory = 3;
    /// Inactive file cache, bytes. It is included in `memory` and can be reclaimed.
    inactive_file = 4;
    /// Peak memory charged, bytes.
    memory_peak = 5;
    /// Number of processes killed by the OOM killer.
    oom_kills = 6;
    /// Current number of processes and threads.
    pids = 7;
    /// Current number of open files.
    fds = 8;
    /// Bytes read from disks.
    io_read = 9;
    /// Bytes written to disks.
    io_write = 10;
    /// Bytes received from other hosts.
    net_receive = 11;
    /// Bytes sent to other hosts.
    net_transmit = 12;
    /// Time during which some process was stalled on CPU, microseconds.
    pressure_cpu = 13;
    /// Time during which some process was stalled on memory, microseconds.
    pressure_memory = 14;
    /// Time during which some process was stalled on I/O, microseconds.
    pressure_io = 15;
    /// One-minute load average, in hundredths. Host only.
    load = 16;
    /// Bytes used on the file system that holds the agent's data. Host only.
    disk = 17;
    /// Bytes available on that file system. Host only.
    disk_free = 18;
}

/// A changed field of [`ResourceStats`], identified by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatChange {
    /// The field's number in [`ResourceStats`].
    #[serde(rename = "figure")]
    pub metric: u8,
    pub value: Option<u64>,
}

impl ResourceStats {
    /// Returns the working set: memory that cannot be reclaimed without harm.
    pub fn memory_working(&self) -> Option<u64> {
        self.memory
            .map(|used| used.saturating_sub(self.inactive_file.unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applying_changes_reproduces_the_sample() {
        let before = ResourceStats {
            cpu_usec: Some(5),
            memory: Some(7),
            fds: Some(1),
            ..ResourceStats::default()
        };
        let after = ResourceStats {
            cpu_usec: Some(6),
            memory: Some(7),
            fds: None,
            ..ResourceStats::default()
        };
        let mut changes = after.since(&before);
        assert_eq!(changes.len(), 2);
        changes.push(StatChange {
            metric: 250,
            value: Some(1),
        }); // a field from a newer agent
        let mut applied = before;
        applied.take(&changes);
        assert_eq!(applied, after);
        assert_eq!(after.since(&after), []);
    }
}
