//! Tests what clients experience during rollouts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use optimus_tests::edge_router::EdgeRouter;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use super::support::*;

/// Sends requests at a fixed rate, regardless of the responses.
struct Load {
    sent: Arc<AtomicU64>,
    stop: oneshot::Sender<()>,
    running: JoinHandle<Vec<String>>,
}

impl Load {
    fn start(address: SocketAddr, per_second: u32) -> Load {
        let (stop, mut stopped) = oneshot::channel();
        let sent = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&sent);
        let running = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
            let mut requests = JoinSet::new();
            let mut faults = Vec::new();
            loop {
                tokio::select! {
                    _ = &mut stopped => break,
                    _ = ticks.tick() => {
                        requests.spawn(get(address));
                        counted.fetch_add(1, Ordering::Relaxed);
                    }
                    Some(ended) = requests.join_next() => faults.extend(fault(ended.unwrap())),
                }
            }
            while let Some(ended) = requests.join_next().await {
                faults.extend(fault(ended.unwrap()));
            }
            faults
        });
        Load {
            sent,
            stop,
            running,
        }
    }

    fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Stops the load and returns all failures.
    async fn end(self) -> Vec<String> {
        self.stop.send(()).unwrap();
        self.running.await.unwrap()
    }
}

fn fault(ended: std::io::Result<(u16, String)>) -> Option<String> {
    match ended {
        Ok((200, _)) => None,
        Ok((status, body)) => Some(format!("{status} {body}")),
        Err(error) => Some(error.to_string()),
    }
}

