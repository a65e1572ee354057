//! Tests of full and one-way partitions between servers, while clients can reach all of them.

use optimus_tests::cluster::Cluster;
use optimus_tests::linearizability::Violation;
use optimus_tests::load::Load;
use optimus_tests::rng::TestRng;

use crate::{CLIENTS, CLUSTER_LOCK, LoadRun, REGISTERS, rounds, seed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_never_serves_requests_alone() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("partitions");
    let mut rng = TestRng(seed);
    let cluster = Cluster::in_namespaces(3, 0).await;
    let load_run = LoadRun::start(&cluster, seed).await;
    for round in 0..rounds("OPTIMUS_CLUSTER_ROUNDS", 3) {
        let leader = cluster.leader().await;
        let victim = if rng.below(3) > 0 {
            leader
        } else {
            rng.below(3) as usize
        };
        let network = cluster.network();
        let fault = match round % 3 {
            0 => network.isolate(victim).map(|()| "is cut off"),
            1 => network.drop_outgoing(victim).map(|()| "is not heard"),
            _ => network.drop_incoming(victim).map(|()| "hears nobody"),
        };
        println!(
            "round {round}: server {victim} (leader {leader}) {}",
            fault.expect("rules")
        );
        // The majority continues. The partitioned server rejects clients, which then try the others.
        load_run.load.wait_more(20 + rng.below(40)).await;
        network.heal().expect("rules");
        load_run.load.wait_more(10).await;
    }
    load_run.verify(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_percent_packet_loss_only_adds_latency() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("loss");
    let mut cluster = Cluster::in_namespaces(3, 1).await;
    cluster.add_agent().await;
    let load_run = LoadRun::start(&cluster, seed).await;
    cluster.network().set_packet_loss(0.05).expect("rules");
    load_run
        .load
        .wait_more(rounds("OPTIMUS_CLUSTER_ROUNDS", 10) * 20)
        .await;
    cluster.network().heal().expect("rules");
    load_run.verify(&cluster).await;
    assert_eq!(
        cluster.nodes_up().await,
        Some(1),
        "the agent kept its lease"
    );
}

/// Number of times a server is partitioned to provoke stale reads.
const ROUNDS: usize = 5;

/// Proves that the tests above can fail: the checker detects stale reads from a partitioned server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_reads_from_a_partitioned_server_are_detected() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("stale");
    let cluster = Cluster::in_namespaces(3, 0).await;
    let load = Load::start_stale(&cluster.api, CLIENTS, REGISTERS, seed);
    load.wait_more(20).await;
    // A partitioned server serves stale reads for at most two seconds after it last heard from the leader.
    for _ in 0..ROUNDS {
        let follower = (cluster.leader().await + 1) % 3;
        cluster.network().isolate(follower).expect("rules");
        load.wait_more(60).await;
        cluster.network().heal().expect("rules");
        cluster.wait_voters(3).await;
    }
    let history = load.stop().await;
    match optimus_tests::linearizability::check(&history.ops) {
        Err(violation @ Violation::NotLinearizable { .. }) => println!("{violation}"),
        other => {
            panic!(
                "the checker found no violation in {} writes and {} stale reads: {other:?}",
                history.acknowledged(),
                history.reads()
            )
        }
    }
}
