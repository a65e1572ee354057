//! Tests the release command: it runs once per deployment, before any replica starts, and has its own log.

use std::fs;

use super::support::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_command_runs_once_before_the_replicas_and_its_failure_rolls_back() {
    let mut cluster = TestCluster::new();
    let notes = cluster.sandbox.path("notes");
    fs::write(&notes, "").unwrap();
    let go = cluster.sandbox.path("go");
    let read_notes = || fs::read_to_string(&notes).unwrap();
    let note = format!(
        "echo began $OPTIMUS_RELEASE $WEB_VERSION >> {}",
        notes.display()
    );

    // The command blocks until `go` exists. Meanwhile the server is killed and restarted.
    let waits = format!(
        "release_command = '''{note}; echo migrating; until [ -e {} ]; do sleep 0.05; done; echo done'''",
        go.display()
    );
    cluster.deploy("web", &[WebService::new("web", 2, "v1", &waits)]);
    until_some("the command to run", async || {
        (read_notes() == "began 1 v1\n").then_some(())
    })
    .await;
    let before = cluster.wait_phase("web", &["preparing"]).await;
    assert!(
        before["reason"]["message"]
            .as_str()
            .unwrap()
            .contains("release command for release 1 is running on"),
        "{before:#}"
    );
    cluster.sandbox.process(cluster.server).kill();
    cluster.sandbox.server();
    let items = cluster.sandbox.replicas("web");
    assert_eq!(
        items
            .iter()
            .map(|c| c["name"].as_str().unwrap())
            .collect::<Vec<_>>(),
        ["web-release"],
        "no replica must start before the release command ends"
    );
    fs::write(&go, "").unwrap();
    let done = cluster.wait_phase("web", &["done"]).await;
    assert_eq!(done["release_step"], items[0]["id"]);
    assert_eq!(
        read_notes(),
        "began 1 v1\n",
        "the command must run only once across a server restart"
    );
    let said = cluster
        .sandbox
        .run(&["logs", "web-release"])
        .expect(0)
        .stdout;
    assert!(
        said.contains("migrating") && said.contains("done"),
        "{said}"
    );
    let edge = cluster.edge("edge", &["web"]).await;
    wait_routed(&edge, "web", 2).await;
    let pids = cluster.pids("web");
    assert_eq!(pids.len(), 2);

    // A command that fails.
    let fails = format!("release_command = '''{note}; echo no such table; exit 3'''");
    cluster.deploy("web", &[WebService::new("web", 2, "v2", &fails)]);
    let ended = cluster.wait_phase("web", &["rolled_back"]).await;
    let why = ended["reason"]["message"].as_str().unwrap();
    assert!(
        why.contains("release command failed: exited with status 3")
            && why.ends_with("no such table"),
        "{why}"
    );
    cluster.expect_intact("web", &pids, 1, &wait_routed(&edge, "web", 2).await);

    // A command that runs too long is killed at its own timeout.
    let slow = format!("release_command = {{ run = '''{note}; sleep 600''', timeout = \"5s\" }}");
    cluster.deploy("web", &[WebService::new("web", 2, "v3", &slow)]);
    let ended = cluster.wait_phase("web", &["rolled_back"]).await;
    assert!(
        ended["reason"]["message"]
            .as_str()
            .unwrap()
            .contains("timed out after 5s"),
        "{ended:#}"
    );
    cluster.expect_intact("web", &pids, 1, &wait_routed(&edge, "web", 2).await);
    assert_eq!(read_notes(), "began 1 v1\nbegan 2 v2\nbegan 3 v3\n");
}
