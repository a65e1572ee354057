//! Tests that every server relays requests to an agent, which is connected to only one of them.

use std::time::{Duration, Instant};

use optimus_agent::link::AgentIdentity;
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::{WAIT_TIMEOUT, wait_for};

use crate::{CLUSTER_LOCK, seed};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of times the cloned host is started in order to reach the intended server.
const STARTS_MAX: usize = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_and_metrics_are_available_from_every_server() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::behind_proxies(3, seed("relay")).await;
    cluster.add_agent().await;
    let project = tempfile::tempdir().expect("a directory");
    let spec =
        "project = \"relay\"\nname = \"talker\"\nrun = \"sh -c 'echo said once; sleep 1000'\"\n";
    std::fs::write(project.path().join("optimus.toml"), spec).expect("a project file");
    cluster
        .cli(0, &["deploy", &project.path().display().to_string()])
        .expect(0);

    for server in 0..3 {
        wait_for(&format!("what it said, from server {server}"), || {
            cluster
                .cli(server, &["logs", "talker"])
                .expect(0)
                .stdout
                .contains("said once")
                .then_some(())
        });
        let inside = cluster
            .cli(server, &["exec", "talker", "--", "echo", "from inside"])
            .expect(0);
        assert_eq!(inside.stdout, "from inside\n", "server {server}");
    }
    // Every server's response covers all nodes.
    for server in 0..3 {
        let began = Instant::now();
        loop {
            let top = cluster.cli(server, &["top", "--json"]).expect(0).json();
            if top["items"]
                .as_array()
                .is_some_and(|items| items.len() == 1)
                && top.get("missing").is_none()
            {
                break;
            }
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "server {server} has no usage for the replica: {top}"
            );
        }
    }
    // Every server keeps its own history, wherever the agent is connected.
    for server in 0..3 {
        wait_for(
            &format!("the workload's history on server {server}"),
            || {
                cluster
                    .cli(server, &["top", "talker"])
                    .expect(0)
                    .stdout
                    .contains("replica_memory")
                    .then_some(())
            },
        );
    }
    // Every server also aggregates the usage metrics.
    for server in 0..3 {
        let began = Instant::now();
        loop {
            let response = cluster
                .api
                .get(server, "/v1/fleet/metrics", REQUEST_TIMEOUT)
                .await
                .expect("an answer");
            let memory = response.body["series"][1]["mean"]
                .as_array()
                .into_iter()
                .flatten();
            if memory
                .filter_map(serde_json::Value::as_u64)
                .any(|bytes| bytes > 0)
            {
                break;
            }
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "server {server} has no cluster usage total: {}",
                response.body
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    for server in 0..3 {
        let began = Instant::now();
        loop {
            let response = cluster
                .api
                .get(
                    server,
                    "/v1/workloads?fields=workload,usage",
                    REQUEST_TIMEOUT,
                )
                .await
                .expect("an answer");
            let memory = response.body["items"][0]["usage"]["memory"]
                .as_array()
                .into_iter()
                .flatten();
            if memory
                .filter_map(serde_json::Value::as_u64)
                .any(|bytes| bytes > 0)
            {
                break;
            }
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "server {server} has no usage for the workload: {}",
                response.body
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    // If the agent's server dies, the other servers find the agent wherever it reconnects.
    let began = Instant::now();
    cluster.servers[0].kill();
    for server in 1..3 {
        while !cluster
            .cli(server, &["logs", "talker"])
            .stdout
            .contains("said once")
        {
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "server {server} does not find the agent"
            );
        }
        let response = cluster
            .api
            .get(
                server,
                "/v1/nodes/host-0/metrics?metrics=cpu",
                REQUEST_TIMEOUT,
            )
            .await
            .expect("an answer");
        assert_eq!(response.status, 200, "{}", response.body);
    }
    cluster.cli(1, &["rm", "talker", "--yes"]).expect(0);
}

/// The server that an agent is connected to, according to its log.
fn server_of(cluster: &Cluster, agent: usize) -> Option<usize> {
    let log = cluster.agents[agent].output();
    let last = log
        .lines()
        .rev()
        .find(|line| line.contains("connected to the control plane"))?;
    cluster
        .proxies()
        .iter()
        .position(|proxy| last.contains(&format!("\"{}\"", proxy.addr())))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cloned_host_is_rejected_by_a_server_that_does_not_hold_the_original_session() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::behind_proxies(3, seed("copied host")).await;
    cluster.add_agent().await;
    let until = async |what: &str, condition: &dyn Fn() -> bool| {
        let began = Instant::now();
        while !condition() {
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "timed out waiting until {what}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    // Both hosts try the servers in the same order, so move the original away from the first server.
    let identity = || {
        AgentIdentity::open(&cluster.agents[0].data())
            .expect("an identity")
            .expect("it has joined")
    };
    until("the agent knows all servers", &|| {
        identity().learned.len() == 3
    })
    .await;
    let order = identity().server_order();
    let preferred = cluster
        .proxies()
        .iter()
        .position(|proxy| proxy.addr().to_string() == order[0])
        .expect("the preferred server must be in this cluster");
    cluster.servers[preferred].kill();
    until("the agent is connected to another server", &|| {
        server_of(&cluster, 0) != Some(preferred)
    })
    .await;
    cluster.start_server(preferred);
    cluster.wait_voters(3).await;
    cluster.wait_ready(preferred).await;

    cluster.clone_agent(0);
    // The clone skips a slow server and may reach the one that holds the original's session. In that case, restart the
    // clone.
    let refusals = |cluster: &Cluster| cluster.agents[1].output().matches("OPT-1205").count();
    let mut before = 0;
    for _ in 0..STARTS_MAX {
        until("the clone is rejected", &|| refusals(&cluster) > before).await;
        if cluster.servers[preferred].output().contains("OPT-1205") {
            break;
        }
        cluster.agents[1].kill();
        before = refusals(&cluster);
        cluster.start_agent(1, None);
    }
    assert!(
        cluster.servers[preferred].output().contains("OPT-1205"),
        "the preferred server must be the one that rejects the clone"
    );
    let events = cluster.cli(preferred, &["events"]).expect(0).stdout;
    assert!(
        events.contains("rejected another host with this node's identity: host-1"),
        "{events}"
    );
    assert!(
        !cluster.agents[0].output().contains("newer session"),
        "the original host's session must not be disturbed"
    );
}
