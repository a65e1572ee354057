//! Tests of the table of failed scheduling checks in `explain` and `status`.

use optimus_api_types::v1::*;
use optimus_common::reason::{InfeasibleReason, Reason};
use optimus_common::{Bytes, ClusterId};
use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::*;

fn pending(name: &str) -> Workload {
    let reason = reason(&Reason::NoNodeFits {
        nodes: vec![],
        counts: vec![],
        need: None,
    });
    Workload {
        phase: WorkloadPhase::Degraded,
        replicas_ready: 0,
        reason,
        ..workload(&format!("shop/prod/{name}"))
    }
}

/// Starts an API with these workloads. Only `trainer` can be explained; it fails 12 listed and 5 omitted checks.
fn api(workloads: Vec<Workload>) -> FakeApi {
    let failure = |n| PlacementFailure {
        node: Some(format!("host-{n}")),
        check: "memory".into(),
        needed: "64 GiB".into(),
        free: "22 GiB".into(),
        shortfall: Some("42 GiB".into()),
        permanent: n == 0,
        detail: InfeasibleReason::Memory {
            requested: Bytes(64 << 30),
            free: Bytes(22 << 30),
        },
    };
    FakeApi::start(move |request| match request.path() {
        "/v1/status" => Reply::json(
            json!({"cluster": ClusterId(id(5)), "index": 7, "leader": 1, "term": 1, "servers": 1, "nodes_up": 2,
            "nodes_down": 0, "workloads": 1, "replicas_desired": 2, "replicas_ready": 0, "summary": "0 of 2 replicas are ready"}),
        ),
        "/v1/allocations" => Reply::json(page(Vec::<serde_json::Value>::new())),
        "/v1/workloads" => Reply::json(page(workloads.clone())),
        "/v1/projects/shop/envs/prod/workloads/trainer" => Reply::json(pending("trainer")),
        "/v1/projects/shop/envs/prod/workloads/trainer:explain" => {
            let placement = PlacementFailures {
                checks: (0..12).map(failure).collect(),
                omitted: 5,
            };
            Reply::json(
                json!({"summary": "pending", "workload": pending("trainer"), "evidence": [], "events": [], "placement": placement}),
            )
        }
        _ => Reply::problem(404, "OPT-1104", "not found"),
    })
}

fn has_row(out: &str, row: &str) -> bool {
    out.lines()
        .any(|line| line.split_whitespace().eq(row.split(' ')))
}

#[test]
fn explain_lists_every_failed_check() {
    let fake = api(vec![pending("trainer")]);
    let out = TestEnv::with(&fake)
        .run(&["explain", "shop/prod/trainer"])
        .expect(0)
        .out;
    for row in [
        "NODE CHECK NEEDED FREE SHORTFALL PERMANENT",
        "host-0 memory 64 GiB 22 GiB 42 GiB yes",
        "host-11 memory 64 GiB 22 GiB 42 GiB no",
        "and 5 more failed checks",
    ] {
        assert!(has_row(&out, row), "no `{row}` in: {out}");
    }
}

#[test]
fn status_shows_a_bounded_table_and_ignores_failed_requests() {
    let fake = api(vec![
        workload("shop/prod/api"),
        pending("indexer"),
        pending("trainer"),
    ]);
    let out = TestEnv::with(&fake).run(&["status"]).expect(0).out;
    assert!(
        has_row(&out, "host-0 memory 64 GiB 22 GiB 42 GiB yes") && !out.contains("host-10"),
        "{out}"
    );
    assert!(
        has_row(
            &out,
            "and 7 more failed checks; see `optimus explain shop/prod/trainer`"
        ),
        "{out}"
    );
    assert!(
        fake.requests_to("GET", "/v1/projects/shop/envs/prod/workloads/api:explain")
            .is_empty()
    );
}

#[test]
fn status_explains_at_most_three_workloads() {
    let fake = api(["a", "b", "c", "d", "e"].map(pending).into());
    let output = TestEnv::with(&fake).run(&["status"]).expect(0);
    assert_eq!(
        fake.requests()
            .iter()
            .filter(|request| request.path().ends_with(":explain"))
            .count(),
        3
    );
    assert!(
        output.err.contains("2 more workloads are unschedulable"),
        "{}",
        output.err
    );
}

#[test]
fn ps_lists_replicas_that_have_no_node() {
    let fake = api(vec![pending("trainer"), workload("shop/prod/web")]);
    let out = TestEnv::with(&fake).run(&["ps"]).expect(0).out;
    let rows: Vec<Vec<&str>> = out
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().take(3).collect())
        .collect();
    assert_eq!(
        rows,
        [
            ["trainer-0", "shop/prod", "pending"],
            ["trainer-1", "shop/prod", "pending"]
        ],
        "{out}"
    );
}
