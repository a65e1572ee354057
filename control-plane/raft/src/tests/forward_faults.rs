//! Tests of reads and writes on any server while the leader is down or unreachable.

use super::cluster::Cluster;
use super::forward::cluster_with_leader;
use super::*;
use crate::{ProposeError, ReadError, Role};

type Clock = tokio::time::Instant;

/// A write may take twice the request timeout and a read once, plus a little for task scheduling.
const WRITE_MAX: Duration = Duration::from_millis(10_100);
const READ_MAX: Duration = Duration::from_millis(5_100);
/// Longest that a request may wait when there is no leader.
const LEADERLESS_MAX: Duration = Duration::from_millis(3_300);

/// Runs an idempotent write, a non-idempotent write and a read on server `id`, and checks each against its time limit.
async fn timed_requests(cluster: &Cluster, id: u64, seq: u64) -> [Result<(), String>; 3] {
    let node = cluster.node(id);
    let began = Clock::now();
    let timed = |limit: Duration, what: &str| {
        assert!(
            began.elapsed() <= limit,
            "{what} at server {id} took {:?}",
            began.elapsed()
        )
    };
    let safe = async {
        let result = node.propose(add_once(id, seq, "safe", 1)).await;
        timed(WRITE_MAX, "a repeatable write");
        result.map(drop).map_err(|e| e.to_string())
    };
    let plain = async {
        let result = node.propose(add("plain", 1)).await;
        timed(WRITE_MAX, "a plain write");
        result.map(drop).map_err(|e| e.to_string())
    };
    let read = async {
        let result = node.linearizable().await;
        timed(READ_MAX, "a read");
        result.map(drop).map_err(|e| e.to_string())
    };
    tokio::join!(safe, plain, read).into()
}

#[tokio::test(start_paused = true)]
async fn requests_succeed_after_the_leader_is_killed() {
    let (mut cluster, leader, others) = cluster_with_leader().await;
    cluster.kill(leader).await;
    let began = Clock::now();
    let (a, b) = tokio::join!(
        timed_requests(&cluster, others[0], 1),
        timed_requests(&cluster, others[1], 1)
    );
    // Nothing could be sent to the dead leader, so even the non-idempotent write is retried.
    assert!(a.iter().chain(&b).all(Result::is_ok), "{a:?} {b:?}");
    println!("all served {:?} after the leader was lost", began.elapsed());
    assert!(began.elapsed() < LEADERLESS_MAX, "{:?}", began.elapsed());
    assert_eq!(
        cluster
            .published_value(others[0], "safe")
            .max(cluster.published_value(others[1], "safe")),
        Some(2)
    );
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_move_from_a_frozen_leader_to_the_next() {
    let (cluster, leader, others) = cluster_with_leader().await;
    cluster.network.freeze(leader);
    let (a, b) = tokio::join!(
        timed_requests(&cluster, others[0], 1),
        timed_requests(&cluster, others[1], 1)
    );
    for [safe, plain, read] in [a, b] {
        assert_eq!((safe, read), (Ok(()), Ok(())));
        // The write was sent and its outcome is unknown, unless the next leader had already been elected.
        assert!(
            plain.is_ok() || plain == Err(ProposeError::Unknown.to_string()),
            "{plain:?}"
        );
    }
    // The frozen leader finds itself without a quorum and returns errors.
    let [safe, plain, read] = timed_requests(&cluster, leader, 1).await;
    assert!(safe.is_err() && plain.is_err() && read.is_err());
    cluster.network.heal();
    until("one leader", || {
        cluster
            .nodes
            .values()
            .filter(|(n, _)| n.status().role == Role::Leader)
            .count()
            == 1
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn isolated_server_responds_in_time() {
    let (cluster, leader, others) = cluster_with_leader().await;
    let lost = others[0];
    for other in [leader, others[1]] {
        cluster.network.cut(lost, other);
        cluster.network.cut(other, lost);
    }
    for seq in 0..3 {
        let began = Clock::now();
        let results = timed_requests(&cluster, lost, seq).await;
        assert!(results.iter().all(Result::is_err), "{results:?}");
        assert!(began.elapsed() <= LEADERLESS_MAX, "{:?}", began.elapsed());
    }
    let refused = cluster.node(lost).propose(add("plain", 1)).await;
    assert!(
        matches!(refused, Err(ProposeError::NoLeader { .. })),
        "nothing was sent: {refused:?}"
    );
    assert!(matches!(
        cluster.node(lost).linearizable().await,
        Err(ReadError::NoLeader { .. })
    ));
    cluster.network.heal();
    let read = with_timeout(async { while cluster.node(lost).linearizable().await.is_err() {} });
    read.await;
    assert_eq!(cluster.converged().await.values.get("plain"), None);
    cluster.stop().await;
}

/// Cuts one direction of one link, or of all the leader's links. Every request is served or refused in time.
#[tokio::test(start_paused = true)]
async fn one_way_partitions_leave_no_request_hanging() {
    for case in 0..4 {
        let (cluster, leader, others) = cluster_with_leader().await;
        let x = others[0];
        let y = others[1];
        let cuts = match case {
            0 => vec![(x, leader)],
            1 => vec![(leader, x)],
            2 => vec![(leader, x), (leader, y)],
            _ => vec![(x, leader), (y, leader)],
        };
        for (a, b) in cuts {
            cluster.network.cut(a, b);
        }
        let mut acknowledged = 0;
        for seq in 0..4 {
            let (a, b, c) = tokio::join!(
                timed_requests(&cluster, leader, seq),
                timed_requests(&cluster, x, seq),
                timed_requests(&cluster, y, seq)
            );
            acknowledged += [a, b, c].iter().filter(|[safe, ..]| safe.is_ok()).count();
        }
        cluster.network.heal();
        with_timeout(async { while cluster.node(x).linearizable().await.is_err() {} }).await;
        let state = cluster.converged().await;
        let safe = state.values.get("safe").copied().unwrap_or(0);
        assert!(
            safe >= acknowledged as u64,
            "case {case}: {acknowledged} acknowledged, {safe} applied"
        );
        assert_eq!(
            safe,
            state.answered.len() as u64,
            "case {case}: each write must be applied once"
        );
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_fail_in_time_without_a_quorum() {
    let (mut cluster, leader, others) = cluster_with_leader().await;
    cluster.kill(others[0]).await;
    cluster.kill(others[1]).await;
    let results = timed_requests(&cluster, leader, 1).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    cluster.start(others[0]).await;
    with_timeout(async {
        while cluster
            .node(others[0])
            .propose(add_once(9, 9, "again", 1))
            .await
            .is_err()
        {}
    })
    .await;
    cluster.kill(leader).await;
    let results = timed_requests(&cluster, others[0], 2).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_server_refuses_at_once() {
    let (cluster, _, others) = cluster_with_leader().await;
    let node = cluster.node(others[0]).clone();
    node.shutdown().await;
    let began = Clock::now();
    assert_eq!(node.propose(add("n", 1)).await, Err(ProposeError::Stopped));
    assert_eq!(node.linearizable().await, Err(ReadError::Stopped));
    assert!(began.elapsed() < Duration::from_millis(100));
    cluster.stop().await;
}
