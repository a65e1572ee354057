//! Recommendations, right-sizing and self-healing policies, with injected history.

use std::sync::Arc;

use optimus_api_types::v1::DeploymentPhase;
use optimus_common::Span;
use optimus_common::environment::{EnvironmentRules, FrozenUntil};
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::protocol::{AllocStatus, Phase};
use optimus_core::observation::Observation;
use optimus_core::state::{Command, EnvironmentKey};
use serde_json::{Value, json};

use crate::support::{NODE, TestResponse, TestServer, WEB, key, project, start};

const FIRST: &str = "/v1/recommendations/1";
const HEALING: &str = "/v1/projects/shop/envs/prod/healing";

/// Starts a server with a ready service of 512 MiB that has these variables.
async fn server_with_web(env: Value) -> TestServer {
    let server = start().await.upgraded().await;
    let mut body = project(&["web"]);
    let web = &mut body["workloads"]["web"];
    web["copies"] = json!(1);
    web["env"] = env;
    web["resources"]["memory_request"] = json!(512 << 20);
    web["resources"]["memory_limit"] = json!(512 << 20);
    assert_eq!(server.post("/v1/deploy", &body).await.status, 200);
    let status = AllocStatus {
        seq: 1,
        phase: Phase::Running,
        ready: true,
        ..AllocStatus::unknown(server.place_replica("web", 0).await)
    };
    server
        .store
        .propose(Command::Report {
            node: NODE,
            statuses: vec![status],
            gone: vec![],
        })
        .await
        .unwrap();
    server.memory.edit(|state| {
        let id = state.workload(&key("web")).unwrap().deployment.unwrap();
        Arc::make_mut(state.deployments.get_mut(&id).unwrap()).phase = DeploymentPhase::Succeeded;
    });
    server
}

/// Records three days in which `web` used 4 MiB, and the node's disk grew by 10 percentage points a day to 70%.
fn record_history(server: &TestServer) {
    let now = server.store.env.clock.now();
    for age in (0..72).rev() {
        let web = Gauges::default()
            .with(Gauge::ReplicaMemory, f64::from(4 << 20))
            .with(Gauge::ReplicaCpu, 60.0);
        let node = Gauges::default().with(Gauge::DiskPercent, 70.0 - age as f64 * 10.0 / 24.0);
        let workloads = [(key("web"), web)].into();
        let nodes = [(NODE, node)].into();
        server.telemetry.record(Observation {
            at: now - Span::secs(age * 3600),
            workloads,
            nodes,
            ..Observation::default()
        });
    }
}

async fn run(server: &TestServer) -> Value {
    server.post("/v1/council:run", &json!({})).await.json()["recorded"].clone()
}

