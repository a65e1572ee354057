//! Shares API request counts between servers for cluster-wide rate limits. Each server reports its heaviest users to
//! the leader and receives the counts that the other servers reported. Only numbers are exchanged, and nothing is
//! stored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Clock;
use parking_lot::Mutex;

/// Interval between a server's reports.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// A report is discarded after this long.
const REPORT_TTL: Duration = Duration::from_secs(5);
/// Maximum number of users in one server's report.
pub const MAX_REPORTED_USERS: usize = 1000;

/// Pairs of a user's number and recent request count.
pub type RequestCounts = Vec<(u64, u32)>;

/// The leader's table of each server's latest request counts.
pub struct RateLimitSync {
    clock: Arc<dyn Clock>,
    reports: Mutex<BTreeMap<u64, (Duration, RequestCounts)>>,
}

impl RateLimitSync {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        RateLimitSync {
            clock,
            reports: Mutex::default(),
        }
    }

    /// Records the report from `server`, and returns the summed counts from the other servers.
    pub fn exchange(&self, server: u64, mut counts: RequestCounts) -> RequestCounts {
        counts.truncate(MAX_REPORTED_USERS);
        let now = self.clock.monotonic();
        let mut reports = self.reports.lock();
        reports.retain(|_, (at, _)| now.saturating_sub(*at) < REPORT_TTL);
        let mut others: BTreeMap<u64, u32> = BTreeMap::new();
        for (user, used) in reports
            .iter()
            .filter(|(id, _)| **id != server)
            .flat_map(|(_, (_, counts))| counts)
        {
            let sum = others.entry(*user).or_default();
            *sum = sum.saturating_add(*used);
        }
        reports.insert(server, (now, counts));
        others.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use optimus_host::env::HostEnv;

    use super::*;

    #[test]
    fn exchange_returns_only_other_servers_counts() {
        let sync = RateLimitSync::new(HostEnv::new().clock);
        assert_eq!(sync.exchange(1, vec![(7, 10), (8, 1)]), []);
        assert_eq!(sync.exchange(2, vec![(7, 5)]), [(7, 10), (8, 1)]);
        assert_eq!(sync.exchange(3, vec![]), [(7, 15), (8, 1)]);
        assert_eq!(sync.exchange(1, vec![(7, 11)]), [(7, 5)]);
    }
}
