//! Statistics on this server's recent requests: per route, per client, and the slowest requests.
//!
//! Data is kept in two time windows: the current one, which is filling, and the previous one, which is complete. All
//! collections are bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use optimus_api_types::analytics::{ClientStats, RouteStats, SlowRequest};
use optimus_common::Timestamp;
use optimus_control_plane::telemetry::metrics::method_label;
use parking_lot::Mutex;

/// Length of one window.
const WINDOW: Duration = Duration::from_secs(30 * 60);
/// Maximum number of clients tracked per window; further ones are counted as `others`.
const CLIENTS_MAX: usize = 1000;
/// Number of slowest requests kept, and of clients reported.
const SLOWEST_SHOWN: usize = 20;
const CLIENTS_SHOWN: usize = 20;
/// The latency histogram has eight buckets per doubling, from one microsecond to over an hour.
const BUCKETS_PER_DOUBLING: f64 = 8.0;
const BUCKETS: usize = 32 * BUCKETS_PER_DOUBLING as usize;

/// A completed request.
pub(crate) struct CompletedRequest<'a> {
    pub method: &'a Method,
    pub route: &'static str,
    pub status: StatusCode,
    pub duration: Duration,
    /// The client asked the handler to wait (long poll), so the duration is left out of the latency statistics.
    pub is_long_poll: bool,
    pub client: &'a str,
    pub request_id: &'a str,
}

#[derive(Default)]
pub(crate) struct Analytics(Mutex<Windows>);

#[derive(Default)]
struct Windows {
    current: Window,
    previous: Window,
}

#[derive(Default, Clone)]
struct Window {
    since: Option<Timestamp>,
    /// Keyed by method and route.
    routes: BTreeMap<(&'static str, &'static str), RouteCounters>,
    /// The number of requests and of errors, by client.
    clients: BTreeMap<String, (u64, u64)>,
    slowest: Vec<SlowRequest>,
}

#[derive(Clone)]
struct RouteCounters {
    requests: u64,
    errors: BTreeMap<&'static str, u64>,
    buckets: Vec<u32>,
    max: Duration,
}

impl Default for RouteCounters {
    fn default() -> Self {
        RouteCounters {
            requests: 0,
            errors: BTreeMap::new(),
            buckets: vec![0; BUCKETS],
            max: Duration::ZERO,
        }
    }
}

/// Aggregated request statistics. The handler adds data from other components.
pub(crate) struct AnalyticsSummary {
    pub since: Timestamp,
    pub requests: u64,
    pub errors: BTreeMap<String, u64>,
    pub routes: Vec<RouteStats>,
    pub slowest: Vec<SlowRequest>,
    pub clients: Vec<ClientStats>,
}

/// Maps an error status to its category.
fn error_category(status: StatusCode) -> Option<&'static str> {
    Some(match status.as_u16() {
        401 | 403 => "denied",
        404 | 410 => "not_found",
        409 | 412 => "conflict",
        429 => "limited",
        400..=499 => "malformed",
        503 | 504 => "unavailable",
        500.. => "fault",
        _ => return None,
    })
}

fn bucket(duration: Duration) -> usize {
    let micros = duration.as_micros().max(1) as f64;
    ((micros.log2() * BUCKETS_PER_DOUBLING) as usize).min(BUCKETS - 1)
}

impl RouteCounters {
    /// Returns the upper bound of the bucket that contains the given quantile, in milliseconds.
    fn quantile(&self, share: f64) -> f64 {
        // Long polls count as requests, but are in no bucket.
        let timed: u64 = self.buckets.iter().map(|count| u64::from(*count)).sum();
        let rank = (timed as f64 * share).ceil() as u64;
        let mut cumulative = 0;
        let found = self.buckets.iter().position(|count| {
            cumulative += u64::from(*count);
            cumulative >= rank
        });
        let upper = 2f64.powf((found.unwrap_or(0) + 1) as f64 / BUCKETS_PER_DOUBLING) / 1000.0;
        round(upper.min(self.max.as_secs_f64() * 1000.0))
    }
}