async fn topics(server: &TestServer, credential: &str, query: &str) -> Vec<String> {
    let page = server
        .request_as(credential, "GET", &format!("/v1/recommendations{query}"))
        .await
        .json();
    page["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["topic"].as_str().unwrap().to_owned())
        .collect()
}

/// Returns the path of the recommendation to lower the limits.
async fn lower_limits(server: &TestServer) -> String {
    format!(
        "/v1/recommendations/{}",
        server.get("/v1/recommendations?workload=web").await.json()["items"][0]["id"]
    )
}

async fn key_of(server: &TestServer, user: &str, role: &str, project: &str) -> String {
    server.add_user(user, &[(role, Some(project), None)]).await;
    server.create_api_key(user, json!({})).await
}

#[tokio::test]
async fn service_that_uses_4_of_512_mib_draws_a_recommendation() {
    let server = server_with_web(json!({})).await;
    let sizing = async || server.get(&format!("{WEB}/outlook")).await.json()["memory"].clone();
    let without_history = sizing().await;
    assert!(
        without_history["recommended"].is_null() && without_history["history_needed"].is_string(),
        "{without_history}"
    );
    assert_eq!(run(&server).await, 0);

    record_history(&server);
    let size = sizing().await["recommended"].clone();
    assert_eq!(
        [&size["limit"], &size["peak"], &size["saving"]],
        [&json!(32 << 20), &json!(4 << 20), &json!(480 << 20)]
    );
    assert!(
        server.get("/v1/council/outlook?node=host-1").await.json()["forecasts"][0]["full_at"]
            .is_string()
    );
    assert_eq!([run(&server).await, run(&server).await], [2, 0]);

    let path = lower_limits(&server).await;
    let found = server.get(&path).await.json();
    assert_eq!(
        found["diff"],
        json!(["- memory = \"512M\"", "+ memory = \"32M\""])
    );
    assert!(
        found["project_update"]
            .as_str()
            .unwrap()
            .contains("memory = \"32M\""),
        "{found}"
    );
    assert_eq!(
        (&found["verdict"], &found["votes"][0]["stance"]),
        (&json!("recommended"), &json!("against"))
    );
    assert_eq!(
        server.get(&format!("{path}/replay")).await.json()["identical"],
        true
    );

    let apply = format!("{path}:apply");
    assert_eq!(
        server.post(&apply, &json!({"revision": 1})).await.status,
        409
    );
    let applied = server
        .post(&apply, &json!({"revision": found["revision"]}))
        .await
        .json();
    assert_eq!(
        (
            &applied["recommendation"]["status"],
            &applied["action"]["deployment"]["trigger"]
        ),
        (&json!("watching"), &json!("resize"))
    );
    assert_eq!(sizing().await["current"], 32 << 20);
    assert_eq!(server.post(&apply, &json!({})).await.status, 409);
}

#[tokio::test]
async fn recommendations_follow_the_callers_permissions() {
    let server = server_with_web(json!({})).await;
    record_history(&server);
    run(&server).await;
    let admin = server.token.expose();
    let path = lower_limits(&server).await;
    let viewer = key_of(&server, "vic", "viewer", "shop").await;
    let developer = key_of(&server, "dana", "developer", "shop").await;
    let outsider = key_of(&server, "eve", "admin", "blog").await;
    assert_eq!(
        topics(&server, admin, "").await,
        ["lower_limits", "disk_full"]
    );
    assert_eq!(topics(&server, admin, "?node=host-1").await, ["disk_full"]);
    assert_eq!(topics(&server, &viewer, "").await, ["lower_limits"]);
    assert!(topics(&server, &outsider, "?all=true").await.is_empty());
    for (method, suffix) in [
        ("GET", ""),
        ("GET", "/replay"),
        ("POST", ":apply"),
        ("POST", ":dismiss"),
    ] {
        assert_eq!(
            server
                .request_as(&outsider, method, &format!("{path}{suffix}"))
                .await
                .status,
            404,
            "{suffix}"
        );
        assert_eq!(
            server
                .request_as(&viewer, method, &format!("{path}{suffix}"))
                .await
                .status,
            if method == "GET" { 200 } else { 403 }
        );
    }
    assert_eq!(
        server
            .request_as(&developer, "POST", &format!("{path}:apply"))
            .await
            .json()["recommendation"]["applied"]["by"],
        "user dana"
    );
}

#[tokio::test]
async fn veto_needs_a_recorded_override_by_an_approver() {
    let server = server_with_web(json!({})).await;
    let frozen = Some(FrozenUntil {
        until: server.store.env.clock.now() + Span::secs(3600),
        why: None,
    });
    let environment = EnvironmentKey::for_workload(&key("web"));
    let rules = EnvironmentRules {
        frozen,
        ..EnvironmentRules::default()
    };
    server
        .store
        .propose(Command::SetEnvironment {
            key: environment,
            rules,
            if_revision: None,
        })
        .await
        .unwrap();
    record_history(&server);
    run(&server).await;
    let path = lower_limits(&server).await;
    assert!(
        server
            .post(&format!("{path}:apply"), &json!({}))
            .await
            .json()["detail"]
            .as_str()
            .unwrap()
            .contains("vetoed")
    );

    let path = format!("{path}:override");
    let body = json!({"reason": "the node is full"});
    let as_developer = server
        .anonymous("POST", &path)
        .bearer_auth(key_of(&server, "dana", "developer", "shop").await)
        .json(&body);
    assert_eq!(
        TestResponse::read(as_developer.send().await.unwrap())
            .await
            .status,
        403
    );
    assert_eq!(server.post(&path, &json!({})).await.status, 400);
    assert_eq!(
        server.post(&path, &body).await.json()["recommendation"]["applied"]["override_reason"],
        body["reason"]
    );
    assert!(
        server
            .store
            .state()
            .audit
            .rows
            .values()
            .any(|row| row.entry.actor.operation == "override_recommendation"
                && row.entry.change.is_some())
    );
}

#[tokio::test]
async fn advice_hides_the_secret_and_can_be_set_aside() {
    let server = server_with_web(json!({"DB_PASSWORD": "correct horse"})).await;
    run(&server).await;
    let replay = server
        .get(&format!("{FIRST}/replay"))
        .await
        .json()
        .to_string();
    assert!(
        replay.contains("DB_PASSWORD") && !replay.contains("correct horse"),
        "{replay}"
    );
    assert_eq!(
        server
            .post(&format!("{FIRST}:apply"), &json!({}))
            .await
            .status,
        409
    );
    for (verb, body, status) in [
        ("snooze", json!({"duration": "1h"}), "snoozed"),
        ("dismiss", json!({}), "dismissed"),
        ("snooze", json!({"duration": "0s"}), "open"),
    ] {
        assert_eq!(
            server.post(&format!("{FIRST}:{verb}"), &body).await.json()["status"],
            status
        );
        assert_eq!(run(&server).await, 0);
        assert_eq!(
            topics(&server, server.token.expose(), "").await.len(),
            usize::from(status == "open")
        );
    }
}

#[tokio::test]
async fn policy_and_pause_explain_why_an_action_is_not_automatic() {
    let server = server_with_web(json!({})).await;
    assert_eq!(
        server.get(HEALING).await.json()["modes"]["lower_limits"],
        "suggest"
    );
    let set = format!("{HEALING}:set");
    assert_eq!(server.post(&set, &json!({"watch": "0s"})).await.status, 400);
    server
        .post(&set, &json!({"modes": {"lower_limits": "auto"}}))
        .await;
    let policy = server.post(&set, &json!({"watch": "5m"})).await.json();
    assert_eq!(
        [
            &policy["modes"]["lower_limits"],
            &policy["modes"]["roll_back"],
            &policy["watch"]
        ],
        ["auto", "suggest", "5m"]
    );

    record_history(&server);
    run(&server).await;
    assert!(server.post("/v1/council:pause", &json!({})).await.json()["paused_since"].is_string());
    assert_eq!(
        server.get(&lower_limits(&server).await).await.json()["not_automatic"],
        "automatic actions are paused"
    );
    assert!(server.post("/v1/council:resume", &json!({})).await.json()["paused_since"].is_null());
}
