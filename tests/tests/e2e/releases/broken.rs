//! Tests that a broken release is rolled back automatically, with a clear reason.

use serde_json::Value;

use super::support::*;

const STRATEGIES: [(&str, &str); 3] = [
    ("rolling", "strategy = \"rolling\""),
    (
        "canary",
        "strategy = \"canary\", canary = 1, steps = [{ weight = 10, bake = \"1s\" }]",
    ),
    ("blue-green", "strategy = \"blue-green\", hold = \"1s\""),
];

/// Each fault of the new release, and the text that the rollback reason must contain.
const FAULTS: [(&str, &[&str]); 4] = [
    ("exits", &["status 1", "no configuration found"]),
    ("never-ready", &["/healthz", "503"]),
    ("oom", &["out of memory", "32 MiB"]),
    ("wrong-port", &["refused", "listening on"]),
];

/// Runs all four faults with all three strategies concurrently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_release_is_rolled_back_with_a_reason() {
    let cluster = TestCluster::new();
    let mut cases = Vec::new();
    for (strategy, update) in STRATEGIES {
        for (fault, expected) in FAULTS {
            // Only the broken release gets a short deadline. It is long enough for the fault to show on a busy machine.
            let good = format!("update = {{ {update} }}");
            let bad = format!("update = {{ {update}, deadline = \"15s\" }}");
            cases.push((format!("{fault}-{strategy}"), fault, good, bad, expected));
        }
    }
    let web = |name, mode, extra| WebService {
        mode,
        cpu: "0.03",
        ..WebService::new(name, 2, "v1", extra)
    };
    let good: Vec<WebService<'_>> = cases
        .iter()
        .map(|(name, _, update, ..)| web(name, "ok", update))
        .collect();
    cluster.deploy("all", &good);
    let names: Vec<&str> = cases.iter().map(|(name, ..)| name.as_str()).collect();
    let edge = cluster.edge("edge", &names).await;
    let mut before = Vec::new();
    for name in &names {
        cluster.wait_phase(name, &["done"]).await;
        wait_routed(&edge, name, 2).await;
        before.push(cluster.pids(name));
    }
    let bad: Vec<WebService<'_>> = cases
        .iter()
        .map(|(name, fault, _, update, _)| WebService {
            version: "v2",
            ..web(name, fault, update)
        })
        .collect();
    // The services of one deploy would be rolled back together, at the first failure.
    for web in bad.chunks(1) {
        cluster.deploy("all", web);
    }
    for ((name, .., expected), pids) in cases.iter().zip(before) {
        let ended = cluster.wait_phase(name, &["rolled_back"]).await;
        let message = reason_message(&ended["reason"]);
        assert!(
            expected.iter().all(|word| message.contains(word)),
            "{name}: the reason names {expected:?}: {message}"
        );
        assert_eq!(ended["from_release"], 1, "{ended:#}");
        // The old release kept running throughout, and receives all traffic again.
        let endpoints = wait_routed(&edge, name, 2).await;
        cluster.expect_intact(name, &pids, 1, &endpoints);
        let listed = cluster
            .sandbox
            .run(&["deployments", "list", name])
            .expect(0)
            .stdout;
        assert!(
            listed.contains("rolled") && listed.contains(expected[0]),
            "{listed}"
        );
    }
}

fn reason_message(reason: &Value) -> String {
    reason["message"].as_str().unwrap_or_default().to_owned()
}
