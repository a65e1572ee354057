//! Measures this server's clock skew against the leader, to warn operators. No decision depends on it.

use std::time::Duration;

use optimus_common::clock_skew::{ClockSkew, format_skew};
use optimus_core::state::{ClusterMember, Command};
use optimus_raft::Machine;
use tokio_util::sync::CancellationToken;

use crate::cluster::admin::RaftAdmin;
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A longer round trip would make the sample too imprecise.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until `shutdown` for server `me`.
pub async fn run<M: Machine>(
    store: Store,
    admin: RaftAdmin<M>,
    me: u64,
    shutdown: CancellationToken,
) {
    let clock = store.env.clock.clone();
    let mut skew = ClockSkew::default();
    let mut reference = None;
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = measure(&store, &admin, me, &mut skew, &mut reference) => {}
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = clock.sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn measure<M: Machine>(
    store: &Store,
    admin: &RaftAdmin<M>,
    me: u64,
    skew: &mut ClockSkew,
    reference: &mut Option<u64>,
) {
    let state = store.state();
    let status = store.status();
    let Some(row) = state.servers.get(&me) else {
        return;
    };
    let Some(leader) = status.leader else { return };
    if *reference != Some(leader) {
        *skew = ClockSkew::default();
        *reference = Some(leader); // a new leader is a new reference clock
    }
    let clock = &store.env.clock;
    let began = clock.monotonic();
    // The leader's clock is the reference, so it has no skew by definition.
    let leader_time = if leader == me {
        Ok(clock.now())
    } else {
        admin.leader_clock(REQUEST_TIMEOUT).await
    };
    let rtt = clock.monotonic().saturating_sub(began);
    let Ok(leader_time) = leader_time else { return };
    // Here the local clock is the one being measured. The leader's reading is half a round trip old.
    let rtt = u64::try_from(rtt.as_millis()).unwrap_or(u64::MAX);
    skew.sample(
        rtt,
        leader_time
            .0
            .saturating_add(rtt / 2)
            .saturating_add(rtt / 2),
        clock.now().0,
    );
    let Some(skew_ms) = skew.significant_change(row.clock_skew_ms) else {
        return;
    };
    let command = Command::MemberClock {
        member: ClusterMember::Server(me),
        skew_ms,
    };
    if state.awaits_upgrade() {
        return;
    }
    match skew_ms {
        Some(ms) => tracing::warn!(
            leader,
            "clock skew against the leader: this server's clock is {}",
            format_skew(ms)
        ),
        None => tracing::info!(
            leader,
            "this server's clock is in sync with the leader's again"
        ),
    }
    if let Err(error) = store.propose(command).await {
        tracing::debug!(%error, "failed to report this server's clock skew");
    }
}
