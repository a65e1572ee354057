//! Ties the life of a one-off replica to its client's session, so that it ends even if no server asks for that.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::{AllocId, WorkloadKey};

use crate::driver::Run;
use crate::driver::registry::RunRegistry;
use crate::runtime::Runtime;

/// How long a started one-off replica waits for its session.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);

/// Registers a one-off replica, and kills it when its session ends or does not begin in time.
pub fn register(
    runtime: &Runtime,
    registry: &Arc<RunRegistry>,
    alloc: AllocId,
    key: &WorkloadKey,
    run: Arc<dyn Run>,
) {
    let session_ended = registry.insert_one_off(alloc, key, Arc::clone(&run));
    let registry = Arc::clone(registry);
    let clock = Arc::clone(&runtime.env.clock);
    let detach = runtime.detach.clone();
    runtime.spawn("one-off", async move {
        let expire = async {
            clock.sleep(ATTACH_TIMEOUT).await;
            drop(registry.claim_one_off(alloc)); // ends the session, unless a client has claimed it
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = run.wait() => return,
            () = session_ended.cancelled() => {}
            () = detach.cancelled() => {} // a session does not outlive the agent
            () = expire => {}
        }
        if let Err(error) = run.kill().await {
            tracing::warn!(%alloc, error = %crate::ledger::error_chain(&error), "failed to kill a one-off replica");
        }
    });
}
