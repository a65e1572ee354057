//! Sends resource usage to the server on a dedicated stream, as deltas from the previous report.

use std::collections::BTreeMap;

use optimus_common::usage::{AllocUsage, UsageReport};
use optimus_common::{AllocId, ResourceStats, Span, Timestamp};
use optimus_host::transport::FrameWriter;
use quinn::Connection;
use tokio::sync::watch;

use super::Link;
use super::session::SessionEnd;
use crate::metrics::history::Subject;
use crate::metrics::rates::Reading;

/// Sends usage for the duration of the session.
pub(super) async fn send(
    link: &Link,
    connection: &Connection,
    mut interval: watch::Receiver<Span>,
) -> SessionEnd {
    let stream = match connection.open_uni().await {
        Ok(stream) => stream,
        Err(error) => return SessionEnd::from_connection_error(&error, SessionEnd::lost),
    };
    let mut writer = FrameWriter::new(stream);
    let mut encoder = UsageEncoder::default();
    loop {
        if let Some(usage) = encoder.next(link.handlers.metrics.readings())
            && let Err(error) = writer.send(usage).await
        {
            return SessionEnd::from_frame_error(&error, SessionEnd::lost);
        }
        let delay = *interval.borrow_and_update();
        tokio::select! {
            () = link.env.clock.sleep(delay.as_duration()) => {}
            changed = interval.changed() => if changed.is_err() {
                return SessionEnd::lost("the session is ending");
            },
        }
    }
}

/// The usage last sent to the server, from which deltas are computed.
#[derive(Default)]
struct UsageEncoder {
    host: ResourceStats,
    allocs: BTreeMap<AllocId, ResourceStats>,
    at: Timestamp,
}

impl UsageEncoder {
    /// Returns the delta for the newest readings, or `None` if there are no new readings.
    fn next(&mut self, readings: Vec<(Subject, Reading)>) -> Option<UsageReport> {
        let at = readings
            .iter()
            .map(|(_, reading)| reading.at)
            .max()
            .filter(|at| *at != self.at)?;
        let mut usage = UsageReport {
            at,
            host: vec![],
            allocs: vec![],
            gone: vec![],
        };
        let mut current = BTreeMap::new();
        for (subject, reading) in readings {
            match subject {
                Subject::Host => {
                    usage.host = reading.stats.since(&self.host);
                    self.host = reading.stats;
                }
                Subject::Alloc(alloc) => {
                    let previous = self.allocs.remove(&alloc).unwrap_or_default();
                    usage.allocs.push(AllocUsage {
                        alloc,
                        changes: reading.stats.since(&previous),
                    });
                    current.insert(alloc, reading.stats);
                }
            }
        }
        usage.gone = std::mem::replace(&mut self.allocs, current)
            .into_keys()
            .collect();
        self.at = at;
        Some(usage)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::stats::StatChange;
    use uuid::Uuid;

    use super::*;

    fn reading(second: u64, cpu: u64) -> Reading {
        let resource_stats = ResourceStats {
            cpu_usec: Some(cpu),
            pids: Some(3),
            ..ResourceStats::default()
        };
        Reading {
            at: Timestamp(second * 1000),
            stats: resource_stats,
            ..Reading::default()
        }
    }

    #[test]
    fn only_changes_are_sent() {
        let a = AllocId(Uuid::from_u128(1));
        let b = AllocId(Uuid::from_u128(2));
        let mut encoder = UsageEncoder::default();
        assert_eq!(
            encoder.next(vec![]),
            None,
            "no readings must produce no report"
        );
        let first = vec![
            (Subject::Host, reading(1, 5)),
            (Subject::Alloc(a), reading(1, 7)),
            (Subject::Alloc(b), reading(1, 8)),
        ];
        let usage = encoder.next(first.clone()).unwrap();
        assert_eq!(
            (
                usage.host.len(),
                usage.allocs.len(),
                usage.allocs[0].changes.len()
            ),
            (2, 2, 2)
        );
        assert_eq!(
            encoder.next(first),
            None,
            "unchanged readings must produce no report"
        );
        let usage = encoder
            .next(vec![
                (Subject::Host, reading(2, 5)),
                (Subject::Alloc(a), reading(2, 9)),
            ])
            .unwrap();
        assert_eq!(usage.host, []);
        assert_eq!(
            usage.allocs,
            [AllocUsage {
                alloc: a,
                changes: vec![StatChange {
                    metric: 1,
                    value: Some(9)
                }]
            }]
        );
        assert_eq!(usage.gone, [b]);
    }
}
