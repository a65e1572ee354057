//! Tests that the previous release stays intact during a canary, and when a deployment is aborted in any phase.

use super::support::*;

/// Covers both a killed process and the loss of a whole node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_replica_that_dies_during_a_canary_is_replaced_with_the_old_release() {
    let mut cluster = TestCluster::new();
    let first = cluster.sandbox.workload_ports;
    let second =
        cluster
            .sandbox
            .another_agent("second", 2, &format!("{}-{}", first + 100, first + 199));
    let canary =
        "update = { strategy = \"canary\", canary = 1, steps = [{ weight = 20, bake = \"10m\" }] }";
    let web = |version| WebService::new("web", 4, version, canary);
    cluster.deploy("web", &[web("v1")]);
    cluster.wait_phase("web", &["done"]).await;
    let edge = cluster.edge("edge", &["web"]).await;
    wait_routed(&edge, "web", 4).await;
    cluster.deploy("web", &[web("v2")]);
    cluster.wait_phase("web", &["baking"]).await;

    // Kill one old replica. Its agent restarts it on the same release.
    let old = |cluster: &TestCluster| {
        let items = cluster.sandbox.replicas("web");
        items
            .into_iter()
            .filter(|c| c["release"] == 1 && c["desired_run"] == true && c["ready"] == true)
            .collect::<Vec<_>>()
    };
    let victim = old(&cluster)[0].clone();
    let pid = victim["pid"].as_i64().unwrap() as i32;
    // SAFETY: plain kill(2) on a replica that this test started.
    assert_eq!(unsafe { libc::kill(pid, libc::SIGKILL) }, 0);
    until_some("the killed replica to restart", async || {
        old(&cluster)
            .iter()
            .any(|c| c["id"] == victim["id"] && c["pid"] != pid)
            .then_some(())
    })
    .await;

    // Lose a whole node with its replicas.
    let lost: Vec<_> = old(&cluster)
        .into_iter()
        .filter(|c| c["node_name"] == "second")
        .collect();
    assert_eq!(
        lost.len(),
        2,
        "half of the old replicas must be on the second node"
    );
    cluster.sandbox.process(second).kill();
    for replica in &lost {
        // SAFETY: as above.
        unsafe { libc::kill(replica["pid"].as_i64().unwrap() as i32, libc::SIGKILL) };
    }
    until_some("four old replicas on the remaining node", async || {
        (old(&cluster)
            .iter()
            .filter(|c| c["node_name"] != "second")
            .count()
            == 4)
            .then_some(())
    })
    .await;
    let deployment = cluster
        .wait_phase(
            "web",
            &["baking", "shifting", "health", "starting", "placing"],
        )
        .await;
    assert_eq!(
        deployment["release"], 2,
        "the canary must continue: {deployment:#}"
    );
    let seen = until_some("one canary and four old replicas", async || {
        let seen = edge.endpoints("web");
        let new = seen.releases.values().filter(|r| **r == 2).count();
        (new == 1 && seen.releases.len() == 5).then_some(seen)
    })
    .await;
    let share = |release: u64| -> u32 {
        seen.set
            .endpoints
            .iter()
            .filter(|e| seen.releases[&e.id] == release)
            .map(|e| e.weight)
            .sum()
    };
    assert_eq!(share(2) * 4, share(1), "a fifth of the traffic: {seen:?}");
}

/// A configuration that holds a deployment in one phase.
struct StuckCase {
    phase: &'static str,
    strategy: &'static str,
    /// Extra `update` settings.
    update: &'static str,
    mode: &'static str,
    /// Extra lines for the new release only.
    extra_lines: &'static str,
}

