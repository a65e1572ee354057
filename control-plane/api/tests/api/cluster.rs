//! A three-server cluster: every server accepts reads and writes, and returns an error when it cannot serve them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_api::auth::Auth;
use optimus_api::{ApiConfig, ApiDeps, Limits};
use optimus_common::ClusterId;
use optimus_control_plane::breakers::Breakers;
use optimus_control_plane::identity::admin_token::AdminToken;
use optimus_control_plane::leader::webhooks::WebhookSender;
use optimus_control_plane::store::Store;
use optimus_control_plane::store::consensus::{CoreMachine, RaftConsensus};
use optimus_control_plane::telemetry::metrics::Metrics;
use optimus_core::state::Command;
use optimus_raft::{RaftConfig, RaftNode, Tuning};
use optimus_test_support::disk::MemDisk;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::memory_network::MemoryNetwork;
use crate::support::{
    DEADLINE, FakeAgents, FakeJoins, ReversingCipher, SingleServerAdmin, TestResponse, WEB,
    artifacts, env, join_node, project, tls,
};

struct ApiServer {
    address: SocketAddr,
    client: reqwest::Client,
    token: String,
    store: Store,
    node: RaftNode<CoreMachine>,
    task: tokio::task::JoinHandle<std::io::Result<()>>,
    _artifacts_dir: tempfile::TempDir,
}

impl ApiServer {
    fn request(&self, method: &str, path: &str) -> reqwest::RequestBuilder {
        let url = format!("https://localhost:{}{path}", self.address.port());
        self.client
            .request(method.parse().unwrap(), url)
            .bearer_auth(&self.token)
    }

    async fn get(&self, path: &str) -> TestResponse {
        TestResponse::read(self.request("GET", path).send().await.unwrap()).await
    }

    async fn deploy(&self, key: &str, names: &[&str]) -> TestResponse {
        let request = self
            .request("POST", "/v1/deploy")
            .header("idempotency-key", key)
            .json(&project(names));
        TestResponse::read(request.send().await.unwrap()).await
    }
}

struct Cluster {
    network: MemoryNetwork,
    /// Servers 1 to 3.
    servers: Vec<ApiServer>,
    shutdown: CancellationToken,
}

impl Cluster {
    async fn start() -> Self {
        let network = MemoryNetwork::new();
        let shutdown = CancellationToken::new();
        let token = AdminToken::generate(&*env().entropy);
        let mut api_servers = Vec::new();
        for id in 1..=3 {
            let (machine, consensus) = RaftConsensus::machine();
            let tuning = Tuning { ..Tuning::fast() };
            let config = RaftConfig {
                node_id: id,
                disk: Arc::new(MemDisk::new()),
                machine,
                tuning,
                network: network.transport(id),
            };
            let node = RaftNode::start(config).await.unwrap();
            network.connect(&node);
            let store = Store::new(Arc::new(consensus(node.clone())), env());
            let (server_tls, client_tls) = tls();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let (artifacts_dir, artifacts) = artifacts(&store);
            let deps = ApiDeps {
                bucket: None,
                writes_snapshots: true,
                logs: optimus_control_plane::log_history::LogHistory::detached(store.clone()),
                store: store.clone(),
                agents: Arc::new(FakeAgents::default()),
                auth: Arc::new(Auth::new(&token, Arc::new(ReversingCipher))),
                cluster: Arc::new(SingleServerAdmin::default()),
                joins: Arc::new(FakeJoins),
                secrets: Arc::new(ReversingCipher),
                ingress_keys: Arc::new(ReversingCipher),
                artifacts,
                metrics: Arc::new(Metrics::new()),
                breakers: Arc::new(Breakers::new(store.env.clock.clone())),
                webhooks: WebhookSender::new(Arc::new(ReversingCipher), true),
                sources: None,
                telemetry: Default::default(),
            };
            let config = ApiConfig {
                listeners: vec![listener],
                root: None,
                tls: Arc::new(server_tls),
                allowed_hosts: vec![],
                trusted_proxies: vec![],
                limits: Limits::default(),
                console: Default::default(),
            };
            let task = tokio::spawn(crate::support::serve(config, deps, shutdown.clone()));
            let client = reqwest::Client::builder()
                .tls_backend_preconfigured(client_tls)
                .read_timeout(DEADLINE)
                .pool_idle_timeout(Limits::default().header / 2)
                .build()
                .unwrap();
            api_servers.push(ApiServer {
                address,
                client,
                token: token.expose().to_owned(),
                store,
                node,
                task,
                _artifacts_dir: artifacts_dir,
            });
        }
        let members = (1..=3).map(|id| (id, format!("s{id}:1"))).collect();
        api_servers[0].node.initialize(members).await.unwrap();
        let cluster = Cluster {
            network,
            servers: api_servers,
            shutdown,
        };
        cluster.leader().await;
        let store = &cluster.servers[0].store;
        let id = ClusterId(store.env.new_id());
        store
            .propose(Command::CreateCluster {
                id,
                ca_certificate: vec![],
                ca_key_sealed: vec![],
            })
            .await
            .unwrap();
        let server = optimus_core::state::ServerFacts {
            name: "s1".into(),
            address: "a:1".into(),
            api: "a:2".into(),
            version: "1".into(),
            level: optimus_core::state::LEVEL,
        };
        let raise = Command::RaiseVersion { to: server.level };
        let admit = Command::AdmitServer {
            token: None,
            server,
            key_fingerprint: vec![1; 32],
        };
        for command in [admit, raise] {
            store.propose(command).await.unwrap();
        }
        join_node(store).await;
        cluster
    }

