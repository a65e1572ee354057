//! The latest resource usage reported by the agents connected to this server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::codec::{self, DecodeError};
use optimus_common::protocol::{ALLOCS_PER_NODE_MAX, Message};
use optimus_common::stats::StatChange;
use optimus_common::usage::{USAGE_INTERVAL, USAGE_INTERVAL_WATCHED};
use optimus_common::{AllocId, Millicores, NodeId, ResourceStats, Span, Timestamp};
use optimus_host::transport::{FrameError, FrameReader};
use parking_lot::{Mutex, MutexGuard};
use quinn::Connection;
use serde::{Deserialize, Serialize};

use super::Shared;
use crate::telemetry::usage::{NodeUsage, UsageSample, freshest};

/// Maximum frame size: all metrics for the maximum number of replicas on a node.
const FRAME_MAX: usize = 2 << 20;

/// Wire form of a node's usage between servers. It carries an age instead of a time, because their monotonic clocks
/// have different origins.
#[derive(Serialize, Deserialize)]
struct WireNodeUsage {
    node: NodeId,
    at: Timestamp,
    age: Span,
    host: WireSample,
    allocs: Vec<(AllocId, WireSample)>,
}

#[derive(Serialize, Deserialize)]
struct WireSample {
    cpu: Option<Millicores>,
    /// The metrics, encoded as changes from empty stats.
    #[serde(rename = "figures")]
    metrics: Vec<StatChange>,
}

impl From<&UsageSample> for WireSample {
    fn from(
        UsageSample {
            stats: figures,
            cpu,
        }: &UsageSample,
    ) -> Self {
        WireSample {
            cpu: *cpu,
            metrics: figures.since(&ResourceStats::default()),
        }
    }
}

impl From<WireSample> for UsageSample {
    fn from(wire: WireSample) -> Self {
        let mut figures = ResourceStats::default();
        figures.take(&wire.metrics);
        UsageSample {
            stats: figures,
            cpu: wire.cpu,
        }
    }
}

pub(super) fn encode_usages(usages: Vec<(NodeId, NodeUsage)>, now: Duration) -> Vec<u8> {
    let wire = usages.iter().map(|(node, usage)| {
        let NodeUsage {
            at,
            received_at: received,
            host,
            allocs,
        } = usage;
        let allocs = allocs
            .iter()
            .map(|(id, measured)| (*id, measured.into()))
            .collect();
        WireNodeUsage {
            node: *node,
            at: *at,
            age: now.saturating_sub(*received).into(),
            host: host.into(),
            allocs,
        }
    });
    codec::to_msgpack(&wire.collect::<Vec<_>>())
}

pub(super) fn decode_usages(
    bytes: &[u8],
    now: Duration,
) -> Result<Vec<(NodeId, NodeUsage)>, DecodeError> {
    let wire: Vec<WireNodeUsage> = codec::from_msgpack(bytes)?;
    let usages = wire.into_iter().map(
        |WireNodeUsage {
             node,
             at,
             age,
             host,
             allocs,
         }| {
            let allocs = allocs
                .into_iter()
                .map(|(id, wire)| (id, wire.into()))
                .collect();
            (
                node,
                NodeUsage {
                    at,
                    received_at: now.saturating_sub(age.as_duration()),
                    host: host.into(),
                    allocs,
                },
            )
        },
    );
    Ok(usages.collect())
}

/// The latest usage of every node that has a session on this server.
#[derive(Default)]
pub struct UsageCache {
    nodes: Mutex<BTreeMap<NodeId, NodeUsage>>,
    /// A user is watching until this time, in milliseconds on the monotonic clock.
    watched_until: AtomicU64,
}

/// A user counts as watching for this long after a request.
const WATCH_DURATION: Duration = Duration::from_secs(15);

impl UsageCache {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, NodeUsage>> {
        self.nodes.lock()
    }

