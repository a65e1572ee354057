//! Tests what a load balancer needs from the ingress: the health path and the fallback certificate. Needs root.

use optimus_tests::harness::wait_for;

use super::hosts::{Fault, ThreeHosts};
use super::support::{IngressCluster, NodeOptions, app, on_node};

/// The exit code of curl for a failed TLS handshake.
const HANDSHAKE_FAILED: i32 = 35;

#[test]
fn load_balancer_connects_without_a_name_and_detects_an_isolated_node() {
    let fixture = IngressCluster::start(1, 3);
    let fields = format!("domain = \"shop.test\"\n{}", on_node(0));
    fixture.deploy("shop", &app("web", "v1", &fields));
    fixture.wait_served("http://shop.test/", &[]);
    check_fallback_certificate(&fixture);
    check_health_path(&fixture);
}

#[test]
fn isolated_host_is_unhealthy_although_it_runs_a_server() {
    let mut hosts = ThreeHosts::start(NodeOptions::default());
    hosts
        .cli(&["domains", "set", "--api-domain", "api.test"])
        .expect(0);
    (0..3).for_each(|host| wait_for_status(&hosts, host, "200"));
    hosts.inject(Fault::Isolate(0));
    wait_for_status(&hosts, 0, "503");
    wait_for_status(&hosts, 1, "200");
    hosts.heal();
    wait_for_status(&hosts, 0, "200");
}

fn check_fallback_certificate(fixture: &IngressCluster) {
    // For an IP address, curl sends no server name.
    let by_address = format!("https://{}/", fixture.address(0));
    let args = [
        "--insecure",
        "--header",
        "Host: shop.test",
        "--write-out",
        "%{certs}",
    ];
    let wait_for_certificate = |name: &str| {
        for url in [by_address.as_str(), "https://unknown.test/"] {
            wait_for(&format!("{url} to present {name}"), || {
                let response = fixture.curl(0, url, &args).stdout;
                (response.starts_with("v1") && response.contains(name)).then_some(())
            });
        }
    };
    let choose = |name: &str| fixture.cli(&["domains", "set", "--fallback-certificate", name]);
    wait_for_certificate("Optimus fallback certificate");

    assert!(choose("origin").stderr.contains("no certificate origin"));
    let origin = rcgen::generate_simple_self_signed(["origin.test".to_owned()]).unwrap();
    let cert = fixture.write("origin.pem", &origin.cert.pem());
    let key = fixture.write("origin.key", &origin.signing_key.serialize_pem());
    fixture
        .cli(&[
            "domains", "cert", "add", "origin", "--cert", &cert, "--key", &key,
        ])
        .expect(0);
    choose("origin").expect(0);
    wait_for_certificate("origin.test");
    let removal = fixture.cli(&["domains", "cert", "rm", "origin", "--yes"]);
    assert!(
        removal.stderr.contains("is the fallback certificate"),
        "{}",
        removal.all()
    );

    choose("off").expect(0);
    wait_for("the handshake to fail", || {
        (fixture.curl(0, &by_address, &args).code == HANDSHAKE_FAILED).then_some(())
    });
}

fn check_health_path(fixture: &IngressCluster) {
    // In the network, host 0 is the server and host 3 is node 2.
    let network = fixture.network();
    wait_for_status(fixture, 2, "200");
    // Node 1 misses changes that the others receive.
    network.cut(0, 2).unwrap();
    wait_for_status(fixture, 1, "503");
    wait_for_status(fixture, 0, "200");
    network.isolate(0).unwrap();
    network.isolate(3).unwrap();
    wait_for_status(fixture, 2, "503");
    // These nodes have also lost the server, but they reach each other, and neither has a current table.
    wait_for_status(fixture, 0, "200");
    wait_for_status(fixture, 1, "200");

    // The server alone is enough, too.
    network.heal().unwrap();
    network.cut(3, 1).unwrap();
    network.cut(3, 2).unwrap();
    wait_for_status(fixture, 2, "200");
}

fn wait_for_status(fixture: &IngressCluster, node: usize, status: &str) {
    let url = format!("http://{}/.optimus/health", fixture.address(node));
    let args = [
        "--http1.0",
        "--header",
        "Host:",
        "--write-out",
        "%{http_code}",
    ];
    wait_for(&format!("host-{node} to answer {status}"), || {
        fixture
            .curl(node, &url, &args)
            .stdout
            .ends_with(status)
            .then_some(())
    });
}
