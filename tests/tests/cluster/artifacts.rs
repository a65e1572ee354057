//! Tests that an uploaded artifact survives the loss of the server that received it.

use std::time::{Duration, Instant};

use optimus_tests::cluster::Cluster;
use optimus_tests::harness::WAIT_TIMEOUT;

use crate::{CLUSTER_LOCK, seed};

const PROJECT: [(&str, &str); 3] = [
    (
        "optimus.toml",
        "name = \"web\"\nrun = \"python3 app.py\"\nreplicas = 2\ndistinct_hosts = true\nport = \"auto\"\nhealth = \"/page.txt\"\n",
    ),
    (
        "app.py",
        "import os, http.server as h\nopen('mine', 'w').write('x')\nh.test(HandlerClass=h.SimpleHTTPRequestHandler, ServerClass=h.ThreadingHTTPServer, port=int(os.environ['PORT']))\n",
    ),
    ("page.txt", "hello"),
];

/// Waits until `server` reports that `holders` servers hold the artifact.
async fn wait_holders(cluster: &Cluster, server: usize, digest: &str, holders: usize) {
    let path = format!("/v1/artifacts/{digest}");
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        let response = cluster
            .api
            .get(server, &path, Duration::from_secs(10))
            .await;
        let holder_count = response
            .as_ref()
            .ok()
            .and_then(|a| a.body["holders"].as_array())
            .map_or(0, Vec::len);
        if holder_count == holders {
            return;
        }
        assert!(
            Instant::now() < end,
            "held by {holder_count} of {holders} servers: {:?}",
            response.map(|a| a.body)
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_upload_survives_its_server_and_is_replicated_to_a_new_one() {
    let _guard = CLUSTER_LOCK.lock().await;
    let project = tempfile::tempdir().expect("a directory");
    for (name, text) in PROJECT {
        std::fs::write(project.path().join(name), text).expect("a file");
    }
    let dir = project.path().display().to_string();
    // Namespaces would not work here: agents see no cgroups in them and start nothing.
    let mut cluster = Cluster::behind_proxies(3, seed("artifacts")).await;
    cluster.add_agent().await;
    cluster.add_agent().await;

    // `plan` uploads the artifact and returns once the upload is acknowledged.
    let plan = cluster.cli(0, &["plan", &dir, "--json"]).expect(0).json();
    cluster.servers[0].kill();
    let digest = plan["spec"]["workloads"]["web"]["artifact"]
        .as_str()
        .expect("an artifact")
        .to_owned();

    let out = cluster.cli(1, &["deploy", &dir]).expect(0);
    assert!(
        !out.stderr.contains("uploaded"),
        "the other servers must already have the artifact: {}",
        out.stderr
    );
    let copies = cluster.cli(1, &["ps", "--json"]).expect(0).json();
    let nodes: std::collections::BTreeSet<&str> = copies["items"]
        .as_array()
        .expect("copies")
        .iter()
        .filter(|c| c["ready"] == true)
        .filter_map(|c| c["node"].as_str())
        .collect();
    assert_eq!(
        nodes.len(),
        2,
        "the release must run on two nodes: {copies}"
    );

    // The server rejoins with an empty disk as a new member, and receives all artifacts.
    cluster.wipe_server(0);
    cluster.join_server(0).await;
    wait_holders(&cluster, 1, &digest, 4).await; // includes the dead member, which has not been removed
}