fn round(ms: f64) -> f64 {
    (ms * 1000.0).round() / 1000.0
}

impl Analytics {
    pub fn observe(&self, completed: CompletedRequest<'_>, now: Timestamp) {
        let CompletedRequest {
            method,
            route,
            status,
            duration: took,
            is_long_poll: waited,
            client,
            request_id,
        } = completed;
        let mut windows = self.0.lock();
        windows.rotate(now);
        let window = &mut windows.current;
        let method = method_label(method);
        let counters = window.routes.entry((method, route)).or_default();
        counters.requests += 1;
        let kind = error_category(status);
        if let Some(kind) = kind {
            *counters.errors.entry(kind).or_default() += 1;
        }
        let error_count = u64::from(kind.is_some());
        if let Some((requests, errors)) = window.clients.get_mut(client) {
            *requests += 1;
            *errors += error_count;
        } else {
            let name = if window.clients.len() < CLIENTS_MAX {
                client
            } else {
                "others"
            };
            let (requests, errors) = window.clients.entry(name.to_owned()).or_default();
            *requests += 1;
            *errors += error_count;
        }
        if waited {
            return;
        }
        counters.buckets[bucket(took)] += 1;
        counters.max = counters.max.max(took);
        let ms = round(took.as_secs_f64() * 1000.0);
        if window.slowest.len() < SLOWEST_SHOWN
            || window.slowest.last().is_some_and(|last| last.ms < ms)
        {
            let at = window.slowest.partition_point(|slow| slow.ms >= ms);
            let method = method.into();
            let route = route.into();
            let client = client.into();
            let request_id = request_id.into();
            window.slowest.insert(
                at,
                SlowRequest {
                    at: now,
                    method,
                    route,
                    status: status.as_u16(),
                    ms,
                    client,
                    request_id,
                },
            );
            window.slowest.truncate(SLOWEST_SHOWN);
        }
    }

    pub fn summary(&self, now: Timestamp) -> AnalyticsSummary {
        let (current_window, previous_window) = {
            let mut windows = self.0.lock();
            windows.rotate(now);
            (windows.current.clone(), windows.previous.clone())
        };
        let mut merged = previous_window;
        for (key, route) in current_window.routes {
            let sum = merged.routes.entry(key).or_default();
            sum.requests += route.requests;
            sum.max = sum.max.max(route.max);
            sum.buckets
                .iter_mut()
                .zip(route.buckets)
                .for_each(|(sum, count)| *sum += count);
            route
                .errors
                .into_iter()
                .for_each(|(kind, count)| *sum.errors.entry(kind).or_default() += count);
        }
        for (client, (requests, errors)) in current_window.clients {
            let sum = merged.clients.entry(client).or_default();
            *sum = (sum.0 + requests, sum.1 + errors);
        }
        let mut slowest = [merged.slowest, current_window.slowest].concat();
        slowest.sort_by(|a, b| b.ms.total_cmp(&a.ms));
        slowest.truncate(SLOWEST_SHOWN);
        let named = |errors: &BTreeMap<&'static str, u64>| {
            errors
                .iter()
                .map(|(kind, count)| ((*kind).to_owned(), *count))
                .collect()
        };
        let mut errors: BTreeMap<String, u64> = BTreeMap::new();
        for (kind, count) in merged.routes.values().flat_map(|route| &route.errors) {
            *errors.entry((*kind).to_owned()).or_default() += count;
        }
        let mut routes: Vec<RouteStats> = merged
            .routes
            .iter()
            .map(|((method, route), counters)| RouteStats {
                method: (*method).to_owned(),
                route: (*route).to_owned(),
                requests: counters.requests,
                errors: named(&counters.errors),
                p50_ms: counters.quantile(0.5),
                p99_ms: counters.quantile(0.99),
                max_ms: round(counters.max.as_secs_f64() * 1000.0),
            })
            .collect();
        routes.sort_by(|a, b| {
            (b.p50_ms * b.requests as f64).total_cmp(&(a.p50_ms * a.requests as f64))
        });
        let mut clients: Vec<ClientStats> = merged
            .clients
            .into_iter()
            .map(|(client, (requests, errors))| ClientStats {
                client,
                requests,
                errors,
            })
            .collect();
        clients.sort_by_key(|client| std::cmp::Reverse(client.requests));
        clients.truncate(CLIENTS_SHOWN);
        let requests = routes.iter().map(|route| route.requests).sum();
        AnalyticsSummary {
            since: merged.since.or(current_window.since).unwrap_or(now),
            requests,
            errors,
            routes,
            slowest,
            clients,
        }
    }
}

