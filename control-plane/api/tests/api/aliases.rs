//! The standard field names, such as `replicas`, beside the released ones.

use optimus_api_types::aliases::REQUEST_ALIASES;
use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer, WEB, project, start};

async fn send(server: &TestServer, method: &str, path: &str, body: Value) -> TestResponse {
    TestResponse::read(
        server
            .request(method, path)
            .json(&body)
            .send()
            .await
            .unwrap(),
    )
    .await
}

#[tokio::test]
async fn requests_accept_replicas_and_responses_have_one_name() {
    let server = start().await;
    let mut body = project(&["web"]);
    let spec = body["workloads"]["web"].as_object_mut().unwrap();
    spec.remove("copies");
    spec.insert("replicas".into(), json!(2));
    assert_eq!(
        server.post("/v1/deploy", &body).await.json()["deployments"][0]["desired"],
        2
    );

    assert_eq!(
        server
            .post(&format!("{WEB}:scale"), &json!({"replicas": 5}))
            .await
            .status,
        200
    );
    let web = server.get(WEB).await.json();
    assert_eq!(
        [
            &web["replicas_desired"],
            &web["copies_wanted"],
            &web["replicas_ready"]
        ],
        [&json!(5), &Value::Null, &json!(0)]
    );

    // The spec in a response can be edited and sent back.
    body["workloads"]["web"] = web["spec"].clone();
    body["workloads"]["web"]["copies"] = json!(4);
    assert_eq!(server.post("/v1/deploy", &body).await.status, 200);

    let problem = server
        .post(
            &format!("{WEB}:scale"),
            &json!({"replicas": 1, "copies": 1}),
        )
        .await
        .assert_problem(400, "OPT-1101");
    assert_eq!(
        problem["detail"],
        "`replicas` is set twice: `copies` is its older name"
    );
    body["workloads"]["web"]["resources"]["colour"] = json!("red");
    let problem = server
        .post("/v1/deploy", &body)
        .await
        .assert_problem(422, "OPT-1001");
    assert_eq!(
        problem["errors"][0]["pointer"],
        "/workloads/web/resources/colour"
    );
    server.stop().await;
}

#[tokio::test]
async fn merge_patches_accept_replicas() {
    let server = start().await.upgraded().await;
    server.deploy(&["web"]).await;
    let web = send(
        &server,
        "PATCH",
        WEB,
        json!({"spec": {"replicas": 4, "labels": {"replicas": "a"}}}),
    )
    .await
    .json();
    assert_eq!(
        (&web["replicas_desired"], &web["spec"]["labels"]),
        (&json!(4), &json!({"replicas": "a"})),
        "{web}"
    );
    send(
        &server,
        "PATCH",
        WEB,
        json!({"spec": {"replicas": 4, "copies": null}}),
    )
    .await
    .assert_problem(400, "OPT-1101");

    let quota = "/v1/projects/shop/quota";
    assert_eq!(
        send(&server, "PUT", quota, json!({"replicas": 9, "cpu": 8}))
            .await
            .json()["limits"],
        json!({"copies": 9, "cpu": 8.0})
    );
    assert_eq!(
        send(&server, "PATCH", quota, json!({"replicas": null}))
            .await
            .json()["limits"],
        json!({"cpu": 8.0})
    );

    let environment = "/v1/projects/shop/envs/prod";
    for (method, max) in [("PUT", 8), ("PATCH", 9)] {
        let changed = send(
            &server,
            method,
            environment,
            json!({"maximum": {"replicas": max}}),
        )
        .await
        .json();
        assert_eq!(
            changed["rules"]["maximum"],
            json!({"copies": max}),
            "{changed}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn lists_are_filtered_and_sorted_by_standard_names() {
    let server = start().await;
    let mut body = project(&["api", "web"]);
    body["workloads"]["web"]["copies"] = json!(5);
    server.post("/v1/deploy", &body).await;
    for (query, expected) in [
        (
            "filter=replicas_desired=5&fields=replicas_desired",
            json!([{"replicas_desired": 5}]),
        ),
        (
            "filter=spec.replicas=3&fields=workload",
            json!([{"workload": "api"}]),
        ),
        (
            "order_by=replicas_desired+desc&fields=workload",
            json!([{"workload": "web"}, {"workload": "api"}]),
        ),
        (
            "order_by=spec.replicas+desc&fields=spec.replicas",
            json!([{"spec": {"copies": 5}}, {"spec": {"copies": 3}}]),
        ),
    ] {
        assert_eq!(
            server.get(&format!("/v1/workloads?{query}")).await.json()["items"],
            expected,
            "{query}"
        );
    }
    server.stop().await;
}

#[test]
fn every_alias_is_documented() {
    let document: Value = serde_json::from_slice(&optimus_api::openapi::document_json(1)).unwrap();
    let manual = include_str!("../../../../docs/reference/api.md");
    for alias in REQUEST_ALIASES {
        let name = (alias.schema)();
        let released = alias.released;
        let standard = alias.standard;
        assert!(
            manual.contains(&format!("| `{standard}` | `{released}` |")),
            "api.md does not list {standard}"
        );
        let schema = document["components"]["schemas"][&*name].to_string();
        assert!(
            schema.contains(&format!("\"{standard}\":")),
            "{name} has no {standard}"
        );
    }
}
