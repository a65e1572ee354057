//! Tests that a cluster without quorum shows its last known state and the missing servers, and can be recovered from
//! one server's disk.

use std::time::Duration;

use optimus_tests::cluster::Cluster;
use serde_json::json;

use crate::CLUSTER_LOCK;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_without_quorum_shows_its_last_state_and_recovers_from_one_server() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::in_namespaces(3, 1).await;
    cluster.add_agent().await;
    let project = tempfile::tempdir().expect("a directory");
    std::fs::write(
        project.path().join("optimus.toml"),
        "name = \"sleeper\"\nrun = \"sleep 1000\"\n",
    )
    .expect("a project file");
    // The replica never starts, because a namespace has no cgroups. Only the desired state matters here.
    cluster
        .cli(
            0,
            &["deploy", "--no-wait", &project.path().display().to_string()],
        )
        .expect(0);
    let data = cluster.servers[0].data().display().to_string();

    // With one of three servers down there is still a quorum, so recovery from its store is refused.
    cluster.servers[0].stop();
    let refused = cluster.cli(0, &["cluster", "recover", "--data-dir", &data, "--yes"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("majority"),
        "{}",
        refused.all()
    );
    cluster.start_server(0);
    cluster.wait_ready(0).await;
    cluster.wait_voters(3).await;

    for gone in [1, 2] {
        cluster.servers[gone].kill();
    }
    for args in [["status"].as_slice(), &["ps"], &["nodes"]] {
        let out = cluster.cli(0, args).expect(0);
        let shown = if args == ["nodes"] {
            "host-0"
        } else {
            "sleeper"
        };
        assert!(
            out.stdout.contains(shown) && out.stderr.contains("the cluster has no leader"),
            "{}",
            out.all()
        );
    }
    let out = cluster.cli(0, &["cluster"]).expect(0);
    assert!(
        out.stdout.contains("no leader") && out.stdout.matches("unreachable").count() == 2,
        "{}",
        out.all()
    );
    assert!(
        out.stderr.contains("no quorum: 1 of 3") && out.stderr.contains("optimus cluster recover"),
        "{}",
        out.all()
    );
    let seen = cluster.cli(0, &["cluster", "--json"]).expect(0).json();
    assert_eq!(seen["leader"], json!(null), "{seen}");
    // Those commands ran as root on the server's host. Remote clients never get possibly stale state, whatever their
    // credentials.
    let started = std::time::Instant::now();
    while cluster
        .api
        .get(0, "/v1/cluster", REQUEST_TIMEOUT)
        .await
        .expect("an answer")
        .status
        != 503
    {
        assert!(
            started.elapsed() < REQUEST_TIMEOUT,
            "still served from an old state"
        );
    }

    cluster.servers[0].stop();
    cluster
        .cli(0, &["cluster", "recover", "--data-dir", &data, "--yes"])
        .expect(0);
    cluster.start_server(0);
    cluster.wait_ready(0).await;
    let out = cluster.cli(0, &["ps"]).expect(0);
    assert!(
        out.stdout.contains("sleeper") && !out.stderr.contains("the cluster has no leader"),
        "{}",
        out.all()
    );
    for rejoining in [1, 2] {
        cluster.wipe_server(rejoining);
        cluster.join_server(rejoining).await;
        cluster.wait_voters(rejoining + 1).await;
    }
    cluster.wait_nodes_up(1).await; // the agent reconnects automatically
}
