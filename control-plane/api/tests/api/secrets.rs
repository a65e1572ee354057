//! Secrets: their metadata is readable, and their values never are.

use serde_json::{Value, json};

use crate::jobs_and_nodes::upgraded;
use crate::support::{TestResponse, TestServer, project};

const SECRET: &str = "/v1/projects/shop/envs/prod/secrets/DATABASE_URL";

async fn put(server: &TestServer, path: &str, body: Value) -> TestResponse {
    TestResponse::read(
        server
            .request("PUT", path)
            .json(&body)
            .send()
            .await
            .unwrap(),
    )
    .await
}

async fn set(server: &TestServer, value: &str) -> Value {
    let response = put(server, SECRET, json!({ "value": value })).await;
    assert_eq!(response.status, 200, "{}", response.json());
    assert!(
        !String::from_utf8_lossy(&response.bytes).contains(value),
        "the response must not contain the value"
    );
    response.json()
}

async fn deploy_reader(server: &TestServer) {
    let mut body = project(&["web"]);
    body["workloads"]["web"]["secrets"] = json!(["DATABASE_URL"]);
    let response = TestResponse::read(
        server
            .request("POST", "/v1/deploy")
            .json(&body)
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(response.status, 200, "{}", response.json());
}

#[tokio::test]
async fn a_secret_is_set_shown_without_its_value_and_removed() {
    let server = upgraded().await;
    server.get(SECRET).await.assert_problem(404, "OPT-1104");
    let first = set(&server, "hunter2").await;
    assert_eq!(
        (&first["changed"], &first["secret"]["version"]),
        (&json!(true), &json!(1))
    );
    let same = set(&server, "hunter2").await;
    assert_eq!(
        (&same["changed"], &same["secret"]["version"]),
        (&json!(false), &json!(1)),
        "the same value must not create a version"
    );
    let other = set(&server, "hunter3").await;
    assert_eq!(
        other["secret"]["versions"].as_array().map(Vec::len),
        Some(2)
    );

    deploy_reader(&server).await;
    let secret = server.get(SECRET).await.json();
    assert_eq!(
        secret["readers"],
        json!([{ "workload": "web", "version": 2 }])
    );
    let listed = server
        .get("/v1/secrets?project=shop&environment=prod")
        .await
        .json();
    assert_eq!(listed["items"], json!([secret]));
    assert_eq!(
        server.get("/v1/secrets?environment=dev").await.json()["items"],
        json!([])
    );
    let refused = TestResponse::read(server.request("DELETE", SECRET).send().await.unwrap()).await;
    refused.assert_problem(409, "OPT-1109");

    let state = server.store.state();
    let bytes = state.to_bytes();
    assert!(
        !bytes.windows(6).any(|w| w == b"hunter"),
        "the replicated state must not contain a plaintext value"
    );

    put(
        &server,
        "/v1/projects/shop/envs/prod/secrets/UNUSED",
        json!({ "value": "x" }),
    )
    .await;
    let removed = TestResponse::read(
        server
            .request("DELETE", "/v1/projects/shop/envs/prod/secrets/UNUSED")
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(removed.status, 200);
}

#[tokio::test]
async fn deploy_with_missing_secrets_is_rejected_and_names_them() {
    let server = upgraded().await;
    let mut body = project(&["web"]);
    body["workloads"]["web"]["secrets"] = json!(["KEY", "DATABASE_URL"]);
    let plan = server.post("/v1/plan", &body).await.json();
    assert!(
        plan["workloads"][0]["waits"]["message"]
            .as_str()
            .unwrap()
            .contains("secret DATABASE_URL does not exist in shop/prod"),
        "{plan}"
    );
    for path in ["/v1/deploy?dry_run=true", "/v1/deploy"] {
        let refused = server
            .post(path, &body)
            .await
            .assert_problem(409, "OPT-2518");
        assert_eq!(
            refused["detail"], "secrets DATABASE_URL, KEY not found in shop/prod",
            "{path}"
        );
        assert!(
            refused["hint"]
                .as_str()
                .unwrap()
                .contains("optimus secret set DATABASE_URL --project shop --env prod"),
            "{refused}"
        );
    }
    assert!(
        server.store.state().workloads.is_empty(),
        "a rejected deploy must not create a workload"
    );

    set(&server, "hunter2").await;
    deploy_reader(&server).await;
    let path = "/v1/projects/shop/envs/prod/workloads/web";
    let change = json!({"spec": {"secrets": ["DATABASE_URL", "KEY"]}});
    let changed = TestResponse::read(
        server
            .request("PATCH", path)
            .json(&change)
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(
        changed.assert_problem(409, "OPT-2518")["detail"],
        "secret KEY not found in shop/prod"
    );
    server.stop().await;
}

#[tokio::test]
async fn error_responses_do_not_reveal_the_value() {
    let server = upgraded().await;
    let long = "7".repeat(70_000);
    for body in [
        json!({ "value": "" }),
        json!({ "value": "hunter7\0" }),
        json!({ "value": long }),
        json!({ "value": 7_777_777 }),
        json!({ "value": ["hunter7"] }),
        json!({ "valeu": "hunter7" }),
        json!({}),
    ] {
        let response = put(&server, SECRET, body.clone()).await;
        let text = String::from_utf8_lossy(&response.bytes).into_owned();
        assert!(
            !text.contains("hunter7") && !text.contains("7777"),
            "{text}"
        );
        response.assert_problem(400, "OPT-1101");
    }
    for name in ["1A", "A-B", "PORT", "OPTIMUS_X", &"A".repeat(129)] {
        put(
            &server,
            &format!("/v1/projects/shop/envs/prod/secrets/{name}"),
            json!({ "value": "x" }),
        )
        .await
        .assert_problem(400, "OPT-1101");
    }
}

#[tokio::test]
async fn restart_flag_restarts_workloads_with_an_older_version() {
    let server = upgraded().await;
    set(&server, "one").await;
    deploy_reader(&server).await;
    let not_restarted = set(&server, "two").await;
    assert_eq!(not_restarted["restarted"], json!([]));
    assert_eq!(not_restarted["secret"]["readers"][0]["version"], json!(1));
    let restarted = put(&server, SECRET, json!({ "value": "two", "restart": true }))
        .await
        .json();
    assert_eq!(
        (&restarted["changed"], &restarted["restarted"]),
        (&json!(false), &json!(["web"]))
    );
    assert_eq!(
        server.get(SECRET).await.json()["readers"][0]["version"],
        json!(2)
    );
    let idle = put(&server, SECRET, json!({ "value": "two", "restart": true }))
        .await
        .json();
    assert_eq!(
        idle["restarted"],
        json!([]),
        "a workload with the newest version must not restart"
    );
    // A repeated request can still follow the rollout.
    assert_eq!(restarted["deployments"][0]["workload"], "web");
    assert_eq!(
        idle["deployments"][0]["id"],
        restarted["deployments"][0]["id"]
    );

    let role = json!({ "permissions": ["secrets", "restart"] });
    assert_eq!(put(&server, "/v1/roles/rotator", role).await.status, 200);
    server.add_user("sam", &[("rotator", None, None)]).await;
    let key = server.create_api_key("sam", json!({})).await;
    let request = server.anonymous("PUT", SECRET).bearer_auth(&key);
    let sent = request
        .json(&json!({ "value": "three", "restart": true }))
        .send();
    let blind = TestResponse::read(sent.await.unwrap()).await.json();
    assert_eq!(
        (&blind["restarted"], &blind["deployments"]),
        (&json!(["web"]), &Value::Null),
        "a role without `view` gets no deployments to follow"
    );
}

#[tokio::test]
async fn secret_of_a_kept_release_is_removed_only_with_force() {
    let server = upgraded().await;
    set(&server, "hunter2").await;
    deploy_reader(&server).await;
    let forced = format!("{SECRET}?force=true");
    TestResponse::read(server.request("DELETE", &forced).send().await.unwrap())
        .await
        .assert_problem(409, "OPT-1109");

    // No replica of release 1 ever served, so only the release history refers to it after this deploy.
    assert_eq!(server.deploy(&["web"]).await.status, 200);
    let refused = TestResponse::read(server.request("DELETE", SECRET).send().await.unwrap())
        .await
        .assert_problem(409, "OPT-1109");
    assert_eq!(
        refused["detail"],
        "secret DATABASE_URL of shop/prod is needed to roll back to web release 1"
    );
    assert!(
        refused["hint"]
            .as_str()
            .unwrap()
            .contains("optimus secret rm shop/prod/DATABASE_URL --force"),
        "{refused}"
    );
    assert_eq!(
        TestResponse::read(server.request("DELETE", &forced).send().await.unwrap())
            .await
            .status,
        200
    );
    server.stop().await;
}
