//! Tests that no request fails while releases, nodes, agents, proxies and servers change.

use std::net::Ipv4Addr;

use optimus_tests::harness::wait_for;

use super::load::{Load, Methods, WebSockets, default_rate};
use super::support::{CLI_TIMEOUT, IngressCluster, app};

const HOST: &str = "shop.example.test";
const WEB: &str = "shop/prod/web";
const NO_FAILURES: [&str; 0] = [];

/// The delay keeps requests in flight at all times, and hides the extra hop to another node from canary analysis.
fn web(version: &str, replicas: usize, fields: &str) -> String {
    app(
        "web",
        version,
        &format!("domain = \"{HOST}\"\nreplicas = {replicas}\nenv.APP_DELAY_MS = 35\n{fields}"),
    )
}

/// Starts a cluster that serves `tables`, and returns the addresses of its nodes.
fn serving(nodes: usize, tables: &str) -> (IngressCluster, Vec<Ipv4Addr>) {
    let cluster = IngressCluster::start(1, nodes);
    cluster.deploy("shop", tables);
    cluster.wait_served(&format!("http://{HOST}/"), &[]);
    let addresses = (0..nodes).map(|node| cluster.address(node)).collect();
    (cluster, addresses)
}

/// Returns the names of the nodes that run the two replicas, sorted.
fn nodes_of_web(cluster: &IngressCluster) -> Vec<String> {
    let replicas = cluster.ready_replicas(WEB, 2);
    let mut nodes: Vec<String> = replicas
        .iter()
        .map(|replica| replica["node_name"].as_str().unwrap().to_owned())
        .collect();
    nodes.sort();
    nodes
}

#[test]
fn no_request_fails_during_deployments_a_rollback_and_a_drain() {
    let (cluster, nodes) = serving(2, &web("v1", 2, ""));
    let load = Load::with_backpressure(
        &cluster.runtime,
        &nodes,
        HOST,
        Methods::GetAndPost,
        default_rate(),
    );
    load.expect_served_by("v1", "the start");

    for (version, step, update) in [
        ("v2", "a rolling update", ""),
        (
            "v3",
            "a canary deployment",
            "update = { strategy = \"canary\", steps = [{ weight = 30, bake = \"3s\" }] }",
        ),
        (
            "v4",
            "a blue-green deployment",
            "update = { strategy = \"blue-green\", hold = \"1s\" }",
        ),
    ] {
        let _open = WebSockets::open(&nodes, HOST);
        cluster.deploy("shop", &web(version, 2, update));
        load.expect_served_by(version, step);
    }

    let _open = WebSockets::open(&nodes, HOST);
    cluster.cli(&["rollback", WEB, CLI_TIMEOUT]).expect(0);
    load.expect_served_by("v3", "a rollback");

    let _open = WebSockets::open(&nodes, HOST);
    let drained = nodes_of_web(&cluster).remove(0);
    cluster
        .cli(&["nodes", "drain", &drained, CLI_TIMEOUT])
        .expect(0);
    assert!(!nodes_of_web(&cluster).contains(&drained));
    load.expect_served_by("v3", "a drain");
    assert_eq!(load.stop(), NO_FAILURES);
}

#[test]
fn requests_are_held_during_a_stop_first_update() {
    // With a fixed port and one node, the old replica must stop before the new one starts.
    let web = |version| web(version, 1, "port = 8080\ningress.hold = \"60s\"");
    let (cluster, nodes) = serving(1, &web("v1"));
    let load = Load::start(&cluster.runtime, &nodes, HOST, Methods::GetAndPost);
    load.expect_served_by("v1", "the start");
    let _open = WebSockets::open(&nodes, HOST);
    cluster.deploy("shop", &web("v2"));
    load.expect_served_by("v2", "a stop-first update");
    assert_eq!(load.stop(), NO_FAILURES);
}

#[test]
fn requests_and_websockets_survive_agent_restarts_proxy_upgrades_and_a_server_outage() {
    let (mut cluster, nodes) = serving(2, &web("v1", 2, "distinct_hosts = true"));
    let load = Load::with_backpressure(
        &cluster.runtime,
        &nodes,
        HOST,
        Methods::GetAndPost,
        default_rate(),
    );
    let mut sockets = WebSockets::open(&nodes, HOST);
    let mut expect_undisturbed = |step: &str| {
        load.expect_served_by("v1", step);
        sockets.expect_echo(step);
    };
    let wait_connected = |cluster: &IngressCluster| {
        for replica in ["web-0", "web-1"] {
            cluster.cli_until_success(&[
                "exec",
                "--project",
                "shop",
                "--env",
                "prod",
                replica,
                "--",
                "true",
            ]);
        }
    };
    expect_undisturbed("the start");

    let proxy = cluster.proxy(0).unwrap().pid;
    cluster.restart_agent(0);
    wait_connected(&cluster);
    expect_undisturbed("an agent restart");
    assert_eq!(
        cluster.proxy(0).unwrap().pid,
        proxy,
        "an agent of the same build must keep its proxy"
    );

    for node in 0..2 {
        cluster.upgrade(node);
        wait_connected(&cluster);
        expect_undisturbed("a proxy upgrade");
    }

    cluster.cluster.servers[0].kill();
    expect_undisturbed("a server outage");
    cluster.restart_agent(1);
    expect_undisturbed("an agent restart during a server outage");
    WebSockets::open(&nodes, HOST);
    cluster.cluster.start_server(0);
    wait_connected(&cluster);
    expect_undisturbed("the return of the server");
    assert_eq!(load.stop(), NO_FAILURES);
}

#[test]
fn no_get_request_fails_when_a_node_loses_power() {
    let (mut cluster, nodes) = serving(2, &web("v1", 2, ""));
    assert_eq!(nodes_of_web(&cluster), ["host-0", "host-1"]);
    let load = Load::start(&cluster.runtime, &nodes[..1], HOST, Methods::Get);
    load.expect_served_by("v1", "the start");

    cluster.cluster.power_off_agent(1);
    wait_for("the lost replica to be replaced", || {
        (nodes_of_web(&cluster) == ["host-0", "host-0"]).then_some(())
    });
    load.expect_served_by("v1", "the loss of a node");
    assert_eq!(load.stop(), NO_FAILURES);
}

/// The canary passes its health checks, so only the ingress can detect its errors.
#[test]
fn canary_that_fails_a_tenth_of_its_requests_is_rolled_back() {
    let canary = "update = { strategy = \"canary\", steps = [{ weight = 50, bake = \"10m\" }] }";
    let (cluster, nodes) = serving(1, &web("v1", 2, canary));
    let stable = || {
        cluster
            .ready_replicas(WEB, 2)
            .iter()
            .map(|replica| replica["id"].clone())
            .collect::<Vec<_>>()
    };
    let before = stable();
    let load = Load::start(&cluster.runtime, &nodes, HOST, Methods::GetAndPost);

    let output = cluster
        .try_deploy(
            "shop",
            &web("v2", 2, &format!("env.APP_ERROR_EVERY = 10\n{canary}")),
        )
        .expect(6)
        .all();
    assert!(
        output.contains("requests to the new replicas failed"),
        "{output}"
    );
    assert_eq!(stable(), before, "the old replicas must keep running");
    let failures = load.stop();
    assert!(
        !failures.is_empty()
            && failures
                .iter()
                .all(|failure| failure.contains("500 Internal Server Error v2")),
        "{failures:#?}"
    );

    let load = Load::start(&cluster.runtime, &nodes, HOST, Methods::GetAndPost);
    load.expect_served_by("v1", "the time after the rollback");
    assert_eq!(load.stop(), NO_FAILURES);
}
