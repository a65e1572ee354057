//! Tests the release command: it runs once per deployment, before any replica starts, and has its own log.

use std::fs;

use super::support::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_command_runs_once_before_the_replicas_and_its_failure_rolls_back() {
    let mut world = TestCluster::new();
    let notes = world.sandbox.path("notes");
    fs::write(&notes, "").unwrap();
    let go = world.sandbox.path("go");
    let noted = || fs::read_to_string(&notes).unwrap();
    let note = format!("echo began $OPTIMUS_RELEASE $WEB_VERSION >> {}", notes.display());

    // The command blocks until `go` exists. Meanwhile the server is killed and restarted.
    let waits = format!("release_command = '''{note}; echo migrating; until [ -e {} ]; do sleep 0.05; done; echo done'''", go.display());
    world.deploy("web", &[WebService::new("web", 2, "v1", &waits)]);
    until("the command to run", async || (noted() == "began 1 v1\n").then_some(())).await;
    let before = world.wait_phase("web", &["preparing"]).await;
    assert!(before["reason"]["message"].as_str().unwrap().contains("release command of release 1 runs on"), "{before:#}");
    world.sandbox.process(world.server).kill();
    world.sandbox.server();
    let copies = world.sandbox.replicas("web");
    assert_eq!(copies.iter().map(|c| c["name"].as_str().unwrap()).collect::<Vec<_>>(), ["web-release"], "no copy starts before it ended");
    fs::write(&go, "").unwrap();
    let done = world.wait_phase("web", &["done"]).await;
    assert_eq!(done["release_step"], copies[0]["id"]);
    assert_eq!(noted(), "began 1 v1\n", "once, whoever leads");
    let said = world.sandbox.run(&["logs", "web-release"]).expect(0).stdout;
    assert!(said.contains("migrating") && said.contains("done"), "{said}");
    let edge = world.edge("edge", &["web"]).await;
    wait_routed(&edge, "web", 2).await;
    let pids = world.pids("web");
    assert_eq!(pids.len(), 2);

    // A command that fails.
    let fails = format!("release_command = '''{note}; echo no such table; exit 3'''");
    world.deploy("web", &[WebService::new("web", 2, "v2", &fails)]);
    let ended = world.wait_phase("web", &["rolled_back"]).await;
    let why = ended["reason"]["message"].as_str().unwrap();
    assert!(why.contains("release command failed: exited with status 3") && why.ends_with("no such table"), "{why}");
    world.expect_intact("web", &pids, 1, &wait_routed(&edge, "web", 2).await);

    // A command that runs too long is killed at its own timeout.
    let slow = format!("release_command = {{ run = '''{note}; sleep 600''', timeout = \"5s\" }}");
    world.deploy("web", &[WebService::new("web", 2, "v3", &slow)]);
    let ended = world.wait_phase("web", &["rolled_back"]).await;
    assert!(ended["reason"]["message"].as_str().unwrap().contains("longer than its timeout of 5s"), "{ended:#}");
    world.expect_intact("web", &pids, 1, &wait_routed(&edge, "web", 2).await);
    assert_eq!(noted(), "began 1 v1\nbegan 2 v2\nbegan 3 v3\n");
}
