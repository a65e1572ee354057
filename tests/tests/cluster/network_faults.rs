//! Tests with seeded network faults between servers, injected by a proxy in front of each, and with clock jumps.

use std::time::{Duration, Instant};

use optimus_tests::chaos_proxy::{Direction, Faults};
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::WAIT_TIMEOUT;
use optimus_tests::rng::TestRng;

use crate::{CLUSTER_LOCK, LoadRun, rounds, seed};

/// Extra rounds allowed until every server has seen every kind of fault. A low fault rate can miss a hundred datagrams
/// in a row.
const MORE_ROUNDS: u64 = 30;

fn random_faults(rng: &mut TestRng) -> Faults {
    Faults {
        delay: Duration::from_millis(rng.below(30)),
        jitter: Duration::from_millis(rng.below(40)),
        loss: rng.fraction() * 0.05,
        duplicate: rng.fraction() * 0.1,
        reorder: rng.fraction() * 0.2,
        hold: Duration::from_millis(rng.below(60)),
        blackhole: false,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delay_duplication_reordering_and_one_way_silence_are_survived() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("weather");
    let mut rng = TestRng(seed);
    let cluster = Cluster::behind_proxies(3, seed).await;
    let load_run = LoadRun::start(&cluster, seed).await;
    let counts = || {
        cluster
            .proxies()
            .iter()
            .map(|p| p.counts(Direction::ToServer))
            .collect::<Vec<_>>()
    };
    let min_rounds = rounds("OPTIMUS_CLUSTER_ROUNDS", 3);
    let mut round = 0;
    while round < min_rounds
        || !counts()
            .iter()
            .all(|c| c.lost > 0 && c.duplicated > 0 && c.reordered > 0)
    {
        assert!(
            round < min_rounds + MORE_ROUNDS,
            "not every kind of fault was injected, so the test proves nothing: {:?}",
            counts()
        );
        for proxy in cluster.proxies() {
            proxy.set(Direction::ToServer, random_faults(&mut rng));
            proxy.set(Direction::FromServer, random_faults(&mut rng));
        }
        let silent = rng.below(3) as usize;
        let direction = if rng.below(2) == 0 {
            Direction::ToServer
        } else {
            Direction::FromServer
        };
        if round % 2 == 1 {
            println!("round {round}: nothing passes the proxy of server {silent} {direction:?}");
            cluster.proxies()[silent].set(direction, Faults::blackhole());
        }
        load_run.load.wait_more(30).await;
        round += 1;
    }
    println!("{:?}", counts());
    cluster.proxies().iter().for_each(|proxy| proxy.heal());
    load_run.verify(&cluster).await;
}

/// Simulates servers on two continents: the round trip exceeds half the election timeout used within a site.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_with_200ms_round_trip_elect_a_leader_and_commit() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("far");
    let cluster = Cluster::behind_proxies(3, seed).await;
    let far = Faults {
        delay: Duration::from_millis(100),
        ..Faults::default()
    };
    for proxy in cluster.proxies() {
        proxy.set(Direction::ToServer, far);
        proxy.set(Direction::FromServer, far);
    }
    let load_run = LoadRun::start(&cluster, seed).await;
    load_run.load.wait_more(10).await;
    // Cut off the leader, the only server whose latency the others have observed so far.
    let leader = cluster.leader().await;
    cluster.proxies()[leader].set(Direction::ToServer, Faults::blackhole());
    cluster.proxies()[leader].set(Direction::FromServer, Faults::blackhole());
    load_run.load.wait_more(10).await;
    cluster.proxies().iter().for_each(|proxy| proxy.heal());
    load_run.verify(&cluster).await;
}

/// Debian's paths of libfaketime, which fakes the wall clock.
const FAKETIME: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clocks_that_jump_lose_nothing() {
    let _guard = CLUSTER_LOCK.lock().await;
    let seed = seed("clocks");
    let mut rng = TestRng(seed);
    let library = FAKETIME
        .iter()
        .find(|path| std::path::Path::new(path).exists())
        .expect("libfaketime is installed by scripts/setup");
    let mut cluster = Cluster::in_namespaces(3, 0).await;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let offset = |n: usize| dir.path().join(format!("offset-{n}"));
    for n in 0..3 {
        std::fs::write(offset(n), "+0s").expect("a file");
        let set = |name: &str, value: String| (name.to_owned(), value);
        cluster.servers[n].env = vec![
            set("LD_PRELOAD", (*library).to_owned()),
            set("FAKETIME_TIMESTAMP_FILE", offset(n).display().to_string()),
            set("FAKETIME_NO_CACHE", "1".to_owned()),
            // Setting a real clock does not affect the monotonic clock.
            set("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            set("DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        cluster.servers[n].kill();
        cluster.start_server(n);
        cluster.wait_voters(3).await;
    }
    let load_run = LoadRun::start(&cluster, seed).await;
    for round in 0..rounds("OPTIMUS_CLUSTER_ROUNDS", 4) {
        let server = if round % 2 == 0 {
            cluster.leader().await
        } else {
            rng.below(3) as usize
        };
        let jump = rng.pick(&["+3600s", "-3600s", "+86400s", "-86400s", "+20s", "+0s"]);
        println!("round {round}: the clock of server {server} jumps to {jump}");
        // Replace the file atomically, since a partly written number would be a different offset.
        let temp_file = dir.path().join("beside");
        std::fs::write(&temp_file, jump)
            .and_then(|()| std::fs::rename(&temp_file, offset(server)))
            .expect("a file");
        load_run.load.wait_more(30).await;
        let expected_offset: i64 = jump.trim_end_matches('s').parse().expect("seconds");
        // Check the jump against the server's log timestamps, which follow it after a short delay.
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            let log = cluster.servers[server].output();
            let logged_at = log.lines().rev().find_map(|line| {
                line.split_whitespace()
                    .next()?
                    .parse::<jiff::Timestamp>()
                    .ok()
            });
            let ahead = logged_at.expect("a time in the log").as_second()
                - jiff::Timestamp::now().as_second();
            if (ahead - expected_offset).abs() < 15 {
                break;
            }
            assert!(
                Instant::now() < end,
                "the clock of server {server} is {ahead} s ahead, not {expected_offset}: nothing was proven"
            );
            load_run.load.wait_more(1).await;
        }
    }
    load_run.verify(&cluster).await;
}
