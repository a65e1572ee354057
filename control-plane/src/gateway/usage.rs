//! The latest resource usage reported by the agents connected to this server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use optimus_common::codec::{self, DecodeError};
use optimus_common::figures::Change;
use optimus_common::protocol::{ALLOCS_PER_NODE_MAX, Message, VERSION_USAGE};
use optimus_common::usage::{AllocUsage, USAGE_EVERY, USAGE_WATCHED, Usage};
use optimus_common::{AllocId, Figures, Millicores, NodeId, Span, Timestamp};
use optimus_host::transport::{FrameError, FrameReader};
use quinn::Connection;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::totals::Total;
use crate::federation::FRESH;

/// Maximum frame size: all metrics for the maximum number of replicas on a node.
const FRAME_MAX: usize = 2 << 20;

/// The latest metrics of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// Measurement time on the agent's clock.
    pub at: Timestamp,
    /// Arrival time on this server's monotonic clock.
    pub came: Duration,
    pub host: Measured,
    pub allocs: BTreeMap<AllocId, Measured>,
}

/// The latest metrics of a host or an allocation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Measured {
    pub figures: Figures,
    /// Average CPU usage since the previous sample.
    pub cpu: Option<Millicores>,
}

impl Measured {
    fn take(&mut self, changes: &[Change], over: Span) {
        let before = self.figures.cpu_usec;
        self.figures.take(changes);
        self.cpu = before.zip(self.figures.cpu_usec).and_then(|(before, now)| {
            // Microseconds of CPU per millisecond equal millicores.
            let used = now.checked_sub(before)?.checked_div(over.0)?;
            u32::try_from(used).ok().map(Millicores)
        });
    }
}

impl NodeUsage {
    /// Applies a usage report. Returns false if it exceeds the limit on replicas per node.
    fn take(&mut self, usage: Usage, came: Duration) -> bool {
        let Usage { at, host, allocs, gone } = usage;
        let over = at.since(self.at);
        (self.at, self.came) = (at, came);
        self.host.take(&host, over);
        for alloc in gone {
            self.allocs.remove(&alloc);
        }
        for AllocUsage { alloc, changes } in allocs {
            self.allocs.entry(alloc).or_default().take(&changes, over);
        }
        self.allocs.len() <= 2 * ALLOCS_PER_NODE_MAX
    }
}

/// Wire form of a node's usage between servers. It carries an age instead of a time, because their monotonic clocks
/// have different origins.
#[derive(Serialize, Deserialize)]
struct Told {
    node: NodeId,
    at: Timestamp,
    age: Span,
    host: ToldOf,
    allocs: Vec<(AllocId, ToldOf)>,
}

#[derive(Serialize, Deserialize)]
struct ToldOf {
    cpu: Option<Millicores>,
    figures: Vec<Change>,
}

impl From<&Measured> for ToldOf {
    fn from(Measured { figures, cpu }: &Measured) -> Self {
        ToldOf { cpu: *cpu, figures: figures.since(&Figures::default()) }
    }
}

impl From<ToldOf> for Measured {
    fn from(told: ToldOf) -> Self {
        let mut figures = Figures::default();
        figures.take(&told.figures);
        Measured { figures, cpu: told.cpu }
    }
}

pub(super) fn tell(usages: Vec<(NodeId, NodeUsage)>, now: Duration) -> Vec<u8> {
    let told = usages.iter().map(|(node, usage)| {
        let NodeUsage { at, came, host, allocs } = usage;
        let allocs = allocs.iter().map(|(id, measured)| (*id, measured.into())).collect();
        Told { node: *node, at: *at, age: now.saturating_sub(*came).into(), host: host.into(), allocs }
    });
    codec::to_msgpack(&told.collect::<Vec<_>>())
}

pub(super) fn hear(bytes: &[u8], now: Duration) -> Result<Vec<(NodeId, NodeUsage)>, DecodeError> {
    let told: Vec<Told> = codec::from_msgpack(bytes)?;
    let usages = told.into_iter().map(|Told { node, at, age, host, allocs }| {
        let allocs = allocs.into_iter().map(|(id, told)| (id, told.into())).collect();
        (node, NodeUsage { at, came: now.saturating_sub(age.as_duration()), host: host.into(), allocs })
    });
    Ok(usages.collect())
}

/// The latest usage of every node that has a session on this server.
#[derive(Default)]
pub struct Usages {
    nodes: Mutex<BTreeMap<NodeId, NodeUsage>>,
    /// A user is watching until this time, in milliseconds on the monotonic clock.
    watched: AtomicU64,
}

/// A user counts as watching for this long after a request.
const WATCHING: Duration = Duration::from_secs(15);

