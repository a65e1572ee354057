//! Self-healing of real processes that run out of memory.

use std::time::Duration;

use optimus_tests::harness::{Sandbox, wait_for_within};
use serde_json::Value;

/// By default, the Council examines a failing workload every 30 seconds, and a test needs several such passes.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Deploys a service with 32 MiB that allocates `mib` soon after each start, and lets the Council raise its limit.
fn deploy_with_healing(mut sandbox: Sandbox, mib: u32, watch: &str) -> Sandbox {
    sandbox.server();
    sandbox.agent();
    let file = format!(
        r#"project = "shop"
[service.worker]
run = ["python3", "-c", "import time; time.sleep(5); held = b'x' * ({mib} << 20); time.sleep(3600)"]
cpu = 0.5
memory = "32M"
restart = {{ delay = "100ms", delay_max = "100ms" }}
"#
    );
    let dir = sandbox.project("shop", &[("optimus.toml", &file)]);
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--env", "prod"])
        .expect(0);
    sandbox
        .run(&[
            "council",
            "policy",
            "-p",
            "shop",
            "-e",
            "prod",
            "raise-memory=auto",
            "--watch",
            watch,
        ])
        .expect(0);
    sandbox
}

fn wait_for_recommendation(
    sandbox: &Sandbox,
    what: &str,
    matches: impl Fn(&Value) -> bool,
) -> Value {
    wait_for_within(TIMEOUT, what, || {
        let page = sandbox
            .run(&["council", "ls", "worker", "--all", "--json"])
            .expect(0)
            .json();
        page["items"]
            .as_array()
            .unwrap()
            .iter()
            .find(|item| item["topic"] == "raise_memory" && matches(item))
            .cloned()
    })
}

fn wait_for_outcome(sandbox: &Sandbox) -> Value {
    wait_for_recommendation(sandbox, "the outcome of the action", |item| {
        item["applied"]["outcome"].is_string()
    })
}

fn wait_for_limit(sandbox: &Sandbox, mib: u64) {
    wait_for_within(TIMEOUT, &format!("a limit of {mib} MiB"), || {
        let replicas = sandbox.replicas("worker");
        (!replicas.is_empty()
            && replicas
                .iter()
                .all(|replica| replica["limits"]["memory_limit"] == mib << 20))
        .then_some(())
    });
}

#[test]
fn workload_that_runs_out_of_memory_is_healed() {
    let sandbox = deploy_with_healing(Sandbox::with_short_intervals(), 40, "12s");
    let healed = wait_for_outcome(&sandbox);
    assert!(
        healed["status"] == "succeeded" && healed["applied"]["automatic"] == true,
        "{healed:#}"
    );
    wait_for_limit(&sandbox, 64);
    sandbox.ready_replicas("worker", 1);

    let id = healed["id"].to_string();
    let shown = sandbox.run(&["council", "show", &id]).expect(0).stdout;
    assert!(
        shown.contains("+ memory = \"64M\"") && shown.contains("reliability"),
        "{shown}"
    );
    sandbox.run(&["council", "replay", &id]).expect(0);
    assert!(
        sandbox
            .run(&["council", "size", "worker"])
            .expect(0)
            .stdout
            .contains("Too little data")
    );
    let audit = sandbox.run(&["audit", "--json"]).expect(0).stdout;
    assert!(
        audit.contains("apply_recommendation") && audit.contains("\"council\""),
        "{audit}"
    );
}

/// A higher limit only lets a runaway process take more of its node's memory.
#[test]
fn harmful_change_is_undone_and_not_retried() {
    let sandbox = deploy_with_healing(Sandbox::new(), 400, "3m");
    let undone = wait_for_outcome(&sandbox);
    assert_eq!(undone["status"], "undone", "{undone:#}");
    wait_for_limit(&sandbox, 32);
    let is_blocked = |item: &Value| {
        item["not_automatic"]
            .as_str()
            .is_some_and(|reason| reason.contains("has failed"))
    };
    let next = wait_for_recommendation(
        &sandbox,
        "a recommendation that is left to users",
        is_blocked,
    );
    assert_eq!(next["status"], "open");
}
