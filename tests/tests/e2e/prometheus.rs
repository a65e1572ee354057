//! Tests that Debian's Prometheus can scrape `/federate` and query node and replica metrics. Needs root and cgroups.

use std::fs;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use optimus_tests::harness::*;
use serde_json::Value;

/// Runs an instant query against Prometheus on loopback and returns the series.
pub fn instant_query(port: u16, query: &str) -> Option<Vec<Value>> {
    let encoded: String = query
        .bytes()
        .map(|b| {
            if b.is_ascii_alphanumeric() {
                (b as char).to_string()
            } else {
                format!("%{b:02X}")
            }
        })
        .collect();
    let (status, body) = http_get(port, &format!("/api/v1/query?query={encoded}")).ok()?;
    let response: Value = serde_json::from_str(&body).ok()?;
    assert_eq!(status, 200, "{query}: {body}");
    response["data"]["result"].as_array().cloned()
}

pub fn value(series: &Value) -> f64 {
    series["value"][1].as_str().unwrap().parse().unwrap()
}

#[test]
fn prometheus_scrapes_node_and_replica_metrics_and_sees_a_node_go_down() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let agent = sandbox.agent();
    let file = "name = \"web\"\nproject = \"shop\"\nmemory = \"32M\"\ncpu = 0.2\nrun = \"while :; do :; done\"\n";
    let dir = sandbox
        .project("web", &[("optimus.toml", file)])
        .display()
        .to_string();
    sandbox.run(&["deploy", &dir, "--env", "prod"]).expect(0);

    // The CLI context has what Prometheus needs: the CA and a token.
    let context: Value = serde_json::from_slice(
        &fs::read(sandbox.path("config/optimus/contexts/server.json")).unwrap(),
    )
    .unwrap();
    for (name, field) in [("ca.pem", "ca_pem"), ("token", "token")] {
        fs::write(sandbox.path(name), context[field].as_str().unwrap()).unwrap();
    }
    let config = serde_json::json!({
        "global": { "scrape_interval": "1s" },
        "scrape_configs": [{
            "job_name": "optimus",
            "scheme": "https",
            "metrics_path": "/federate",
            "params": { "match[]": ["{__name__=~\"optimus_.*\"}"] },
            "authorization": { "credentials_file": sandbox.path("token") },
            "tls_config": { "ca_file": sandbox.path("ca.pem") },
            "static_configs": [{ "targets": [format!("127.0.0.1:{}", sandbox.api_port)] }],
        }],
    });
    // JSON is valid YAML.
    fs::write(sandbox.path("prometheus.yml"), config.to_string()).unwrap();
    let port = free_tcp_port();
    let mut command = Command::new("prometheus");
    command.arg(format!(
        "--config.file={}",
        sandbox.path("prometheus.yml").display()
    ));
    command.arg(format!(
        "--storage.tsdb.path={}",
        sandbox.path("tsdb").display()
    ));
    command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
    let prometheus = sandbox.start_command("prometheus", command);
    wait_for("the scrape succeeds", || {
        assert!(
            sandbox.process(prometheus).is_running(),
            "{}",
            sandbox.process(prometheus).output()
        );
        instant_query(port, "up{job=\"optimus\"}")?
            .iter()
            .any(|series| value(series) == 1.0)
            .then_some(())
    });

    let busy =
        "rate(optimus_allocation_cpu_seconds_total{workload=\"web\",environment=\"prod\"}[30s])";
    let series = wait_for("the copy's use of CPU", || {
        instant_query(port, busy)?
            .into_iter()
            .find(|series| value(series) > 0.05)
    });
    let labels = &series["metric"];
    assert_eq!(
        (labels["project"].as_str(), labels["allocation"].as_str()),
        (Some("shop"), Some("web-0")),
        "{labels}"
    );
    assert!(
        labels["node"].is_string() && value(&series) < 0.3,
        "its limit is 0.2 cores: {series}"
    );
    wait_for("the node is said to be measured", || {
        let measured = value(instant_query(port, "optimus_node_measured")?.first()?) == 1.0;
        (measured && !instant_query(port, "optimus_node_memory_bytes > 0")?.is_empty())
            .then_some(())
    });

    // Without its agent, the node is reported as unmeasured, and no stale value appears with a new timestamp.
    sandbox.process(agent).kill();
    let killed_at = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs_f64();
    wait_for("the node is said to be unmeasured", || {
        let measured = instant_query(port, "optimus_node_measured")?;
        (measured.len() == 1 && value(&measured[0]) == 0.0).then_some(())
    });
    let measured_at =
        instant_query(port, "timestamp(optimus_allocation_cpu_seconds_total)").unwrap();
    assert!(
        measured_at.iter().all(|series| value(series) <= killed_at),
        "killed at {killed_at}: {measured_at:?}"
    );
}
