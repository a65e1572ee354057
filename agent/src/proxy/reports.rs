//! Holds the proxy's acknowledgement and request counts until the link sends them.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::routing::{ProxyReport, RequestCounts, Traffic};
use optimus_common::{AllocId, WorkloadKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Unsent counts are dropped at this age, because a server would take them for current traffic.
const TRAFFIC_AGE_MAX: Duration = Duration::from_secs(5);
/// A replica counts as answering for this long after a response.
const ANSWERING_FOR: Duration = Duration::from_secs(10);
/// Maximum number of replicas in one report. The others follow in the next.
const REPORT_REPLICAS_MAX: usize = 1000;

#[derive(Default)]
pub struct Reports {
    unsent: Mutex<Unsent>,
    added: Notify,
    /// When each replica last answered a visitor without a server error, on the monotonic clock.
    answered_at: Mutex<BTreeMap<AllocId, Duration>>,
}

#[derive(Default)]
struct Unsent {
    generation: u64,
    has_acknowledgement: bool,
    traffic: BTreeMap<(WorkloadKey, Option<AllocId>), RequestCounts>,
    /// When the oldest counts were added, on the monotonic clock.
    traffic_since: Duration,
    in_use: Vec<WorkloadKey>,
}

impl Reports {
    /// Records that the proxy serves table `generation`.
    pub fn acknowledge(&self, generation: u64) {
        let mut unsent = self.unsent.lock();
        unsent.generation = generation;
        unsent.has_acknowledgement = true;
        self.added.notify_one();
    }

    /// Returns whether a replica has answered a visitor of this node's proxy in the last seconds.
    pub fn is_answering(&self, alloc: AllocId, now: Duration) -> bool {
        (self.answered_at.lock().get(&alloc)).is_some_and(|at| now < *at + ANSWERING_FOR)
    }

    pub fn add_traffic(&self, traffic: Vec<Traffic>, now: Duration) {
        let answered = (traffic.iter()).filter(|row| row.counts.requests() > row.counts.errors());
        let mut answered_at = self.answered_at.lock();
        answered_at.retain(|_, at| now < *at + ANSWERING_FOR);
        answered_at.extend(answered.filter_map(|row| Some((row.alloc?, now))));
        drop(answered_at);
        let mut unsent = self.unsent.lock();
        if unsent.traffic.is_empty() || now > unsent.traffic_since + TRAFFIC_AGE_MAX {
            unsent.traffic = BTreeMap::new();
            unsent.traffic_since = now;
        }
        for Traffic {
            service,
            alloc,
            counts,
        } in traffic
        {
            unsent
                .traffic
                .entry((service, alloc))
                .or_default()
                .add(&counts);
            self.added.notify_one();
        }
    }

    /// Replaces the unsent list of services in use, because an older one would wake services that no longer have requests.
    pub fn set_in_use(&self, services: Vec<WorkloadKey>) {
        let mut unsent = self.unsent.lock();
        unsent.in_use = services;
        if !unsent.in_use.is_empty() {
            self.added.notify_one();
        }
    }

    /// Waits until there is something to report. Cancel-safe.
    pub async fn next(&self) -> ProxyReport {
        loop {
            if let Some(report) = self.take() {
                return report;
            }
            self.added.notified().await;
        }
    }

    fn take(&self) -> Option<ProxyReport> {
        let mut unsent = self.unsent.lock();
        let counts = std::iter::from_fn(|| unsent.traffic.pop_first()).take(REPORT_REPLICAS_MAX);
        let traffic: Vec<Traffic> = counts
            .map(|((service, alloc), counts)| Traffic {
                service,
                alloc,
                counts,
            })
            .collect();
        let in_use = std::mem::take(&mut unsent.in_use);
        let is_due = std::mem::take(&mut unsent.has_acknowledgement)
            || !traffic.is_empty()
            || !in_use.is_empty();
        is_due.then(|| ProxyReport {
            generation: unsent.generation,
            traffic,
            in_use,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::proxy::fixtures::key;

    fn one_request() -> Vec<Traffic> {
        let mut counts = RequestCounts::default();
        counts.record(200, Duration::ZERO);
        vec![Traffic {
            service: key("p/dev/web"),
            alloc: None,
            counts,
        }]
    }

    #[test]
    fn idle_proxy_reports_only_its_latest_acknowledgement() {
        let reports = Reports::default();
        reports.add_traffic(vec![], Duration::ZERO);
        assert_eq!(reports.take(), None);
        reports.acknowledge(3);
        reports.acknowledge(4);
        assert_eq!(
            (reports.take(), reports.take()),
            (
                Some(ProxyReport {
                    generation: 4,
                    ..ProxyReport::default()
                }),
                None
            )
        );
    }

    #[test]
    fn service_in_use_is_reported_once_even_without_counts() {
        let reports = Reports::default();
        reports.set_in_use(vec![key("p/dev/web")]);
        assert_eq!(
            (reports.take().unwrap().in_use, reports.take()),
            (vec![key("p/dev/web")], None)
        );
    }

    #[test]
    fn unsent_counts_are_summed_until_they_are_too_old() {
        let reports = Reports::default();
        let requests_after = |seconds: &[u64]| {
            seconds.iter().for_each(|second| {
                reports.add_traffic(one_request(), Duration::from_secs(*second))
            });
            reports.take().unwrap().traffic[0].counts.requests()
        };
        assert_eq!(requests_after(&[100, 101, 102]), 3);
        assert_eq!(requests_after(&[200, 201, 300]), 1);
    }
}
