//! Tests of reads and writes on followers in a healthy cluster.

use optimus_common::codec;

use super::cluster::Cluster;
use super::*;
use crate::network::forwarded::{self, ForwardOutcome, ReadIndexResponse};
use crate::types::Blob;
use crate::{IoMode, MAX_BATCH_COMMANDS, PeerError, PeerRpc, ProposeError, ReadError};

/// Settings for tests under Tokio's paused clock, which advances only while all tasks wait.
pub(super) fn paused() -> Tuning {
    Tuning {
        io: IoMode::Inline,
        ..Tuning::fast()
    }
}

/// Starts a cluster and returns it with its leader and followers.
pub(super) async fn cluster_with_leader() -> (Cluster, u64, Vec<u64>) {
    let cluster = Cluster::bootstrap(paused()).await;
    let leader = cluster.leader().await;
    until("all know the leader", || {
        cluster
            .nodes
            .values()
            .all(|(n, _)| n.status().leader == Some(leader))
    })
    .await;
    let others = cluster
        .nodes
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    (cluster, leader, others)
}

impl Cluster {
    pub(super) fn node(&self, id: u64) -> &Node {
        &self.nodes[&id].0
    }

    /// Returns the value of `key` that server `id` has published.
    pub(super) fn published_value(&self, id: u64, key: &str) -> Option<u64> {
        self.nodes[&id].1.lock().1.values.get(key).copied()
    }
}

