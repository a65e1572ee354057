//! Limits on unauthenticated peers.
//!
//! A peer holds a permit from its first packet until it authenticates or disconnects. Nothing else that an
//! unauthenticated peer sends changes any state.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

/// Maximum number of unauthenticated peers, in total and per address. Many agents may share one address behind a NAT.
pub const MAX_PENDING: usize = 256;
pub const MAX_PENDING_PER_ADDRESS: usize = 64;
/// Once this many permits are taken, peers must validate their address first, which costs one more round trip.
const BUSY_THRESHOLD: usize = 32;

/// An address is rate-limited after this many failed joins within [`FAILURE_WINDOW`].
pub const FAILURES_MAX: u32 = 10;
pub const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked for failed joins. The oldest is evicted.
const FAILURE_ADDRESSES: usize = 4096;

#[derive(Default)]
struct Inner {
    pending: usize,
    by_address: BTreeMap<IpAddr, usize>,
    /// The start of each address's window, and the number of failures in it.
    failures: BTreeMap<IpAddr, (Duration, u32)>,
}

/// Tracks admission permits and failed joins.
#[derive(Default)]
pub struct Admission(Mutex<Inner>);

/// The permit of one unauthenticated peer, released on drop.
pub struct AdmissionPermit {
    admission: Arc<Admission>,
    address: IpAddr,
}

impl Admission {
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock() // the counts stay consistent: nothing panics while holding the lock
    }

    pub fn is_busy(&self) -> bool {
        self.inner().pending >= BUSY_THRESHOLD
    }

    /// Takes a permit for a peer, or returns `None` if a limit is reached.
    pub fn try_acquire(self: &Arc<Self>, address: IpAddr) -> Option<AdmissionPermit> {
        let mut inner = self.inner();
        if inner.pending >= MAX_PENDING {
            return None;
        }
        let address_count = inner.by_address.entry(address).or_default();
        if *address_count >= MAX_PENDING_PER_ADDRESS {
            return None;
        }
        *address_count += 1;
        inner.pending += 1;
        Some(AdmissionPermit {
            admission: self.clone(),
            address,
        })
    }

    /// Returns how long `address` must wait before its next join attempt, or `None` if it may try now.
    pub fn retry_after(&self, address: IpAddr, now: Duration) -> Option<Duration> {
        let inner = self.inner();
        let &(since, count) = inner.failures.get(&address)?;
        let end = since + FAILURE_WINDOW;
        (count >= FAILURES_MAX && now < end).then(|| end - now)
    }

    /// Records a failed join.
    pub fn record_failure(&self, address: IpAddr, now: Duration) {
        let mut inner = self.inner();
        if !inner.failures.contains_key(&address) && inner.failures.len() >= FAILURE_ADDRESSES {
            let oldest = inner
                .failures
                .iter()
                .min_by_key(|(_, (since, _))| *since)
                .map(|(a, _)| *a);
            if let Some(oldest) = oldest {
                inner.failures.remove(&oldest);
            }
        }
        let entry = inner.failures.entry(address).or_insert((now, 0));
        if now.saturating_sub(entry.0) >= FAILURE_WINDOW {
            *entry = (now, 0);
        }
        entry.1 += 1;
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        let mut inner = self.admission.inner();
        inner.pending -= 1;
        if let Some(count) = inner.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                inner.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn address(n: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, n])
    }

    #[test]
    fn permits_are_bounded_and_released() {
        let admission = Admission::new();
        let held: Vec<AdmissionPermit> = (0..MAX_PENDING_PER_ADDRESS)
            .map(|_| admission.try_acquire(address(1)).unwrap())
            .collect();
        assert!(
            admission.try_acquire(address(1)).is_none(),
            "the limit per address must be enforced"
        );
        assert!(admission.is_busy());
        let rest: Vec<AdmissionPermit> = (2..=4)
            .flat_map(|n| [n; MAX_PENDING_PER_ADDRESS])
            .filter_map(|n| admission.try_acquire(address(n)))
            .collect();
        assert_eq!(held.len() + rest.len(), MAX_PENDING);
        assert!(
            admission.try_acquire(address(9)).is_none(),
            "the total limit must be enforced"
        );
        drop((held, rest));
        assert!(!admission.is_busy());
        assert!(admission.try_acquire(address(1)).is_some());
    }

    #[test]
    fn address_is_rate_limited_after_repeated_failures() {
        let admission = Admission::new();
        let start = Duration::from_secs(100);
        for _ in 0..FAILURES_MAX {
            assert_eq!(admission.retry_after(address(1), start), None);
            admission.record_failure(address(1), start);
        }
        assert_eq!(
            admission.retry_after(address(1), start),
            Some(FAILURE_WINDOW)
        );
        assert_eq!(admission.retry_after(address(2), start), None);
        assert_eq!(
            admission.retry_after(address(1), start + FAILURE_WINDOW),
            None
        );
        for n in 0..FAILURE_ADDRESSES + 10 {
            admission.record_failure(IpAddr::from(u32::try_from(n).unwrap().to_be_bytes()), start);
        }
        assert!(admission.inner().failures.len() <= FAILURE_ADDRESSES);
    }
}
