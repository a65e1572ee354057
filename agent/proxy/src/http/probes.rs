//! Decides whether this node is cut off from the cluster, or serves a stale routing table.
//!
//! Other nodes are probed only on demand, and only while the agent has no server on another host. An outage of the
//! control plane alone takes no node out of service.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::connectivity::Health;
use crate::shared::Shared;
use crate::table::peer::Node;
use crate::upstream::tunnel;

/// Time for which a result is reused. It bounds the probes that clients can cause.
const RESULT_TTL: Duration = Duration::from_secs(2);
/// Timeout for the status of another node's table. Load balancers wait for it, so it is short.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const PROBES_MAX: usize = 8;

pub async fn health(shared: &Arc<Shared>) -> Health {
    let connectivity = &shared.connectivity;
    if connectivity.has_server_contact() {
        return Health::Good;
    }
    let mut last_result = connectivity.last_result.lock().await;
    if let Some((_, health)) = last_result.filter(|(at, _)| at.elapsed() < RESULT_TTL) {
        return health;
    }
    let mut peers: Vec<Arc<Node>> = shared.table.load().nodes.values().cloned().collect();
    peers.retain(|node| node.peer.tunnel_port.is_some() && !shared.is_local(node.peer.id));
    peers.shuffle(&mut rand::rng());
    peers.sort_by_key(|node| node.peer.down);
    let health = match tokio::join!(are_unreachable(&peers), is_stale(shared, &peers)) {
        (true, _) => Health::Isolated,
        (false, true) => Health::Stale,
        (false, false) => Health::Good,
    };
    *last_result = Some((Instant::now(), health));
    health
}

/// Only a newer table makes another one stale, so the node with the newest table always stays in service.
async fn is_stale(shared: &Arc<Shared>, peers: &[Arc<Node>]) -> bool {
    let mut queries = JoinSet::new();
    for node in peers
        .iter()
        .filter(|node| node.peer.ingress && !node.peer.down)
        .take(PROBES_MAX)
    {
        let shared = Arc::clone(shared);
        let node = Arc::clone(node);
        queries.spawn(async move {
            let query = tunnel::query_status(&shared, &node);
            tokio::time::timeout(STATUS_TIMEOUT, query).await
        });
    }
    while let Some(result) = queries.join_next().await {
        let Ok(Ok(Ok(status))) = result else { continue };
        // Servers give the same table different generations. A node that has a server is therefore stale only if the
        // cluster has lost it, which happens when its server is cut off from the others.
        let is_cut_off = status.is_asker_down || !shared.connectivity.has_session();
        if is_cut_off && status.is_current && status.generation > shared.table.load().generation {
            return true;
        }
    }
    false
}

/// A node that the table lists as down is probed too, because it may have lost only the servers.
async fn are_unreachable(peers: &[Arc<Node>]) -> bool {
    // The only node that was up stays in service, because no other node could take its traffic.
    if peers.iter().all(|node| node.peer.down) {
        return false;
    }
    let mut probes: JoinSet<bool> = peers
        .iter()
        .filter_map(|node| Some((node.peer.tunnel_port?, Arc::clone(node))))
        .take(PROBES_MAX)
        .map(|(port, node)| async move { node.connect(port).await.is_ok() })
        .collect();
    while let Some(result) = probes.join_next().await {
        if matches!(result, Ok(true)) {
            return false;
        }
    }
    true
}