#[tokio::test(start_paused = true)]
async fn every_server_accepts_writes_and_reads_them_back() {
    let (cluster, leader, others) = cluster_with_leader().await;
    let mut last = 0;
    for round in 0..20 {
        for id in 1..=3 {
            let (index, response) = cluster.node(id).propose(add("n", 1)).await.unwrap();
            assert!(index > last, "log indexes must increase");
            last = index;
            let total = round * 3 + id;
            assert_eq!(
                response,
                Answer {
                    before: (total > 1).then(|| total - 1),
                    after: total
                }
            );
            assert_eq!(
                cluster.published_value(id, "n"),
                Some(total),
                "server {id} must read its own write"
            );
        }
    }
    for id in 1..=3 {
        assert!(cluster.node(id).linearizable().await.unwrap() >= last);
        assert_eq!(cluster.published_value(id, "n"), Some(60));
    }
    for id in others {
        let traffic = cluster.node(id).traffic();
        assert_eq!(
            (
                traffic.forwarded,
                traffic.forwards,
                traffic.received,
                traffic.retries
            ),
            (20, 20, 0, 0)
        );
    }
    assert_eq!(cluster.node(leader).traffic().received, 40);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn queued_proposals_are_forwarded_in_batches() {
    let (cluster, _, others) = cluster_with_leader().await;
    let node = cluster.node(others[0]);
    let all = (0..1000)
        .map(|n| node.propose_many(vec![set(&format!("a{n}"), n), set(&format!("b{n}"), n + 1)]));
    for (n, done) in futures_util::future::join_all(all)
        .await
        .into_iter()
        .enumerate()
    {
        let (_, responses) = done.unwrap();
        let after: Vec<u64> = responses.iter().map(|a| a.after).collect();
        assert_eq!(
            after,
            [n as u64, n as u64 + 1],
            "each proposer must get its own responses"
        );
    }
    let traffic = node.traffic();
    assert_eq!(traffic.forwarded, 1000);
    let min_requests = 2000_u64.div_ceil(MAX_BATCH_COMMANDS as u64);
    assert!(
        (min_requests..=min_requests + 4).contains(&traffic.forwards),
        "{traffic:?}"
    );
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_a_round() {
    let (cluster, leader, others) = cluster_with_leader().await;
    cluster.node(leader).propose(set("a", 1)).await.unwrap();
    for id in [leader, others[0]] {
        let before = cluster.node(id).traffic();
        let reads =
            futures_util::future::join_all((0..500).map(|_| cluster.node(id).linearizable())).await;
        assert!(reads.iter().all(|r| r == &reads[0] && r.is_ok()));
        let after = cluster.node(id).traffic();
        assert_eq!(after.reads - before.reads, 500);
        assert!(after.read_rounds - before.read_rounds <= 3, "{after:?}");
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn follower_never_forwards_a_forwarded_request() {
    let (cluster, leader, others) = cluster_with_leader().await;
    let follower = others[0];
    let other = others[1];
    let command = Blob(codec::to_msgpack(&set("x", 1)).into());
    let request = forwarded::encode_propose(follower, vec![vec![command.clone()], vec![command]]);
    let response = cluster
        .node(follower)
        .handle_peer_rpc(other, PeerRpc::Propose, request)
        .await
        .unwrap();
    let not_leader = ForwardOutcome::NotLeader {
        leader: Some(leader),
    };
    assert_eq!(
        forwarded::decode_outcomes(&response).unwrap(),
        vec![not_leader.clone(), not_leader]
    );
    let request = forwarded::encode_read_index(follower);
    let response = cluster
        .node(follower)
        .handle_peer_rpc(other, PeerRpc::ReadIndex, request)
        .await
        .unwrap();
    assert_eq!(
        forwarded::decode_read_index_response(&response),
        Some(ReadIndexResponse::NotLeader {
            leader: Some(leader)
        })
    );
    assert_eq!(
        cluster.node(follower).propose_local(set("x", 1)).await,
        Err(ProposeError::NoLeader {
            leader: Some(leader)
        })
    );
    assert_eq!(
        cluster.node(follower).read_index().await,
        Err(ReadError::NoLeader {
            leader: Some(leader)
        })
    );
    assert_eq!(
        (
            cluster.node(follower).traffic().forwards,
            cluster.published_value(leader, "x")
        ),
        (0, None)
    );
    cluster.stop().await;
}

/// In the log, such a command would stop every server that runs the leader's version.
#[tokio::test(start_paused = true)]
async fn leader_refuses_a_command_it_cannot_decode() {
    let (cluster, leader, others) = cluster_with_leader().await;
    let good = || Blob(codec::to_msgpack(&set("good", 1)).into());
    let undecodable = Blob(codec::to_msgpack(&BTreeMap::from([("Multiply", 3)])).into());
    let request = forwarded::encode_propose(leader, vec![vec![good(), undecodable], vec![good()]]);
    let response = cluster
        .node(leader)
        .handle_peer_rpc(others[0], PeerRpc::Propose, request)
        .await
        .unwrap();
    let taken = forwarded::decode_outcomes(&response).unwrap();
    assert!(
        matches!(
            &taken[..],
            [ForwardOutcome::Refused(_), ForwardOutcome::Done { .. }]
        ),
        "{taken:?}"
    );
    for groups in [
        vec![vec![]],
        vec![vec![good(); MAX_BATCH_COMMANDS], vec![good()]],
    ] {
        let request = forwarded::encode_propose(leader, groups);
        let refused = cluster
            .node(leader)
            .handle_peer_rpc(others[0], PeerRpc::Propose, request)
            .await;
        assert!(matches!(refused, Err(PeerError::Refused(_))), "{refused:?}");
    }
    assert_eq!(cluster.converged().await.history.len(), 1);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leader_age_grows_while_the_leader_is_silent() {
    let (cluster, leader, others) = cluster_with_leader().await;
    cluster.node(others[0]).linearizable().await.unwrap();
    let age = |id| cluster.node(id).status().leader_age_ms;
    for id in 1..=3 {
        assert!(
            age(id).is_some_and(|ms| ms <= 200),
            "server {id}: {:?}",
            age(id)
        );
    }
    let lost = others[0];
    for other in [leader, others[1]] {
        cluster.network.cut(other, lost);
        cluster.network.cut(lost, other);
    }
    until("the leader age exceeds 3 s", || {
        age(lost).is_some_and(|ms| ms > 3000)
    })
    .await;
    cluster.network.heal();
    until("the server hears from a leader again", || {
        age(lost).is_some_and(|ms| ms <= 200)
    })
    .await;
    cluster.stop().await;
}
