//! Tests root key rotation on a running cluster: all servers get the new key, and nothing else changes.

use std::time::{Duration, Instant};

use optimus_tests::api_client::ApiResponse;
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::WAIT_TIMEOUT;
use serde_json::json;

use crate::CLUSTER_LOCK;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

async fn rotate(cluster: &Cluster, server: usize, key: &str) -> ApiResponse {
    cluster
        .api
        .post(
            server,
            "/v1/cluster:rotate-root-key",
            key,
            &json!({}),
            REQUEST_TIMEOUT,
        )
        .await
        .expect("an answer")
}

/// Reads the given key file on every server.
fn keys(cluster: &Cluster, file: &str) -> Vec<Option<String>> {
    cluster
        .servers
        .iter()
        .map(|s| std::fs::read_to_string(s.data().join(file)).ok())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_key_is_rotated_on_all_servers_or_none() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::in_namespaces(3, 2).await;
    cluster.add_agent().await;
    let old = keys(&cluster, "root.key");
    assert!(
        old.iter().all(|key| key.is_some() && *key == old[0]),
        "all servers must have the same key"
    );

    cluster.servers[2].kill();
    let refused = rotate(&cluster, 0, "without-2").await;
    assert_eq!(refused.status, 409, "{}", refused.body);
    let why = refused.body["detail"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    assert!(
        why.contains("did not accept the new root key")
            && why.contains("bring the server back online or remove it"),
        "{why}"
    );
    cluster.start_server(2);
    cluster.wait_ready(2).await;
    cluster.wait_voters(3).await;
    assert_eq!(keys(&cluster, "root.key"), old);

    let done = rotate(&cluster, 1, "with-all").await;
    assert_eq!(done.status, 200, "{}", done.body);
    let end = Instant::now() + WAIT_TIMEOUT;
    let new = loop {
        let new = keys(&cluster, "root.key");
        if new[0] != old[0] && new.iter().all(|key| *key == new[0]) {
            break new;
        }
        assert!(Instant::now() < end, "not all servers adopted the new key");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(
        keys(&cluster, "root.key.retired"),
        old,
        "the retired key must be kept for older exports"
    );
    let retried = rotate(&cluster, 1, "with-all").await;
    assert_eq!(
        (retried.status, keys(&cluster, "root.key")),
        (200, new.clone()),
        "a retried request must not rotate the key again"
    );

    // Restart all servers from disk, then join a node and a server. The new server must get the new key.
    for server in &mut cluster.servers[..3] {
        server.kill();
    }
    for n in 0..3 {
        cluster.start_server(n);
    }
    for n in 0..3 {
        cluster.wait_ready(n).await;
    }
    cluster.wait_voters(3).await;
    cluster.add_agent().await;
    cluster.servers[2].kill();
    cluster.wipe_server(2);
    cluster.join_server(2).await;
    let joined = cluster.servers[2].data().join("root.key");
    while std::fs::read_to_string(&joined).ok() != new[0] {
        assert!(
            cluster.servers[2].is_running() && Instant::now() < end + WAIT_TIMEOUT,
            "a joining server must get the new key"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