/// Sends one request on a new connection and returns the status and body.
pub async fn get(address: SocketAddr) -> std::io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n")
        .await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    Ok((
        head.split(' ')
            .nth(1)
            .and_then(|s| s.parse().ok())
            .unwrap_or(0),
        body.to_owned(),
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_six_replicas_are_replaced() {
    let cluster = TestCluster::new();
    let web = |version| WebService {
        cpu: "0.15",
        ..WebService::new("web", 6, version, "update = { parallel = 2 }")
    };
    cluster.deploy("web", &[web("v1")]);
    cluster.wait_phase("web", &["done"]).await;
    let edge = cluster.edge("edge", &["web"]).await;
    let before = wait_routed(&edge, "web", 6).await;
    let router = edge.router("web");

    let load = Load::start(router.address, 200);
    until_some("a hundred requests before", async || {
        (load.sent() >= 100).then_some(())
    })
    .await;
    cluster.deploy("web", &[web("v2")]);
    cluster.wait_phase("web", &["done"]).await;
    let after = wait_routed(&edge, "web", 6).await;
    let sent_at_end = load.sent();
    until_some("a hundred requests after", async || {
        (load.sent() >= sent_at_end + 100).then_some(())
    })
    .await;
    let sent = load.sent();
    assert_eq!(load.end().await, Vec::<String>::new(), "of {sent} requests");
    assert_eq!(router.failed(), Vec::<String>::new());

    assert!(
        after
            .releases
            .values()
            .all(|release| before.releases.values().all(|old| release > old)),
        "{after:?}"
    );
    let served = router.served();
    assert!(
        before
            .releases
            .keys()
            .chain(after.releases.keys())
            .all(|alloc| served.contains_key(alloc)),
        "all twelve served: {served:?}"
    );
    assert_eq!(get(router.address).await.unwrap(), (200, "v2".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canaries_get_their_share_of_ten_thousand_requests() {
    const REQUESTS: usize = 10_000;
    let cluster = TestCluster::new();
    let canary = "update = { strategy = \"canary\", canary = 1, steps = [{ weight = 23, bake = \"100ms\" }], auto_promote = false }";
    let web = |version| WebService {
        cpu: "0.4",
        ..WebService::new("web", 3, version, canary)
    };
    cluster.deploy("web", &[web("v1")]);
    cluster.wait_phase("web", &["done"]).await;
    let edge = cluster.edge("edge", &["web"]).await;
    wait_routed(&edge, "web", 3).await;
    cluster.deploy("web", &[web("v2")]);
    cluster.wait_phase("web", &["promoting"]).await;
    wait_routed(&edge, "web", 4).await;

    let address = edge.router("web").address;
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        clients.spawn(async move {
            let mut bodies = Vec::new();
            for _ in 0..REQUESTS / 20 {
                bodies.push(get(address).await.unwrap());
            }
            bodies
        });
    }
    let responses = clients.join_all().await.concat();
    assert_eq!(edge.router("web").failed(), Vec::<String>::new());
    let new = responses
        .iter()
        .filter(|(status, body)| (*status, body.as_str()) == (200, "v2"))
        .count();
    let old = responses
        .iter()
        .filter(|(status, body)| (*status, body.as_str()) == (200, "v1"))
        .count();
    assert_eq!(new + old, REQUESTS);
    let share = 100.0 * new as f64 / REQUESTS as f64;
    assert!(
        (21.0..=25.0).contains(&share),
        "{share} % went to the canary, its weight is 23 %"
    );

    cluster.sandbox.run(&["promote", "web"]).expect(0);
    cluster.wait_phase("web", &["done"]).await;
    wait_routed(&edge, "web", 3).await;
    assert_eq!(get(address).await.unwrap(), (200, "v2".into()));
}

/// The canary passes its health checks and never restarts, but returns errors. Only the routers can detect this.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canary_is_rolled_back_on_the_error_rate_reported_by_routers() {
    let cluster = TestCluster::new();
    let canary =
        "update = { strategy = \"canary\", canary = 1, steps = [{ weight = 50, bake = \"10m\" }] }";
    let web = |version, mode| WebService {
        mode,
        ..WebService::new("web", 2, version, canary)
    };
    cluster.deploy("web", &[web("v1", "ok")]);
    cluster.wait_phase("web", &["done"]).await;
    let edge = cluster.edge("edge", &["web"]).await;
    wait_routed(&edge, "web", 2).await;
    let pids = cluster.pids("web");
    let load = Load::start(edge.router("web").address, 200);
    cluster.deploy("web", &[web("v2", "errors")]);
    let ended = cluster.wait_phase("web", &["rolled_back"]).await;
    let why = ended["reason"]["message"].as_str().unwrap();
    assert!(
        why.starts_with("100.0% of ")
            && why.contains("requests to the new replicas failed, compared with 0.0% of"),
        "{why}"
    );
    cluster.expect_intact("web", &pids, 1, &wait_routed(&edge, "web", 2).await);
    let sent = load.sent();
    let faults = load.end().await.len() as u64;
    assert!(faults > 0 && faults < sent, "{faults} of {sent}");
}

/// Maximum time that a removed replica keeps running while routers have not acknowledged its removal.
const ROUTERS_MAX_WAIT: Duration = Duration::from_secs(2);
/// Maximum attempts. An overloaded machine may be late, but not every time.
const TRIES: usize = 10;

/// Scales from three replicas to two, and returns how long the removed one kept running. `acks` is whether the router
/// acknowledges the change.
async fn time_scale_down(cluster: &TestCluster, edge: &EdgeRouter, acks: bool) -> Duration {
    cluster.sandbox.run(&["scale", "web", "3"]).expect(0);
    wait_routed(edge, "web", 3).await;
    let last = cluster.pids("web")[2];
    // Withhold the acknowledgement that the replica's stop waits for.
    edge.withhold_acks(true);
    let scaled_at = Instant::now();
    cluster
        .sandbox
        .run(&["scale", "web", "2", "--no-wait"])
        .expect(0);
    wait_routed(edge, "web", 2).await;
    assert!(
        alive(last) || scaled_at.elapsed() >= ROUTERS_MAX_WAIT,
        "a replica must not stop before routers acknowledge its removal"
    );
    edge.withhold_acks(!acks);
    until_some("the replica to exit", async || (!alive(last)).then_some(())).await;
    let lifetime = scaled_at.elapsed();
    edge.withhold_acks(false);
    lifetime
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_stops_once_routers_acknowledge_its_removal() {
    let cluster = TestCluster::new();
    cluster.deploy("web", &[WebService::new("web", 3, "v1", "")]);
    cluster.wait_phase("web", &["done"]).await;
    let edge = cluster.edge("edge", &["web"]).await;
    let before = cluster.pids("web");

    // A replica that stops before the maximum wait must have stopped because of the acknowledgement.
    let mut acked: Vec<Duration> = Vec::new();
    while acked
        .last()
        .is_none_or(|lifetime| *lifetime >= ROUTERS_MAX_WAIT)
    {
        assert!(
            acked.len() < TRIES,
            "acknowledgements have no effect: replicas kept running for {acked:?}"
        );
        acked.push(time_scale_down(&cluster, &edge, true).await);
    }

    // A router that never acknowledges is waited for, but not forever.
    let mut unacked: Vec<Duration> = Vec::new();
    while unacked
        .last()
        .is_none_or(|lifetime| *lifetime >= Duration::from_secs(5))
    {
        assert!(
            unacked.len() < TRIES,
            "without an acknowledgement, replicas kept running for {unacked:?}"
        );
        let lifetime = time_scale_down(&cluster, &edge, false).await;
        assert!(
            lifetime >= ROUTERS_MAX_WAIT,
            "stopped after {lifetime:?}, without an acknowledgement"
        );
        unacked.push(lifetime);
    }
    assert_eq!(cluster.pids("web"), before[..2]);
}
