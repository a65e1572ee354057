//! Runs simulated agents over real QUIC against a real server: a lost host, returning hosts and crashing replicas.
//! `OPTIMUS_SIM_AGENTS` sets their number. For a run with 1,000, use `scripts/bench nodes`.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_api_types::v1::Event;
use optimus_common::{Bytes, Millicores};
use optimus_control_plane::gateway::{HEARTBEAT, LEASE};
use optimus_host::env::HostEnv;
use optimus_test_support::until;
use optimus_tests::harness::Sandbox;
use optimus_tests::sim_agents::{Fleet, FleetConfig, raise_file_limit};

use crate::CLUSTER_LOCK;

const PER_AGENT: usize = 25;
/// Generous, because the machine may be busy and the server is a debug build.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum delay from lease expiry until a host is marked down, and from then until all its replicas are placed
/// elsewhere. It is measured on the server's clock, so scheduling delays of this process do not count.
const LATE_MAX: Duration = Duration::from_secs(10);

async fn fleet(sandbox: &Sandbox, agents: usize) -> Fleet {
    raise_file_limit().unwrap();
    let uses = agents.to_string();
    let token = sandbox
        .run(&["nodes", "join-token", "--uses", &uses, "--json"])
        .expect(0)
        .json()["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let config = FleetConfig {
        token,
        agents,
        prefix: "sim".into(),
        dir: sandbox.path("agents"),
        join_concurrency: 16,
        cpu: Millicores(8000),
        memory: Bytes(32 << 30),
        zones: 0,
        proxies: false,
    };
    let fleet = Fleet::start(&config, &HostEnv::new()).await.unwrap();
    fleet.wait_connected(agents, WAIT_TIMEOUT).await.unwrap();
    fleet
}

fn deploy(sandbox: &Sandbox, name: &str, replicas: usize, script: &str) {
    let text = format!(
        "project = \"load\"\nname = \"{name}\"\nrun = [\"sleep\", \"100000\"]\nreplicas = {replicas}\ncpu = 0.01\nmemory = \"1M\"\n\
         [env]\nMOCK = \"{script}\"\n[update]\ndeadline = \"30m\"\n"
    );
    let dir = sandbox.project(name, &[("optimus.toml", &text)]);
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--no-wait"])
        .expect(0);
}

/// The number of ready replicas, according to the server.
fn ready(sandbox: &Sandbox) -> u64 {
    let out = sandbox.run(&["status", "--json"]);
    if out.code == 0 {
        out.json()["status"]["replicas_ready"].as_u64().unwrap_or(0)
    } else {
        0
    }
}

