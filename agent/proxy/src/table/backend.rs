//! A service with the live state of its replicas: load, circuit breakers, idle connections and request counts.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use optimus_common::routing::{ApiRoute, Replica, RequestCounts, Service};
use optimus_common::spec::network::IngressPolicy;
use optimus_common::{AllocId, Span, Timestamp};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::balance::{self, Candidate, Selector};
use super::breaker::{Breaker, Outcome};
use super::credentials::Verifier;
use super::limits::{RateLimiter, RetryBudget};
use super::pool::Pool;
use super::site::Site;

/// The API has long polls and slow operations, and bounds them itself.
const API_TIMEOUT: Span = Span::secs(3600);

/// The receiver of a route or service name.
pub struct Backend {
    /// `None` for the API.
    pub service: Option<Service>,
    pub policy: IngressPolicy,
    pub site: Option<Arc<Site>>,
    /// Newest release first.
    pub endpoints: Vec<Endpoint>,
    pub activity: Arc<Activity>,
}

/// The state of a service that outlasts changes to its replicas.
#[derive(Default)]
pub struct Activity {
    turn: AtomicU64,
    pub rate_limiter: Mutex<RateLimiter>,
    /// A limiter for each entry of `ingress.path_limits` that has recent requests.
    pub path_limiters: Mutex<BTreeMap<String, RateLimiter>>,
    pub verifier: Verifier,
    pub records: Mutex<Records>,
    /// Whether a request or connection has looked for a replica since the last collection.
    was_requested: AtomicBool,
    /// Each upgraded connection, such as a WebSocket, holds a clone.
    pub upgrades: Arc<()>,
}

#[derive(Default)]
pub struct Records {
    pub retries: RetryBudget,
    /// Requests since the last collection, by the replica that answered.
    pub counts: BTreeMap<Option<AllocId>, RequestCounts>,
    pub access_log: Vec<(Timestamp, String)>,
    /// The number of requests that did not fit in the access log.
    pub unlogged: u64,
}

impl Records {
    /// Returns the lines since the previous call, followed by the number of requests that did not fit.
    pub fn take_access_log(&mut self) -> Vec<(Timestamp, String)> {
        let mut lines = take(&mut self.access_log);
        let unlogged = take(&mut self.unlogged);
        if unlogged > 0 {
            // Other services may have used up the node's limit before this one logged a line.
            let at = lines.last().map_or_else(log_time, |(at, _)| *at);
            let marker = format!("optimus: {unlogged} more requests were not logged");
            lines.push((at, marker));
        }
        lines
    }
}

/// Returns the time of an access log line that is written now.
pub fn log_time() -> Timestamp {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    Timestamp(now.unwrap_or_default().as_millis() as u64)
}

/// A replica or API server. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint {
    pub destination: Arc<Destination>,
    pub health: Arc<Health>,
}

pub enum Destination {
    Replica(Replica),
    /// The `host:port` of a server's API.
    Server(String),
}

#[derive(Default)]
pub struct Health {
    in_flight: AtomicUsize,
    /// The number of consecutive requests whose clients left without a response.
    pub abandoned: AtomicU64,
    /// The number of 2xx responses that the replica has broken off since the last collection.
    pub broken: AtomicU64,
    breaker: Mutex<Breaker>,
    pub pool: Mutex<Pool>,
    /// Cancelled when the replica is no longer the primary of its database.
    pub demoted: CancellationToken,
}

/// An endpoint with one more request or connection in flight, until this is dropped.
pub struct Lease(pub Endpoint);

impl Backend {
    /// Creates the backend of a service. Replicas that `previous` also has keep their state.
    pub fn for_service(service: Service, previous: Option<&Backend>) -> Self {
        // Idle connections lead to the HTTP port, so they are useless if that has changed.
        let reusable = previous.filter(|old| {
            old.service
                .as_ref()
                .is_some_and(|old| old.http_port == service.http_port)
        });
        let mut known: BTreeMap<AllocId, &Endpoint> = reusable
            .iter()
            .flat_map(|old| &old.endpoints)
            .filter_map(|endpoint| Some((endpoint.replica()?.alloc, endpoint)))
            .collect();
        let endpoint = |replica: &Replica| Endpoint {
            destination: Arc::new(Destination::Replica(replica.clone())),
            health: known
                .remove(&replica.alloc)
                .map(|old| Arc::clone(&old.health))
                .unwrap_or_default(),
        };
        let mut endpoints: Vec<Endpoint> = service
            .replicas
            .iter()
            .filter(|replica| replica.weight > 0)
            .map(endpoint)
            .collect();
        endpoints.sort_by_key(|endpoint| std::cmp::Reverse(endpoint.release()));
        for removed in known.values() {
            removed.health.pool.lock().retire();
            if service.fails_over {
                removed.health.demoted.cancel();
            }
        }
        let activity = previous
            .map(|old| Arc::clone(&old.activity))
            .unwrap_or_default();
        Backend {
            policy: service.policy.clone(),
            site: Site::for_service(&service),
            service: Some(service),
            endpoints,
            activity,
        }
    }

