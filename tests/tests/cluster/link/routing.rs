//! Routing tables and their acknowledgements, with simulated proxies.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use optimus_common::spec::Port;
use optimus_common::spec::network::Route;
use optimus_common::{Bytes, Millicores, Name, Timestamp, WorkloadKey};
use optimus_core::state::{RecoveryHold, Release, State, Workload};
use optimus_tests::sim_agents::proxy::TableSummary;
use optimus_tests::sim_agents::{Fleet, FleetConfig};

use super::support::{Server, TestEnv, WAIT_TIMEOUT, until};

fn key() -> WorkloadKey {
    let name = |text: &str| Name::new(text).unwrap();
    WorkloadKey {
        project: name("shop"),
        environment: name("prod"),
        workload: name("web"),
    }
}

/// Starts a server, and agents with proxies. Returns once all have a table.
async fn start(test: &TestEnv, dir: &Path, agents: usize) -> (Server, Fleet) {
    let server = Server::start(test, dir).await;
    let config = FleetConfig {
        token: server.token(agents as u32).await,
        agents,
        prefix: "sim".into(),
        dir: dir.join("agents"),
        join_concurrency: 8,
        cpu: Millicores(1000),
        memory: Bytes(1 << 30),
        zones: 0,
        proxies: true,
    };
    let fleet = Fleet::start(&config, &test.env).await.unwrap();
    fleet.wait_connected(agents, WAIT_TIMEOUT).await.unwrap();
    until("every proxy has a table", || {
        all_tables(&fleet, |table| table.updates > 0)
    })
    .await;
    (server, fleet)
}

fn all_tables(fleet: &Fleet, condition: impl Fn(&TableSummary) -> bool) -> bool {
    fleet
        .agents
        .iter()
        .all(|agent| agent.host().proxy().with_table(&condition))
}

/// Makes `web` a service with this domain, and starts a new endpoint generation.
fn route(state: &mut State, host: &str) {
    let mut spec = super::spec();
    spec.ports = vec![Port {
        name: Name::new("http").unwrap(),
        fixed: None,
    }];
    spec.network.domains = vec![Route {
        host: host.into(),
        path: String::new(),
    }];
    let number = state
        .workloads
        .get(&key())
        .map_or(1, |workload| workload.release + 1);
    let release = Release {
        is_from_compose: false,
        key: key(),
        number,
        spec: Arc::new(spec),
        source: None,
        created_at: Timestamp(1),
        force_restart: false,
        secrets: Default::default(),
        held: false,
        origin: None,
        commit: None,
        overrides: None,
    };
    let workload = Workload {
        key: key(),
        release: number,
        newest: number,
        stable: None,
        last_open_release: None,
        replicas: 1,
        stopped: false,
        stop_cause: None,
        removing: false,
        created_at: Timestamp(1),
        updated_at: Timestamp(1),
        revision: number,
        // A release gets traffic only once its workload has a deployment.
        deployment: Some(optimus_common::DeploymentId(Default::default())),
        held: None,
        file: None,
        autoscaling: None,
        maintenance: None,
    };
    state.releases.insert((key(), number), Arc::new(release));
    state.workloads.insert(key(), Arc::new(workload));
    state.routes.insert(key(), state.index + 1);
}

async fn routed(fleet: &Fleet, host: &str) {
    until("every proxy has the route", || {
        fleet
            .agents
            .iter()
            .all(|agent| agent.host().proxy().route_arrival(host).is_some())
    })
    .await;
}

fn is_acknowledged(server: &Server) -> bool {
    let state = server.store.now();
    state.routers.len() == 1
        && state
            .routers
            .values()
            .all(|row| row.generation >= state.routes[&key()])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_change_reaches_many_proxies_with_one_write() {
    const AGENTS: usize = 50;
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let (server, mut fleet) = start(&test, dir.path(), AGENTS).await;
    until("every proxy knows all nodes", || {
        all_tables(&fleet, |table| table.peers.len() == AGENTS)
    })
    .await;
    assert!(
        server.store.now().routers.is_empty(),
        "a cluster without ports needs no router"
    );
    server.store.edit(|state| route(state, "a.localhost"));
    until("the first route is acknowledged", || {
        is_acknowledged(&server)
    })
    .await;

    let writes = server.store.proposals.load(Ordering::Relaxed);
    fleet.agents[0].host().proxy().stall(true);
    server.store.edit(|state| route(state, "b.localhost"));
    routed(&fleet, "b.localhost").await;
    assert!(
        !is_acknowledged(&server),
        "the server must wait for its slowest proxy"
    );
    fleet.agents[0].host().proxy().stall(false);
    until("the second route is acknowledged", || {
        is_acknowledged(&server)
    })
    .await;
    assert_eq!(server.store.proposals.load(Ordering::Relaxed) - writes, 1);

    // A table precedes a desired set, so the set's arrival proves that no table was sent for the writes before it.
    let generation = server.store.now().routes[&key()];
    server.store.place(fleet.agents[0].identity.node);
    until("the desired set arrives", || {
        fleet.agents[0].host().count().allocs == 1
    })
    .await;
    assert!(
        all_tables(&fleet, |table| table.generation == generation),
        "unrelated writes must not move the generation"
    );

    fleet.stop().await;
    until("the sessions have ended", || {
        server.gateway.connected().is_empty()
    })
    .await;
    server.store.edit(|state| route(state, "c.localhost"));
    until(
        "a server without proxies acknowledges changes itself",
        || is_acknowledged(&server),
    )
    .await;
    server.stop().await;
}

#[tokio::test]
async fn table_changes_wait_for_the_end_of_a_recovery_hold() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let (server, mut fleet) = start(&test, dir.path(), 1).await;
    server.store.edit(|state| {
        state.cluster.as_mut().unwrap().recovery_hold = Some(RecoveryHold::default());
        route(state, "a.localhost");
    });
    fleet.restart(0);
    fleet.wait_connected(1, WAIT_TIMEOUT).await.unwrap();
    server
        .store
        .edit(|state| state.cluster.as_mut().unwrap().recovery_hold = None);
    routed(&fleet, "a.localhost").await;
    assert!(
        all_tables(&fleet, |table| table.updates == 1),
        "the restarted agent's first table must follow the hold"
    );
    fleet.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn only_ingress_nodes_get_the_api_route() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let (server, mut fleet) = start(&test, dir.path(), 2).await;
    let has_api_route = |n: usize| {
        fleet.agents[n]
            .host()
            .proxy()
            .with_table(|table| table.has_api_route)
    };
    server.store.edit(|state| {
        Arc::make_mut(&mut state.ingress).settings.api_domain = Some("api.localhost".into())
    });
    until("both nodes have the API route", || {
        has_api_route(0) && has_api_route(1)
    })
    .await;
    server.store.edit(|state| {
        Arc::make_mut(&mut state.ingress).settings.ingress_label =
            Some(("role".into(), "edge".into()));
        Arc::make_mut(state.nodes.get_mut(&fleet.agents[0].identity.node).unwrap())
            .labels
            .insert("role".into(), "edge".into());
    });
    let generation = server.store.now().index;
    until("both nodes have the new table", || {
        all_tables(&fleet, |table| table.generation >= generation)
    })
    .await;
    assert_eq!((has_api_route(0), has_api_route(1)), (true, false));
    fleet.stop().await;
    server.stop().await;
}
