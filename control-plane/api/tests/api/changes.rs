//! Deploys and workload actions: idempotency, dry runs and batches.

use serde_json::{Value, json};

use crate::limits::seed_backup;
use crate::support::{TestResponse, WEB, project, start};

#[tokio::test]
async fn a_retry_with_the_same_key_has_one_effect() {
    let server = start().await;
    let send = async |key: &str, body: &Value| {
        TestResponse::read(
            server
                .request("POST", "/v1/deploy")
                .header("idempotency-key", key)
                .json(body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    let body = project(&["web"]);
    let first = send("deploy-1", &body).await;
    assert_eq!(first.status, 200);
    assert_eq!(first.header("idempotency-replayed"), "");
    let retried = send("deploy-1", &body).await;
    assert_eq!(retried.header("idempotency-replayed"), "true");
    assert_eq!(
        retried.json()["deployments"][0]["id"],
        first.json()["deployments"][0]["id"]
    );
    assert_eq!(retried.json()["index"], first.json()["index"]);
    assert_eq!(server.store.state().deployments.len(), 1);

    send("deploy-1", &project(&["web", "api"]))
        .await
        .assert_problem(422, "OPT-1109");
    let other_route = server
        .request("POST", &format!("{WEB}:stop"))
        .header("idempotency-key", "deploy-1")
        .send()
        .await
        .unwrap();
    TestResponse::read(other_route)
        .await
        .assert_problem(422, "OPT-1109");

    // The response links to the operation and lists the changed fields.
    let operation = server.get(first.header("location")).await.json();
    assert_eq!(
        (&operation["kind"], &operation["workload"]),
        (&json!("deployment"), &json!("web")),
        "{operation}"
    );
    let mut more = project(&["web"]);
    more["workloads"]["web"]["env"] = json!({"MODE": "dark"});
    let more = server.post("/v1/deploy", &more).await.json();
    assert_eq!(more["changes"]["web"][0]["field"], "env.MODE", "{more}");
    assert_eq!(server.post("/v1/deploy", &body).await.status, 200);

    let other = send("deploy-2", &body).await;
    assert_eq!(
        other.json()["unchanged"][0]["workload"],
        "web",
        "{}",
        other.json()
    );

    // Concurrent requests with the same key also take effect once.
    let body = project(&["api"]);
    let (a, b, c) = tokio::join!(
        send("deploy-3", &body),
        send("deploy-3", &body),
        send("deploy-3", &body)
    );
    assert_eq!(
        a.json()["deployments"][0]["id"],
        b.json()["deployments"][0]["id"]
    );
    assert_eq!(
        b.json()["deployments"][0]["id"],
        c.json()["deployments"][0]["id"]
    );
    server.stop().await;
}

#[tokio::test]
async fn retried_root_key_rotation_creates_no_second_key() {
    let server = start().await.upgraded().await;
    let rotate = async |key: &str| {
        TestResponse::read(
            server
                .request("POST", "/v1/cluster:rotate-root-key")
                .header("idempotency-key", key)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    let first = rotate("a").await;
    assert_eq!(first.status, 200, "{}", first.json());
    // A server may be unreachable by now, which must not affect the retry.
    let retried = rotate("a").await;
    assert_eq!(
        (retried.status, retried.header("idempotency-replayed")),
        (200, "true"),
        "{}",
        retried.json()
    );
    rotate("b").await.assert_problem(409, "OPT-1109");
    server.stop().await;
}

#[tokio::test]
async fn dry_run_returns_the_result_and_changes_nothing() {
    let server = start().await;
    let dry = server
        .post("/v1/deploy?dry_run=true", &project(&["web"]))
        .await;
    assert_eq!(
        dry.json()["deployments"].as_array().unwrap().len(),
        1,
        "{}",
        dry.json()
    );
    assert!(server.store.state().workloads.is_empty());
    server.deploy(&["web"]).await;
    let index = server.store.state().index;
    assert_eq!(
        server
            .post("/v1/deploy?dry_run=true", &project(&["web"]))
            .await
            .json()["unchanged"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    server
        .post(
            "/v1/projects/shop/envs/prod/workloads/none:scale?dry_run=true",
            &json!({"copies": 1}),
        )
        .await
        .assert_problem(404, "OPT-1104");
    assert_eq!(server.store.state().index, index);
    server.stop().await;
}

#[tokio::test]
async fn workload_actions_take_effect() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let scaled = server
        .post(&format!("{WEB}:scale"), &json!({"copies": 5}))
        .await;
    assert_eq!(
        (scaled.status, &scaled.json()["changed"]),
        (200, &json!(true)),
        "{}",
        scaled.json()
    );
    assert_eq!(server.get(WEB).await.json()["replicas_desired"], 5);
    assert_eq!(
        server
            .post(&format!("{WEB}:scale"), &json!({"copies": 5}))
            .await
            .json()["changed"],
        false
    );
    for action in [":restart", ":stop"] {
        let response = TestResponse::read(
            server
                .request("POST", &format!("{WEB}{action}"))
                .send()
                .await
                .unwrap(),
        )
        .await;
        assert_eq!(response.status, 200, "{action}: {}", response.json());
    }
    let removed = TestResponse::read(server.request("DELETE", WEB).send().await.unwrap()).await;
    assert_eq!(removed.status, 200, "{}", removed.json());
    let token = server
        .post("/v1/join-tokens", &json!({"ttl": "2h", "uses": 3}))
        .await;
    assert_eq!((token.status, &token.json()["uses"]), (201, &json!(3)));
    server
        .post("/v1/join-tokens", &json!({"ttl": "90d"}))
        .await
        .assert_problem(422, "OPT-1101");
    server
        .post("/v1/join-tokens", &json!({"uses": 0}))
        .await
        .assert_problem(422, "OPT-1101");
    server.stop().await;
}

#[tokio::test]
async fn removing_backups_needs_confirmation_and_the_remove_permission() {
    let server = crate::users::start_upgraded().await;
    server.deploy(&["web"]).await;
    let id = seed_backup(&server).await;
    let path = format!("{WEB}:remove-backups");
    server
        .post(&path, &json!({}))
        .await
        .assert_problem(400, "OPT-1101");
    server
        .post(&path, &json!({"backups": ["ffffffff"]}))
        .await
        .assert_problem(404, "OPT-1104");
    let refused = server
        .post(&path, &json!({"backups": [&id[..6]]}))
        .await
        .assert_problem(409, "OPT-1109");
    assert!(
        refused["detail"]
            .as_str()
            .unwrap()
            .contains("shop/prod/web cannot be restored until its next backup"),
        "{refused}"
    );
    let dry = server
        .post(&format!("{path}?dry_run=true"), &json!({"all": true}))
        .await
        .json();
    assert_eq!(
        (
            &dry["changed"],
            &dry["backups"],
            dry["loses"].as_array().map(Vec::len)
        ),
        (&json!(false), &json!([id]), Some(1)),
        "{dry}"
    );

    assert_eq!(
        server
            .put(
                "/v1/roles/saver",
                &json!({"permissions": ["view", "backup"]})
            )
            .await
            .status,
        200
    );
    server.add_user("sam", &[("saver", None, None)]).await;
    let sam = server.create_api_key("sam", json!({})).await;
    let body = json!({"backups": [id], "anyway": true});
    let denied = server
        .anonymous("POST", &path)
        .bearer_auth(&sam)
        .json(&body)
        .send()
        .await
        .unwrap();
    TestResponse::read(denied)
        .await
        .assert_problem(403, "OPT-1103");

    let remove = async || {
        TestResponse::read(
            server
                .request("POST", &path)
                .header("idempotency-key", "rm-1")
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    let first = remove().await;
    let retried = remove().await;
    assert_eq!(
        (first.status, &first.json()["changed"]),
        (200, &json!(true)),
        "{}",
        first.json()
    );
    assert_eq!(
        (retried.header("idempotency-replayed"), retried.json()),
        ("true", first.json())
    );
    assert_eq!(
        server.get(&format!("{WEB}/backups")).await.json()["items"],
        json!([])
    );
    server.stop().await;
}

#[tokio::test]
async fn batch_behaves_like_separate_requests() {
    let server = crate::users::start_upgraded().await;
    server.deploy(&["web", "api"]).await;
    let change = |workload: &str, verb: &str, body: Value| json!({"method": "POST", "path": format!("/v1/projects/shop/envs/prod/workloads/{workload}{verb}"), "body": body});
    let send = async |token: &str, key: &str, body: Value| {
        let request = server
            .anonymous("POST", "/v1/batch")
            .bearer_auth(token)
            .header("idempotency-key", key)
            .json(&body);
        TestResponse::read(request.send().await.unwrap()).await
    };
    let statuses = |response: &TestResponse| -> Vec<u64> {
        response.json()["results"]
            .as_array()
            .unwrap()
            .iter()
            .map(|result| result["status"].as_u64().unwrap())
            .collect()
    };
    let admin = server.token.expose().to_owned();
    let changes = json!({"changes": [
        change("web", ":scale", json!({"copies": 4})),
        change("none", ":restart", json!({})),
        change("api", ":restart", json!({})),
        {"method": "POST", "path": "/v1/batch", "body": {"changes": []}},
        {"method": "PUT", "path": "/v2/pools/gpu", "body": {"layout": "spread"}, "if_match": "*"},
    ]});
    let response = send(&admin, "b1", changes.clone()).await;
    assert_eq!(
        (response.status, statuses(&response)),
        (200, vec![200, 404, 200, 400, 412]),
        "{}",
        response.json()
    );
    assert_eq!(response.json()["results"][1]["body"]["code"], "OPT-1104");
    assert_eq!(server.get(WEB).await.json()["replicas_desired"], 4);
    let deployments = server.store.state().deployments.len();
    assert_eq!(
        statuses(&send(&admin, "b1", changes.clone()).await)[..3],
        [200, 404, 200]
    );
    assert_eq!(
        server.store.state().deployments.len(),
        deployments,
        "a retry must not apply any change twice"
    );
    let mut stop_early = changes;
    stop_early["stop_at_error"] = json!(true);
    assert_eq!(statuses(&send(&admin, "b2", stop_early).await), [200, 404]);

    // A batch grants no extra permissions, and each change is audited.
    server.add_user("ana", &[("viewer", None, None)]).await;
    let ana = server.create_api_key("ana", json!({})).await;
    let viewer_batch = json!({"changes": [change("web", ":scale", json!({"copies": 1}))]});
    assert_eq!(statuses(&send(&ana, "b3", viewer_batch).await), [403]);
    let rows = server.get("/v1/audit?after=0&page_size=1000").await.json()["items"]
        .as_array()
        .unwrap()
        .clone();
    assert!(
        rows.iter()
            .any(|row| row["verb"] == "scale_workload" && row["who"] == "admin token"),
        "{rows:?}"
    );
    for bad in [
        json!({"changes": []}),
        json!({"changes": vec![change("web", ":restart", json!({})); 101]}),
    ] {
        send(&admin, "b4", bad)
            .await
            .assert_problem(400, "OPT-1101");
    }
    server.stop().await;
}
