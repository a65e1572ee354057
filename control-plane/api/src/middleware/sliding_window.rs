//! A sliding-window rate limiter. No interval as long as the window contains more than the quota.
//!
//! The limiter reads no clock. Callers pass a monotonic time with any origin.

use std::time::Duration;

/// The number of buckets in a window. A bucket expires as a whole, so an exhausted quota recovers up to an eighth of
/// the window late, but never early.
const BUCKETS: u64 = 8;

/// A rate limit: the number of requests allowed per window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateQuota {
    pub limit: u32,
    pub window: Duration,
}

/// The recent request counts of one client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlidingWindow {
    /// The index of the newest bucket, counted from the time origin.
    newest_bucket: u64,
    /// The count per bucket, newest first. The oldest bucket is partly outside the window.
    counts: [u32; BUCKETS as usize + 1],
}

/// The result of a rate limit check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RateDecision {
    /// The request is allowed. `remaining` more are allowed now, and the full quota is available after `reset`.
    Allow {
        remaining: u32,
        reset: Duration,
    },
    Deny {
        retry_after: Duration,
    },
}

impl SlidingWindow {
    /// Counts one request if the quota allows it. `remote_usage` is the recent use of the same quota by other limiters.
    pub fn try_acquire(
        &mut self,
        quota: RateQuota,
        remote_usage: u32,
        now: Duration,
    ) -> RateDecision {
        let bucket_width = self.advance(quota, now);
        let used = self.used().saturating_add(remote_usage);
        if used >= quota.limit {
            // Buckets expire oldest first. Find the one whose expiry frees some quota.
            let mut still_used = used;
            let expires_at = |age: usize| {
                bucket_width * (self.newest_bucket + BUCKETS + 1 - age as u32 as u64) as u32
            };
            for age in (0..self.counts.len()).rev() {
                still_used = still_used.saturating_sub(self.counts[age]);
                if still_used < quota.limit && self.counts[age] > 0 {
                    return RateDecision::Deny {
                        retry_after: expires_at(age)
                            .saturating_sub(now)
                            .max(Duration::from_millis(1)),
                    };
                }
            }
            // Other limiters have used the whole quota, so wait for a full window.
            return RateDecision::Deny {
                retry_after: quota.window,
            };
        }
        self.counts[0] += 1;
        RateDecision::Allow {
            remaining: quota.limit - used - 1,
            reset: (bucket_width * (self.newest_bucket + BUCKETS + 1) as u32).saturating_sub(now),
        }
    }

    /// Returns the number of requests in the window.
    pub fn used(&self) -> u32 {
        self.counts
            .iter()
            .fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Expires old buckets and returns the duration of a bucket.
    pub fn advance(&mut self, quota: RateQuota, now: Duration) -> Duration {
        let bucket_width = (quota.window / BUCKETS as u32).max(Duration::from_millis(1));
        let newest = (now.as_nanos() / bucket_width.as_nanos()) as u64;
        let expired = newest
            .saturating_sub(self.newest_bucket)
            .min(self.counts.len() as u64) as usize;
        self.counts.rotate_right(expired);
        self.counts[..expired].fill(0);
        self.newest_bucket = self.newest_bucket.max(newest);
        bucket_width
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const QUOTA: RateQuota = RateQuota {
        limit: 4,
        window: Duration::from_secs(8),
    };

    fn at(seconds: f64) -> Duration {
        Duration::from_secs_f64(100.0 + seconds)
    }

    #[test]
    fn exhausted_quota_recovers_after_retry_delay() {
        let mut window = SlidingWindow::default();
        for left in (0..4).rev() {
            assert!(
                matches!(window.try_acquire(QUOTA, 0, at(0.5)), RateDecision::Allow { remaining: l, .. } if l == left)
            );
        }
        let RateDecision::Deny { retry_after } = window.try_acquire(QUOTA, 0, at(1.0)) else {
            panic!("allowed")
        };
        assert!(
            matches!(
                window.try_acquire(QUOTA, 0, at(1.0) + retry_after - Duration::from_millis(1)),
                RateDecision::Deny { .. }
            ),
            "a request before `retry_after` must still be denied"
        );
        assert!(
            matches!(
                window.try_acquire(QUOTA, 0, at(1.0) + retry_after),
                RateDecision::Allow { .. }
            ),
            "a request at `retry_after` must be allowed"
        );
    }

    #[test]
    fn usage_elsewhere_counts_against_quota() {
        let mut window = SlidingWindow::default();
        assert!(matches!(
            window.try_acquire(QUOTA, 3, at(0.0)),
            RateDecision::Allow { remaining: 0, .. }
        ));
        assert!(matches!(
            window.try_acquire(QUOTA, 3, at(0.0)),
            RateDecision::Deny { .. }
        ));
        assert!(matches!(
            window.try_acquire(QUOTA, 9, at(0.0)),
            RateDecision::Deny { .. }
        ));
    }

    proptest! {
        #[test]
        fn property_no_interval_exceeds_the_quota(pauses in prop::collection::vec(0u64..3000, 1..200)) {
            let mut window = SlidingWindow::default();
            let mut now = at(0.0);
            let mut allowed = Vec::new();
            for pause in pauses {
                now += Duration::from_millis(pause);
                match window.try_acquire(QUOTA, 0, now) {
                    RateDecision::Allow { .. } => allowed.push(now),
                    RateDecision::Deny { retry_after } => prop_assert!(retry_after <= QUOTA.window + QUOTA.window / 8),
                }
            }
            for (n, from) in allowed.iter().enumerate() {
                let within = allowed[n..].iter().take_while(|at| **at < *from + QUOTA.window).count();
                prop_assert!(within <= QUOTA.limit as usize);
            }
        }
    }
}