const STUCK: [StuckCase; 13] = [
    StuckCase {
        phase: "preparing",
        strategy: "canary",
        update: "",
        mode: "ok",
        extra_lines: "after = [\"absent\"]",
    },
    StuckCase {
        phase: "placing",
        strategy: "canary",
        update: "",
        mode: "ok",
        extra_lines: "",
    },
    // A config file refers to a missing service, so the replicas wait for it for a while.
    StuckCase {
        phase: "starting",
        strategy: "canary",
        update: "",
        mode: "ok",
        extra_lines: "files = { peer = { text = \"{{ services.absent[0].port }}\" } }",
    },
    StuckCase {
        phase: "health",
        strategy: "canary",
        update: "",
        mode: "never-ready",
        extra_lines: "",
    },
    StuckCase {
        phase: "shifting",
        strategy: "canary",
        update: "",
        mode: "ok",
        extra_lines: "",
    },
    StuckCase {
        phase: "baking",
        strategy: "canary",
        update: "steps = [{ weight = 10, bake = \"10m\" }]",
        mode: "ok",
        extra_lines: "",
    },
    StuckCase {
        phase: "promoting",
        strategy: "canary",
        update: "steps = [{ weight = 10, bake = \"10ms\" }], auto_promote = false",
        mode: "ok",
        extra_lines: "",
    },
    StuckCase {
        phase: "promoting",
        strategy: "blue-green",
        update: "auto_promote = false",
        mode: "ok",
        extra_lines: "",
    },
    StuckCase {
        phase: "shifting",
        strategy: "blue-green",
        update: "",
        mode: "ok",
        extra_lines: "",
    },
    StuckCase {
        phase: "baking",
        strategy: "blue-green",
        update: "hold = \"10m\"",
        mode: "ok",
        extra_lines: "",
    },
    StuckCase {
        phase: "preparing",
        strategy: "rolling",
        update: "",
        mode: "ok",
        extra_lines: "release_command = \"sleep 600\"",
    },
    StuckCase {
        phase: "health",
        strategy: "rolling",
        update: "parallel = 2",
        mode: "never-ready",
        extra_lines: "",
    },
    // The second replica has not been placed yet.
    StuckCase {
        phase: "placing",
        strategy: "rolling",
        update: "",
        mode: "never-ready",
        extra_lines: "",
    },
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborting_a_deployment_in_any_phase_leaves_the_old_release_intact() {
    let cluster = TestCluster::new();
    let nodes = cluster.sandbox.run(&["nodes", "--json"]).expect(0).json();
    let memory = nodes["items"][0]["facts"]["memory"]
        .as_u64()
        .or(nodes["items"][0]["memory"].as_u64())
        .expect("a node's memory");
    // Two replicas of this size do not fit on the node together.
    let large_memory = format!("{}M", (memory * 6 / 10) >> 20);
    let names: Vec<String> = STUCK
        .iter()
        .map(|s| format!("{}-{}", s.phase, s.strategy))
        .collect();
    let all: Vec<&str> = names.iter().map(String::as_str).collect();
    let edge = cluster.edge("edge", &all).await;
    for (stuck, name) in STUCK.iter().zip(&names) {
        let StuckCase {
            phase,
            strategy,
            update,
            mode,
            extra_lines: more,
        } = stuck;
        let comma = if update.is_empty() { "" } else { ", " };
        let update =
            format!("update = {{ strategy = \"{strategy}\", deadline = \"5m\"{comma}{update} }}");
        // A canary that does not fit beside the old replica stays in `placing`.
        let big = (*phase, *strategy) == ("placing", "canary");
        let memory = if big { &large_memory } else { "8M..32M" };
        let replicas = if big { 1 } else { 2 };
        cluster.deploy(
            name,
            &[WebService {
                memory,
                cpu: "0.03",
                ..WebService::new(name, replicas, "v1", &update)
            }],
        );
        cluster.wait_phase(name, &["done"]).await;
        let before = wait_routed(&edge, name, replicas as usize).await;
        let pids = cluster.pids(name);

        let more = format!("{update}\n{more}");
        if *phase == "shifting" {
            edge.withhold_acks(true);
        }
        cluster.deploy(
            name,
            &[WebService {
                memory,
                mode,
                cpu: "0.03",
                ..WebService::new(name, replicas, "v2", &more)
            }],
        );
        cluster.wait_phase(name, &[phase]).await;
        cluster
            .sandbox
            .run(&["abort", name, "--no-wait", "--reason", "changed our minds"])
            .expect(0);
        edge.withhold_acks(false);
        let ended = cluster.wait_phase(name, &["cancelled"]).await;
        assert!(
            ended["reason"]["message"]
                .as_str()
                .unwrap_or_default()
                .contains("changed our minds"),
            "{ended:#}"
        );
        let view = until_some("only the old endpoints to remain", async || {
            Some(edge.endpoints(name)).filter(|view| view.releases == before.releases)
        })
        .await;
        cluster.expect_intact(name, &pids, 1, &view);
        cluster.sandbox.run(&["rm", name, "--yes"]).expect(0);
    }
}