impl Windows {
    fn rotate(&mut self, now: Timestamp) {
        let since = *self.current.since.get_or_insert(now);
        if now.since(since).as_duration() >= WINDOW {
            let ended = std::mem::replace(
                &mut self.current,
                Window {
                    since: Some(now),
                    ..Window::default()
                },
            );
            // Discard the previous window after a long idle period.
            self.previous = if now.since(since).as_duration() < 2 * WINDOW {
                ended
            } else {
                Window::default()
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_request(
        analytics: &Analytics,
        route: &'static str,
        status: u16,
        millis: u64,
        client: &str,
        at: u64,
    ) {
        let status = StatusCode::from_u16(status).unwrap_or_default();
        let took = Duration::from_millis(millis);
        let completed = CompletedRequest {
            method: &Method::GET,
            route,
            status,
            duration: took,
            is_long_poll: false,
            client,
            request_id: "r",
        };
        analytics.observe(completed, Timestamp(at));
    }

    #[test]
    fn summary_reports_routes_clients_and_slowest_requests() {
        let analytics = Analytics::default();
        for n in 0..100 {
            record_request(
                &analytics,
                "/v1/workloads",
                200,
                if n < 98 { 10 } else { 500 },
                "admin",
                1000,
            );
        }
        record_request(&analytics, "/v1/status", 401, 1, "192.0.2.1", 1000);
        let found = analytics.summary(Timestamp(2000));
        assert_eq!(
            (found.requests, found.errors.get("denied")),
            (101, Some(&1))
        );
        let first = &found.routes[0];
        assert_eq!(
            (first.route.as_str(), first.requests, first.max_ms),
            ("/v1/workloads", 100, 500.0)
        );
        assert!(
            (10.0..11.5).contains(&first.p50_ms) && first.p99_ms > 450.0,
            "{first:?}"
        );
        assert_eq!(
            (found.slowest.len(), found.slowest[0].ms),
            (SLOWEST_SHOWN, 500.0)
        );
        assert_eq!(
            (found.clients[0].client.as_str(), found.clients[0].requests),
            ("admin", 100)
        );
    }

    #[test]
    fn long_polls_do_not_affect_percentiles() {
        let analytics = Analytics::default();
        let route = "/v1/workloads";
        record_request(&analytics, route, 200, 10, "admin", 1000);
        let status = StatusCode::OK;
        let duration = Duration::from_secs(5);
        let poll = CompletedRequest {
            method: &Method::GET,
            route,
            status,
            duration,
            is_long_poll: true,
            client: "admin",
            request_id: "r",
        };
        analytics.observe(poll, Timestamp(1000));
        assert_eq!(analytics.summary(Timestamp(2000)).routes[0].p99_ms, 10.0);
    }

    #[test]
    fn old_windows_expire() {
        let analytics = Analytics::default();
        let window = WINDOW.as_millis() as u64;
        record_request(&analytics, "/v1/status", 200, 1, "a", 0);
        assert_eq!(
            analytics.summary(Timestamp(window + 1)).requests,
            1,
            "the previous window should still be included"
        );
        record_request(&analytics, "/v1/status", 200, 1, "a", window + 1);
        assert_eq!(analytics.summary(Timestamp(2 * window + 2)).requests, 1);
    }

    #[test]
    fn excess_clients_are_counted_as_others() {
        let analytics = Analytics::default();
        for n in 0..2 * CLIENTS_MAX {
            record_request(&analytics, "/v1/status", 200, 1, &n.to_string(), 0);
        }
        assert_eq!(analytics.summary(Timestamp(1)).clients[0].client, "others");
    }
}
