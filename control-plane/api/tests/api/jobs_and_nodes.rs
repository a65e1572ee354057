//! Jobs and their runs; node labels, drains and rebalancing.

use optimus_common::join_token::Role;
use optimus_common::{Span, TokenId};
use optimus_core::state::{Command, RunPhase, RunStep};
use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer, key, project, spec, start};

const JOB: &str = "/v1/projects/shop/envs/prod/workloads/report";

/// Starts a server that is registered in its cluster.
pub async fn upgraded() -> TestServer {
    start().await.upgraded().await
}

async fn with_job(schedule: Option<&str>) -> TestServer {
    let server = upgraded().await;
    let mut job = spec();
    job["kind"] = json!("job");
    job["ports"] = json!([]);
    job["health"] = json!({});
    job["runs"] = json!({"active": 1, "waiting": 1, "retries": 0, "keep": 20, "on": "request", "params": ["CUSTOMER"], "payload": "optional",
        "start_within": "1h"});
    job["copies"] = json!(1);
    if let Some(line) = schedule {
        job["schedule"] = json!(line);
        job["runs"]["params"] = json!([]);
    }
    let body = json!({"project": "shop", "environment": "prod", "workloads": {"report": job}});
    let response = server.post("/v1/deploy", &body).await;
    assert_eq!(response.status, 200, "{}", response.json());
    server
}

#[tokio::test]
async fn run_is_started_inspected_and_cancelled() {
    let server = with_job(None).await;
    let started = server
        .post(
            &format!("{JOB}:run"),
            &json!({"params": {"CUSTOMER": "7"}, "payload": "aGk="}),
        )
        .await;
    assert_eq!(started.status, 200, "{}", started.json());
    let run = &started.json()["run"];
    assert_eq!(
        (
            run["number"].as_u64(),
            run["phase"].as_str(),
            run["trigger"].as_str()
        ),
        (Some(1), Some("waiting"), Some("request"))
    );
    assert_eq!(
        server.get(&format!("{JOB}/runs")).await.json()["items"][0]["params"]["CUSTOMER"],
        "7"
    );
    let operation = server.get(started.header("location")).await.json();
    assert_eq!(
        (&operation["kind"], &operation["path"]),
        (&json!("run"), &json!(format!("{JOB}/runs/1"))),
        "{operation}"
    );
    assert_eq!(
        server.get(&format!("{JOB}/runs/1")).await.json()["number"],
        1
    );
    server
        .get(&format!("{JOB}/runs/9"))
        .await
        .assert_problem(404, "OPT-1104");
    let cancelled = server
        .post(&format!("{JOB}/runs/1:cancel"), &json!({}))
        .await;
    assert_eq!(cancelled.json()["run"]["phase"], "cancelled");
    server.stop().await;
}