impl Usages {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, NodeUsage>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a user is watching, which makes agents report more often for a while.
    pub fn watch(&self, now: Duration) {
        self.watched.fetch_max(u64::try_from((now + WATCHING).as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the interval at which agents should report.
    pub fn pace(&self, now: Duration) -> Span {
        if now.as_millis() < u128::from(self.watched.load(Ordering::Relaxed)) { USAGE_WATCHED } else { USAGE_EVERY }
    }

    pub fn all(&self) -> Vec<(NodeId, NodeUsage)> {
        self.lock().iter().map(|(node, usage)| (*node, usage.clone())).collect()
    }

    /// Sums the usage of all hosts with fresh metrics.
    pub(super) fn total(&self, now: Duration) -> Total {
        let fresh = |usage: &&NodeUsage| now.saturating_sub(usage.came) <= FRESH;
        let one = |NodeUsage { host, .. }: &NodeUsage| Total {
            cpu: host.cpu.map_or(0, |cpu| cpu.0.into()),
            memory: host.figures.memory_working().unwrap_or(0),
        };
        self.lock().values().filter(fresh).map(one).sum()
    }

    /// Returns the usage of each replica on the hosts with fresh metrics.
    pub(super) fn copies(&self, now: Duration) -> Vec<(AllocId, Total)> {
        let nodes = self.lock();
        let fresh = nodes.values().filter(|usage| now.saturating_sub(usage.came) <= FRESH);
        // A replica that has just started has no previous sample from which to compute CPU usage.
        let one = |(id, measured): (&AllocId, &Measured)| {
            let cpu = measured.cpu?.0.into();
            Some((*id, Total { cpu, memory: measured.figures.memory_working().unwrap_or(0) }))
        };
        fresh.flat_map(|usage| usage.allocs.iter().filter_map(one)).collect()
    }

    pub fn forget(&self, node: NodeId) {
        self.lock().remove(&node);
    }
}

/// Reads an agent's usage reports until its session ends. Older agents send none.
pub(super) async fn read(shared: &Shared, connection: &Connection, node: NodeId, version: u16) -> Result<(), FrameError> {
    if version < VERSION_USAGE {
        return std::future::pending().await;
    }
    loop {
        let stream = connection.accept_uni().await.map_err(quinn::ReadError::ConnectionLost)?;
        let mut reader = FrameReader::new(stream, FRAME_MAX);
        let mut known = NodeUsage::default(); // a new stream starts with a full report
        while let Some(message) = reader.next().await? {
            let Message::Usage(usage) = message else {
                return Err(optimus_common::codec::DecodeError::Payload("another message than usage on its stream".into()).into());
            };
            if !known.take(usage, shared.store.env.clock.monotonic()) {
                return Err(FrameError::TooLong { length: known.allocs.len(), limit: 2 * ALLOCS_PER_NODE_MAX });
            }
            shared.usages.lock().insert(node, known.clone());
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn figures_follow_the_changes() {
        let alloc = AllocId(Uuid::from_u128(1));
        let change = |value| vec![Change { figure: 1, value: Some(value) }];
        let told = |value| Usage {
            at: Timestamp(value * 1000),
            host: change(value),
            allocs: vec![AllocUsage { alloc, changes: change(value) }],
            gone: vec![],
        };
        let mut usage = NodeUsage::default();
        assert!(usage.take(told(2_000_000), Duration::from_secs(1)));
        assert_eq!(usage.host.cpu, None, "nothing is known of before");
        let second = Usage { at: Timestamp(2_000_001_000), host: vec![], ..told(2_500_000) };
        assert!(usage.take(second, Duration::from_secs(2)));
        assert_eq!((usage.host.figures.cpu_usec, usage.allocs[&alloc].figures.cpu_usec), (Some(2_000_000), Some(2_500_000)));
        assert_eq!((usage.host.cpu, usage.allocs[&alloc].cpu), (Some(Millicores(0)), Some(Millicores(500))));
        assert!(usage.take(Usage { at: Timestamp(9), host: vec![], allocs: vec![], gone: vec![alloc] }, Duration::from_secs(3)));
        assert_eq!((usage.at, usage.came, usage.allocs.len()), (Timestamp(9), Duration::from_secs(3), 0));
    }

    #[test]
    fn one_server_tells_another_all_it_knows() {
        let measured = |n| Measured { figures: Figures { memory: Some(n), fds: Some(0), ..Figures::default() }, cpu: Some(Millicores(3)) };
        let allocs = BTreeMap::from([(AllocId(Uuid::from_u128(7)), measured(8))]);
        let usage = NodeUsage { at: Timestamp(5), came: Duration::from_secs(90), host: measured(9), allocs };
        let node = NodeId(Uuid::from_u128(1));
        let heard = hear(&tell(vec![(node, usage.clone())], Duration::from_secs(100)), Duration::from_secs(20)).unwrap();
        assert_eq!(heard, [(node, NodeUsage { came: Duration::from_secs(10), ..usage })]);
        assert!(hear(b"nonsense", Duration::ZERO).is_err());
    }

    #[test]
    fn hosts_that_told_lately_are_added_up() {
        let usages = Usages::default();
        let host = Measured { figures: Figures { memory: Some(100), ..Figures::default() }, cpu: Some(Millicores(250)) };
        for (node, came) in [(1, 10), (2, 60), (3, 70)] {
            let usage = NodeUsage { came: Duration::from_secs(came), host, ..NodeUsage::default() };
            usages.lock().insert(NodeId(Uuid::from_u128(node)), usage);
        }
        assert_eq!(usages.total(Duration::from_secs(80)), Total { cpu: 500, memory: 200 });
    }

    #[test]
    fn whoever_looks_makes_agents_tell_more_often_for_a_while() {
        let usages = Usages::default();
        let at = Duration::from_secs;
        assert_eq!(usages.pace(at(100)), USAGE_EVERY);
        usages.watch(at(100));
        assert_eq!((usages.pace(at(101)), usages.pace(at(115))), (USAGE_WATCHED, USAGE_EVERY));
    }
}
