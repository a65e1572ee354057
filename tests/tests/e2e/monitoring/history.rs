//! Tests that a real server records the history of a workload and its node, and keeps it.

use optimus_tests::harness::*;
use serde_json::Value;

/// Returns a workload's or node's peaks of one metric, for the steps that have data.
fn peaks(history: &Value, metric: &str) -> Vec<f64> {
    let series = history["series"]
        .as_array()
        .unwrap()
        .iter()
        .find(|series| series["metric"] == metric)
        .unwrap();
    series["max"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_f64)
        .collect()
}

#[test]
fn history_survives_a_deployment_and_a_server_kill() {
    let mut sandbox = Sandbox::new();
    let server = sandbox.server();
    sandbox.agent();
    let deploy = |sandbox: &Sandbox, settings: &str| {
        let file = format!("name = \"web\"\nproject = \"shop\"\n{settings}\n");
        let dir = sandbox
            .project("web", &[("optimus.toml", file.as_str())])
            .display()
            .to_string();
        sandbox.run(&["deploy", &dir]).expect(0);
    };
    let history = |sandbox: &Sandbox| sandbox.run(&["top", "web", "--json"]).expect(0).json();
    deploy(&sandbox, "replicas = 3\nrun = [\"sleep\", \"1000\"]");
    // A minute is on disk once a later one has data.
    wait_for("two minutes with three replicas", || {
        let history = history(&sandbox);
        let ready = peaks(&history, "ready_replicas")
            .into_iter()
            .filter(|ready| *ready == 3.0)
            .count();
        (ready >= 2 && peaks(&history, "memory").len() >= 2).then_some(())
    });
    deploy(&sandbox, "replicas = 1\nrun = [\"sleep\", \"2000\"]");
    sandbox.process(server).kill();
    sandbox.server();

    let kept = history(&sandbox);
    assert!(peaks(&kept, "ready_replicas").contains(&3.0), "{kept}");
    assert!(
        peaks(&kept, "memory").iter().any(|bytes| *bytes > 0.0),
        "{kept}"
    );
    let table = sandbox
        .run(&["top", "web", "--since", "30d"])
        .expect(0)
        .stdout;
    assert!(
        table.contains("PEAK") && table.contains("replica_memory"),
        "{table}"
    );
    let node = sandbox.replicas("web")[0]["node"]
        .as_str()
        .unwrap()
        .to_owned();
    let of_node = sandbox
        .run(&["top", "--node", &node, "--since", "7d", "--json"])
        .expect(0)
        .json();
    assert!(
        peaks(&of_node, "disk_percent")
            .iter()
            .any(|percent| *percent > 0.0),
        "{of_node}"
    );
    assert!(
        sandbox
            .run(&["top", "--since", "7d"])
            .expect(2)
            .all()
            .contains("needs a workload or a node")
    );
}
