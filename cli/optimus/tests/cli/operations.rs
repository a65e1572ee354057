//! Tests of jobs, drains, backup operations and rebalancing.

use serde_json::{Value, json};

use crate::fake::{FakeApi, RecordedRequest, Reply};
use crate::harness::*;

const RUN: &str = "/v1/projects/shop/envs/dev/workloads/report";

fn run(number: u64, phase: &str) -> Value {
    json!({
        "id": id(number.into()), "project": "shop", "environment": "dev", "workload": "report", "number": number, "trigger": "request",
        "phase": phase, "release": 1, "replicas": ["report-0"], "replicas_desired": 1, "replicas_done": 0, "attempts": 1, "failures": 0,
        "created_at": "2026-01-01T00:00:00Z", "started_at": "2026-01-01T00:00:00Z", "ended_at": "2026-01-01T00:00:02Z", "exit": 3,
    })
}

fn node(drain: Value, cordoned: bool) -> Value {
    json!({
        "id": id(1), "name": "host-1", "phase": "up", "address": "10.0.0.1", "version": "0.1.0", "arch": "x86_64", "kernel": "6.1",
        "cgroup": "v2", "unenforced": [], "drivers": ["process"], "cpu": 4.0, "cpu_reserved": 0.5, "memory": 1024, "memory_reserved": 64,
        "replicas": 3, "joined_at": "2026-01-01T00:00:00Z", "last_seen": "2026-01-01T00:00:00Z",
        "certificate_expires_at": "2026-01-01T00:00:00Z", "labels": {"zone": "b"}, "pool": "batch", "cordoned": cordoned, "drain": drain,
    })
}

fn api(request: &RecordedRequest) -> Reply {
    let ended = json!({"started_at": "2026-01-01T00:00:00Z", "keep_daemons": false, "done_at": "2026-01-01T00:00:03Z"});
    match (request.method.as_str(), request.path()) {
        ("GET", "/v1/workloads") => Reply::json(page(vec![workload("shop/dev/report")])),
        ("POST", path) if path == format!("{RUN}:run") => {
            Reply::json(json!({"index": 5, "changed": true, "run": run(4, "waiting")}))
        }
        ("POST", path) if path == format!("{RUN}/runs/4:cancel") => {
            Reply::json(json!({"index": 6, "changed": true, "run": run(4, "cancelled")}))
        }
        ("GET", path) if path == format!("{RUN}/runs/4") => Reply::json(run(4, "failed")),
        ("GET", path) if path == format!("{RUN}/runs") => {
            Reply::json(json!({"items": [run(4, "failed"), run(3, "succeeded")], "index": 7}))
        }
        ("GET", "/v1/jobs") => Reply::json(json!({"index": 7, "items": [{
            "project": "shop", "environment": "dev", "workload": "report", "release": 2, "stopped": false,
            "schedule": {"cron": "0 3 * * *", "timezone": "Europe/Berlin", "overlap": "forbid", "missed": "run_once", "jitter": "0s"},
            "next_at": "2126-01-01T02:00:00Z", "next_local": "2126-01-01T03:00:00+01:00[Europe/Berlin]",
            "waiting": 1, "active": 2, "skipped": 5, "last_run": run(4, "failed"),
        }]})),
        ("POST", "/v1/nodes/host-1:drain") => Reply::json(node(ended, true)),
        ("POST", path) if path.starts_with("/v1/nodes/host-1:") => {
            Reply::json(node(Value::Null, path.ends_with(":cordon")))
        }
        ("GET", "/v1/nodes/host-1") => Reply::json(node(Value::Null, false)),
        ("GET", "/v1/nodes/host-1:preview-drain") => {
            Reply::json(json!({"node": id(1), "waves": 2, "replicas": [
                {"replica": "shop/dev/web-0", "outcome": "moves", "to": "host-2"}, {"replica": "shop/dev/report-3", "outcome": "finishes"},
            ]}))
        }
        ("GET" | "PUT" | "POST", "/v1/rebalance") => Reply::json(json!({
            "index": 7, "changed": true, "settings": {"automatic": false, "moves": 3, "every": "10m"},
            "moves": [{"allocation": id(9), "replica": "shop/dev/web-1", "from": "host-1", "to": "host-2", "reason": "2 copies share the node"}],
        })),
        _ => Reply::problem(
            404,
            "OPT-1104",
            &format!("no route {} {}", request.method, request.target),
        ),
    }
}

