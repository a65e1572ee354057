//! Security policies: who sets them, and that every way to run code obeys them.

use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::security_policy::NON_ROOT_LABEL;
use optimus_core::scheduler::check_constraints;
use optimus_core::state::{Command, RunStep};
use serde_json::{Value, json};

use crate::isolation::deployment;
use crate::support::{NODE, TestResponse, TestServer, WEB, key, start};
use crate::users::start_upgraded;

const POLICY: &str = "/v1/projects/shop/security-policy";

async fn forbid_all(server: &TestServer) -> Value {
    let policy =
        json!({"forbid_root": true, "forbid_sandbox_none": true, "forbid_host_mounts": true});
    accepted(&server.put(POLICY, &policy).await)
}

async fn deploy(server: &TestServer, settings: Value) -> TestResponse {
    server
        .post("/v1/deploy", &deployment("prod", &settings))
        .await
}

async fn act(server: &TestServer, verb: &str, body: Value) -> TestResponse {
    server.post(&format!("{WEB}:{verb}"), &body).await
}

#[track_caller]
fn accepted(response: &TestResponse) -> Value {
    assert_eq!(response.status, 200, "{}", response.json());
    response.json()
}

#[track_caller]
fn assert_refused(response: &TestResponse) {
    let problem = response.assert_problem(403, "OPT-1103");
    assert!(
        problem["detail"].to_string().contains("security policy"),
        "{problem}"
    );
}

fn container(user: &str, mut options: Value) -> Value {
    options["image"] = "app:1".into();
    json!({"driver": {"container": options}, "user": user})
}

#[tokio::test]
async fn each_rule_refuses_its_settings_and_their_equivalents() {
    let server = start_upgraded().await;
    let mut unconfined = container("1000", json!({}));
    unconfined["inside"] = json!({"sandbox": "none"});
    let mount = |source: Value| {
        container(
            "1000",
            json!({"mounts": [{"source": source, "target": "/data"}]}),
        )
    };
    let mut cases = vec![
        ("forbid_root", json!({"user": "root"})),
        ("forbid_root", unconfined),
        (
            "forbid_sandbox_none",
            json!({"inside": {"sandbox": "none"}}),
        ),
        (
            "forbid_sandbox_none",
            container("1000", json!({"network": "host"})),
        ),
        (
            "forbid_sandbox_none",
            container("1000", json!({"network": {"named": "host"}})),
        ),
        ("forbid_host_mounts", mount(json!({"path": "/srv"}))),
        (
            "forbid_host_mounts",
            container("1000", json!({"capabilities": ["SYS_ADMIN"]})),
        ),
    ];
    for user in ["0", "000", "-0", "0:5", "root:app", "5:0", "4294967296"] {
        cases.push(("forbid_root", container(user, json!({}))));
    }
    for (rule, settings) in cases {
        let request = deployment("prod", &settings);
        accepted(&server.put(POLICY, &json!({})).await);
        accepted(&server.post("/v1/deploy?dry_run=true", &request).await);
        accepted(&server.put(POLICY, &json!({rule: true})).await);
        assert_refused(&server.post("/v1/plan", &request).await);
        assert_refused(&server.post("/v1/deploy", &request).await);
    }
    forbid_all(&server).await;
    accepted(&deploy(&server, mount(json!({"volume": "data"}))).await);
    let mut other_project = deployment("prod", &json!({"user": "root"}));
    other_project["project"] = "blog".into();
    accepted(&server.post("/v1/deploy", &other_project).await);
}

