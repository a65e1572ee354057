//! Proposes the rollbacks that this server's [`ErrorWatch`](optimus_core::deployments::ErrorWatch) decides on.

use std::time::Duration;

use optimus_common::Span;
use optimus_core::state::{Command, Plan, WATCH_PERIOD};
use optimus_host::speedup::shorten;

use crate::gateway::Shared;

const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(super) async fn run(shared: &Shared) {
    let clock = &shared.store.env.clock;
    let period = Span::from(shorten(WATCH_PERIOD.as_duration()));
    shared.proxies.error_watch.lock().period = (period != WATCH_PERIOD).then_some(period);
    shared.proxies.error_watch.lock().started_at = clock.now();
    loop {
        clock.sleep(EVALUATION_INTERVAL).await;
        let state = shared.store.state();
        let deployments = shared
            .proxies
            .error_watch
            .lock()
            .evaluate(&state, clock.now());
        if deployments.is_empty() || state.is_in_recovery_hold() {
            continue;
        }
        let plan = Plan {
            deployments,
            ..Plan::default()
        };
        if let Err(error) = shared.store.propose(Command::Plan(plan)).await {
            tracing::warn!(%error, "failed to roll back a release whose requests fail; retrying");
        }
    }
}
