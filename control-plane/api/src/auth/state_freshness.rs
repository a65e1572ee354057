//! Bounds the age of the state that a server uses for authorization.
//!
//! Every server rejects a revoked role or session within [`REVOKED_WITHIN`]. A server that has not confirmed its state
//! for that long rejects all remote credentials. It still serves its own host: root through the Unix socket, and the
//! admin token over loopback.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_control_plane::store::Store;

use super::AuthError;

/// Time within which a revocation takes effect on every server.
pub const REVOKED_WITHIN: Duration = Duration::from_secs(5);
/// A request reconfirms the state if the last confirmation is older than this.
const RENEW_AFTER: Duration = Duration::from_secs(2);
/// Time limit for that confirmation.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry delay suggested to rejected clients.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The time at which the state was last confirmed as current: monotonic milliseconds plus one, or 0 for never.
#[derive(Debug, Default)]
pub struct StateFreshness(AtomicU64);

impl StateFreshness {
    /// Checks that the state is fresh enough for authorization decisions.
    ///
    /// # Errors
    /// [`AuthError::StaleState`] if it is not.
    pub async fn check(&self, store: &Store) -> Result<(), AuthError> {
        let clock = &store.env.clock;
        let started_at = clock.monotonic();
        let age = |now: Duration| match self.0.load(Ordering::Relaxed) {
            0 => None,
            at => Some(now.saturating_sub(Duration::from_millis(at - 1))),
        };
        if age(started_at).is_some_and(|age| age < RENEW_AFTER) {
            return Ok(());
        }
        if let Ok(Ok(())) = tokio::time::timeout(CONFIRM_TIMEOUT, store.read_barrier()).await {
            // Record the start time, because revocations made while the reply was in flight may be missing.
            self.0
                .fetch_max(started_at.as_millis() as u64 + 1, Ordering::Relaxed);
            return Ok(());
        }
        let is_fresh = age(clock.monotonic()).is_some_and(|age| age < REVOKED_WITHIN);
        if is_fresh {
            Ok(())
        } else {
            Err(AuthError::StaleState {
                retry_after: RETRY_AFTER,
            })
        }
    }
}