    pub fn is_private(&self) -> bool {
        self.service
            .as_ref()
            .is_some_and(|service| service.gate.is_some())
    }

    pub fn for_api(route: &ApiRoute) -> Self {
        let endpoint = |address: &String| Endpoint {
            destination: Arc::new(Destination::Server(address.clone())),
            health: Arc::default(),
        };
        let policy = IngressPolicy {
            timeout: API_TIMEOUT,
            access_log: false,
            ..IngressPolicy::default()
        };
        Backend {
            service: None,
            site: None,
            policy,
            endpoints: route.servers.iter().map(endpoint).collect(),
            activity: Arc::default(),
        }
    }

    /// Chooses an endpoint that is not in `tried`. If all their breakers are open, they are ignored, because a replica
    /// that may fail is better than none.
    pub fn choose(
        &self,
        sticky_key: Option<u64>,
        tried: &[Endpoint],
        now: Instant,
    ) -> Option<Lease> {
        let balanced = || Selector::Balanced {
            turn: self.activity.turn.fetch_add(1, Ordering::Relaxed),
            random: rand::random(),
        };
        let selector = sticky_key.map_or_else(balanced, Selector::Sticky);
        let is_new = |endpoint: &Endpoint| {
            !tried
                .iter()
                .any(|other| Arc::ptr_eq(&other.health, &endpoint.health))
        };
        let healthy = balance::choose(&self.endpoints, selector, |endpoint| {
            is_new(endpoint) && endpoint.health.breaker.lock().admits(now)
        });
        let endpoint = healthy.or_else(|| balance::choose(&self.endpoints, selector, is_new))?;
        endpoint.health.breaker.lock().on_request(now);
        endpoint.health.in_flight.fetch_add(1, Ordering::Relaxed);
        Some(Lease(endpoint.clone()))
    }

    pub fn allows_client(&self, client: std::net::IpAddr) -> bool {
        self.policy.allow.is_empty()
            || self
                .policy
                .allow
                .iter()
                .any(|network| network.contains(client))
    }

    /// Admits a request under the rate limits, or returns the time until the next one is admitted.
    pub fn check_rate(
        &self,
        client: std::net::IpAddr,
        path: &str,
        now: Instant,
    ) -> Result<(), std::time::Duration> {
        let activity = &self.activity;
        // A request that its path refuses does not use up the allowance for the rest of the site.
        if let Some((prefix, limit)) = self.policy.path_limit(path) {
            let mut limiters = activity.path_limiters.lock();
            limiters
                .entry(prefix.to_owned())
                .or_default()
                .check(limit, client, now)?;
        }
        match self.policy.rate_limit {
            Some(limit) => activity.rate_limiter.lock().check(limit, client, now),
            None => Ok(()),
        }
    }

    /// Whether a request that finds no replica should wait for one.
    pub fn expects_replicas(&self) -> bool {
        self.service.as_ref().is_none_or(|service| service.expected)
    }

    fn scales_to_zero(&self) -> bool {
        self.service
            .as_ref()
            .is_some_and(|service| service.scales_to_zero)
    }

    /// Records that a request or connection needs a replica now.
    pub fn mark_requested(&self) {
        if self.scales_to_zero() {
            self.activity.was_requested.store(true, Ordering::Relaxed);
        }
    }

    /// Adds the responses that were broken off since the previous call. A replica that has left the table is not
    /// counted, because stopping it ends its streams.
    pub fn count_broken(&self, records: &mut Records) {
        for endpoint in &self.endpoints {
            let alloc = endpoint.replica().map(|replica| replica.alloc);
            for _ in 0..endpoint.health.broken.swap(0, Ordering::Relaxed) {
                records.counts.entry(alloc).or_default().record_broken();
            }
        }
    }

    /// Returns whether the service scales to zero, and is in use or has been since the previous call.
    pub fn take_in_use(&self) -> bool {
        self.scales_to_zero()
            && (self.activity.was_requested.swap(false, Ordering::Relaxed)
                || Arc::strong_count(&self.activity.upgrades) > 1
                || self
                    .endpoints
                    .iter()
                    .any(|endpoint| endpoint.in_flight() > 0))
    }
}

impl Endpoint {
    pub fn replica(&self) -> Option<&Replica> {
        match &*self.destination {
            Destination::Replica(replica) => Some(replica),
            Destination::Server(_) => None,
        }
    }

    pub fn report(&self, outcome: Outcome) {
        self.health
            .breaker
            .lock()
            .on_outcome(outcome, Instant::now());
        if outcome == Outcome::Unreachable {
            self.health.pool.lock().clear();
        }
    }
}

impl Candidate for Endpoint {
    fn id(&self) -> u64 {
        self.replica()
            .map_or(0, |replica| replica.alloc.0.as_u64_pair().1)
    }

    fn release(&self) -> u64 {
        self.replica().map_or(0, |replica| replica.release)
    }

    fn weight(&self) -> u32 {
        self.replica().map_or(1, |replica| replica.weight)
    }

    fn in_flight(&self) -> usize {
        self.health.in_flight.load(Ordering::Relaxed)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.health.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}
