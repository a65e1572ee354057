//! Delays the deploy of a database while the cluster's first node is connecting. The node's facts decide the database's
//! driver and port, which cannot change later.

use std::time::Duration;

use optimus_common::Span;
use optimus_common::spec::ProjectSpec;
use optimus_core::databases::has_node_facts;

use crate::request::context::Ctx;

/// The time from a node's join in which it is expected to connect. It covers the agent's first search for toolchains.
const CONNECT_WINDOW: Span = Span::secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn wait(ctx: &Ctx, spec: &ProjectSpec) {
    if spec.workloads.values().all(|spec| spec.database.is_none()) {
        return;
    }
    let clock = &ctx.store().env.clock;
    let is_connecting = || {
        let state = ctx.store().state();
        let first_join = state.nodes.values().map(|node| node.joined_at).min();
        !has_node_facts(&state)
            && first_join.is_some_and(|at| clock.now().since(at) < CONNECT_WINDOW)
    };
    // The join was timed by the leader, whose clock may be ahead.
    let started = clock.now();
    while is_connecting() && clock.now().since(started) < CONNECT_WINDOW {
        clock.sleep(POLL_INTERVAL).await;
    }
}
