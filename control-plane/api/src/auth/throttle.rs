//! Token buckets that throttle failed logins per address (or per account and address), in a bounded table.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

/// Burst of wrong credentials allowed per address.
pub const FAILURES_BURST: f64 = 60.0;
/// Sustained rate of wrong credentials allowed per address.
pub const FAILURES_PER_SECOND: f64 = 1.0;
/// Burst of wrong passwords allowed per account and address.
pub const PASSWORDS_BURST: f64 = 10.0;
/// Sustained rate of wrong passwords per account and address: two a minute.
pub const PASSWORDS_PER_SECOND: f64 = 1.0 / 30.0;
/// Maximum number of buckets. At the limit, fully refilled buckets are dropped, or else the least recently used one. At
/// worst, this resets the burst of an attacker with thousands of addresses.
pub const THROTTLED_ADDRESSES_MAX: usize = 4096;

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: f64,
    updated: Duration,
}

/// A set of token buckets. Callers pass monotonic time, measured from any origin.
#[derive(Debug)]
pub(super) struct Throttle<K> {
    burst: f64,
    per_second: f64,
    buckets: BTreeMap<K, Bucket>,
}

impl<K: Ord + Clone> Throttle<K> {
    pub fn new(burst: f64, per_second: f64) -> Self {
        Throttle {
            burst,
            per_second,
            buckets: BTreeMap::new(),
        }
    }

    fn refilled(&self, bucket: Bucket, now: Duration) -> f64 {
        let elapsed = now.saturating_sub(bucket.updated).as_secs_f64();
        (bucket.tokens + elapsed * self.per_second).min(self.burst)
    }

    /// Takes one token, or returns the time until one is available.
    pub fn take(&mut self, key: K, now: Duration) -> Result<(), Duration> {
        if !self.buckets.contains_key(&key) && self.buckets.len() >= THROTTLED_ADDRESSES_MAX {
            self.evict(now);
        }
        let bucket = self.buckets.get(&key).copied().unwrap_or(Bucket {
            tokens: self.burst,
            updated: now,
        });
        let available = self.refilled(bucket, now);
        let allowed = available >= 1.0;
        self.buckets.insert(
            key,
            Bucket {
                tokens: if allowed { available - 1.0 } else { available },
                updated: bucket.updated.max(now),
            },
        );
        if allowed {
            Ok(())
        } else {
            Err(Duration::from_secs_f64((1.0 - available) / self.per_second))
        }
    }

    /// Returns a token that was taken for an attempt that succeeded.
    pub fn refund(&mut self, key: &K) {
        if let Some(bucket) = self.buckets.get_mut(key) {
            bucket.tokens = (bucket.tokens + 1.0).min(self.burst);
        }
    }

    /// Resets the key's bucket.
    pub fn reset(&mut self, key: &K) {
        self.buckets.remove(key);
    }

    fn evict(&mut self, now: Duration) {
        let full: Vec<K> = self
            .buckets
            .iter()
            .filter(|(_, b)| self.refilled(**b, now) >= self.burst)
            .map(|(key, _)| key.clone())
            .collect();
        for key in &full {
            self.buckets.remove(key);
        }
        if self.buckets.len() >= THROTTLED_ADDRESSES_MAX
            && let Some(oldest) = self
                .buckets
                .iter()
                .min_by_key(|(_, bucket)| bucket.updated)
                .map(|(key, _)| key.clone())
        {
            self.buckets.remove(&oldest);
        }
    }
}

/// Maps an IPv6 address to its /64, because a client with one address usually controls the whole prefix.
pub(super) fn throttle_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1000);

    fn throttle() -> Throttle<IpAddr> {
        Throttle::new(FAILURES_BURST, FAILURES_PER_SECOND)
    }

    #[test]
    fn a_bucket_empties_and_refills() {
        let mut throttle = throttle();
        let address = IpAddr::from([192, 0, 2, 1]);
        let allowed = (0..1000)
            .take_while(|_| throttle.take(address, NOW).is_ok())
            .count();
        assert_eq!(allowed, FAILURES_BURST as usize);
        assert!(throttle.take(address, NOW + Duration::from_secs(2)).is_ok());
        assert!(
            throttle.take(address, NOW).is_err() || throttle.take(address, NOW).is_err(),
            "an earlier timestamp must not refill the bucket"
        );
        throttle.reset(&address);
        assert!(throttle.take(address, NOW).is_ok());
    }

    #[test]
    fn one_ipv6_network_is_one_address() {
        let key_for = |last: [u16; 5]| {
            throttle_key(IpAddr::from([
                0x2001, 0xdb8, 0, last[0], last[1], last[2], last[3], last[4],
            ]))
        };
        assert_eq!(key_for([0, 0, 0, 0, 1]), key_for([0, 9, 9, 9, 9]));
        assert_ne!(key_for([0, 0, 0, 0, 1]), key_for([1, 0, 0, 0, 1]));
        assert_eq!(
            throttle_key(IpAddr::from([0, 0, 0, 0, 0, 0xffff, 0xc000, 0x0201])),
            IpAddr::from([192, 0, 2, 1])
        );
    }

    #[test]
    fn the_table_stays_bounded() {
        let mut throttle = throttle();
        for n in 0..3 * THROTTLED_ADDRESSES_MAX as u32 {
            let _ = throttle.take(IpAddr::from(n.to_be_bytes()), NOW);
        }
        assert!(throttle.buckets.len() <= THROTTLED_ADDRESSES_MAX);
    }
}
