//! Tests that a broken release is rolled back automatically, with a clear reason.

use serde_json::Value;

use super::support::*;

const STRATEGIES: [(&str, &str); 3] = [
    ("rolling", "strategy = \"rolling\""),
    ("canary", "strategy = \"canary\", canary = 1, steps = [{ weight = 10, bake = \"1s\" }]"),
    ("blue-green", "strategy = \"blue-green\", hold = \"1s\""),
];

/// Each fault of the new release, and the text that the rollback reason must contain.
const FAULTS: [(&str, &[&str]); 4] = [
    ("exits", &["status 1", "no configuration found"]),
    ("never-ready", &["/healthz", "503"]),
    ("oom", &["out of memory", "32 MiB"]),
    ("wrong-port", &["refused", "listens on"]),
];

/// Runs all four faults with all three strategies concurrently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_release_is_rolled_back_and_says_why() {
    let world = World::new();
    let mut cases = Vec::new();
    for (strategy, update) in STRATEGIES {
        for (fault, words) in FAULTS {
            // Only the broken release gets a short deadline. It is long enough for the fault to show on a busy machine.
            let (good, bad) = (format!("update = {{ {update} }}"), format!("update = {{ {update}, deadline = \"15s\" }}"));
            cases.push((format!("{fault}-{strategy}"), fault, good, bad, words));
        }
    }
    let web = |name, mode, more| Web { mode, cpu: "0.03", ..Web::new(name, 2, "v1", more) };
    let good: Vec<Web<'_>> = cases.iter().map(|(name, _, update, ..)| web(name, "ok", update)).collect();
    world.deploy("all", &good);
    let names: Vec<&str> = cases.iter().map(|(name, ..)| name.as_str()).collect();
    let edge = world.edge("edge", &names).await;
    let mut before = Vec::new();
    for name in &names {
        world.phase(name, &["done"]).await;
        routed(&edge, name, 2).await;
        before.push(world.pids(name));
    }
    let bad: Vec<Web<'_>> = cases.iter().map(|(name, fault, _, update, _)| Web { version: "v2", ..web(name, fault, update) }).collect();
    world.deploy("all", &bad);
    for ((name, .., words), pids) in cases.iter().zip(before) {
        let ended = world.phase(name, &["rolled_back"]).await;
        let why = said(&ended["reason"]);
        assert!(words.iter().all(|word| why.contains(word)), "{name}: the reason names {words:?}: {why}");
        assert_eq!(ended["from_release"], 1, "{ended:#}");
        // The old release kept running throughout, and receives all traffic again.
        let seen = routed(&edge, name, 2).await;
        world.expect_whole(name, &pids, 1, &seen);
        let listed = world.sandbox.run(&["deployments", "list", name]).expect(0).stdout;
        assert!(listed.contains("rolled") && listed.contains(words[0]), "{listed}");
    }
}

fn said(reason: &Value) -> String {
    reason["message"].as_str().unwrap_or_default().to_owned()
}