#[test]
fn run_sends_params_and_payload_and_waits_for_completion() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    let file = cli.write("order.json", "{}");
    let output = cli
        .run(&[
            "run",
            "report",
            "-p",
            "CUSTOMER=7=x",
            "--payload",
            file.to_str().unwrap(),
        ])
        .expect(1);
    assert_eq!(
        fake.requests_to("POST", &format!("{RUN}:run"))[0].body,
        json!({"params": {"CUSTOMER": "7=x"}, "payload": "e30="})
    );
    assert!(
        output
            .err
            .contains("run 4 of shop/dev/report failed after 2.0s")
            && output.err.contains("optimus logs"),
        "{}",
        output.err
    );
    let output = cli.run(&["run", "report", "--no-wait"]).expect(0);
    assert!(
        output.err.contains("run 4 of shop/dev/report is waiting"),
        "{}",
        output.err
    );
    std::fs::write(&file, vec![b'x'; 20_000]).unwrap();
    let output = cli
        .run(&["run", "report", "--payload", file.to_str().unwrap()])
        .expect(2);
    assert!(
        output.err.contains("larger than 16384 bytes"),
        "{}",
        output.err
    );
    cli.run(&["run", "report", "-p", "CUSTOMER"]).expect(2);
}

#[test]
fn runs_and_jobs_are_listed() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["runs", "report"]).expect(0);
    assert!(
        output.out.contains("failed")
            && output.out.contains("succeeded")
            && output.out.contains("request"),
        "{}",
        output.out
    );
    assert_eq!(
        cli.run(&["runs", "report", "--json"]).expect(0).json()["items"][1]["number"],
        3
    );
    cli.run(&["runs", "report", "--cancel", "4"]).expect(0);
    let output = cli.run(&["jobs"]).expect(0);
    for part in [
        "shop/dev/report",
        "0 3 * * * Europe/Berlin",
        "2126-01-01 02:00:00",
        "2+1",
        "#4 failed",
    ] {
        assert!(output.out.contains(part), "{part}: {}", output.out);
    }
}

#[test]
fn nodes_are_labelled_cordoned_and_drained() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    cli.run(&["nodes", "label", "host-1", "zone=b", "disk-"])
        .expect(0);
    assert_eq!(
        fake.requests_to("POST", "/v1/nodes/host-1:label")[0].body,
        json!({"labels": {"zone": "b", "disk": null}})
    );
    cli.run(&["nodes", "label", "host-1", "zone"]).expect(2);
    cli.run(&["nodes", "pool", "host-1", "batch"]).expect(0);
    assert!(
        cli.run(&["nodes", "cordon", "host-1"])
            .expect(0)
            .err
            .contains("is cordoned; no new replicas")
    );
    assert!(
        cli.run(&["nodes", "uncordon", "host-1"])
            .expect(0)
            .err
            .contains("accepts new replicas")
    );
    let output = cli.run(&["nodes", "show", "host-1"]).expect(0);
    assert!(
        output.out.contains("pool     batch") && output.out.contains("zone=b"),
        "{}",
        output.out
    );
    let output = cli
        .run(&["nodes", "drain", "host-1", "--preview"])
        .expect(0);
    assert!(
        output.out.contains("moves to host-2")
            && output.out.contains("finishes its run")
            && output.err.contains("2 waves"),
        "{}{}",
        output.out,
        output.err
    );
    assert!(
        fake.requests_to("POST", "/v1/nodes/host-1:drain")
            .is_empty()
    );
    let output = cli
        .run(&[
            "nodes",
            "drain",
            "host-1",
            "--deadline",
            "10m",
            "--keep-daemons",
        ])
        .expect(0);
    assert!(output.err.contains("drained in 3.0s"), "{}", output.err);
    assert_eq!(
        fake.requests_to("POST", "/v1/nodes/host-1:drain")[0].body,
        json!({"deadline": "10m", "force": false, "keep_daemons": true})
    );
    cli.run(&["nodes", "drain", "host-1", "--cancel"]).expect(0);
    cli.run(&["nodes", "drain", "host-1", "--cancel", "--force"])
        .expect(2);
}

#[test]
fn backup_cancel_prefers_the_active_run_over_queued_ones() {
    assert_eq!(cancelled_runs("backup"), [false, true, false]);
}

