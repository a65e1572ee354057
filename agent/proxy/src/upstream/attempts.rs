//! The sequence of replicas that one request or connection tries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::shared::Shared;
use crate::table::backend::{Backend, Endpoint, Lease};

/// Maximum number of replicas tried before the request waits for a change.
const ROUND_MAX: usize = 8;
/// The longest pause between two rounds. A replica that restarts causes no table change.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// Yields untried replicas. If there is none, it holds the request until one is ready or the hold time is over.
pub struct Attempts {
    /// The newest version of the backend.
    pub backend: Arc<Backend>,
    sticky_key: Option<u64>,
    tried: Vec<Endpoint>,
    hold_until: Instant,
}

impl Attempts {
    pub fn new(backend: Arc<Backend>, sticky_key: Option<u64>, now: Instant) -> Self {
        Attempts {
            hold_until: now + backend.policy.hold.as_duration(),
            backend,
            sticky_key,
            tried: vec![],
        }
    }

    pub async fn next(&mut self, shared: &Shared) -> Option<Lease> {
        let mut permit = None;
        loop {
            // A held request repeats this, so that its service is woken even if a report is lost.
            self.backend.mark_requested();
            let now = Instant::now();
            if self.tried.len() < ROUND_MAX
                && let Some(lease) = self.backend.choose(self.sticky_key, &self.tried, now)
            {
                return Some(lease);
            }
            if now >= self.hold_until || !self.backend.expects_replicas() {
                return None;
            }
            if permit.is_none() {
                permit = Some(shared.held.try_acquire().ok()?);
            }
            let _ = tokio::time::timeout(
                ROUND_PAUSE.min(self.hold_until - now),
                shared.table_changed.notified(),
            )
            .await;
            self.backend = shared.table.load().current(&self.backend)?;
            self.tried.clear();
        }
    }

    /// Excludes an endpoint from this round.
    pub fn failed(&mut self, shared: &Shared, endpoint: &Endpoint) {
        self.tried.push(endpoint.clone());
        if let Some(current) = shared.table.load().current(&self.backend) {
            self.backend = current;
        }
    }
}