/// The events after an index, or the most recent ones.
fn events(sandbox: &Sandbox, since: Option<u64>) -> Vec<Event> {
    let since = since.map(|index| index.to_string());
    let args: Vec<&str> = ["events", "--json"]
        .into_iter()
        .chain(since.iter().flat_map(|index| ["--since", index]))
        .collect();
    sandbox
        .run(&args)
        .expect(0)
        .stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Whether each slot runs exactly once across the connected hosts.
fn every_slot_runs_once(fleet: &Fleet, expected: usize) -> bool {
    let mut slots: BTreeMap<(String, u32), u32> = BTreeMap::new();
    for agent in fleet.agents.iter().filter(|a| a.connected()) {
        for replica in agent.host().replicas().into_iter().filter(|c| c.running) {
            *slots
                .entry((replica.key.to_string(), replica.index))
                .or_default() += 1;
        }
    }
    slots.len() == expected && slots.values().all(|n| *n == 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_of_a_lost_host_are_rescheduled() {
    let _guard = CLUSTER_LOCK.lock().await;
    let agents = crate::rounds("OPTIMUS_SIM_AGENTS", 200) as usize;
    let replicas = agents * PER_AGENT;
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let mut fleet = fleet(&sandbox, agents).await;
    deploy(&sandbox, "web", replicas, "");
    fleet
        .wait(WAIT_TIMEOUT, |t| t.running >= replicas)
        .await
        .unwrap();
    until("the server to report all replicas ready", || {
        ready(&sandbox) == replicas as u64
    })
    .await;
    assert!(
        fleet.totals().sets <= 3 * replicas as u64,
        "{:?}",
        fleet.totals()
    );

    // A host loses power.
    let before = events(&sandbox, None).last().unwrap().index;
    // Exclude replicas that were asked to stop.
    let running = fleet.agents[7]
        .host()
        .replicas()
        .into_iter()
        .filter(|c| c.running);
    let lost_slots: Vec<String> = running.map(|c| format!("{}-{}", c.key, c.index)).collect();
    let at = HostEnv::new().clock.now();
    let lost = fleet.kill_and_wait_replaced(7, WAIT_TIMEOUT).await.unwrap();
    println!(
        "the {} copies of a lost host ran elsewhere after {:?} to {:?}",
        lost.replicas, lost.first, lost.last
    );
    assert!(lost.replicas >= PER_AGENT / 2, "{lost:?}");
    let new_events = events(&sandbox, Some(before));
    let host = format!("node/{}", fleet.agents[7].name);
    let down = new_events
        .iter()
        .find(|e| e.kind == "node_down" && e.subject == host)
        .unwrap();
    let lease = down.at.since(at).as_duration();
    assert!(
        lease >= LEASE - 2 * HEARTBEAT,
        "marked down after {lease:?}, before its lease expired"
    );
    assert!(
        lease <= LEASE + LATE_MAX,
        "marked down too late, after {lease:?}"
    );
    for replica in &lost_slots {
        let placed = new_events
            .iter()
            .find(|e| e.kind == "copy_placed" && e.subject == *replica && e.index > down.index);
        let after = placed
            .unwrap_or_else(|| panic!("{replica} was not placed again"))
            .at
            .since(down.at)
            .as_duration();
        assert!(
            after <= LATE_MAX,
            "{replica} was placed {after:?} after its host was marked down"
        );
    }

    // Another host is only partitioned. Its replicas keep running and are replaced. After reconnecting, it stops the
    // replaced ones.
    let cut = fleet.agents[9].host().count().running;
    fleet.disconnect(9);
    until("the partitioned host to be marked down", || {
        !fleet.agents[9].connected() && ready(&sandbox) == replicas as u64
    })
    .await;
    assert_eq!(
        fleet.agents[9].host().count().running,
        cut,
        "a partitioned host must keep its replicas running"
    );
    fleet.reconnect(9);
    fleet.restart(7);
    fleet.wait_connected(agents, WAIT_TIMEOUT).await.unwrap();
    until("each slot to run once", || {
        every_slot_runs_once(&fleet, replicas)
    })
    .await;
    fleet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_replicas_follow_their_scripts() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let mut fleet = fleet(&sandbox, 3).await;
    deploy(&sandbox, "slow", 2, "start=300ms ready=500ms");
    deploy(&sandbox, "crashes", 1, "crash=200ms code=7 crashes=1");
    deploy(&sandbox, "never", 1, "ready=never");
    let copies = sandbox.ready_replicas("slow", 2);
    assert!(copies.iter().all(|c| c["restarts"] == 0), "{copies:?}");
    let copies =
        optimus_tests::harness::wait_for("a copy that crashed once to be up again", || {
            let copies = sandbox.replicas("crashes");
            (copies.len() == 1 && copies[0]["ready"] == true && copies[0]["restarts"] == 1)
                .then_some(copies)
        });
    assert_eq!(copies[0]["last_exit"]["code"], 7, "{copies:?}");
    optimus_tests::harness::wait_for("a copy that is never ready to run", || {
        let copies = sandbox.replicas("never");
        (copies.len() == 1 && copies[0]["phase"] == "running" && copies[0]["ready"] == false)
            .then_some(())
    });
    // A frozen host is marked down like a dead one.
    let host = fleet
        .agents
        .iter()
        .position(|a| a.host().count().ready > 0)
        .unwrap();
    fleet.freeze(host);
    until("the frozen host to be down", || {
        sandbox.run(&["nodes", "--json"]).json()["items"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|n| n["phase"] == "down")
            .count()
            == 1
    })
    .await;
    fleet.thaw(host);
    fleet.wait_connected(3, WAIT_TIMEOUT).await.unwrap();
    sandbox.ready_replicas("slow", 2);
    fleet.stop().await;
}
