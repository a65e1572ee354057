//! Servers that die or freeze under load.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use optimus_control_plane::gateway::LEASE;
use optimus_host::failpoint;
use optimus_tests::api_client::{Answer, ApiClient};
use optimus_tests::cluster::Cluster;
use optimus_tests::dice::Dice;
use optimus_tests::event_stream::Item;
use optimus_tests::harness::{PATIENCE, wait_for};
use optimus_tests::load;
use serde_json::{Value, json};

use crate::{ONE, Trial, rounds, seed};

/// Where a server kills itself, of the points that it passes all the time: snapshots and purges come with ten thousand entries.
const POINTS: [&str; 6] = ["log.before_sync", "log.after_sync", "vote.before_sync", "vote.after_sync", "apply.before", "apply.after"];

/// A server dies exactly around a flush, a vote or an apply, and is started again.
async fn die_at_a_point(cluster: &mut Cluster, dice: &mut Dice) {
    let (victim, point) = (dice.below(3) as usize, dice.pick(&POINTS));
    let votes = point.starts_with("vote.");
    let armed = format!("{point}=kill@{}", if votes { 1 } else { 1 + dice.below(50) });
    println!("server {victim} dies at {armed}");
    cluster.servers[victim].kill();
    cluster.servers[victim].env = vec![(failpoint::VARIABLE.to_owned(), armed)];
    cluster.start_server(victim);
    let mut down = vec![victim];
    if votes {
        // The two that are left need each other's vote.
        let leader = cluster.leader().await;
        cluster.servers[leader].kill();
        down.push(leader);
    }
    assert_eq!(cluster.servers[victim].wait_ended(), None, "it was to be killed, and has ended by itself");
    cluster.servers[victim].env.clear();
    down.iter().for_each(|n| cluster.start_server(*n));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_of_any_and_of_all_servers_lose_no_acknowledged_write() {
    let _one = ONE.lock().await;
    let seed = seed("kills");
    let mut dice = Dice(seed);
    let mut cluster = Cluster::in_namespaces(3, 2).await;
    cluster.add_agent().await;
    cluster.add_agent().await;
    let trial = Trial::start(&cluster, seed).await;
    for round in 0..rounds("OPTIMUS_CLUSTER_ROUNDS", 10) {
        if round % 5 == 4 {
            die_at_a_point(&mut cluster, &mut dice).await;
            trial.load.wait_more(10).await;
            continue;
        }
        let victims = match dice.below(4) {
            0 => vec![0, 1, 2],
            1 => vec![cluster.leader().await],
            _ => vec![dice.below(3) as usize],
        };
        println!("round {round}: kill -9 of {victims:?}");
        victims.iter().for_each(|n| cluster.servers[*n].kill());
        // Sometimes the others go on for a while, sometimes it is back before they notice.
        tokio::time::sleep(Duration::from_millis(dice.below(1500))).await;
        victims.iter().for_each(|n| cluster.start_server(*n));
        trial.load.wait_more(10).await;
    }
    let (history, _) = trial.judge(&cluster).await;
    assert!(history.acknowledged() > 100, "only {} writes", history.acknowledged());
    cluster.wait_nodes_up(2).await; // agents come back by themselves
}

fn deployment(answer: &Answer) -> String {
    answer.body["deployments"][0]["id"].as_str().unwrap_or_else(|| panic!("no deployment in {}", answer.body)).to_owned()
}

/// Sends a deploy to a server until it is answered, and gives the deployment of the answer.
async fn deployed(api: &ApiClient, server: usize, key: &str, body: &Value) -> String {
    let end = Instant::now() + PATIENCE;
    loop {
        let last = match api.post(server, "/v1/deploy", key, body, Duration::from_secs(10)).await {
            Ok(answer) if answer.is_success() => return deployment(&answer),
            Ok(answer) => format!("{} {}", answer.status, answer.body),
            Err(error) => format!("{error:#}"),
        };
        assert!(Instant::now() < end, "server {server} does not deploy: {last}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_post_repeated_across_a_kill_has_one_effect_and_the_same_answer() {
    let _one = ONE.lock().await;
    let mut dice = Dice(seed("repeats"));
    let mut cluster = Cluster::in_namespaces(3, 0).await;
    let mut all = BTreeSet::new();
    let rounds = rounds("OPTIMUS_CLUSTER_ROUNDS", 3);
    for round in 0..rounds {
        let victim = cluster.leader().await;
        let (api, key, body) = (cluster.api.clone(), format!("repeated-{round}"), load::spec(round, 1));
        let first = tokio::spawn({
            let (api, key, body) = (api.clone(), key.clone(), body.clone());
            async move { api.post(victim, "/v1/deploy", &key, &body, Duration::from_secs(10)).await }
        });
        // Before it has taken the request, while it works on it, or when it has answered.
        tokio::time::sleep(Duration::from_millis(dice.below(20))).await;
        cluster.servers[victim].kill();
        let first = first.await.expect("a request does not panic").ok().filter(Answer::is_success);
        let mut answers: BTreeSet<String> = first.iter().map(deployment).collect();
        for other in (0..3).filter(|other| *other != victim) {
            answers.insert(deployed(&api, other, &key, &body).await);
        }
        cluster.start_server(victim);
        answers.insert(deployed(&api, victim, &key, &body).await);
        assert_eq!(answers.len(), 1, "one request, several deployments");
        all.extend(answers);
    }
    let kept = cluster.api.get(0, "/v1/deployments?page_size=1000", PATIENCE).await.expect("an answer");
    assert_eq!((kept.body["items"].as_array().map(Vec::len), all.len() as u64), (Some(rounds as usize), rounds), "{}", kept.body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_freezes_and_goes_on_answers_nothing_old() {
    let _one = ONE.lock().await;
    let seed = seed("freezes");
    let mut dice = Dice(seed);
    let cluster = Cluster::in_namespaces(3, 0).await;
    let trial = Trial::start(&cluster, seed).await;
    for round in 0..rounds("OPTIMUS_CLUSTER_ROUNDS", 2) {
        let leader = cluster.leader().await;
        println!("round {round}: server {leader} freezes");
        cluster.servers[leader].pause();
        // The others elect and write on; then the old one wakes up and still believes that it leads.
        trial.load.wait_more(20 + dice.below(40)).await;
        cluster.servers[leader].resume();
        trial.load.wait_more(20).await;
    }
    trial.judge(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_server_is_told_of_once_and_so_is_its_return() {
    let _one = ONE.lock().await;
    let mut cluster = Cluster::in_namespaces(3, 0).await;
    let victim = (cluster.leader().await + 1) % 3;
    let peer = format!("peer={} ", cluster.server_id(victim).await);
    let others = [(victim + 1) % 3, (victim + 2) % 3];
    let told = |log: &str, what: &str| log.lines().filter(|line| line.contains(what) && line.contains(&peer)).count();
    let open = |log: &str| told(log, "a server does not answer") - told(log, "a server answers again");
    cluster.servers[victim].kill();
    wait_for("its death to be told", || others.into_iter().find(|n| open(&cluster.servers[*n].output()) > 0));
    cluster.start_server(victim);
    cluster.wait_voters(3).await;
    let logs = wait_for("its return to be told", || {
        let logs = others.map(|n| cluster.servers[n].output());
        logs.iter().any(|log| told(log, "a server answers again") > 0).then_some(logs)
    });
    for log in logs {
        assert!(open(&log) <= 1 && !log.contains("openraft::replication"), "{log}");
    }
}

/// Writes after which leaders go on ending in a fresh cluster: one keeps the answers to 25,000 of one user, and then takes no more.
const WRITES_OF_CLUSTER: u64 = 15_000;
/// Agents that watch it.
const AGENTS: usize = 2;
/// Says how many deaths of leaders are wanted.
const TRIALS: &str = "OPTIMUS_GAP_TRIALS";

/// What it costs when a leader ends: times without an acknowledged write, and how long a killed server is missed.
#[derive(Default)]
struct Costs {
    /// While nothing happened. No less can be measured.
    quiet: Vec<Duration>,
    deaths: Vec<Duration>,
    hand_overs: Vec<Duration>,
    /// From the start of a killed server until it answered reads and all were heard again.
    returns: Vec<Duration>,
}

impl Costs {
    fn print(&self) {
        let Self { quiet, deaths, hand_overs, returns } = self;
        for (what, times) in [
            ("gap in acknowledged writes after kill -9 of the leader", deaths),
            ("the same when it hands over", hand_overs),
            ("the same while nothing happens", quiet),
            ("a killed server was back after", returns),
        ] {
            let mut times = times.clone();
            times.sort();
            let at = |hundredth: usize| times.get(times.len().saturating_sub(1) * hundredth / 100).copied().unwrap_or_default();
            println!("{what}, {} times: median {:.1?}, 99th hundredth {:.1?}, worst {:.1?}", times.len(), at(50), at(99), at(100));
        }
    }
}

/// Kills the leader `most` times, or until the cluster has had its writes: each time all servers are there, have caught up, and clients
/// write. Then as many leaders hand over. No agent loses its lease by any of it: judged where a measurement was asked for, as beside
/// other tests one may be silent for so long by itself. What moves agents in time has tests of its own (`link/moving.rs`).
async fn end_leaders(cluster: &mut Cluster, seed: u64, most: usize, costs: &mut Costs) {
    let trial = Trial::start(cluster, seed).await;
    let load = &trial.load;
    let (mut quiet, mut deaths, mut hand_overs) = (Vec::new(), Vec::new(), Vec::new());
    let mut died = Instant::now();
    while deaths.len() < most && load.acknowledged() < WRITES_OF_CLUSTER {
        let before = load.now();
        load.wait_more(20).await;
        // Asked last, so that it is still the one that leads.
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
        costs.returns.push(started.elapsed());
    }
    let is_measured = std::env::var_os(TRIALS).is_some();
    // Who leads for less than a lease finds no agent's over: one has to lead long enough to notice whom the deaths have cost it.
    while is_measured && died.elapsed() < LEASE * 3 / 2 {
        load.wait_more(1).await;
    }
    for _ in 0..deaths.len() {
        let at = load.now();
        let answer = cluster.api.post(0, "/v1/cluster:transfer-leader", "hand-over", &json!({}), PATIENCE).await;
        load.wait_more(20).await;
        match answer {
            Ok(answer) if answer.is_success() => hand_overs.push(at..load.now()),
            refused => println!("leadership was not handed over: {refused:?}"),
        }
    }
    let (history, events) = trial.judge(cluster).await;
    let gaps = |windows: Vec<Range<u64>>| windows.into_iter().map(|window| history.longest_gap(window)).collect::<Vec<_>>();
    costs.quiet.extend(gaps(quiet));
    costs.deaths.extend(gaps(deaths));
    costs.hand_overs.extend(gaps(hand_overs));
    costs.print();
    let is_loss = |item: &&Item| matches!(item, Item::Event { body, .. } if body.contains("\"kind\":\"node_down\""));
    let lost: Vec<&Item> = events.iter().flat_map(|stream| &stream.items).filter(is_loss).collect();
    println!("leases that agents lost, as all servers tell of them: {}", lost.len());
    assert!(lost.is_empty() || !is_measured, "an agent lost its lease: {lost:?}");
    cluster.wait_nodes_up(AGENTS).await;
}

/// What clients and agents notice when a leader dies or hands over. Times are printed, not judged: this machine is shared.
///
/// Most of a trial is the start of the killed server, which applies up to ten thousand entries anew. For many trials take the binaries
/// that ship, which are faster at it: `OPTIMUS_BIN`. `OPTIMUS_GAP_SERVERS=5` measures a cluster of five.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gap_after_a_leaders_death_is_measured() {
    let _one = ONE.lock().await;
    let seed = seed("gaps");
    let trials = rounds(TRIALS, 3) as usize;
    let mut costs = Costs::default();
    let mut cluster = loop {
        let mut cluster = Cluster::in_namespaces(rounds("OPTIMUS_GAP_SERVERS", 3) as usize, AGENTS).await;
        for _ in 0..AGENTS {
            cluster.add_agent().await;
        }
        let left = trials - costs.deaths.len();
        end_leaders(&mut cluster, seed.wrapping_add(left as u64), left, &mut costs).await;
        if costs.deaths.len() >= trials {
            break cluster;
        }
    };
    // A server that was wiped comes back under a new id and gets everything.
    let started = Instant::now();
    cluster.servers[2].kill();
    cluster.wipe_server(2);
    cluster.join_server(2).await;
    cluster.wait_ready(2).await;
    println!("a wiped server was back after {:?}", started.elapsed());
}
