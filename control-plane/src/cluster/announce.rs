//! Announces a server's new address to its peers until the cluster has registered it.
//!
//! Registering the address needs a leader, and the leader may need this server's vote or may be unknown to it. The
//! announcement lets the peers reach this server in the meantime.

use std::time::Duration;

use futures_util::future::join_all;
use optimus_raft::Machine;
use tokio_util::sync::CancellationToken;

use super::admin::RaftAdmin;
use crate::identity::Members;

const INTERVAL: Duration = Duration::from_secs(1);
/// Number of unsuccessful rounds before the first warning, and between later ones.
const WARN_AFTER_ROUNDS: u32 = 10;

/// Runs until `shutdown`. `address` is the one that this server advertises now.
pub async fn run<M: Machine>(
    raft: RaftAdmin<M>,
    members: Members,
    address: String,
    shutdown: CancellationToken,
) {
    shutdown
        .run_until_cancelled(announce_while_unregistered(raft, members, address))
        .await;
}

async fn announce_while_unregistered<M: Machine>(
    raft: RaftAdmin<M>,
    members: Members,
    address: String,
) {
    let me = raft.0.id();
    let mut rounds = 0u32;
    loop {
        let next_round = tokio::time::sleep(INTERVAL);
        match members
            .address(me)
            .filter(|registered| *registered != address)
        {
            None => rounds = 0,
            Some(registered) => {
                if rounds == 0 {
                    tracing::info!(
                        from = registered,
                        to = address,
                        "this server's address has changed; announcing it"
                    );
                }
                rounds = rounds.wrapping_add(1);
                let peers: Vec<u64> = raft
                    .0
                    .status()
                    .members
                    .keys()
                    .copied()
                    .filter(|id| *id != me)
                    .collect();
                let calls: Vec<_> = peers
                    .iter()
                    .map(|id| raft.announce_address(*id, &address, INTERVAL))
                    .collect();
                let reached = join_all(calls).await;
                if rounds.is_multiple_of(WARN_AFTER_ROUNDS) {
                    let unreachable: Vec<u64> = peers
                        .iter()
                        .zip(reached)
                        .filter(|(_, reached)| !reached)
                        .map(|(id, _)| *id)
                        .collect();
                    tracing::warn!(
                        ?unreachable,
                        "this server's new address is not registered yet; if other servers have moved too, pass their addresses with --peer"
                    );
                }
            }
        }
        next_round.await;
    }
}
