//! Leads a service's name to a running replica while none is ready, as in a Docker network.

use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::Name;

use super::{Caller, Stream, dial};
use crate::shared::Shared;
use crate::table::backend::Backend;

/// The longest pause between two rounds. A program that starts to listen causes no table change.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of replicas tried in one round.
const ROUND_MAX: usize = 8;

/// Connects a workload to a replica that is not ready. Returns `None` as soon as the service has a ready replica, or
/// when the hold time since `start` is over. `backend` is then its newest version.
pub async fn dial_unready(
    shared: &Shared,
    backend: &mut Arc<Backend>,
    port: &Name,
    caller: &Caller,
    start: Instant,
) -> Option<Stream> {
    let hold_until = start + backend.policy.hold.as_duration();
    let mut permit = None;
    while matches!(caller, Caller::Workload(_)) && backend.endpoints.is_empty() {
        let service = backend
            .service
            .as_ref()
            .filter(|service| service.all_ports)?;
        backend.mark_requested();
        for replica in service.unready.iter().take(ROUND_MAX) {
            if let Ok(stream) = dial(shared, &service.key, replica, port, caller).await {
                return Some(stream);
            }
        }
        if Instant::now() >= hold_until || !service.expected {
            return None;
        }
        if permit.is_none() {
            permit = Some(shared.held.try_acquire().ok()?);
        }
        let _ = tokio::time::timeout(ROUND_PAUSE, shared.table_changed.notified()).await;
        let current = shared.table.load().current(backend)?;
        *backend = current;
    }
    None
}