    /// Records that a user is watching, which makes agents report more often for a while.
    pub fn watch(&self, now: Duration) {
        self.watched_until.fetch_max(
            u64::try_from((now + WATCH_DURATION).as_millis()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }

    /// Returns the interval at which agents should report.
    pub fn report_interval(&self, now: Duration) -> Span {
        if now.as_millis() < u128::from(self.watched_until.load(Ordering::Relaxed)) {
            USAGE_INTERVAL_WATCHED
        } else {
            USAGE_INTERVAL
        }
    }

    pub fn all(&self) -> Vec<(NodeId, NodeUsage)> {
        self.lock()
            .iter()
            .map(|(node, usage)| (*node, usage.clone()))
            .collect()
    }

    /// Returns the usage of the nodes that have reported recently.
    pub(super) fn fresh(&self, now: Duration) -> BTreeMap<NodeId, NodeUsage> {
        freshest(self.all(), now)
    }

    pub fn forget(&self, node: NodeId) {
        self.lock().remove(&node);
    }
}

/// Reads an agent's usage reports until its session ends.
pub(super) async fn read(
    shared: &Shared,
    connection: &Connection,
    node: NodeId,
) -> Result<(), FrameError> {
    loop {
        let stream = connection
            .accept_uni()
            .await
            .map_err(quinn::ReadError::ConnectionLost)?;
        let mut reader = FrameReader::new(stream, FRAME_MAX);
        let mut current = NodeUsage::default(); // a new stream starts with a full report
        while let Some(message) = reader.next().await? {
            let Message::UsageReport(usage) = message else {
                return Err(optimus_common::codec::DecodeError::Payload(
                    "unexpected message on the usage stream".into(),
                )
                .into());
            };
            if !current.apply(usage, shared.store.env.clock.monotonic()) {
                return Err(FrameError::TooLong {
                    length: current.allocs.len(),
                    limit: 2 * ALLOCS_PER_NODE_MAX,
                });
            }
            shared.usages.lock().insert(node, current.clone());
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::usage::{AllocUsage, UsageReport};
    use uuid::Uuid;

    use super::*;
    use crate::telemetry::cluster_usage::sum_hosts;
    use crate::telemetry::usage::UsageTotal;

    #[test]
    fn usage_reports_are_applied_as_deltas() {
        let alloc = AllocId(Uuid::from_u128(1));
        let change = |value| {
            vec![StatChange {
                metric: 1,
                value: Some(value),
            }]
        };
        let wire = |value| UsageReport {
            at: Timestamp(value * 1000),
            host: change(value),
            allocs: vec![AllocUsage {
                alloc,
                changes: change(value),
            }],
            gone: vec![],
        };
        let mut usage = NodeUsage::default();
        assert!(usage.apply(wire(2_000_000), Duration::from_secs(1)));
        assert_eq!(
            usage.host.cpu, None,
            "CPU usage must be unknown without a previous sample"
        );
        let second = UsageReport {
            at: Timestamp(2_000_001_000),
            host: vec![],
            ..wire(2_500_000)
        };
        assert!(usage.apply(second, Duration::from_secs(2)));
        assert_eq!(
            (
                usage.host.stats.cpu_usec,
                usage.allocs[&alloc].stats.cpu_usec
            ),
            (Some(2_000_000), Some(2_500_000))
        );
        assert_eq!(
            (usage.host.cpu, usage.allocs[&alloc].cpu),
            (Some(Millicores(0)), Some(Millicores(500)))
        );
        assert!(usage.apply(
            UsageReport {
                at: Timestamp(9),
                host: vec![],
                allocs: vec![],
                gone: vec![alloc]
            },
            Duration::from_secs(3)
        ));
        assert_eq!(
            (usage.at, usage.received_at, usage.allocs.len()),
            (Timestamp(9), Duration::from_secs(3), 0)
        );
    }

    #[test]
    fn usage_round_trips_between_servers() {
        let measured = |n| UsageSample {
            stats: ResourceStats {
                memory: Some(n),
                fds: Some(0),
                ..ResourceStats::default()
            },
            cpu: Some(Millicores(3)),
        };
        let allocs = BTreeMap::from([(AllocId(Uuid::from_u128(7)), measured(8))]);
        let usage = NodeUsage {
            at: Timestamp(5),
            received_at: Duration::from_secs(90),
            host: measured(9),
            allocs,
        };
        let node = NodeId(Uuid::from_u128(1));
        let decoded = decode_usages(
            &encode_usages(vec![(node, usage.clone())], Duration::from_secs(100)),
            Duration::from_secs(20),
        )
        .unwrap();
        assert_eq!(
            decoded,
            [(
                node,
                NodeUsage {
                    received_at: Duration::from_secs(10),
                    ..usage
                }
            )]
        );
        assert!(decode_usages(b"nonsense", Duration::ZERO).is_err());
    }

    #[test]
    fn total_includes_only_fresh_hosts() {
        let usages = UsageCache::default();
        let host = UsageSample {
            stats: ResourceStats {
                memory: Some(100),
                ..ResourceStats::default()
            },
            cpu: Some(Millicores(250)),
        };
        for (node, received) in [(1, 10), (2, 60), (3, 70)] {
            let usage = NodeUsage {
                received_at: Duration::from_secs(received),
                host,
                ..NodeUsage::default()
            };
            usages.lock().insert(NodeId(Uuid::from_u128(node)), usage);
        }
        assert_eq!(
            sum_hosts(usages.fresh(Duration::from_secs(80)).values()),
            UsageTotal {
                cpu: 500,
                memory: 200
            }
        );
    }

    #[test]
    fn watching_temporarily_shortens_the_report_interval() {
        let usages = UsageCache::default();
        let at = Duration::from_secs;
        assert_eq!(usages.report_interval(at(100)), USAGE_INTERVAL);
        usages.watch(at(100));
        assert_eq!(
            (
                usages.report_interval(at(101)),
                usages.report_interval(at(115))
            ),
            (USAGE_INTERVAL_WATCHED, USAGE_INTERVAL)
        );
    }
}
