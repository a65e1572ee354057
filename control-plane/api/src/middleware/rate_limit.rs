//! Sliding-window rate limits per user, API key, client address and git webhook.
//!
//! Each server counts locally and reports its busiest clients to the leader every second. The leader replies with those
//! clients' usage on the other servers ([`optimus_control_plane::cluster::rate_limit_sync`]). Usage that is not yet synchronized can exceed the
//! limit: by at most one more quota for each additional server, and only in the first two seconds of a burst.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use optimus_common::cidr::client_prefix;
use optimus_common::reason::code;
use optimus_common::{KeyId, Name};
use parking_lot::{Mutex, MutexGuard};

use crate::middleware::sliding_window::{RateDecision, RateQuota, SlidingWindow};
use crate::problem::ApiError;

/// Requests per minute allowed for one user.
pub const USER_RATE: u32 = 60_000;
/// Requests per minute allowed for one address, which several users may share.
pub const ADDRESS_RATE: u32 = 120_000;
/// Webhook deliveries per minute allowed for one project, unless the user limit is lower or disabled.
const GIT_HOOK_RATE: u32 = 600;
pub const RATE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of users and addresses tracked. At the limit, the less active half is evicted.
const TRACKED_MAX: usize = 8192;
/// A client is only reported to other servers once it has used more than its quota divided by this.
const REPORT_THRESHOLD_DIVISOR: u32 = 16;

const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// The subject of a rate limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RateLimitKey {
    User(Arc<str>),
    /// An API key gets half of its user's quota, so that one program cannot starve the user's other programs.
    Key(KeyId),
    Address(IpAddr),
    /// The deliveries from a project's git host.
    GitHook(Name),
}

impl RateLimitKey {
    pub fn address(address: IpAddr) -> Self {
        RateLimitKey::Address(client_prefix(address))
    }

    fn policy(&self) -> &'static str {
        match self {
            RateLimitKey::User(_) => "user",
            RateLimitKey::Key(_) => "key",
            RateLimitKey::Address(_) => "address",
            RateLimitKey::GitHook(_) => "webhook",
        }
    }

    /// Returns a hash that identifies the key between servers without disclosing names or addresses.
    fn anonymized_id(&self) -> u64 {
        let hash = match self {
            RateLimitKey::User(name) => blake3::hash(format!("user {name}").as_bytes()),
            RateLimitKey::Key(id) => blake3::hash(format!("key {id}").as_bytes()),
            RateLimitKey::Address(address) => blake3::hash(format!("address {address}").as_bytes()),
            RateLimitKey::GitHook(project) => {
                blake3::hash(format!("git hook {project}").as_bytes())
            }
        };
        u64::from_le_bytes(
            hash.as_bytes()[..8]
                .try_into()
                .expect("the slice is eight bytes long"),
        )
    }
}

#[derive(Debug, Default)]
struct RateCounter {
    window: SlidingWindow,
    /// The last reported usage on other servers, and the time of that report.
    remote_usage: (u32, Duration),
}

pub(crate) struct RateLimiter {
    user: RateQuota,
    address: RateQuota,
    counters: Mutex<BTreeMap<RateLimitKey, RateCounter>>,
}

/// A client's remaining quota, for the response headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateLimitStatus {
    policy: &'static str,
    quota: RateQuota,
    remaining: u32,
    reset: Duration,
}

impl RateLimiter {
    /// Takes the limits in requests per minute; 0 means unlimited.
    pub fn new(user: u32, address: u32) -> Self {
        let quota = |max_requests| RateQuota {
            limit: max_requests,
            window: RATE_WINDOW,
        };
        RateLimiter {
            user: quota(user),
            address: quota(address),
            counters: Mutex::default(),
        }
    }

    fn quota(&self, key: &RateLimitKey) -> RateQuota {
        match key {
            RateLimitKey::User(_) => self.user,
            RateLimitKey::Key(_) => RateQuota {
                limit: self.user.limit.div_ceil(2),
                ..self.user
            },
            RateLimitKey::Address(_) => self.address,
            RateLimitKey::GitHook(_) => RateQuota {
                limit: self.user.limit.min(GIT_HOOK_RATE),
                ..self.user
            },
        }
    }

    fn lock_counters(&self) -> MutexGuard<'_, BTreeMap<RateLimitKey, RateCounter>> {
        self.counters.lock()
    }

    /// Counts a request, and fails with 429 if the quota is exhausted.
    pub fn try_acquire(
        &self,
        key: RateLimitKey,
        now: Duration,
    ) -> Result<Option<RateLimitStatus>, (ApiError, RateLimitStatus)> {
        let quota = self.quota(&key);
        if quota.limit == 0 {
            return Ok(None);
        }
        let policy = key.policy();
        let mut counters = self.lock_counters();
        if counters.len() >= TRACKED_MAX && !counters.contains_key(&key) {
            evict_least_active(&mut counters, quota, now);
        }
        let counter = counters.entry(key).or_default();
        // Remote usage expires when the reports stop.
        let (elsewhere, reported_at) = counter.remote_usage;
        let elsewhere = if now.saturating_sub(reported_at) < RATE_WINDOW {
            elsewhere
        } else {
            0
        };
        match counter.window.try_acquire(quota, elsewhere, now) {
            RateDecision::Allow {
                remaining: requests_left,
                reset,
            } => Ok(Some(RateLimitStatus {
                policy,
                quota,
                remaining: requests_left,
                reset,
            })),
            RateDecision::Deny { retry_after } => {
                let detail = format!(
                    "rate limit exceeded: more than {} requests in {} s",
                    quota.limit,
                    quota.window.as_secs()
                );
                let mut error =
                    ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::RATE_LIMITED, detail)
                        .retry(retry_after);
                error.violated_policy = Some(policy);
                Err((
                    error,
                    RateLimitStatus {
                        policy,
                        quota,
                        remaining: 0,
                        reset: retry_after,
                    },
                ))
            }
        }
    }

    /// Returns the usage of the busiest clients, by anonymized id.
    pub fn busiest_clients(&self, now: Duration) -> Vec<(u64, u32)> {
        let mut counters = self.lock_counters();
        let busy = counters.iter_mut().filter_map(|(key, counter)| {
            let quota = self.quota(key);
            counter.window.advance(quota, now);
            let used = counter.window.used();
            (used > quota.limit / REPORT_THRESHOLD_DIVISOR).then(|| (key.anonymized_id(), used))
        });
        busy.collect()
    }

    /// Records clients' usage on other servers.
    pub fn record_remote_usage(&self, remote: &[(u64, u32)], now: Duration) {
        let remote: BTreeMap<u64, u32> = remote.iter().copied().collect();
        for (key, counter) in self.lock_counters().iter_mut() {
            if let Some(used) = remote.get(&key.anonymized_id()) {
                counter.remote_usage = (*used, now);
            }
        }
    }
}

