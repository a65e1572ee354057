//! A scan of a host that runs one of everything, with no option set.

use std::collections::BTreeSet;

use optimus_api_types::pipelines::{GitRef, PipelineStatus};
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::wait_for;
use serde_json::json;

use super::git_host::GitHost;
use super::git_server::GitServer;
use super::support::{Fixture, SERVICE, STAGING};
use crate::engine::IMAGE;
use crate::ingress::outside::{host_port, on_host, scan};
use crate::ingress::support::{CLI_TIMEOUT, IngressCluster, NodeOptions};

/// The host port that the Compose file asks for.
const ASKED: u16 = 8081;

fn deploy_preview(fixture: &Fixture<GitServer>) {
    fixture.commit_app("base", &[SERVICE, STAGING]);
    fixture.host.push("main");
    let url = &fixture.host.url;
    let connect = [
        "repo",
        "connect",
        url,
        "--host=gitea",
        "--previews",
        "--json",
    ];
    let connection = fixture.cli(&connect).json();
    let commit = fixture.commit_version("proposed");
    fixture.host.push_ref("refs/pull/7/head");
    let request = json!({
        "number": 7, "state": "open", "title": "Change", "user": { "login": "owner" },
        "head": { "ref": "feature", "sha": commit, "repo": { "id": 1 } }, "base": { "ref": "main", "repo": { "id": 1 } },
    });
    let payload = json!({ "action": "opened", "pull_request": request }).to_string();
    let secret = connection["webhook_secret"].as_str().unwrap();
    assert_eq!(fixture.deliver(secret, "pull_request", &payload).0, 200);
    let run = fixture.run_of(&GitRef::PullRequest { number: 7 }, &commit);
    fixture.wait_for_status(run, PipelineStatus::Succeeded);
}

fn deploy_directory(cluster: &IngressCluster, name: &str) -> String {
    let dir = cluster.path(name).display().to_string();
    let deploy = ["deploy", &dir, "--env", "prod", CLI_TIMEOUT];
    cluster.cli(&deploy).expect(0).all()
}

#[test]
fn only_the_ingress_the_api_the_tunnel_and_requested_ports_answer() {
    let options = NodeOptions {
        engines: 1,
        ..NodeOptions::default()
    };
    let mut cluster = IngressCluster::start_on(Cluster::on_shared_hosts(1), 1, options);
    cluster.enable_engine_firewall(0);
    let mut fixture = Fixture::start_with_host(cluster, |ip, _| GitServer::start(ip));
    deploy_preview(&fixture);

    let cluster = &fixture.ingress;
    cluster.write("site/index.html", "one");
    cluster.write(
        "site/Procfile",
        "web: /usr/bin/python3 -m http.server $PORT\n",
    );
    deploy_directory(cluster, "site");
    let version = crate::databases::installed_version("redis-server", "v=", 1);
    let tables = format!(
        "[service.private]\nrun = 'busybox httpd -f -p $PORT'\nport = 8080\ningress.auth = 'login'\ncpu = 0.05\n\
         [service.container]\nimage = '{IMAGE}'\nrun = 'httpd -f -p 80'\nport = 'auto'\ncontainer.ports.http = 80\ncpu = 0.05\n\
         stop.grace = '1s'\n[database.cache]\nengine = 'redis'\nversion = {version}\ndriver = 'process'\n"
    );
    cluster.deploy("office", &tables);
    let service = |name: &str, host: &str, port: u16| {
        format!(
            "  {name}:\n    image: {IMAGE}\n    command: httpd -f -p {port}\n    ports: ['{host}:{port}']\n    stop_grace_period: 1s\n"
        )
    };
    let services = [
        service("web", "80", 8000),
        service("admin", &ASKED.to_string(), 8000),
        service("db", "5432", 5432),
    ];
    cluster.write(
        "stack/compose.yaml",
        &format!("services:\n{}", services.concat()),
    );
    let output = deploy_directory(cluster, "stack");
    assert!(output.contains("\"0.0.0.0:5432:5432\""), "{output}");

    // Docker translates the address of the container's port, and the host and its containers still reach closed ports.
    let address = cluster.address(0);
    let container = host_port(cluster, "office/prod/container");
    let translated = on_host(cluster, 0, "iptables -t nat -S DOCKER");
    assert!(
        translated.contains(&format!("--dport {container} ")),
        "{translated}"
    );
    let site = host_port(cluster, "site/prod/site");
    let fetch = format!("wget -qO- http://{address}:{site}/");
    assert_eq!(on_host(cluster, 0, &format!("busybox {fetch}")), "one");
    assert_eq!(
        cluster
            .exec("office/prod/container", &fetch)
            .expect(0)
            .stdout,
        "one"
    );

    let api = fixture.cluster_url();
    let api: u16 = api.rsplit(':').next().unwrap().parse().unwrap();
    let tunnel = cluster.proxy(0).unwrap().facts.tunnel_port.unwrap();
    let expected = BTreeSet::from([80, 443, api, tunnel, ASKED]);
    assert_eq!(scan(address), expected, "at first");

    cluster.write("site/index.html", "two");
    deploy_directory(cluster, "site");
    assert_eq!(scan(address), expected, "after a deploy");

    fixture.cli(&["rollback", "site/prod/site", CLI_TIMEOUT]);
    assert_eq!(scan(address), expected, "after a rollback");

    fixture.ingress.restart_agent(0);
    assert_eq!(scan(address), expected, "after a restart of the agent");

    fixture.ingress.cluster.agents[0].kill();
    assert_eq!(scan(address), expected, "without the agent");

    // ufw reloads through `iptables-restore`, and nftables.service flushes all tables.
    let cluster = &fixture.ingress;
    on_host(cluster, 0, "iptables-save | iptables-restore");
    assert_eq!(scan(address), expected, "after a reload of iptables");
    on_host(cluster, 0, "nft flush ruleset");
    wait_for("the proxy to restore the rules", || {
        on_host(cluster, 0, "nft list tables")
            .contains("optimus")
            .then_some(())
    });
    assert_eq!(scan(address), expected, "after a flush of nftables");
}