#[tokio::test]
async fn existing_violation_is_listed_and_cannot_be_used_again() {
    let server = start_upgraded().await;
    accepted(&deploy(&server, json!({"user": "root"})).await);
    let replica = server.place_replica("web", 0).await;
    let statuses = vec![AllocStatus {
        seq: 1,
        phase: Phase::Running,
        ..AllocStatus::unknown(replica)
    }];
    server
        .store
        .propose(Command::Report {
            node: NODE,
            statuses,
            gone: vec![],
        })
        .await
        .unwrap();
    let status = forbid_all(&server).await;
    assert_eq!(status["violations"][0]["workload"], "web");
    assert_eq!(status["violations"][0]["confirmed"], true);
    assert!(server.store.state().allocs[&replica].run);

    assert_refused(&act(&server, "restart", json!({})).await);
    assert_refused(&act(&server, "scale", json!({"copies": 4})).await);
    accepted(&act(&server, "scale", json!({"copies": 2})).await);
    for verb in ["exec?command=%5B%22id%22%5D", "upload?path=a"] {
        assert_refused(&server.get(&format!("{WEB}/allocations/web-0:{verb}")).await);
    }
    let promotion = json!({"from": "prod", "releases": {"web": 1}});
    assert_refused(
        &server
            .post("/v1/projects/shop/envs/staging:promote", &promotion)
            .await,
    );
    accepted(&deploy(&server, json!({})).await);
    assert_refused(&act(&server, "rollback", json!({"to": 1})).await);
    let patch = json!({"spec": {"user": "root"}});
    assert_refused(
        &server
            .send_as(server.token.expose(), "PATCH", WEB, &patch)
            .await,
    );
    assert_eq!(
        server.get(POLICY).await.json()["violations_total"],
        1,
        "the old replica still runs"
    );
}

#[tokio::test]
async fn waiting_runs_and_deployments_do_not_start() {
    let server = start_upgraded().await;
    let job = json!({"kind": "job", "user": "root", "ports": [], "health": {}, "copies": 1});
    accepted(&deploy(&server, job).await);
    accepted(&act(&server, "run", json!({})).await);
    accepted(
        &server
            .put("/v1/projects/shop/envs/live", &json!({"protected": true}))
            .await,
    );
    let held = accepted(
        &server
            .post("/v1/deploy", &deployment("live", &json!({"user": "root"})))
            .await,
    );
    forbid_all(&server).await;

    assert_refused(&act(&server, "run", json!({})).await);
    let begin = RunStep::Begin {
        key: key("web"),
        number: 1,
    };
    server
        .store
        .propose(Command::RunSteps(vec![begin]))
        .await
        .unwrap();
    let id = held["deployments"][0]["id"].as_str().unwrap();
    for path in [format!("{WEB}/runs/1"), format!("/v1/deployments/{id}")] {
        assert_eq!(server.get(&path).await.json()["phase"], "failed", "{path}");
    }
}

#[tokio::test]
async fn unverified_user_is_checked_by_a_node_after_a_restart() {
    let server = start_upgraded().await;
    accepted(&deploy(&server, json!({})).await);
    assert_eq!(
        forbid_all(&server).await["violations"][0]["confirmed"],
        false
    );
    accepted(&act(&server, "restart", json!({})).await);
    assert_eq!(server.get(POLICY).await.json()["violations_total"], 0);

    let state = server.store.state();
    let [old, new] = [1, 2].map(|number| state.release(&key("web"), number).unwrap().spec.clone());
    assert!(new.labels.contains_key(NON_ROOT_LABEL) && old.must_restart_for(&new));
    // The test node does not announce that it enforces the label, like an agent of an older release.
    assert!(check_constraints(&state.nodes[&NODE], &old).is_ok());
    assert!(check_constraints(&state.nodes[&NODE], &new).is_err());
}

#[tokio::test]
async fn only_an_administrator_sets_the_policy() {
    let server = start().await.upgraded().await;
    forbid_all(&server).await;
    server
        .add_user("ana", &[("admin", Some("shop"), None)])
        .await;
    let ana = server.create_api_key("ana", json!({})).await;
    let change = json!({"forbid_root": false});
    for method in ["PUT", "PATCH"] {
        assert_eq!(
            server.send_as(&ana, method, POLICY, &change).await.status,
            403
        );
    }
    let patched = accepted(
        &server
            .send_as(server.token.expose(), "PATCH", POLICY, &change)
            .await,
    );
    assert_eq!(patched["forbid_root"], false);
    assert_eq!(patched["forbid_host_mounts"], true);
}
