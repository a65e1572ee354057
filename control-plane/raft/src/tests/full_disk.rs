//! Tests of servers that lack disk space.

use std::sync::atomic::{AtomicBool, Ordering};

use optimus_common::disk::Disk;
use optimus_test_support::disk::MemDisk;

use super::forward::{cluster_with_leader, paused};
use super::*;
use crate::{Admission, NoPeers, ProposeError};

/// Refuses every write while it is set.
struct Full(AtomicBool);

impl Admission<Command> for Full {
    fn accepts_proposal(&self, _: &Command, _: bool) -> bool {
        self.accepts_entries()
    }

    fn accepts_entries(&self) -> bool {
        !self.0.load(Ordering::Relaxed)
    }
}

fn fill(node: &Node) -> Arc<Full> {
    let full = Arc::new(Full(AtomicBool::new(true)));
    node.set_admission(full.clone());
    full
}

#[tokio::test(start_paused = true)]
async fn full_leader_refuses_writes_from_every_server_and_serves_reads() {
    let (cluster, leader, others) = cluster_with_leader().await;
    cluster.node(leader).propose(set("n", 1)).await.unwrap();
    let full = fill(cluster.node(leader));
    for id in 1..=3 {
        assert_eq!(
            cluster.node(id).propose(add("n", 1)).await,
            Err(ProposeError::DiskFull { server: leader })
        );
        cluster.node(id).linearizable().await.unwrap();
        assert_eq!(cluster.published_value(id, "n"), Some(1));
    }
    full.0.store(false, Ordering::Relaxed);
    assert_eq!(
        cluster
            .node(others[0])
            .propose(add("n", 1))
            .await
            .unwrap()
            .1
            .after,
        2
    );
}

#[tokio::test(start_paused = true)]
async fn full_follower_falls_behind_and_catches_up() {
    let (cluster, leader, others) = cluster_with_leader().await;
    let full = fill(cluster.node(others[0]));
    for _ in 0..5 {
        cluster.node(leader).propose(add("n", 1)).await.unwrap();
    }
    cluster.node(others[1]).linearizable().await.unwrap();
    assert_eq!(cluster.published_value(others[0], "n"), None);
    full.0.store(false, Ordering::Relaxed);
    until("the follower catches up", || {
        cluster.published_value(others[0], "n") == Some(5)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_disk_space() {
    let disk = MemDisk::new();
    let (node, _) = start(
        1,
        disk.clone(),
        Tuning {
            snapshot_every: 10,
            ..paused()
        },
        Arc::new(NoPeers),
    )
    .await
    .unwrap();
    node.initialize_single("here:1").await.unwrap();
    until("leads", || *node.is_leader().borrow()).await;
    let names = || disk.list().unwrap();
    let has_snapshot = || names().iter().any(|name| name.ends_with(".snap"));
    // The journal is preallocated, so small writes still fit.
    disk.set_capacity(Some(
        names()
            .iter()
            .map(|name| disk.open(name).unwrap().len().unwrap())
            .sum(),
    ));
    for _ in 0..30 {
        node.propose(add("n", 1)).await.unwrap();
    }
    assert!(!has_snapshot());
    disk.set_capacity(None);
    until("the snapshot is written", has_snapshot).await;
    assert_eq!(node.propose(add("n", 1)).await.unwrap().1.after, 31);
    node.shutdown().await;
}
