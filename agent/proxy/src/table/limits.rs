//! The rate limit per client and the retry budget per service. Pure.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use optimus_common::cidr::client_prefix;
use optimus_common::spec::network::RateLimit;

/// Maximum number of clients tracked per service. Further clients share one allowance.
const CLIENTS_MAX: usize = 50_000;
/// Each request earns one token of the retry budget, so at most a fifth of all requests are sent twice.
const RETRY_COST: u32 = 5;
const RETRY_TOKENS_MAX: u32 = 100 * RETRY_COST;

/// A rate limiter (GCRA). It stores, for each client, the time at which its allowance is full again.
#[derive(Debug, Default)]
pub struct RateLimiter(HashMap<IpAddr, Instant>);

impl RateLimiter {
    /// Admits a request, or returns the time until the next one is admitted.
    pub fn check(
        &mut self,
        limit: RateLimit,
        client: IpAddr,
        now: Instant,
    ) -> Result<(), Duration> {
        let client = self.key(client);
        let period = limit.per.as_duration();
        let full_at = self.0.entry(client).or_insert(now);
        let next = (*full_at).max(now) + period / limit.requests.max(1);
        if next > now + period {
            return Err(next - (now + period));
        }
        *full_at = next;
        Ok(())
    }

    /// Returns the allowance that the client's last admitted request used.
    pub fn refund(&mut self, limit: RateLimit, client: IpAddr) {
        let client = self.key(client);
        if let Some(full_at) = self.0.get_mut(&client) {
            *full_at -= limit.per.as_duration() / limit.requests.max(1);
        }
    }

    fn key(&self, client: IpAddr) -> IpAddr {
        let client = client_prefix(client);
        if self.0.len() >= CLIENTS_MAX && !self.0.contains_key(&client) {
            return Ipv4Addr::UNSPECIFIED.into();
        }
        client
    }

    /// Forgets the clients whose allowance is full.
    pub fn prune(&mut self, now: Instant) {
        self.0.retain(|_, full_at| *full_at > now);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Limits repeated requests, so that retries cannot multiply the load on a failing service.
#[derive(Debug, Default)]
pub struct RetryBudget {
    spent: u32,
}

impl RetryBudget {
    pub fn on_request(&mut self) {
        self.spent = self.spent.saturating_sub(1);
    }

    pub fn try_retry(&mut self) -> bool {
        let is_allowed = self.spent + RETRY_COST <= RETRY_TOKENS_MAX;
        if is_allowed {
            self.spent += RETRY_COST;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::Span;

    use super::*;

    #[test]
    fn a_client_gets_a_burst_and_then_the_steady_rate() {
        let mut limiter = RateLimiter::default();
        let now = Instant::now();
        let limit = RateLimit {
            requests: 4,
            per: Span::secs(2),
        };
        let client = IpAddr::from([192, 0, 2, 1]);
        assert!((0..4).all(|_| limiter.check(limit, client, now).is_ok()));
        assert_eq!(
            limiter.check(limit, client, now),
            Err(Duration::from_millis(500))
        );
        assert_eq!(
            limiter.check(limit, IpAddr::from([192, 0, 2, 2]), now),
            Ok(())
        );
        assert_eq!(
            limiter.check(limit, client, now + Duration::from_millis(500)),
            Ok(())
        );
        limiter.prune(now + Duration::from_secs(3));
        assert!(limiter.0.is_empty());
    }

    #[test]
    fn the_number_of_tracked_clients_is_bounded() {
        let mut limiter = RateLimiter::default();
        let now = Instant::now();
        let limit = RateLimit {
            requests: 1,
            per: Span::secs(1),
        };
        let admitted = (1..CLIENTS_MAX as u32 + 100)
            .filter(|n| limiter.check(limit, Ipv4Addr::from(*n).into(), now).is_ok())
            .count();
        assert_eq!(
            (admitted, limiter.0.len()),
            (CLIENTS_MAX + 1, CLIENTS_MAX + 1)
        );
    }

    #[test]
    fn retries_are_limited_to_a_fifth_of_the_requests() {
        let mut budget = RetryBudget::default();
        let retried = (0..10_000).filter(|_| {
            budget.on_request();
            budget.try_retry()
        });
        assert!((2000..=2100).contains(&retried.count()));
    }
}
