//! Tests that kill or freeze servers under load.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use optimus_control_plane::gateway::LEASE;
use optimus_host::failpoint;
use optimus_tests::api_client::{ApiClient, ApiResponse};
use optimus_tests::cluster::Cluster;
use optimus_tests::event_stream::Item;
use optimus_tests::harness::{WAIT_TIMEOUT, wait_for};
use optimus_tests::load;
use optimus_tests::rng::TestRng;
use serde_json::{Value, json};

use crate::{CLUSTER_LOCK, LoadRun, rounds, seed};

/// The failpoints that a server passes regularly. Snapshots and purges are left out, since they take ten thousand
/// entries.
const FAILPOINTS: [&str; 6] = [
    "log.before_sync",
    "log.after_sync",
    "vote.before_sync",
    "vote.after_sync",
    "apply.before",
    "apply.after",
];

/// Crashes a server just before or after a sync, vote or apply, and restarts it.
async fn crash_at_failpoint(cluster: &mut Cluster, rng: &mut TestRng) {
    let victim = rng.below(3) as usize;
    let point = rng.pick(&FAILPOINTS);
    let votes = point.starts_with("vote.");
    let armed = format!("{point}=kill@{}", if votes { 1 } else { 1 + rng.below(50) });
    println!("server {victim} dies at {armed}");
    cluster.servers[victim].kill();
    cluster.servers[victim].env = vec![(failpoint::FAILPOINTS_ENV.to_owned(), armed)];
    cluster.start_server(victim);
    let mut down = vec![victim];
    if votes {
        // Kill the leader, so that the remaining two servers need each other's vote.
        let leader = cluster.leader().await;
        cluster.servers[leader].kill();
        down.push(leader);
    }
    assert_eq!(
        cluster.servers[victim].wait_exit(),
        None,
        "the server exited instead of being killed at the failpoint"
    );
    cluster.servers[victim].env.clear();
    down.iter().for_each(|n| cluster.start_server(*n));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_of_any_and_of_all_servers_lose_no_acknowledged_write() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("kills");
    let mut rng = TestRng(seed);
    let mut cluster = Cluster::in_namespaces(3, 2).await;
    cluster.add_agent().await;
    cluster.add_agent().await;
    let load_run = LoadRun::start(&cluster, seed).await;
    for round in 0..rounds("OPTIMUS_CLUSTER_ROUNDS", 10) {
        if round % 5 == 4 {
            crash_at_failpoint(&mut cluster, &mut rng).await;
            load_run.load.wait_more(10).await;
            continue;
        }
        let victims = match rng.below(4) {
            0 => vec![0, 1, 2],
            1 => vec![cluster.leader().await],
            _ => vec![rng.below(3) as usize],
        };
        println!("round {round}: kill -9 of {victims:?}");
        victims.iter().for_each(|n| cluster.servers[*n].kill());
        // Vary the outage: sometimes the others carry on, and sometimes the victim returns before they notice.
        tokio::time::sleep(Duration::from_millis(rng.below(1500))).await;
        victims.iter().for_each(|n| cluster.start_server(*n));
        load_run.load.wait_more(10).await;
    }
    let (history, _) = load_run.verify(&cluster).await;
    assert!(
        history.acknowledged() > 100,
        "only {} writes",
        history.acknowledged()
    );
    cluster.wait_nodes_up(2).await; // agents reconnect automatically
}

fn deployment(response: &ApiResponse) -> String {
    response.body["deployments"][0]["id"]
        .as_str()
        .unwrap_or_else(|| panic!("no deployment in {}", response.body))
        .to_owned()
}

