//! Tests of the settings that concern nodes and networks.

use serde_json::json;

use super::*;
use crate::Severity;

fn breaking(result: &Converted) -> Vec<&str> {
    let notes = result.imported.lost.iter();
    notes
        .filter(|note| note.severity == Severity::Breaks)
        .map(|note| note.what.as_str())
        .collect()
}

#[test]
fn owner_of_a_network_has_the_ports_and_names_of_the_services_that_join() {
    let compose = "
services:
  vpn: { image: x, container_name: tunnel, cap_add: [NET_ADMIN], ports: ['8080:8080'], expose: [9091] }
  my_client: { image: x, network_mode: 'service:vpn', expose: [8080] }
  other: { image: x, network_mode: 'container:tunnel' }";
    let result = convert(compose, &[]);
    let vpn = result.workload("vpn");
    assert_eq!(vpn.network.aliases, ["my_client", "other", "tunnel"]);
    assert!(vpn.network.expose.is_empty() && vpn.health.readiness.is_none());
    assert!(vpn.container().unwrap().options.engine_dns);
    for name in ["my-client", "other"] {
        let spec = result.workload(name);
        assert_eq!(spec.network_owner().unwrap().as_str(), "vpn");
        assert_eq!(result.service(name)["after"], json!(["vpn"]));
    }
    let published = compose.replace("expose: [8080]", "ports: [80]");
    let refused = try_convert(&[("compose.yaml", &published)], &Options::default());
    assert!(refused.err().unwrap().contains("set that in vpn"));
}

#[test]
fn root_of_the_host_needs_its_own_consent_and_must_be_read_only() {
    let compose = "services: { a: { image: x, volumes: ['/:/host:ro,rslave', '/proc:/proc2:ro', '/srv/a:/a'] } }";
    let result = convert(compose, &[]);
    assert!(result.workload("a").container().unwrap().options.host_root);
    assert_eq!(breaking(&result), ["a.volumes.0"]);
    result.assert_warns("a.volumes.0", "host-root");
    result.assert_warns("a.volumes.2", "shared_paths");
    let writable = compose.replace(":ro,rslave", "");
    let refused = try_convert(&[("compose.yaml", &writable)], &Options::default());
    assert!(refused.err().unwrap().contains("read-only"));
}

#[test]
fn only_network_settings_that_break_the_stack_need_action() {
    let compose = "
services:
  api: { image: x, networks: { back: { ipv4_address: 172.16.0.2 } } }
  db: { image: x, networks: { back: { ipv4_address: 172.16.0.20 } } }
  web: { image: x, environment: { STATSD: 'udp://api:8125', SYSLOG: 'udp://logs.example:514', DB: 172.16.0.20 } }
networks:
  back: { driver: bridge, driver_opts: { a: b }, ipam: { config: [{ subnet: 172.16.0.0/24 }] } }";
    assert_eq!(
        breaking(&convert(compose, &[])),
        ["db.networks.back.ipv4_address", "web.environment.STATSD"]
    );
}

#[test]
fn swarm_placement_becomes_constraints_and_spread() {
    let compose = "
services:
  a:
    image: x
    deploy:
      placement:
        constraints: [node.hostname==h1, node.labels.disk != hdd, node.platform.arch == x86_64, node.role == manager, node.id == 7]
        preferences: [{ spread: node.labels.zone }]";
    let result = convert(compose, &[]);
    assert_eq!(
        result.service("a")["constraints"],
        json!(["node.name = h1", "label.disk != hdd", "arch = amd64"])
    );
    assert_eq!(result.service("a")["spread"], json!(["label.zone"]));
    result.assert_warns("a.deploy.placement.constraints.3", "no roles");
    result.assert_warns("a.deploy.placement.constraints.4", "no equivalent");
}

#[test]
fn dockerfile_can_be_inline_or_outside_the_context() {
    let compose = "
services:
  a: { build: { dockerfile_inline: \"FROM x\\nRUN echo $$HOME\" } }
  b: { build: { context: app, dockerfile: ../Dockerfile } }";
    let result = convert(compose, &[("Dockerfile", "FROM y"), ("app/x", "")]);
    let text = |name: &str| {
        result
            .workload(name)
            .build
            .unwrap()
            .dockerfile_inline
            .unwrap()
    };
    assert_eq!([text("a"), text("b")], ["FROM x\nRUN echo $HOME", "FROM y"]);
}