#[test]
fn backup_cancel_also_cancels_queued_restores() {
    assert_eq!(cancelled_runs("restore"), [true, true, true]);
}

/// Runs `backup cancel` while the second of three operations is active, and returns which were cancelled.
fn cancelled_runs(kind: &'static str) -> [bool; 3] {
    const RUNS: &str = "/v1/projects/shop/envs/dev/workloads/db/backup-runs";
    let operation = move |number: u64, state: &str| {
        json!({
            "id": format!("backup-{number}"), "kind": kind, "project": "shop", "environment": "dev", "workload": "db",
            "state": state, "stage": state, "created_at": "2026-01-01T00:00:00Z", "path": format!("{RUNS}/{number}"),
        })
    };
    let fake = FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("GET", "/v1/operations") => Reply::json(page(vec![
                operation(3, "waiting"),
                operation(2, "working"),
                operation(1, "waiting"),
            ])),
            ("POST", path) if path.ends_with(":cancel") => Reply::json(operation(2, "cancelled")),
            ("GET", path) if path.starts_with(RUNS) => Reply::json(json!({
                "key": {"project": "shop", "environment": "dev", "workload": "db"}, "number": 2, "task": "backup", "trigger": "request",
                "phase": "cancelled", "created_at": "2026-01-01T00:00:00Z", "message": "",
            })),
            _ => Reply::problem(404, "OPT-1104", &request.target),
        },
    );
    TestEnv::with(&fake)
        .run(&["backup", "cancel", "shop/dev/db"])
        .expect(0);
    [1, 2, 3].map(|number| {
        let path = format!("/v1/operations/backup-{number}:cancel");
        fake.requests_to("POST", &path).len() == 1
    })
}

#[test]
fn backup_rm_shows_what_is_lost_before_removing() {
    const PATH: &str = "/v1/projects/shop/envs/dev/workloads/db:remove-backups";
    let fake = FakeApi::start(
        |request| match (request.method.as_str(), request.target.as_str()) {
            ("POST", PATH) => Reply::json(json!({"index": 6, "changed": true})),
            ("POST", dry) if dry == format!("{PATH}?dry_run=true") => Reply::json(
                json!({"index": 5, "changed": false, "backups": ["4f1a09aa", "77c0deaa"], "loses": ["a log begins there"]}),
            ),
            _ => Reply::problem(404, "OPT-1104", &request.target),
        },
    );
    let cli = TestEnv::with(&fake);
    let args = ["backup", "rm", "shop/dev/db", "--all"];
    let ran = cli.run(&args).expect(2);
    assert!(
        ran.err.contains("--yes") && fake.requests().is_empty(),
        "{}",
        ran.err
    );
    let ran = cli.run_on_a_terminal(&args, "n\n").expect(1);
    assert!(
        ran.out.contains("2 backups of shop/dev/db") && ran.out.contains("a log begins there"),
        "{}",
        ran.out
    );
    let removed = |fake: &FakeApi| {
        fake.requests()
            .into_iter()
            .filter(|request| request.target == PATH)
            .map(|request| request.body)
            .collect::<Vec<_>>()
    };
    assert_eq!(removed(&fake), Vec::<Value>::new());
    let ran = cli
        .run(&["backup", "rm", "shop/dev/db", "--all", "--yes", "--json"])
        .expect(0);
    assert!(
        ran.json()["changed"] == true && ran.err.contains("warning: a log begins there"),
        "{ran:?}"
    );
    assert_eq!(
        removed(&fake),
        [json!({"backups": ["4f1a09aa", "77c0deaa"], "all": false, "anyway": true})]
    );
}

#[test]
fn rebalance_shows_moves_and_keeps_unspecified_settings() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["rebalance", "--dry-run"]).expect(0);
    assert!(
        output.out.contains("shop/dev/web-1") && output.out.contains("share the node"),
        "{}",
        output.out
    );
    assert_eq!(
        fake.requests_to("POST", "/v1/rebalance")[0].body,
        json!({"dry_run": true})
    );
    cli.run(&["rebalance", "--auto", "on", "--moves", "2"])
        .expect(0);
    assert_eq!(
        fake.requests_to("PUT", "/v1/rebalance")[0].body,
        json!({"automatic": true, "moves": 2, "every": "10m"})
    );
}