/// Retries a deploy on one server until it succeeds, and returns the deployment id.
async fn deploy_with_retries(api: &ApiClient, server: usize, key: &str, body: &Value) -> String {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        let last = match api
            .post(server, "/v1/deploy", key, body, Duration::from_secs(10))
            .await
        {
            Ok(response) if response.is_success() => return deployment(&response),
            Ok(response) => format!("{} {}", response.status, response.body),
            Err(error) => format!("{error:#}"),
        };
        assert!(
            Instant::now() < end,
            "server {server} does not deploy: {last}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn post_retried_across_a_kill_takes_effect_once_with_the_same_response() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut rng = TestRng(seed("repeats"));
    let mut cluster = Cluster::in_namespaces(3, 0).await;
    let mut all = BTreeSet::new();
    let rounds = rounds("OPTIMUS_CLUSTER_ROUNDS", 3);
    for round in 0..rounds {
        let victim = cluster.leader().await;
        let api = cluster.api.clone();
        let key = format!("repeated-{round}");
        let body = load::spec(round, 1);
        let first = tokio::spawn({
            let api = api.clone();
            let key = key.clone();
            let body = body.clone();
            async move {
                api.post(victim, "/v1/deploy", &key, &body, Duration::from_secs(10))
                    .await
            }
        });
        // The kill lands before, during or after the handling of the request.
        tokio::time::sleep(Duration::from_millis(rng.below(20))).await;
        cluster.servers[victim].kill();
        let first = first
            .await
            .expect("a request does not panic")
            .ok()
            .filter(ApiResponse::is_success);
        let mut deployment_ids: BTreeSet<String> = first.iter().map(deployment).collect();
        for other in (0..3).filter(|other| *other != victim) {
            deployment_ids.insert(deploy_with_retries(&api, other, &key, &body).await);
        }
        cluster.start_server(victim);
        deployment_ids.insert(deploy_with_retries(&api, victim, &key, &body).await);
        assert_eq!(
            deployment_ids.len(),
            1,
            "one idempotency key must create only one deployment"
        );
        all.extend(deployment_ids);
    }
    let listed = cluster
        .api
        .get(0, "/v1/deployments?page_size=1000", WAIT_TIMEOUT)
        .await
        .expect("an answer");
    assert_eq!(
        (
            listed.body["items"].as_array().map(Vec::len),
            all.len() as u64
        ),
        (Some(rounds as usize), rounds),
        "{}",
        listed.body
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_leader_serves_no_stale_reads() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("freezes");
    let mut rng = TestRng(seed);
    let cluster = Cluster::in_namespaces(3, 0).await;
    let load_run = LoadRun::start(&cluster, seed).await;
    for round in 0..rounds("OPTIMUS_CLUSTER_ROUNDS", 2) {
        let leader = cluster.leader().await;
        println!("round {round}: server {leader} freezes");
        cluster.servers[leader].pause();
        // The others elect a new leader and keep writing. The old one then resumes, still believing that it leads.
        load_run.load.wait_more(20 + rng.below(40)).await;
        cluster.servers[leader].resume();
        load_run.load.wait_more(20).await;
    }
    load_run.verify(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_failure_and_recovery_are_each_logged_once() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut cluster = Cluster::in_namespaces(3, 0).await;
    let victim = (cluster.leader().await + 1) % 3;
    let peer = format!("peer={} ", cluster.server_id(victim).await);
    let others = [(victim + 1) % 3, (victim + 2) % 3];
    let count_lines = |log: &str, what: &str| {
        log.lines()
            .filter(|line| line.contains(what) && line.contains(&peer))
            .count()
    };
    let unresolved_failures = |log: &str| {
        count_lines(log, "server is not responding")
            - count_lines(log, "server is responding again")
    };
    cluster.servers[victim].kill();
    wait_for("its death to be told", || {
        others
            .into_iter()
            .find(|n| unresolved_failures(&cluster.servers[*n].output()) > 0)
    });
    cluster.start_server(victim);
    cluster.wait_voters(3).await;
    let logs = wait_for("its return to be told", || {
        let logs = others.map(|n| cluster.servers[n].output());
        logs.iter()
            .any(|log| count_lines(log, "server is responding again") > 0)
            .then_some(logs)
    });
    for log in logs {
        assert!(
            unresolved_failures(&log) <= 1 && !log.contains("openraft::replication"),
            "{log}"
        );
    }
}

/// Writes after which the measurement moves to a fresh cluster. A cluster keeps 25,000 idempotency records per user,
/// and then rejects further writes.
const WRITES_PER_CLUSTER: u64 = 15_000;
/// Number of agents connected during the measurement.
const AGENTS: usize = 2;
/// The environment variable that sets the number of leader kills.
const TRIALS: &str = "OPTIMUS_GAP_TRIALS";

/// Failover measurements: gaps between acknowledged writes, and the recovery time of killed servers.
#[derive(Default)]
struct FailoverTimes {
    /// Gaps without any fault. This is the noise floor.
    quiet: Vec<Duration>,
    leader_kills: Vec<Duration>,
    leader_transfers: Vec<Duration>,
    /// Time from restarting a killed server until it serves reads and all voters are alive.
    recoveries: Vec<Duration>,
}

impl FailoverTimes {
    fn print(&self) {
        let Self {
            quiet,
            leader_kills: deaths,
            leader_transfers: hand_overs,
            recoveries: returns,
        } = self;
        for (what, times) in [
            (
                "gap in acknowledged writes after kill -9 of the leader",
                deaths,
            ),
            ("the same when it hands over", hand_overs),
            ("the same while nothing happens", quiet),
            ("a killed server was back after", returns),
        ] {
            let mut times = times.clone();
            times.sort();
            let at = |percentile: usize| {
                times
                    .get(times.len().saturating_sub(1) * percentile / 100)
                    .copied()
                    .unwrap_or_default()
            };
            println!(
                "{what}, {} times: median {:.1?}, 99th hundredth {:.1?}, worst {:.1?}",
                times.len(),
                at(50),
                at(99),
                at(100)
            );
        }
    }
}

/// Kills the leader `max_kills` times, or until the cluster reaches its write limit. Before each kill, all servers are
/// up to date and clients are writing. Then transfers leadership the same number of times.
///
/// No agent may lose its lease. This is asserted only in explicit measurement runs, because an agent can stall that
/// long anyway when other tests share the machine. `link/failover.rs` tests agent failover itself.
async fn measure_failovers(
    cluster: &mut Cluster,
    seed: u64,
    max_kills: usize,
    failover_times: &mut FailoverTimes,
) {
    let load_run = LoadRun::start(cluster, seed).await;
    let load = &load_run.load;
    let mut quiet = Vec::new();
    let mut deaths = Vec::new();
    let mut hand_overs = Vec::new();
    let mut died = Instant::now();
    while deaths.len() < max_kills && load.acknowledged() < WRITES_PER_CLUSTER {
        let before = load.now();
        load.wait_more(20).await;
        // Query the leader last, so that the result is still current.
        let leader = cluster.leader().await;
        let at = load.now();
        cluster.servers[leader].kill();
        died = Instant::now();
        load.wait_more(20).await;
        quiet.push(before..at);
        deaths.push(at..load.now());
        let started = Instant::now();
        cluster.start_server(leader);
        cluster.wait_ready(leader).await;
        cluster.wait_voters(cluster.servers.len()).await;
        failover_times.recoveries.push(started.elapsed());
    }
    let is_measured = std::env::var_os(TRIALS).is_some();
    // A leader expires no lease until it has led for a full lease period, so let one lead long enough to notice any
    // loss.
    while is_measured && died.elapsed() < LEASE * 3 / 2 {
        load.wait_more(1).await;
    }
    for _ in 0..deaths.len() {
        let at = load.now();
        let response = cluster
            .api
            .post(
                0,
                "/v1/cluster:transfer-leader",
                "hand-over",
                &json!({}),
                WAIT_TIMEOUT,
            )
            .await;
        load.wait_more(20).await;
        match response {
            Ok(response) if response.is_success() => hand_overs.push(at..load.now()),
            refused => println!("leadership was not handed over: {refused:?}"),
        }
    }
    let (history, events) = load_run.verify(cluster).await;
    let gaps = |windows: Vec<Range<u64>>| {
        windows
            .into_iter()
            .map(|window| history.longest_gap(window))
            .collect::<Vec<_>>()
    };
    failover_times.quiet.extend(gaps(quiet));
    failover_times.leader_kills.extend(gaps(deaths));
    failover_times.leader_transfers.extend(gaps(hand_overs));
    failover_times.print();
    let is_loss = |item: &&Item| matches!(item, Item::Event { body, .. } if body.contains("\"kind\":\"node_down\""));
    let lost: Vec<&Item> = events
        .iter()
        .flat_map(|stream| &stream.items)
        .filter(is_loss)
        .collect();
    println!(
        "leases that agents lost, as all servers tell of them: {}",
        lost.len()
    );
    assert!(
        lost.is_empty() || !is_measured,
        "an agent lost its lease: {lost:?}"
    );
    cluster.wait_nodes_up(AGENTS).await;
}

/// Measures the impact of leader failure and leadership transfer on clients and agents. Times are printed rather than
/// asserted, because the machine is shared.
///
/// Most of a trial is the restart of the killed server, which reapplies up to ten thousand entries. For many trials,
/// use the faster release binaries through `OPTIMUS_BIN`. `OPTIMUS_GAP_SERVERS=5` measures a cluster of five.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gap_after_a_leaders_death_is_measured() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("gaps");
    let trials = rounds(TRIALS, 3) as usize;
    let mut failover_times = FailoverTimes::default();
    let mut cluster = loop {
        let mut cluster =
            Cluster::in_namespaces(rounds("OPTIMUS_GAP_SERVERS", 3) as usize, AGENTS).await;
        for _ in 0..AGENTS {
            cluster.add_agent().await;
        }
        let remaining = trials - failover_times.leader_kills.len();
        measure_failovers(
            &mut cluster,
            seed.wrapping_add(remaining as u64),
            remaining,
            &mut failover_times,
        )
        .await;
        if failover_times.leader_kills.len() >= trials {
            break cluster;
        }
    };
    // A wiped server rejoins under a new id and receives the full state.
    let started = Instant::now();
    cluster.servers[2].kill();
    cluster.wipe_server(2);
    cluster.join_server(2).await;
    cluster.wait_ready(2).await;
    println!("a wiped server was back after {:?}", started.elapsed());
}
