//! Shares API request counts between servers for cluster-wide rate limits. Each server reports its heaviest users to
//! the leader and receives the counts that the other servers reported. Only numbers are exchanged, and nothing is
//! stored.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use optimus_common::env::Clock;

/// Interval between a server's reports.
pub const TOLD_EVERY: Duration = Duration::from_secs(1);
/// A report is discarded after this long.
const FRESH: Duration = Duration::from_secs(5);
/// Maximum number of users in one server's report.
pub const BUSY_MAX: usize = 1000;

/// Pairs of a user's number and recent request count.
pub type Busy = Vec<(u64, u32)>;

/// The leader's table of each server's latest request counts.
pub struct RateShares {
    clock: Arc<dyn Clock>,
    told: Mutex<BTreeMap<u64, (Duration, Busy)>>,
}

impl RateShares {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        RateShares { clock, told: Mutex::default() }
    }

    /// Records the report from `server`, and returns the summed counts from the other servers.
    pub fn tell(&self, server: u64, mut busy: Busy) -> Busy {
        busy.truncate(BUSY_MAX);
        let now = self.clock.monotonic();
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        told.retain(|_, (at, _)| now.saturating_sub(*at) < FRESH);
        let mut others: BTreeMap<u64, u32> = BTreeMap::new();
        for (user, used) in told.iter().filter(|(id, _)| **id != server).flat_map(|(_, (_, busy))| busy) {
            let sum = others.entry(*user).or_default();
            *sum = sum.saturating_add(*used);
        }
        told.insert(server, (now, busy));
        others.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use optimus_host::env::HostEnv;

    use super::*;

    #[test]
    fn a_server_hears_of_the_others_only() {
        let shares = RateShares::new(HostEnv::new().clock);
        assert_eq!(shares.tell(1, vec![(7, 10), (8, 1)]), []);
        assert_eq!(shares.tell(2, vec![(7, 5)]), [(7, 10), (8, 1)]);
        assert_eq!(shares.tell(3, vec![]), [(7, 15), (8, 1)]);
        assert_eq!(shares.tell(1, vec![(7, 11)]), [(7, 5)]);
    }
}