    fn server(&self, id: u64) -> &ApiServer {
        &self.servers[id as usize - 1]
    }

    /// Waits until all three servers agree on a leader, and returns it.
    async fn leader(&self) -> u64 {
        let started = Instant::now();
        loop {
            let leaders: Vec<_> = self
                .servers
                .iter()
                .map(|f| f.store.status().leader)
                .collect();
            match leaders[0] {
                Some(leader) if leaders.iter().all(|l| *l == Some(leader)) => return leader,
                _ => assert!(started.elapsed() < DEADLINE, "{leaders:?}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the leader and the two followers.
    async fn leader_and_followers(&self) -> (u64, [u64; 2]) {
        let leader = self.leader().await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        (leader, [others[0], others[1]])
    }

    async fn stop(self) {
        self.shutdown.cancel();
        for server in self.servers {
            tokio::time::timeout(DEADLINE, server.task)
                .await
                .expect("the API did not stop")
                .unwrap()
                .unwrap();
            server.node.shutdown().await;
        }
    }
}

fn deployment_id(response: &TestResponse) -> Value {
    assert_eq!(response.status, 200, "{}", response.json());
    response.json()["deployments"][0]["id"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_on_another_server_has_one_effect_and_the_same_response() {
    let cluster = Cluster::start().await;
    let (leader, [a, b]) = cluster.leader_and_followers().await;
    let first = cluster.server(a).deploy("k1", &["web"]).await;
    let retry = cluster.server(b).deploy("k1", &["web"]).await;
    assert_eq!(deployment_id(&retry), deployment_id(&first));
    assert_eq!(
        (
            first.header("idempotency-replayed"),
            retry.header("idempotency-replayed")
        ),
        ("", "true")
    );
    cluster
        .server(leader)
        .deploy("k1", &["other"])
        .await
        .assert_problem(422, "OPT-1109");

    // Send the same request to all three servers concurrently.
    let (x, y, z) = tokio::join!(
        cluster.server(a).deploy("k2", &["api"]),
        cluster.server(b).deploy("k2", &["api"]),
        cluster.server(leader).deploy("k2", &["api"])
    );
    assert_eq!(deployment_id(&x), deployment_id(&y));
    assert_eq!(deployment_id(&y), deployment_id(&z));
    assert_eq!(
        cluster.server(a).get("/v1/deployments").await.json()["items"]
            .as_array()
            .unwrap()
            .len(),
        2
    );

    // The leader's reply to the first server is lost. Either that server retries, or its client retries on another.
    cluster.network.cut(leader, a);
    let started = Instant::now();
    let lost = cluster.server(a).deploy("k3", &["late"]).await;
    assert!(
        started.elapsed() < Duration::from_secs(16),
        "{:?}",
        started.elapsed()
    );
    if lost.status != 200 {
        lost.assert_problem(503, "OPT-1110");
        assert_ne!(lost.header("retry-after"), "");
    }
    cluster.network.heal();
    cluster.leader().await;
    let retried = cluster.server(b).deploy("k3", &["late"]).await;
    if lost.status == 200 {
        assert_eq!(deployment_id(&retried), deployment_id(&lost));
    }
    deployment_id(&retried);
    assert_eq!(
        cluster.server(a).get("/v1/deployments").await.json()["items"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_seen_on_every_server_and_by_index_without_a_leader() {
    let cluster = Cluster::start().await;
    let (leader, [a, b]) = cluster.leader_and_followers().await;
    let written = cluster.server(a).deploy("k", &["web"]).await;
    let index: u64 = written.header("optimus-index").parse().unwrap();
    for id in [leader, a, b] {
        let read = cluster.server(id).get(WEB).await;
        assert_eq!((read.status, read.header("optimus-staleness")), (200, ""));
        assert_eq!(read.header("optimus-leader"), leader.to_string());
    }
    let at_b = cluster
        .server(b)
        .get(&format!("{WEB}?consistency=stale&min_index={index}"))
        .await;
    assert_eq!(at_b.status, 200);
    assert!(at_b.header("optimus-index").parse::<u64>().unwrap() >= index);
    let started = Instant::now();
    let ahead = cluster
        .server(b)
        .get(&format!("{WEB}?min_index={}", index + 1_000_000))
        .await;
    ahead.assert_problem(503, "OPT-1115");
    assert_eq!(ahead.header("retry-after"), "1");
    assert!(
        started.elapsed() < Duration::from_secs(7),
        "{:?}",
        started.elapsed()
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_server_serves_stale_reads_and_fails_others_promptly() {
    let cluster = Cluster::start().await;
    let (leader, [lost, other]) = cluster.leader_and_followers().await;
    deployment_id(&cluster.server(lost).deploy("k", &["web"]).await);
    for id in [leader, other] {
        cluster.network.cut(id, lost);
        cluster.network.cut(lost, id);
    }
    let started = Instant::now();
    let isolated = cluster.server(lost);
    let (read, write) = tokio::join!(isolated.get(WEB), isolated.deploy("k2", &["api"]));
    assert!(
        started.elapsed() < Duration::from_secs(11),
        "{:?}",
        started.elapsed()
    );
    for refused in [read, write] {
        refused.assert_problem(503, "OPT-1110");
        assert_ne!(refused.header("retry-after"), "");
    }
    let started = Instant::now();
    let stale = isolated.get(&format!("{WEB}?consistency=stale")).await;
    assert_eq!(stale.status, 200);
    assert!(started.elapsed() < Duration::from_secs(1));
    let age = optimus_common::Span::as_duration(stale.header("optimus-staleness").parse().unwrap());
    assert!(age >= Duration::from_secs(2), "{age:?}");
    isolated
        .get(&format!("{WEB}?consistency=stale&max_staleness=1s"))
        .await
        .assert_problem(503, "OPT-1115");
    assert_eq!(
        cluster
            .server(leader)
            .get(&format!("{WEB}?consistency=stale&max_staleness=5s"))
            .await
            .status,
        200
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss_delays_clients_by_one_election() {
    let cluster = Cluster::start().await;
    let (leader, [a, b]) = cluster.leader_and_followers().await;
    cluster.network.freeze(leader);
    let started = Instant::now();
    let (x, y) = tokio::join!(
        cluster.server(a).deploy("k1", &["web"]),
        cluster.server(b).deploy("k2", &["api"])
    );
    deployment_id(&x);
    deployment_id(&y);
    assert!(
        started.elapsed() < Duration::from_secs(8),
        "{:?}",
        started.elapsed()
    );
    // The frozen server resumes as a follower of the new leader.
    cluster.network.heal();
    assert_ne!(cluster.leader().await, leader);
    assert_eq!(cluster.server(leader).get(WEB).await.status, 200);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_long_polls_on_a_follower_need_no_leader() {
    let cluster = Cluster::start().await;
    let (leader, [a, b]) = cluster.leader_and_followers().await;
    deployment_id(&cluster.server(a).deploy("k", &["web"]).await);
    let index = cluster
        .server(a)
        .get(WEB)
        .await
        .header("optimus-index")
        .to_owned();
    let mut events = cluster
        .server(a)
        .request(
            "GET",
            &format!("/v1/events?follow=true&since={index}&consistency=stale"),
        )
        .send()
        .await
        .unwrap();
    let poll = format!("{WEB}?index={index}&wait=15s&consistency=stale");
    let change = async {
        let scaled = cluster
            .server(b)
            .request("POST", &format!("{WEB}:scale"))
            .json(&serde_json::json!({"copies": 7}));
        TestResponse::read(scaled.send().await.unwrap()).await
    };
    let (polled, changed) = tokio::join!(cluster.server(a).get(&poll), change);
    assert_eq!((changed.status, polled.status), (200, 200));
    assert_eq!(polled.json()["replicas_desired"], 7);
    let mut received = String::new();
    while !received.contains("shop/prod/web") {
        received.push_str(&String::from_utf8_lossy(
            &events
                .chunk()
                .await
                .unwrap()
                .expect("the stream must stay open"),
        ));
    }
    // Even on an isolated server, long polls and event lists are served from local state.
    for id in [leader, b] {
        cluster.network.cut(id, a);
        cluster.network.cut(a, id);
    }
    let started = Instant::now();
    let quiet = cluster
        .server(a)
        .get(&format!(
            "{WEB}?index={}&wait=1s&consistency=stale",
            polled.header("optimus-index")
        ))
        .await;
    assert_eq!(quiet.status, 200);
    assert!(started.elapsed() >= Duration::from_millis(900));
    assert_eq!(
        cluster
            .server(a)
            .get(&format!("/v1/events?since={index}&consistency=stale"))
            .await
            .status,
        200
    );
    drop(events);
    cluster.stop().await;
}
