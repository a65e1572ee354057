//! The latest resource usage of a node and its replicas.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::time::Duration;

use optimus_common::protocol::ALLOCS_PER_NODE_MAX;
use optimus_common::stats::StatChange;
use optimus_common::usage::{AllocUsage, UsageReport};
use optimus_common::{AllocId, Millicores, NodeId, ResourceStats, Span, Timestamp};
use serde::{Deserialize, Serialize};

/// Samples older than this are left out of totals and of federation.
pub const MAX_SAMPLE_AGE: Duration = Duration::from_secs(35);

/// The latest metrics of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// Measurement time on the agent's clock.
    pub at: Timestamp,
    /// Arrival time on this server's monotonic clock.
    pub received_at: Duration,
    pub host: UsageSample,
    pub allocs: BTreeMap<AllocId, UsageSample>,
}

/// The latest metrics of a host or an allocation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsageSample {
    pub stats: ResourceStats,
    /// Average CPU usage since the previous sample.
    pub cpu: Option<Millicores>,
}

impl UsageSample {
    fn apply(&mut self, changes: &[StatChange], interval: Span) {
        let before = self.stats.cpu_usec;
        self.stats.take(changes);
        self.cpu = before.zip(self.stats.cpu_usec).and_then(|(before, now)| {
            // Microseconds of CPU per millisecond equal millicores.
            let used = now.checked_sub(before)?.checked_div(interval.0)?;
            u32::try_from(used).ok().map(Millicores)
        });
    }
}

impl NodeUsage {
    /// Applies a usage report. Returns false if it exceeds the limit on replicas per node.
    pub(crate) fn apply(&mut self, usage: UsageReport, received_at: Duration) -> bool {
        let UsageReport {
            at,
            host,
            allocs,
            gone,
        } = usage;
        let interval = at.since(self.at);
        self.at = at;
        self.received_at = received_at;
        self.host.apply(&host, interval);
        for alloc in gone {
            self.allocs.remove(&alloc);
        }
        for AllocUsage { alloc, changes } in allocs {
            self.allocs
                .entry(alloc)
                .or_default()
                .apply(&changes, interval);
        }
        self.allocs.len() <= 2 * ALLOCS_PER_NODE_MAX
    }
}

/// Returns the newest usage of each node that has reported recently. A node that has just moved is known to two servers.
pub(crate) fn freshest(
    usages: impl IntoIterator<Item = (NodeId, NodeUsage)>,
    now: Duration,
) -> BTreeMap<NodeId, NodeUsage> {
    let mut newest: BTreeMap<NodeId, NodeUsage> = BTreeMap::new();
    for (node, usage) in usages
        .into_iter()
        .filter(|(_, usage)| now.saturating_sub(usage.received_at) <= MAX_SAMPLE_AGE)
    {
        if newest
            .get(&node)
            .is_none_or(|other| other.received_at < usage.received_at)
        {
            newest.insert(node, usage);
        }
    }
    newest
}

/// Summed CPU and memory usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageTotal {
    /// Millicores.
    pub cpu: u64,
    /// Working set in bytes.
    pub memory: u64,
}

impl Sum for UsageTotal {
    fn sum<I: Iterator<Item = UsageTotal>>(all: I) -> UsageTotal {
        all.fold(UsageTotal::default(), |a, b| UsageTotal {
            cpu: a.cpu.saturating_add(b.cpu),
            memory: a.memory.saturating_add(b.memory),
        })
    }
}
