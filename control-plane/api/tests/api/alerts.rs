//! Alerts, alert rules and silences: validation, and who may see and change them.

use optimus_common::Span;
use optimus_core::state::Command;
use optimus_insight::alerts::AlertEvaluator;
use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer, project};
use crate::users::start_upgraded;

pub async fn send_as(
    server: &TestServer,
    key: &str,
    method: &str,
    path: &str,
    body: Value,
) -> TestResponse {
    server.send_as(key, method, path, &body).await
}

async fn developer(server: &TestServer, name: &str, project: &str) -> String {
    server
        .add_user(name, &[("developer", Some(project), None)])
        .await;
    server.create_api_key(name, json!({})).await
}

#[tokio::test]
async fn bad_rules_and_silences_are_refused_with_a_reason() {
    let server = start_upgraded().await;
    let valid = json!({"metric": "cpu_percent", "above": 80});
    for (query, body, status, expected) in [
        ("", json!({}), 400, "needs `metric` or `condition`"),
        (
            "",
            json!({"metric": "cpu_percent"}),
            400,
            "either `above` or `below`",
        ),
        (
            "",
            json!({"metric": "luck", "above": 1}),
            400,
            "latency_p95",
        ),
        (
            "",
            json!({"condition": "crash_loop", "for": "48h"}),
            400,
            "`for` must be at most",
        ),
        (
            "",
            json!({"condition": "node_down"}),
            400,
            "applies to nodes",
        ),
        (
            "?nodes=true",
            json!({"metric": "latency_p95", "above": 1}),
            400,
            "applies to workloads",
        ),
        (
            "?environment=prod",
            valid.clone(),
            400,
            "`environment` needs `project`",
        ),
        ("", json!({"search": "/(/"}), 400, "invalid `search`"),
        (
            "",
            json!({"search": "x", "window": "2h"}),
            400,
            "`window` must be",
        ),
        (
            "?nodes=true",
            json!({"search": "x"}),
            400,
            "applies to workloads",
        ),
        ("?nodes=true&project=shop", valid.clone(), 400, "not both"),
        (
            "?project=shop&environment=prod&workload=gone",
            valid,
            404,
            "shop/prod/gone",
        ),
    ] {
        let response = server
            .put(&format!("/v1/alert-rules/bad{query}"), &body)
            .await;
        assert!(
            response.status == status && response.json().to_string().contains(expected),
            "{query} {body}: {}",
            response.json()
        );
    }
    for (body, status) in [
        (json!({"for": "0s"}), 400),
        (json!({"for": "1000h"}), 400),
        (json!({"for": "1h", "comment": "a\nb"}), 400),
        (json!({"for": "1h", "node": "gone"}), 404),
    ] {
        assert_eq!(
            server.post("/v1/silences", &body).await.status,
            status,
            "{body}"
        );
    }
    let default = TestResponse::read(
        server
            .request("DELETE", "/v1/alert-rules/crash-loop")
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert!(
        default.status == 404 && default.json().to_string().contains("--disable"),
        "{}",
        default.json()
    );
    assert!(server.store.state().alerts.is_default());
    server.stop().await;
}

#[tokio::test]
async fn search_rules_need_the_logs_permission() {
    let server = start_upgraded().await;
    assert_eq!(server.deploy(&["web"]).await.status, 200);
    let role = json!({"permissions": ["view", "deploy"]});
    assert_eq!(server.put("/v1/roles/releaser", &role).await.status, 200);
    server
        .add_user("rel", &[("releaser", Some("shop"), None)])
        .await;
    let releaser = server.create_api_key("rel", json!({})).await;
    let ana = developer(&server, "ana", "shop").await;

    let path = "/v1/alert-rules/leak?project=shop";
    let rule = json!({"search": "hunter2", "above": 1});
    let put = async |key: &str, rule: &Value| server.send_as(key, "PUT", path, rule).await.status;
    assert_eq!(put(&releaser, &rule).await, 403);
    assert_eq!(put(&ana, &rule).await, 200);
    let listed_spec = async |key: &str| {
        let rules = server
            .request_as(key, "GET", "/v1/alert-rules")
            .await
            .json();
        let mut rules = rules["items"].as_array().unwrap().iter();
        rules.find(|rule| rule["name"] == "leak").unwrap()["spec"].clone()
    };
    assert_eq!(listed_spec(&ana).await["search"], "hunter2");
    let mut hidden = listed_spec(&releaser).await;
    assert_eq!(hidden["search"], "[hidden: needs logs permission]");
    assert_eq!(put(&ana, &hidden).await, 400);
    hidden["disabled"] = json!(true);
    assert_eq!(put(&releaser, &hidden).await, 200);

    let deploy = async |key: &str, rule: Value| {
        let mut body = project(&["web"]);
        body["workloads"]["web"]["monitoring"] = json!({"alerts": {"file": rule}});
        server
            .send_as(key, "POST", "/v1/deploy", &body)
            .await
            .status
    };
    assert_eq!(deploy(&releaser, json!({"search": "a"})).await, 403);
    assert_eq!(deploy(&ana, json!({"search": "/(/"})).await, 400);
    assert_eq!(deploy(&ana, json!({"search": "a"})).await, 200);
    assert_eq!(
        deploy(&releaser, json!({"search": "a", "severity": "info"})).await,
        200
    );
    assert_eq!(
        deploy(&releaser, json!({"search": "a", "above": 7})).await,
        403
    );
    server.stop().await;
}

#[tokio::test]
async fn alerts_rules_and_silences_stay_within_their_project() {
    let server = start_upgraded().await;
    assert_eq!(server.deploy(&["web"]).await.status, 200);
    let ana = developer(&server, "ana", "shop").await;
    let eve = developer(&server, "eve", "blog").await;

    let rule = json!({"metric": "ready_replicas", "below": 1, "severity": "critical", "next_step": "read the runbook"});
    let put = async |key: &str, query: &str| {
        send_as(
            &server,
            key,
            "PUT",
            &format!("/v1/alert-rules/few{query}"),
            rule.clone(),
        )
        .await
        .status
    };
    assert_eq!(put(&eve, "?project=shop").await, 404);
    assert_eq!(put(&ana, "").await, 403);
    assert_eq!(put(&ana, "?nodes=true").await, 403);
    assert_eq!(put(&ana, "?project=shop").await, 200);

    let now = server.store.env.clock.now() + Span::secs(1);
    let change = AlertEvaluator::default()
        .evaluate(&server.store.state(), None, now)
        .unwrap();
    server.store.propose(Command::Alerts(change)).await.unwrap();
    let alerts = server.request_as(&ana, "GET", "/v1/alerts").await.json();
    let alert = &alerts["items"][0];
    assert_eq!(
        [&alert["state"], &alert["subject"], &alert["next_step"]],
        ["firing", "shop/prod/web", "read the runbook"]
    );
    let path = format!("/v1/alerts/{}", alert["id"].as_str().unwrap());

    let of_alert = |problem: &&Value| problem["alerts"][0] == alert["id"];
    for (query, listed) in [
        ("", 1),
        ("?project=shop&environment=prod&workload=web", 1),
        ("?project=blog", 0),
        ("?environment=dev", 0),
        ("?workload=db", 0),
        ("?limit=0", 0),
    ] {
        let list = server.get(&format!("/v1/problems{query}")).await.json();
        assert_eq!(
            list["problems"]
                .as_array()
                .unwrap()
                .iter()
                .filter(of_alert)
                .count(),
            listed,
            "{query}: {list}"
        );
        assert_eq!(
            list["problems_more"] != 0,
            query == "?limit=0",
            "{query}: {list}"
        );
    }

    let silence = json!({"for": "1h", "scope": {"project": "shop"}});
    assert_eq!(
        send_as(&server, &ana, "POST", "/v1/silences", json!({"for": "1h"}))
            .await
            .status,
        403
    );
    assert_eq!(
        send_as(&server, &eve, "POST", "/v1/silences", silence.clone())
            .await
            .status,
        404
    );
    let silence = send_as(&server, &ana, "POST", "/v1/silences", silence)
        .await
        .json();
    let silence_path = format!("/v1/silences/{}", silence["id"].as_str().unwrap());

    for list in [
        "/v1/alerts?resolved=true",
        "/v1/problems",
        "/v1/alert-rules",
        "/v1/silences",
        "/v1/events",
    ] {
        for (key, is_visible) in [(&ana, true), (&eve, false)] {
            let response = server.request_as(key, "GET", list).await;
            assert_eq!(
                (
                    response.status,
                    String::from_utf8_lossy(&response.bytes).contains("shop")
                ),
                (200, is_visible),
                "{list}"
            );
        }
    }
    let acknowledge = format!("{path}:acknowledge");
    let rule_path = "/v1/alert-rules/few?project=shop";
    let requests = [
        ("GET", path.as_str()),
        ("POST", &acknowledge),
        ("DELETE", &silence_path),
        ("DELETE", rule_path),
    ];
    assert_eq!(
        server.get(&path).await.json()["silenced_until"],
        silence["ends_at"]
    );
    for (key, status) in [(&eve, 404), (&ana, 200)] {
        for (method, path) in requests {
            assert_eq!(
                server.request_as(key, method, path).await.status,
                status,
                "{method} {path}"
            );
        }
    }
    let alert = server.get(&path).await.json();
    assert_eq!(
        (&alert["acknowledged"]["by"], &alert["silenced_until"]),
        (&json!("user ana"), &Value::Null)
    );
    let audit = server.get("/v1/audit?after=0&page_size=1000").await;
    assert!(
        String::from_utf8_lossy(&audit.bytes).contains("shop: ready_replicas below 1 (critical)"),
        "{}",
        audit.json_or_text()
    );
    server.stop().await;
}