fn evict_least_active(
    counters: &mut BTreeMap<RateLimitKey, RateCounter>,
    quota: RateQuota,
    now: Duration,
) {
    counters.retain(|_, counter| {
        counter.window.advance(quota, now);
        counter.window.used() > 0
    });
    if counters.len() >= TRACKED_MAX {
        // Evict half, so that a flood from many addresses does not repeat this scan on every request.
        let mut used: Vec<u32> = counters
            .values()
            .map(|counter| counter.window.used())
            .collect();
        used.sort_unstable();
        let median = used[used.len() / 2];
        counters.retain(|_, counter| counter.window.used() > median);
    }
}

impl RateLimitStatus {
    /// Writes the headers of the IETF draft: the quota, the remainder, and the time until it is fully restored.
    pub fn write_headers(&self, headers: &mut HeaderMap) {
        let RateLimitStatus {
            policy,
            quota,
            remaining: requests_left,
            reset,
        } = self;
        let reset = reset.as_millis().div_ceil(1000);
        let texts = [
            (
                RATE_LIMIT_POLICY,
                format!(
                    r#""{policy}";q={};w={}"#,
                    quota.limit,
                    quota.window.as_secs()
                ),
            ),
            (
                RATE_LIMIT,
                format!(r#""{policy}";r={requests_left};t={reset}"#),
            ),
        ];
        for (name, text) in texts {
            headers.insert(
                name,
                HeaderValue::try_from(text)
                    .expect("letters, digits and quotes are a valid header value"),
            );
        }
    }

    /// Returns the status with fewer requests remaining.
    pub fn tighter(self, other: RateLimitStatus) -> RateLimitStatus {
        if other.remaining < self.remaining {
            other
        } else {
            self
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn users_are_limited_separately_and_get_headers() {
        let rates = RateLimiter::new(2, 0);
        let user = |name: &str| RateLimitKey::User(name.into());
        let now = Duration::from_secs(1000);
        let mut headers = HeaderMap::new();
        rates
            .try_acquire(user("a"), now)
            .unwrap()
            .unwrap()
            .write_headers(&mut headers);
        assert_eq!(
            (&headers["ratelimit"], &headers["ratelimit-policy"]),
            (
                &"\"user\";r=1;t=65".parse::<HeaderValue>().unwrap(),
                &"\"user\";q=2;w=60".parse::<HeaderValue>().unwrap()
            )
        );
        rates.try_acquire(user("a"), now).unwrap();
        let (error, _) = rates.try_acquire(user("a"), now).unwrap_err();
        assert_eq!(error.status, 429);
        assert!(rates.try_acquire(user("b"), now).is_ok());
        let key = || RateLimitKey::Key(KeyId(uuid::Uuid::from_u128(1)));
        assert!(
            rates.try_acquire(key(), now).is_ok() && rates.try_acquire(key(), now).is_err(),
            "an API key gets half of its user's quota"
        );
        assert_eq!(
            rates
                .try_acquire(RateLimitKey::address([10, 0, 0, 1].into()), now)
                .unwrap(),
            None,
            "a rate of 0 disables the limit"
        );
    }

    #[test]
    fn usage_on_other_servers_counts_against_the_quota() {
        let first = RateLimiter::new(10, 0);
        let second = RateLimiter::new(10, 0);
        let client_key = RateLimitKey::User("a".into());
        let now = Duration::from_secs(1000);
        for _ in 0..6 {
            first.try_acquire(client_key.clone(), now).unwrap();
        }
        second.try_acquire(client_key.clone(), now).unwrap();
        second.record_remote_usage(&first.busiest_clients(now), now);
        for _ in 0..3 {
            second.try_acquire(client_key.clone(), now).unwrap();
        }
        assert!(second.try_acquire(client_key.clone(), now).is_err());
        assert!(
            second
                .try_acquire(client_key, now + 2 * RATE_WINDOW)
                .is_ok(),
            "remote usage should expire when the reports stop"
        );
    }

    #[test]
    fn the_table_is_bounded() {
        let rates = RateLimiter::new(0, 5);
        for n in 0..TRACKED_MAX as u32 + 100 {
            rates
                .try_acquire(
                    RateLimitKey::address(IpAddr::from(n.to_be_bytes())),
                    Duration::from_secs(1000),
                )
                .unwrap();
        }
        assert!(rates.lock_counters().len() <= TRACKED_MAX);
    }
}
