//! Tests that add and remove servers while clients write.

use std::time::Instant;

use optimus_tests::cluster::Cluster;
use optimus_tests::harness::WAIT_TIMEOUT;
use optimus_tests::load::{Load, expect_same_state};

use crate::{CLIENTS, CLUSTER_LOCK, REGISTERS, seed};

/// The peak number of servers. `FINAL_SERVERS` remain at the end.
const PEAK_SERVERS: usize = 5;
const FINAL_SERVERS: usize = 3;
/// Number of acknowledged writes between two membership changes.
const WRITES: u64 = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scaling_from_one_to_five_to_three_servers_loses_no_acknowledged_write() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::single_in_namespaces(PEAK_SERVERS).await;
    // Clients use only the servers that remain at the end, even before those have joined.
    cluster.api = cluster.api.with_first_servers(FINAL_SERVERS);
    let load = Load::start(&cluster.api, CLIENTS, REGISTERS, seed("growth"));
    load.wait_more(WRITES).await;
    for n in 1..PEAK_SERVERS {
        cluster.join_server(n).await;
        cluster.wait_voters(n + 1).await;
        load.wait_more(WRITES).await;
    }
    for leaving in (FINAL_SERVERS..PEAK_SERVERS).rev() {
        // Remove the leader, which is the hard case: it must transfer leadership before it loses its vote.
        let id = cluster.server_id(leaving).await.to_string();
        let end = Instant::now() + WAIT_TIMEOUT;
        while cluster.leader().await != leaving {
            let out = cluster.cli(0, &["cluster", "transfer-leader", "--to", &id]); // rejected during a membership change
            assert!(
                Instant::now() < end,
                "server {leaving} never became the leader: {}",
                out.all()
            );
        }
        cluster
            .cli(0, &["cluster", "leave", "--server", &id])
            .expect(0);
        assert_eq!(
            cluster.servers[leaving].wait_exit(),
            Some(0),
            "a removed server must exit automatically"
        );
        cluster.wait_voters(leaving).await;
        load.wait_more(WRITES).await;
    }
    let history = load.stop().await;
    history.expect_linearizable();
    expect_same_state(&cluster.api).await;
    println!(
        "{} writes acknowledged, {} of unknown outcome",
        history.acknowledged(),
        history.unknown()
    );
}
