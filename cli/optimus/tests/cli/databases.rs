//! Switchovers and forced promotions confirm a loss of data, and succeed only if the new primary serves.

use serde_json::{Value, json};

use crate::fake::{FakeApi, Reply};
use crate::harness::{TestEnv, page};

/// Accepts every change at index 7, and shows a database with unlogged tables.
fn api(epoch: u64, succeeded: bool, usage: Value) -> FakeApi {
    let database = json!({
        "project": "shop", "environment": "prod", "workload": "db", "engine": "postgres", "version": "17", "driver": "process",
        "phase": "ready", "clients": [], "archive_up_to_date": false, "backups_local_only": false, "usage": usage,
        "replication": {
            "state": "behind", "epoch": epoch, "primary": {"replica": "db-1", "node_name": "b"}, "failover_safe": false,
            "has_unlogged_tables": true, "promotion_risk": "commits since noon may be lost",
            "last_handover": {"cause": "switchover", "from": "a", "to": "b", "at": "2026-01-01T00:00:00Z", "succeeded": succeeded},
        },
    });
    FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("POST", _) => Reply::json(json!({"index": 7, "changed": true})),
            (_, "/v1/workloads") => Reply::json(page(vec![database.clone()])),
            _ => Reply::json(&database),
        },
    )
}

#[test]
fn loss_of_data_needs_confirmation() {
    let fake = api(8, true, Value::Null);
    let cli = TestEnv::with(&fake);
    for (args, risk) in [
        (&["db", "switchover", "db"][..], "unlogged"),
        (&["db", "promote", "db", "--force"], "noon"),
    ] {
        assert!(cli.run(args).expect(2).err.contains(risk));
        assert!(
            cli.run_on_a_terminal(args, "n\n")
                .expect(1)
                .out
                .contains(risk)
        );
    }
    assert!(
        cli.run(&["db", "promote", "db", "--yes"])
            .expect(2)
            .err
            .contains("--force")
    );
    assert!(
        fake.requests()
            .iter()
            .all(|request| request.method == "GET" || request.target.ends_with("dry_run=true"))
    );
}

#[test]
fn switchover_fails_if_it_was_dropped_or_abandoned_or_nothing_serves() {
    let usage = json!({"bytes": 1, "connections": 0, "max_connections": 100});
    for (epoch, succeeded, usage, code) in [
        (8, true, &usage, 0),
        (5, true, &usage, 1),
        (8, false, &usage, 1),
        (8, true, &Value::Null, 7),
    ] {
        let fake = api(epoch, succeeded, usage.clone());
        TestEnv::with(&fake)
            .run(&["db", "switchover", "db", "--yes", "--timeout", "1s"])
            .expect(code);
    }
}