#[tokio::test]
async fn retried_run_starts_once_and_a_full_queue_returns_429() {
    let server = with_job(None).await;
    let send = async |key: &str| {
        let body = json!({"params": {"CUSTOMER": "7"}});
        TestResponse::read(
            server
                .request("POST", &format!("{JOB}:run"))
                .header("idempotency-key", key)
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    let first = send("a").await;
    let retried = send("a").await;
    assert_eq!(
        (
            first.json()["run"]["id"].clone(),
            retried.header("idempotency-replayed")
        ),
        (retried.json()["run"]["id"].clone(), "true")
    );
    assert_eq!(send("b").await.json()["run"]["number"], 2);
    let refused = send("c").await;
    refused.assert_problem(429, "OPT-1113");
    assert!(!refused.header("retry-after").is_empty());
    server.stop().await;
}

#[tokio::test]
async fn invalid_run_requests_are_rejected() {
    let server = with_job(None).await;
    for body in [
        json!({}),
        json!({"params": {"CUSTOMER": "7", "X": "1"}}),
        json!({"params": {"CUSTOMER": "7".repeat(2000)}}),
    ] {
        server
            .post(&format!("{JOB}:run"), &body)
            .await
            .assert_problem(422, "OPT-1101");
    }
    server
        .post(
            &format!("{JOB}:run"),
            &json!({"params": {"CUSTOMER": "7"}, "payload": "%%"}),
        )
        .await
        .assert_problem(400, "OPT-1101");
    server.deploy(&["web"]).await;
    server
        .post("/v1/projects/shop/envs/prod/workloads/web:run", &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    server
        .get("/v1/projects/shop/envs/prod/workloads/web/runs")
        .await
        .assert_problem(409, "OPT-1109");
    server.stop().await;
}

#[tokio::test]
async fn promotion_of_a_scheduled_job_with_only_failed_runs_needs_force() {
    let server = with_job(Some("0 3 * * *")).await;
    let run = async |number: u64, phase: RunPhase| {
        let started = server.post(&format!("{JOB}:run"), &json!({})).await;
        assert_eq!(started.status, 200, "{}", started.json());
        let end = RunStep::End {
            key: key("report"),
            number,
            phase,
            reason: None,
        };
        server
            .store
            .propose(Command::RunSteps(vec![end]))
            .await
            .unwrap();
    };
    let promote = async |force: bool| {
        let body = json!({"from": "prod", "releases": {"report": 1}, "force": force});
        server
            .post("/v1/projects/shop/envs/qa:promote", &body)
            .await
    };
    let detail = "run 1 of job shop/prod/report failed";
    run(1, RunPhase::Failed).await;
    let refused = promote(false).await.assert_problem(409, "OPT-1109");
    assert!(refused["detail"].to_string().contains(detail), "{refused}");
    let forced = promote(true).await;
    assert!(forced.json()["warnings"].to_string().contains(detail));
    run(2, RunPhase::Succeeded).await;
    run(3, RunPhase::Failed).await;
    let accepted = promote(false).await;
    assert_eq!(accepted.status, 200, "{}", accepted.json());
    server.stop().await;
}

#[tokio::test]
async fn jobs_are_listed_with_their_schedule() {
    let server = with_job(Some("0 3 * * *")).await;
    let next = optimus_core::jobs::next_due(
        &key("report"),
        &optimus_common::spec::Schedule::from_cron("0 3 * * *"),
        optimus_common::Timestamp(0),
    );
    let arm = RunStep::Arm {
        key: key("report"),
        release: 1,
        decided: optimus_common::Timestamp(1),
        next,
    };
    server
        .store
        .propose(Command::RunSteps(vec![arm]))
        .await
        .unwrap();
    let jobs = server.get("/v1/jobs?project=shop").await.json();
    assert_eq!(jobs["items"][0]["schedule"]["cron"], "0 3 * * *");
    assert_eq!(
        jobs["items"][0]["next_local"],
        "1970-01-01T03:00:00+00:00[UTC]"
    );
    assert_eq!(
        server.get("/v1/jobs?project=other").await.json()["items"],
        json!([])
    );
    assert_eq!(
        server.get(&format!("{JOB}/job")).await.json()["workload"],
        "report"
    );
    let mut bad = project(&["x"]);
    bad["workloads"]["x"]["kind"] = json!("job");
    bad["workloads"]["x"]["health"] = json!({});
    bad["workloads"]["x"]["schedule"] = json!({"cron": "61 * * * *"});
    let problem = server
        .post("/v1/deploy", &bad)
        .await
        .assert_problem(422, "OPT-1001");
    assert_eq!(
        problem["errors"][0]["pointer"],
        "/workloads/x/schedule/cron"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_node_is_labelled_pooled_cordoned_and_drained() {
    let server = upgraded().await;
    let labelled = server
        .post("/v1/nodes/host-1:label", &json!({"labels": {"zone": "b"}}))
        .await
        .json();
    assert_eq!(
        (
            labelled["labels"]["zone"].as_str(),
            labelled["pool"].as_str()
        ),
        (Some("b"), Some("default"))
    );
    server
        .post(
            "/v1/nodes/host-1:label",
            &json!({"labels": {"no space": "b"}}),
        )
        .await
        .assert_problem(422, "OPT-1101");
    assert_eq!(
        server
            .post("/v1/nodes/host-1:pool", &json!({"pool": "batch"}))
            .await
            .json()["pool"],
        "batch"
    );
    assert_eq!(
        server
            .post("/v1/nodes/host-1:cordon", &json!({}))
            .await
            .json()["cordoned"],
        true
    );
    assert_eq!(
        server
            .post("/v1/nodes/host-1:uncordon", &json!({}))
            .await
            .json()["cordoned"],
        false
    );
    // Change several fields at once. Omitted fields keep their values.
    let patch = async |body: Value| {
        TestResponse::read(
            server
                .request("PATCH", "/v1/nodes/host-1")
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    let node = patch(json!({"labels": {"zone": null, "disk": "ssd"}, "cordoned": true}))
        .await
        .json();
    assert_eq!(
        (&node["labels"]["zone"], &node["labels"]["disk"]),
        (&json!(null), &json!("ssd")),
        "{node}"
    );
    assert_eq!(
        (&node["pool"], &node["cordoned"]),
        (&json!("batch"), &json!(true))
    );
    patch(json!({"labels": {"no space": "b"}}))
        .await
        .assert_problem(422, "OPT-1101");
    assert_eq!(
        patch(json!({"labels": {"zone": "b"}, "cordoned": false}))
            .await
            .json()["cordoned"],
        false
    );
    // Return the node to the default pool, since workloads that name no pool are only placed there.
    assert_eq!(
        server
            .post("/v1/nodes/host-1:pool", &json!({"pool": "default"}))
            .await
            .json()["pool"],
        "default"
    );
    server.deploy(&["web"]).await;
    server.place_replica("web", 0).await;
    let preview = server.get("/v1/nodes/host-1:preview-drain").await.json();
    assert_eq!(
        (
            preview["replicas"][0]["replica"].as_str(),
            preview["replicas"][0]["outcome"].as_str()
        ),
        (Some("shop/prod/web-0"), Some("waits"))
    );
    assert_eq!(
        server.get("/v1/nodes/host-1").await.json()["cordoned"],
        false
    );
    let drained = server
        .post("/v1/nodes/host-1:drain", &json!({"deadline": "10m"}))
        .await
        .json();
    assert_eq!(
        (
            drained["cordoned"].as_bool(),
            drained["drain"]["left"][0]["replica"].as_str()
        ),
        (Some(true), Some("shop/prod/web-0"))
    );
    assert!(drained["drain"]["away_until"].is_string());
    for invalid in [
        json!({"away": "8d"}),
        json!({"reboot": true, "move_volumes": true}),
    ] {
        server
            .post("/v1/nodes/host-1:drain", &invalid)
            .await
            .assert_problem(400, "OPT-1101");
    }
    let cancelled = server
        .post("/v1/nodes/host-1:cancel-drain", &json!({}))
        .await
        .json();
    assert_eq!(
        (cancelled["cordoned"].as_bool(), cancelled.get("drain")),
        (Some(false), None)
    );
    server
        .post("/v1/nodes/host-9:drain", &json!({}))
        .await
        .assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn rebalancing_is_set_within_bounds_and_a_dry_run_touches_nothing() {
    let server = upgraded().await;
    let put = async |body: serde_json::Value| {
        TestResponse::read(
            server
                .request("PUT", "/v1/rebalance")
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    put(json!({"automatic": true, "moves": 0, "every": "10m"}))
        .await
        .assert_problem(400, "OPT-1101");
    put(json!({"automatic": true, "moves": 2, "every": "1s"}))
        .await
        .assert_problem(400, "OPT-1101");
    assert_eq!(
        put(json!({"automatic": false, "moves": 2, "every": "10m"}))
            .await
            .status,
        200
    );
    assert_eq!(
        server.get("/v1/rebalance").await.json()["settings"],
        json!({"automatic": false, "moves": 2, "every": "10m"})
    );
    let before = server.store.state();
    assert_eq!(
        server
            .post("/v1/rebalance", &json!({"dry_run": true}))
            .await
            .json()["changed"],
        false
    );
    assert_eq!(server.store.state(), before);
    server.stop().await;
}

#[tokio::test]
async fn cluster_of_an_older_release_serves_only_what_its_upgrade_needs() {
    let server = start().await;
    let set_version =
        |version| (server.memory).edit(|state| state.cluster.as_mut().unwrap().version = version);
    set_version(optimus_core::state::LEVEL_MIN - 1);
    for refused in [server.get("/v1/nodes").await, server.deploy(&["web"]).await] {
        let problem = refused.assert_problem(409, "OPT-1109");
        assert!(problem["hint"].to_string().contains("upgrade or remove"));
    }
    assert_eq!(server.get("/v1/cluster").await.status, 200);
    set_version(optimus_core::state::LEVEL_MIN);
    assert_eq!(server.deploy(&["web"]).await.status, 200);
    server.stop().await;
}

#[tokio::test]
async fn join_tokens_are_listed_and_revoked() {
    let server = start().await;
    let id = TokenId(server.store.env.new_id());
    let expires_at = server.store.env.clock.now() + Span::secs(600);
    server
        .store
        .propose(Command::CreateToken {
            id,
            secret_hash: vec![7],
            expires_at,
            uses: 3,
            role: Role::Server,
        })
        .await
        .unwrap();
    let listed = server.get("/v1/join-tokens").await;
    assert_eq!(
        listed.json()["items"].as_array().unwrap().len(),
        1,
        "a used-up token must not be listed: {}",
        listed.json()
    );
    let token = &listed.json()["items"][0];
    assert_eq!(
        (&token["id"], &token["role"], &token["uses_left"]),
        (&json!(id), &json!("server"), &json!(3))
    );
    let path = format!("/v1/join-tokens/{id}");
    let revoke =
        async || TestResponse::read(server.request("DELETE", &path).send().await.unwrap()).await;
    assert_eq!(revoke().await.json()["changed"], true);
    assert!(!server.store.state().tokens.contains_key(&id));
    revoke().await.assert_problem(404, "OPT-1104");
    server.stop().await;
}
