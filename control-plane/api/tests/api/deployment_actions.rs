//! Deployment actions, operations, plans and router endpoints.

use optimus_common::{DeploymentId, Reason};
use optimus_core::state::{Command, DeploymentStep, LEVEL, Plan, ServerFacts};
use serde_json::json;

use crate::support::{TestServer, key, project, start};

const WEB: &str = "/v1/projects/shop/envs/prod/workloads/web";

/// Starts a server whose cluster version supports all commands of this build.
async fn start_upgraded() -> TestServer {
    let server = start().await;
    let facts = ServerFacts {
        name: "s".into(),
        address: "h:1".into(),
        api: "h:2".into(),
        version: "1".into(),
        level: LEVEL,
    };
    server
        .store
        .propose(Command::AdmitServer {
            token: None,
            server: facts,
            key_fingerprint: vec![1],
        })
        .await
        .unwrap();
    server
        .store
        .propose(Command::RaiseVersion { to: LEVEL })
        .await
        .unwrap();
    server
}

#[tokio::test]
async fn deployment_is_paused_resumed_and_aborted() {
    let server = start_upgraded().await;
    server.deploy(&["web"]).await;
    let paused = server
        .post(&format!("{WEB}:pause"), &json!({"reason": "a look first"}))
        .await
        .json();
    assert_eq!(
        (&paused["changed"], &paused["deployment"]["paused"]),
        (&json!(true), &json!(true)),
        "{paused}"
    );
    assert!(
        paused["deployment"]["reason"]["message"]
            .as_str()
            .unwrap()
            .ends_with("a look first"),
        "{paused}"
    );
    assert_eq!(
        server
            .post(&format!("{WEB}:pause"), &json!({}))
            .await
            .json()["changed"],
        false
    );
    let resumed = server
        .post(&format!("{WEB}:resume"), &json!({}))
        .await
        .json();
    assert_eq!(resumed["deployment"].get("paused"), None, "{resumed}");
    // A first rolling deployment has nothing to promote and no previous release.
    server
        .post(&format!("{WEB}:promote"), &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    server
        .post(&format!("{WEB}:rollback"), &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    server
        .post(&format!("{WEB}:rollback"), &json!({"to": 9}))
        .await
        .assert_problem(404, "OPT-1104");
    for (action, body) in [
        ("rollback", json!({"to": 1, "whole_deploy": true})),
        ("rollback", json!({"reject": 1, "code_only": true})),
        ("abort", json!({"whole_deploy": true})),
    ] {
        assert_eq!(
            server.post(&format!("{WEB}:{action}"), &body).await.status,
            422,
            "{body}"
        );
    }
    server
        .post(&format!("{WEB}:retry"), &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    let aborted = server
        .post(&format!("{WEB}:abort"), &json!({}))
        .await
        .json();
    assert_eq!(aborted["deployment"]["phase"], "cancelled", "{aborted}");
    let again = server
        .post(&format!("{WEB}:retry"), &json!({}))
        .await
        .json();
    assert_eq!(
        (
            &again["deployment"]["trigger"],
            &again["deployment"]["phase"]
        ),
        (&json!("retry"), &json!("preparing")),
        "{again}"
    );
    server.stop().await;
}

/// The client should wait for the new replicas, not for a deployment that has already ended.
#[tokio::test]
async fn scaling_after_a_failed_release_starts_no_deployment() {
    let server = start_upgraded().await;
    let step = async |step: fn(DeploymentId) -> DeploymentStep| {
        let id = server
            .store
            .state()
            .workload(&key("web"))
            .unwrap()
            .deployment
            .unwrap();
        server
            .store
            .propose(Command::Plan(Plan {
                deployments: vec![step(id)],
                ..Plan::default()
            }))
            .await
            .unwrap();
    };
    server.deploy(&["web"]).await;
    step(|id| DeploymentStep::Succeed { id }).await;
    let mut next = project(&["web"]);
    next["workloads"]["web"]["run"] = json!({"argv": ["/bin/sleep", "61"]});
    next["workloads"]["web"]["update"]["auto_rollback"] = json!(false);
    assert_eq!(server.post("/v1/deploy", &next).await.status, 200);
    step(|id| DeploymentStep::Fail {
        id,
        reason: Reason::Cancelled,
    })
    .await;
    let scaled = server
        .post(&format!("{WEB}:scale"), &json!({"copies": 5}))
        .await
        .json();
    assert_eq!(
        (&scaled["changed"], scaled.get("deployment")),
        (&json!(true), None),
        "{scaled}"
    );
    let shown = server.get(WEB).await.json();
    assert_eq!(
        (&shown["replicas_desired"], &shown["deployment"]["phase"]),
        (&json!(5), &json!("failed")),
        "{shown}"
    );
    server.stop().await;
}

/// A client can wait for an operation without knowing its kind.
#[tokio::test]
async fn operations_are_listed_and_cancelled_by_id() {
    let server = start_upgraded().await;
    server.deploy(&["api", "web"]).await;
    let first = server.get("/v1/operations?page_size=1").await.json();
    let rest = server
        .get(&format!(
            "/v1/operations?page_token={}",
            first["next_page_token"].as_str().unwrap()
        ))
        .await
        .json();
    let newer = &first["items"][0];
    let older = &rest["items"][0];
    assert_eq!(
        (
            rest["items"].as_array().unwrap().len(),
            &rest["next_page_token"]
        ),
        (1, &json!(null))
    );
    assert!(
        newer["id"].as_str() > older["id"].as_str(),
        "{newer} {older}"
    );
    assert_eq!(
        (&newer["kind"], &newer["state"], &newer["percent"]),
        (&json!("deployment"), &json!("working"), &json!(0)),
        "{newer}"
    );
    let deployment = server.get(newer["path"].as_str().unwrap()).await.json();
    assert_eq!(
        format!("deployment-{}", deployment["id"].as_str().unwrap()),
        newer["id"].as_str().unwrap()
    );

    let operation_path = format!("/v1/operations/{}", newer["id"].as_str().unwrap());
    let cancelled = server
        .post(&format!("{operation_path}:cancel"), &json!({}))
        .await
        .json();
    assert_eq!(
        (&cancelled["state"], &cancelled["id"]),
        (&json!("cancelled"), &newer["id"]),
        "{cancelled}"
    );
    assert_eq!(
        server.get(&operation_path).await.json()["state"],
        "cancelled"
    );
    server
        .post(&format!("{operation_path}:cancel"), &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    assert_eq!(
        server
            .get(&format!("/v1/operations/{}", older["id"].as_str().unwrap()))
            .await
            .json()["state"],
        "working"
    );
    server
        .get("/v1/operations/deployment-018f0000-0000-7000-8000-000000000000")
        .await
        .assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn invalid_deployment_actions_are_rejected() {
    let server = start_upgraded().await;
    server.deploy(&["web"]).await;
    server
        .post(
            "/v1/projects/shop/envs/prod/workloads/none:pause",
            &json!({}),
        )
        .await
        .assert_problem(404, "OPT-1104");
    server
        .post(&format!("{WEB}:pause"), &json!({"to": 1}))
        .await
        .assert_problem(422, "OPT-1001");
    server
        .post(&format!("{WEB}:pause"), &json!({"reason": "x".repeat(501)}))
        .await
        .assert_problem(422, "OPT-1001");
    server.stop().await;
}

#[tokio::test]
async fn plan_changes_nothing_and_a_bound_deploy_follows_it_or_fails() {
    let server = start_upgraded().await;
    let index = server.store.state().index;
    let plan = server.post("/v1/plan", &project(&["web"])).await.json();
    assert_eq!(
        (&plan["workloads"][0]["action"], &plan["index"]),
        (&json!("create"), &json!(index)),
        "{plan}"
    );
    assert!(server.store.state().workloads.is_empty());
    let mut bound = project(&["web"]);
    bound["if_plan"] = plan["digest"].clone();
    let response = server.post("/v1/deploy", &bound).await;
    assert_eq!(response.status, 200, "{}", response.json());
    // The same deploy would now change nothing, which differs from the plan.
    server
        .post("/v1/deploy", &bound)
        .await
        .assert_problem(409, "OPT-1109");
    let revision = server.get(WEB).await.json()["revision"].as_u64().unwrap();
    let mut bound = project(&["web"]);
    bound["if_revision"] = json!(revision - 1);
    server
        .post("/v1/deploy", &bound)
        .await
        .assert_problem(409, "OPT-1109");
    bound["if_revision"] = json!(revision);
    assert_eq!(server.post("/v1/deploy", &bound).await.status, 200);
    server.stop().await;
}

/// This is the flow of a user who has a browser but no CLI.
#[tokio::test]
async fn the_text_of_a_project_file_is_read_planned_and_deployed() {
    let server = start_upgraded().await;
    let source = "name = \"web\"\nrun = \"sleep 1000\"\nreplicas = 2\n";
    let read_request =
        |source: &str| json!({"source": source, "project": "shop", "environment": "prod"});
    let read = server
        .post("/v1/project-files:read", &read_request(source))
        .await
        .json();
    assert!(
        read["warnings"][0]
            .as_str()
            .unwrap()
            .contains("has no source files"),
        "{read}"
    );
    let plan = server.post("/v1/plan", &read["request"]).await.json();
    assert_eq!(
        (
            &plan["workloads"][0]["action"],
            &plan["workloads"][0]["workload"]
        ),
        (&json!("create"), &json!("web")),
        "{plan}"
    );
    assert_eq!(
        server.post("/v1/deploy", &read["request"]).await.status,
        200
    );
    assert_eq!(
        server.get(&format!("{WEB}/releases/1")).await.json()["source"],
        source
    );
    let more = server
        .post(
            "/v1/project-files:read",
            &read_request(&source.replace('2', "3")),
        )
        .await
        .json();
    assert_eq!(
        (
            more.get("warnings"),
            &more["request"]["workloads"]["web"]["copies"]
        ),
        (None, &json!(3)),
        "{more}"
    );
    // Errors include the line number.
    let problem = server
        .post(
            "/v1/project-files:read",
            &read_request("name = \"web\"\ncopis = 2\n"),
        )
        .await
        .assert_problem(422, "OPT-1001");
    assert!(
        problem["detail"]
            .as_str()
            .unwrap()
            .contains("optimus.toml:2"),
        "{problem}"
    );
    server.stop().await;
}

#[tokio::test]
async fn routers_list_and_acknowledge_endpoints() {
    let server = start_upgraded().await;
    server.deploy(&["web"]).await;
    let page = server.get("/v1/endpoints?project=shop").await.json();
    assert_eq!(
        (
            &page["items"][0]["workload"],
            &page["items"][0]["endpoints"]
        ),
        (&json!("web"), &json!([])),
        "{page}"
    );
    let ack = json!({"router": "edge-1", "generation": page["index"]});
    assert_eq!(
        server.post("/v1/endpoints/acks", &ack).await.json()["changed"],
        true
    );
    assert_eq!(
        server.post("/v1/endpoints/acks", &ack).await.json()["changed"],
        false
    );
    assert_eq!(
        server.store.state().routers["edge-1"].generation,
        page["index"].as_u64().unwrap()
    );
    server
        .post(
            "/v1/endpoints/acks",
            &json!({"router": "", "generation": 1}),
        )
        .await
        .assert_problem(422, "OPT-1001");
    server.stop().await;
}
