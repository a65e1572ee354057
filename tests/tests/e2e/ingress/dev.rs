//! Tests of the ingress and service addresses under `optimus dev`. All hosts are under `localhost`, so no certificate is
//! ever ordered.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;

use optimus_tests::harness::{Sandbox, free_tcp_port, repo_root, wait_for};
use serde_json::Value;

use super::support::curl;

const HOST: &str = "web.dev.python-web.localhost";
const REQUESTS: usize = 60;

#[test]
fn dev_serves_the_example_at_one_url_and_reports_its_traffic() {
    let mut sandbox = Sandbox::new();
    let port = free_tcp_port();
    let example = repo_root().join("examples/python-web");
    let dev = sandbox.dev(&[
        "--http-listen",
        &format!("127.0.0.1:{port}"),
        example.to_str().unwrap(),
    ]);
    sandbox.ready_replicas("web", 3);
    let url = format!("http://{HOST}:{port}");
    let output = wait_for("dev to print the URL", || {
        Some(sandbox.process(dev).output()).filter(|output| output.contains(&url))
    });
    let addresses: Vec<&str> = output
        .lines()
        .filter_map(|line| line.strip_prefix("python-web/dev/web "))
        .collect();
    assert_eq!(addresses, [&url], "{output}");

    let get = || {
        curl(Ipv4Addr::LOCALHOST, &url, &["--fail"])
            .expect(0)
            .stdout
    };
    let responses: BTreeSet<String> = (0..REQUESTS).map(|_| get()).collect();
    assert_eq!(
        responses,
        (0..3)
            .map(|index| format!("hello from web-{index}\n"))
            .collect()
    );
    assert!(sandbox.run(&["status"]).expect(0).stdout.contains(&url));
    assert!(sandbox.run(&["domains"]).expect(0).stdout.contains(HOST));

    wait_for("every request in the access log", || {
        let log = sandbox
            .run(&["logs", "--access", "web", "--tail", "all"])
            .stdout;
        (log.matches(&format!("GET {HOST}/ 200")).count() == REQUESTS).then_some(())
    });
    wait_for("every request in the traffic API", || {
        let traffic = sandbox
            .run(&[
                "api",
                "/v1/projects/python-web/envs/dev/workloads/web/traffic",
            ])
            .expect(0)
            .json();
        (traffic["total"]["requests"] == REQUESTS && traffic["total"]["errors"] == 0).then_some(())
    });

    // The API is served through the ingress too.
    let context: Value = serde_json::from_slice(
        &fs::read(sandbox.path("config/optimus/contexts/dev.json")).unwrap(),
    )
    .unwrap();
    let authorization = format!(
        "Authorization: Bearer {}",
        context["token"].as_str().unwrap()
    );
    let api = |path: &str| {
        let args = ["--fail-with-body", "--globoff", "--header", &authorization];
        curl(
            Ipv4Addr::LOCALHOST,
            &format!("http://localhost:{port}{path}"),
            &args,
        )
        .expect(0)
    };
    assert_eq!(api("/v1/status").json()["nodes_up"], 1);
    let anonymous = curl(
        Ipv4Addr::LOCALHOST,
        &format!("http://localhost:{port}/v1/status"),
        &["--include"],
    )
    .stdout;
    assert!(anonymous.starts_with("HTTP/1.1 401"), "{anonymous}");
    wait_for("every request in /federate", || {
        let metrics = api("/federate?match[]=optimus_ingress_requests_total").stdout;
        let series = metrics.lines().filter(|line| {
            line.starts_with("optimus_ingress_requests_total{") && line.contains("workload=\"web\"")
        });
        let requests: f64 = series
            .filter_map(|line| {
                line.rsplit_once("} ")?
                    .1
                    .split(' ')
                    .next()?
                    .parse::<f64>()
                    .ok()
            })
            .sum();
        (requests as usize == REQUESTS).then_some(())
    });
}

#[test]
fn without_root_a_service_is_reached_through_its_variable() {
    let mut sandbox = Sandbox::new();
    let file = r#"project = "shop"
[service.db]
run = "exec busybox httpd -f -p $PORT"
port = "auto"
[service.client]
run = "while :; do echo $OPTIMUS_SERVICE_DB $(busybox wget -qO- http://$OPTIMUS_SERVICE_DB/row.txt); sleep 0.2; done"
after = ["db"]
"#;
    let project = sandbox.project(
        "shop",
        &[("optimus.toml", file), ("row.txt", "eleven hammers")],
    );
    sandbox.rootless_dev(&[project.to_str().unwrap()]);
    let successes = || {
        sandbox
            .run(&["logs", "client", "--tail", "all"])
            .stdout
            .matches(":7604 eleven hammers")
            .count()
    };
    wait_for("the client to reach db", || (successes() > 0).then_some(()));
    wait_for("status to report that names need root", || {
        sandbox
            .run(&["status"])
            .all()
            .contains("need root")
            .then_some(())
    });

    // The address is stable, although the new replica has another port.
    let client = sandbox.ready_replicas("client", 1).remove(0);
    sandbox.run(&["restart", "db"]).expect(0);
    let before = successes();
    wait_for("the client to reach the new replica", || {
        (successes() > before + 1).then_some(())
    });
    assert_eq!(sandbox.ready_replicas("client", 1)[0]["pid"], client["pid"]);
}
