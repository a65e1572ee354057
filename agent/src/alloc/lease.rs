//! The node's lease for exclusive allocations: its expiry time, and whether any allocation needs it.
//!
//! The link renews the lease. Workers of exclusive allocations forward each renewal to their runners, which enforce the
//! expiry even if the agent is down.

use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::lease::MIN_LEASE_TO_START;
use optimus_common::reason::Reason;
use tokio::sync::watch;

use crate::driver::StartError;

/// Maximum time a start waits for a lease. The start then fails with a reason and is retried.
const WAIT_MAX: Duration = Duration::from_secs(10);

const START_STEP: &str = "acquire a lease";

/// Returns whether a run ended, or could not start, because the node had no lease. That is no fault of the workload.
pub(super) fn is_lease_failure(reason: &Reason) -> bool {
    match reason {
        Reason::LeaseEnded { .. } => true,
        Reason::StartFailed { step, .. } => step == START_STEP,
        _ => false,
    }
}

/// Lease state shared between the link and the workers.
pub struct Leases {
    /// Expiry time on the agent's monotonic clock. Zero until the first grant.
    until: watch::Sender<Duration>,
    /// Number of workers that need the lease.
    wanted: watch::Sender<usize>,
}

impl Default for Leases {
    fn default() -> Self {
        Leases {
            until: watch::Sender::new(Duration::ZERO),
            wanted: watch::Sender::new(0),
        }
    }
}

/// Guard held while an allocation needs the lease.
pub struct LeaseDemand(watch::Sender<usize>);

impl Drop for LeaseDemand {
    fn drop(&mut self) {
        self.0.send_modify(|n| *n -= 1);
    }
}

impl Leases {
    pub fn register_demand(&self) -> LeaseDemand {
        self.wanted.send_modify(|n| *n += 1);
        LeaseDemand(self.wanted.clone())
    }
    pub async fn wait_for_demand(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.wanted.subscribe().wait_for(|n| *n > 0).await;
    }
    /// Extends the lease. An out-of-order renewal with an earlier expiry is ignored.
    pub fn renew(&self, until: Duration) {
        self.until.send_if_modified(|current| {
            let later = until > *current;
            *current = until.max(*current);
            later
        });
    }
    /// Subscribes to lease renewals.
    pub fn renewals(&self) -> watch::Receiver<Duration> {
        self.until.subscribe()
    }

    /// Waits for a lease with enough time left to start a run.
    pub async fn wait_until_startable(
        mut renewals: watch::Receiver<Duration>,
        clock: &dyn Clock,
    ) -> Result<Duration, StartError> {
        let enough = async {
            renewals
                .wait_for(|until| *until >= clock.monotonic() + MIN_LEASE_TO_START)
                .await
                .map(|until| *until)
        };
        tokio::select! {
            // Fails only at agent shutdown, when there is no one to report the error to.
            Ok(until) = enough => Ok(until),
            () = clock.sleep(WAIT_MAX) => {
                let error = "no server has granted a lease, and an exclusive replica cannot run without one".to_owned();
                Err(StartError::retryable(Reason::StartFailed { step: START_STEP.into(), error }))
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::test_env;

    use super::*;

    #[tokio::test]
    async fn start_waits_for_long_enough_lease() {
        let leases = Leases::default();
        let env = test_env();
        let now = env.clock.monotonic();
        leases.renew(now + MIN_LEASE_TO_START / 2);
        let enough = Leases::wait_until_startable(leases.renewals(), &*env.clock);
        tokio::pin!(enough);
        assert!(
            tokio::time::timeout(Duration::from_millis(20), &mut enough)
                .await
                .is_err()
        );
        leases.renew(now + 3 * MIN_LEASE_TO_START);
        leases.renew(now + 2 * MIN_LEASE_TO_START); // out of order
        assert_eq!(enough.await.unwrap(), now + 3 * MIN_LEASE_TO_START);
    }

    #[tokio::test]
    async fn lease_is_in_demand_while_any_allocation_needs_it() {
        let leases = Leases::default();
        let wanted =
            |for_ms| tokio::time::timeout(Duration::from_millis(for_ms), leases.wait_for_demand());
        assert!(wanted(5).await.is_err());
        let one = leases.register_demand();
        let other = leases.register_demand();
        drop(one);
        assert!(wanted(1000).await.is_ok());
        drop(other);
        assert!(wanted(5).await.is_err());
    }
}
