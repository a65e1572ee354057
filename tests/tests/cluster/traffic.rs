//! Tests that every server returns the request counts of all proxies, whichever server they report to.

use std::time::{Duration, Instant};

use optimus_common::routing::{RequestCounts, Traffic};
use optimus_common::{Bytes, Millicores};
use optimus_host::env::HostEnv;
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::WAIT_TIMEOUT;
use optimus_tests::sim_agents::{Fleet, FleetConfig};
use serde_json::json;

use crate::{CLUSTER_LOCK, seed};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_metrics_are_available_from_every_server() {
    let _guard = CLUSTER_LOCK.lock().await;
    let cluster = Cluster::behind_proxies(3, seed("traffic")).await;
    let dir = tempfile::tempdir().unwrap();
    let config = FleetConfig {
        token: cluster
            .cli(0, &["nodes", "join-token", "--uses", "2", "--json"])
            .expect(0)
            .json()["token"]
            .as_str()
            .unwrap()
            .to_owned(),
        agents: 2,
        prefix: "sim".into(),
        dir: dir.path().join("agents"),
        join_concurrency: 2,
        cpu: Millicores(8000),
        memory: Bytes(32 << 30),
        zones: 0,
        proxies: true,
    };
    let mut fleet = Fleet::start(&config, &HostEnv::new()).await.unwrap();
    fleet.wait_connected(2, WAIT_TIMEOUT).await.unwrap();
    let project = tempfile::tempdir().unwrap();
    let spec = "project = \"shop\"\nname = \"web\"\nrun = [\"sleep\", \"1000\"]\nport = \"auto\"\n";
    std::fs::write(project.path().join("optimus.toml"), spec).unwrap();
    cluster
        .cli(0, &["deploy", project.path().to_str().unwrap()])
        .expect(0);
    let key = fleet
        .agents
        .iter()
        .flat_map(|agent| agent.host().replicas())
        .next()
        .unwrap()
        .key;
    let path = format!(
        "/v1/projects/shop/envs/{}/workloads/web/traffic",
        key.environment
    );

    // A server's first collection from another only sets a baseline, so requests continue until each server has some.
    let mut counts = RequestCounts::default();
    counts.record(200, Duration::from_millis(3));
    counts.record(502, Duration::from_millis(3));
    let mut rounds = 0;
    for server in 0..3 {
        let began = Instant::now();
        let total = loop {
            rounds += 1;
            fleet.agents.iter().for_each(|agent| {
                agent.host().proxy().serve(Traffic {
                    service: key.clone(),
                    alloc: None,
                    counts: counts.clone(),
                })
            });
            let response = cluster
                .api
                .get(server, &path, REQUEST_TIMEOUT)
                .await
                .unwrap();
            if response.body["total"]["requests"].as_u64() > Some(0) {
                break response.body["total"].clone();
            }
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "server {server} has no requests: {}",
                response.body
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        };
        assert_eq!(
            total["requests"].as_u64(),
            total["errors"].as_u64().map(|errors| 2 * errors)
        );
        assert_eq!(total["p50_ms"], 3.0);
    }
    for (project, has_requests) in [("shop", true), ("other", false)] {
        let response = cluster
            .api
            .get(
                0,
                &format!("/v1/traffic?project={project}"),
                REQUEST_TIMEOUT,
            )
            .await
            .unwrap();
        assert_eq!(
            response.body["total"]["requests"]
                .as_u64()
                .map(|requests| requests > 0),
            Some(has_requests),
            "{}",
            response.body
        );
    }
    // The counters are exact.
    for server in 0..3 {
        let began = Instant::now();
        loop {
            let response = cluster
                .api
                .stream(server, "/federate?match[]=optimus_ingress_requests_total")
                .await
                .unwrap();
            let text = response.text().await.unwrap();
            let errors = text
                .lines()
                .filter_map(|line| line.split_once("status=\"5xx\"} ")?.1.parse::<u64>().ok());
            if errors.sum::<u64>() == 2 * rounds {
                break;
            }
            assert!(
                began.elapsed() < WAIT_TIMEOUT,
                "server {server} must count {} errors: {text}",
                2 * rounds
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    let ack = json!({ "router": "optimus-proxies/1", "generation": 1 });
    let response = cluster
        .api
        .post(
            0,
            "/v1/endpoints/acks",
            "reserved-router",
            &ack,
            REQUEST_TIMEOUT,
        )
        .await
        .unwrap();
    assert!(
        !response.is_success()
            && response
                .body
                .to_string()
                .contains("reserved for the built-in proxies"),
        "{}",
        response.body
    );
    fleet.stop().await;
}
