//! Features common to all routes: list options, preconditions, PATCH, API versions, rate limits and compression.

use optimus_api::Limits;
use optimus_core::state::LEVEL;
use serde_json::{Value, json};

use crate::support::{TestResponse, WEB, start, start_with};

#[tokio::test]
async fn lists_support_filter_order_and_field_selection() {
    let server = start().await;
    server.deploy(&["api", "web", "worker"]).await;
    server
        .post(&format!("{WEB}:scale"), &json!({"copies": 5}))
        .await;
    let list = async |query: &str| server.get(&format!("/v1/workloads?{query}")).await;
    let names = |response: &TestResponse| -> Vec<String> {
        response.json()["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["workload"].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(
        names(&list("filter=replicas_desired%20%3D%205%20OR%20workload%20%3D%20work*").await),
        ["web", "worker"]
    );
    assert_eq!(
        names(&list("order_by=replicas_desired%20desc,workload").await),
        ["web", "api", "worker"]
    );
    let masked = list("fields=workload,spec.resources.cpu&page_size=1")
        .await
        .json();
    assert_eq!(
        masked["items"][0],
        json!({"workload": "api", "spec": {"resources": {"cpu": 0.1}}})
    );

    // Pagination also works with `order_by`, and a token is valid only for its order.
    let first = list("order_by=replicas_desired%20desc&page_size=2")
        .await
        .json();
    let token = first["next_page_token"].as_str().unwrap();
    let last = list(&format!(
        "order_by=replicas_desired%20desc&page_size=2&page_token={token}"
    ))
    .await;
    assert_eq!(
        (names(&last), &last.json()["total_size_estimate"]),
        (vec!["worker".to_owned()], &json!(3))
    );
    for (query, total) in [
        ("page_size=1", 3),
        ("filter=workload%20%3D%20w*", 2),
        ("fields=workload&page_size=1", 3),
        ("project=blog", 0),
    ] {
        assert_eq!(
            list(query).await.json()["total_size_estimate"],
            total,
            "{query}"
        );
    }
    list(&format!("page_size=2&page_token={token}"))
        .await
        .assert_problem(400, "OPT-1101");

    // Sorting by cheap fields gives the same order as sorting fully rendered items. `restarts` forces rendering and is
    // equal for all.
    server.place_replica("web", 0).await;
    let common = [
        "project",
        "environment",
        "workload",
        "release",
        "phase",
        "created_at",
    ];
    let of_workloads = [
        "replicas_desired",
        "replicas_ready",
        "updated_at",
        "revision",
        "deployment.phase",
        "deployment.ended_at",
    ];
    for field in common.into_iter().chain(of_workloads) {
        let whole = list(&format!("order_by={field}%20desc,restarts"))
            .await
            .json();
        assert_eq!(
            list(&format!("order_by={field}%20desc")).await.json()["items"],
            whole["items"],
            "{field}"
        );
    }
    // The same for deployments, where `weight` forces rendering and is always unset.
    server.post(&format!("{WEB}:pause"), &json!({})).await;
    for field in common
        .into_iter()
        .chain(["ended_at", "paused", "promoted", "triggered_by"])
    {
        let deployments = async |order: &str| {
            server
                .get(&format!("/v1/deployments?order_by={field}%20desc{order}"))
                .await
                .json()
        };
        let whole = deployments(",weight").await;
        assert!(whole["items"].as_array().unwrap().len() >= 3, "{whole}");
        assert_eq!(deployments("").await["items"], whole["items"], "{field}");
    }
    for filter in [
        "paused%20%3D%20false",
        "paused%20%3D%20true",
        "NOT%20ended_at:*",
    ] {
        let deployments = async |more: &str| {
            server
                .get(&format!("/v1/deployments?filter={filter}{more}"))
                .await
                .json()
        };
        assert_eq!(
            deployments("").await["items"],
            deployments("%20AND%20id:*").await["items"],
            "{filter}"
        );
    }

    for bad in [
        "filter=phse%20%3D%20ready",
        "filter=phase",
        "order_by=color",
        "fields=nothing",
    ] {
        list(bad).await.assert_problem(400, "OPT-1101");
    }
    server
        .get("/v1/nodes?filter=name%20%3D%20host-1&fields=name")
        .await
        .json()["items"]
        .as_array()
        .unwrap()
        .first()
        .unwrap();

    // An unchanged page gets 304, even after unrelated changes.
    let page = list("fields=workload").await;
    server.post("/v1/join-tokens", &json!({})).await;
    let conditional = server
        .request("GET", "/v1/workloads?fields=workload")
        .header("if-none-match", page.header("etag"));
    assert_eq!(
        TestResponse::read(conditional.send().await.unwrap())
            .await
            .status,
        304
    );
    server.stop().await;
}

#[tokio::test]
async fn stale_if_match_is_rejected() {
    let server = start().await;
    server
        .memory
        .edit(|state| state.cluster.as_mut().unwrap().version = LEVEL);
    server.deploy(&["web"]).await;
    let etag = server.get(WEB).await.header("etag").to_owned();
    let scale = async |copies: u32, tag: &str| {
        let request = server
            .request("POST", &format!("{WEB}:scale"))
            .header("if-match", tag)
            .json(&json!({"copies": copies}));
        TestResponse::read(request.send().await.unwrap()).await
    };
    // Placement and observed state do not invalidate the ETag for writes.
    server.place_replica("web", 0).await;
    assert_eq!(scale(4, &etag).await.status, 200);
    scale(5, &etag).await.assert_problem(412, "OPT-1131");
    assert_eq!(scale(6, "*").await.status, 200);

    let put = async |path: &str, header: Option<(&str, &str)>| {
        let mut request = server
            .request("PUT", path)
            .json(&json!({"layout": "spread"}));
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        TestResponse::read(request.send().await.unwrap()).await
    };
    // Preconditions are optional in v1 and required in v2.
    assert_eq!(
        put("/v1/pools/gpu", Some(("if-none-match", "*")))
            .await
            .status,
        200
    );
    put("/v1/pools/gpu", Some(("if-none-match", "*")))
        .await
        .assert_problem(412, "OPT-1131");
    assert_eq!(put("/v1/pools/gpu", None).await.status, 200);
    put("/v2/pools/gpu", None)
        .await
        .assert_problem(428, "OPT-1132");
    let tag = server.get("/v2/pools/gpu").await.header("etag").to_owned();
    assert_eq!(
        put("/v2/pools/gpu", Some(("if-match", &tag))).await.status,
        200
    );
    // A precondition on a route without a revision is rejected, not ignored.
    let no_revision = server
        .request("POST", "/v1/deploy")
        .header("if-match", "*")
        .json(&crate::support::project(&["web"]));
    TestResponse::read(no_revision.send().await.unwrap())
        .await
        .assert_problem(400, "OPT-1101");
    server.stop().await;
}

#[tokio::test]
async fn v2_requires_a_precondition_to_replace_or_delete() {
    let server = crate::users::start_upgraded().await;
    server.add_user("ana", &[]).await;
    let identity_provider = crate::fake_provider::FakeProvider::start().await;
    let provider = |label: &str| json!({"issuer": identity_provider.issuer, "client_id": "optimus", "label": label});
    let hook = |filter: &str| json!({"url": "http://127.0.0.1:9/hook", "filter": filter});
    let send = async |method: &str, path: &str, (name, tag): (&'static str, &str), body: &Value| {
        let mut request = server.request(method, path).json(body);
        if !name.is_empty() {
            request = request.header(name, tag);
        }
        TestResponse::read(request.send().await.unwrap()).await
    };
    let no_precondition = ("", "");
    for (path, initial, updated) in [
        (
            "/v2/users/ana",
            json!({"disabled": false}),
            json!({"disabled": true}),
        ),
        (
            "/v2/roles/clerk",
            json!({"permissions": ["view"]}),
            json!({"permissions": ["view", "logs"]}),
        ),
        (
            "/v2/identity-providers/staff",
            provider("Staff"),
            provider("Everybody"),
        ),
        (
            "/v2/webhooks/bot",
            hook("kind = node_down"),
            hook("kind = node_up"),
        ),
        (
            "/v2/projects/shop/envs/prod",
            json!({"protected": false}),
            json!({"protected": true}),
        ),
    ] {
        // Users are created with POST, so this one already exists.
        let first = if path.contains("users") {
            ("if-match", "*")
        } else {
            ("if-none-match", "*")
        };
        let created = send("PUT", path, first, &initial).await;
        assert_eq!(created.status, 200, "{path}: {}", created.json_or_text());
        let etag = server.get(path).await.header("etag").to_owned();
        assert!(etag.contains('-'), "{path}: ETag {etag} has no revision");
        send("PUT", path, no_precondition, &updated)
            .await
            .assert_problem(428, "OPT-1132");
        let changed = send("PUT", path, ("if-match", etag.as_str()), &updated).await;
        assert_eq!(changed.status, 200, "{path}: {}", changed.json_or_text());
        let current = server.get(path).await;
        // The result of checking an identity provider is not part of the stored object.
        let mut object = changed.json();
        object.as_object_mut().unwrap().remove("check");
        assert_eq!(
            (current.header("etag"), current.json()),
            (changed.header("etag"), object),
            "{path}: a PUT must return the same object and ETag as a later GET"
        );
        send("PUT", path, ("if-match", etag.as_str()), &initial)
            .await
            .assert_problem(412, "OPT-1131");
        send("DELETE", path, no_precondition, &json!({}))
            .await
            .assert_problem(428, "OPT-1132");
        send("DELETE", path, ("if-match", etag.as_str()), &json!({}))
            .await
            .assert_problem(412, "OPT-1131");
        assert_eq!(
            send(
                "DELETE",
                path,
                ("if-match", current.header("etag")),
                &json!({})
            )
            .await
            .status,
            200,
            "{path}"
        );
        server.get(path).await.assert_problem(404, "OPT-1104");
    }
    // A built-in role can be read but not changed.
    let viewer = server.get("/v2/roles/viewer").await;
    assert_eq!(
        (viewer.status, &viewer.json()["built_in"]),
        (200, &json!(true))
    );
    let built_in = send(
        "PUT",
        "/v2/roles/viewer",
        ("if-match", viewer.header("etag")),
        &json!({"permissions": ["view"]}),
    )
    .await;
    built_in.assert_problem(409, "OPT-1109");
    server.stop().await;
}

#[tokio::test]
async fn no_patch_route_fails_with_an_internal_error() {
    let server = crate::users::start_upgraded().await;
    let routes = optimus_api::routes::table().iter();
    for route in routes.filter(|route| route.method == "PATCH") {
        let path = route.path.replace(['{', '}'], "");
        let response = server.request("PATCH", &path).json(&json!({})).send();
        let status = response.await.unwrap().status();
        assert!(!status.is_server_error(), "{path}: {status}");
    }
    server.stop().await;
}

#[tokio::test]
async fn replaceable_objects_support_patch() {
    let server = crate::users::start_upgraded().await;
    server.add_user("ana", &[]).await;
    let patch = async |path: &str, (name, value): (&'static str, &str), body: &Value| {
        let request = server
            .request("PATCH", path)
            .header("content-type", "application/merge-patch+json")
            .header(name, value);
        TestResponse::read(request.json(body).send().await.unwrap()).await
    };
    let identity_provider = crate::fake_provider::FakeProvider::start().await;
    let provider = json!({"issuer": identity_provider.issuer, "client_id": "optimus", "client_secret": "s", "label": "Staff"});
    let hook = json!({"url": "http://127.0.0.1:9/hook", "filter": "kind = node_down"});
    for (path, initial, merge_patch, at, expected) in [
        (
            "/v1/projects/shop/quota",
            json!({"copies": 5, "cpu": 8}),
            json!({"cpu": null, "copies": 6}),
            "/limits",
            json!({"copies": 6}),
        ),
        (
            "/v1/projects/shop/envs/prod",
            json!({"protected": true, "maximum": {"copies": 9}}),
            json!({"maximum": {"cpu": 2}}),
            "/rules/maximum",
            json!({"copies": 9, "cpu": 2.0}),
        ),
        (
            "/v1/pools/gpu",
            json!({"layout": "spread"}),
            json!({"layout": "bin-pack"}),
            "/layout",
            json!("bin-pack"),
        ),
        (
            "/v1/roles/clerk",
            json!({"permissions": ["view"]}),
            json!({"permissions": ["logs"]}),
            "/permissions",
            json!(["logs"]),
        ),
        (
            "/v1/users/ana",
            json!({"disabled": false}),
            json!({"disabled": true}),
            "/disabled",
            json!(true),
        ),
        (
            "/v1/identity-providers/staff",
            provider,
            json!({"label": "All"}),
            "/client_secret",
            json!(true),
        ),
        (
            "/v1/webhooks/bot",
            hook,
            json!({"filter": "kind = node_up"}),
            "/host",
            json!("127.0.0.1:9"),
        ),
        (
            "/v1/rebalance",
            json!({"automatic": true, "moves": 3, "every": "1h"}),
            json!({"moves": 4}),
            "/settings",
            json!({"automatic": true, "moves": 4, "every": "1h"}),
        ),
        (
            "/v1/identity-issuer",
            json!({"issuer": "https://id.example"}),
            json!({"issuer": "https://id.example/2"}),
            "/issuer",
            json!("https://id.example/2"),
        ),
    ] {
        assert_eq!(server.put(path, &initial).await.status, 200, "{path}");
        let etag = server.get(path).await.header("etag").to_owned();
        assert!(etag.contains('-'), "{path}: ETag {etag} has no revision");
        let unknown = patch(path, ("if-match", etag.as_str()), &json!({"nonsense": 1})).await;
        assert!(
            [400, 422].contains(&unknown.status),
            "{path}: {}",
            unknown.json()
        );
        let changed = patch(path, ("if-match", etag.as_str()), &merge_patch).await;
        assert_eq!(
            (changed.status, changed.json().pointer(at)),
            (200, Some(&expected)),
            "{path}: {}",
            changed.json()
        );
        patch(path, ("if-match", etag.as_str()), &merge_patch)
            .await
            .assert_problem(412, "OPT-1131");
        patch(
            &path.replace("/v1/", "/v2/"),
            ("x-request-id", "r"),
            &merge_patch,
        )
        .await
        .assert_problem(428, "OPT-1132");
        let initial = server.request("PATCH", path).json(&json!([1]));
        TestResponse::read(initial.send().await.unwrap())
            .await
            .assert_problem(400, "OPT-1101");
    }
    patch(
        "/v1/pools/none",
        ("x-request-id", "r"),
        &json!({"layout": "spread"}),
    )
    .await
    .assert_problem(404, "OPT-1104");
    assert_eq!(
        server
            .request("PATCH", "/v1/nodes")
            .send()
            .await
            .unwrap()
            .status(),
        405
    );

    // A retry is recognized by the patch as sent, even if the object has changed since.
    let once = json!({"protected": false});
    let first = patch(
        "/v1/projects/shop/envs/prod",
        ("idempotency-key", "once"),
        &once,
    )
    .await;
    assert_eq!(
        patch(
            "/v1/projects/shop/envs/prod",
            ("x-request-id", "r"),
            &json!({"maximum": null})
        )
        .await
        .status,
        200
    );
    let retried = patch(
        "/v1/projects/shop/envs/prod",
        ("idempotency-key", "once"),
        &once,
    )
    .await;
    assert_eq!(
        (
            first.status,
            retried.status,
            retried.header("idempotency-replayed")
        ),
        (200, 200, "true"),
        "{}",
        retried.json()
    );
    server.stop().await;
}

#[tokio::test]
async fn patching_a_workload_changes_only_the_given_field() {
    let server = crate::users::start_upgraded().await;
    server.deploy(&["web"]).await;
    server
        .post(&format!("{WEB}:scale"), &json!({"copies": 5}))
        .await;
    let before = server.get(WEB).await;
    let patch = async |body: Value| {
        let request = server
            .request("PATCH", WEB)
            .header("if-match", before.header("etag"))
            .json(&body);
        TestResponse::read(request.send().await.unwrap()).await
    };
    let refused = patch(json!({"spec": {"env": {"MODE": "dark"}, "colour": "red"}})).await;
    assert_eq!(
        (refused.status, &refused.json()["errors"][0]["pointer"]),
        (422, &json!("/spec/colour")),
        "{}",
        refused.json()
    );
    let changed = patch(json!({"spec": {"env": {"MODE": "dark"}}}))
        .await
        .json();
    let mut expected = before.json()["spec"].clone();
    expected["env"]["MODE"] = json!("dark");
    expected["copies"] = json!(5);
    assert_eq!(
        (
            &changed["spec"],
            &changed["replicas_desired"],
            &changed["release"]
        ),
        (&expected, &json!(5), &json!(2))
    );
    patch(json!({"spec": {"env": {"MODE": null}}}))
        .await
        .assert_problem(412, "OPT-1131");
    server.stop().await;
}

#[tokio::test]
async fn versions_are_served_side_by_side() {
    let server = start().await;
    server.deploy(&["web"]).await;
    assert_eq!(
        server.get("/v2/workloads").await.json()["items"],
        server.get("/v1/workloads").await.json()["items"]
    );
    let old = server.get("/v1/status").await;
    assert!(
        old.header("deprecation").starts_with('@')
            && old.header("link").contains("/v2/fleet/summary"),
        "{:?}",
        old.headers
    );
    server
        .get("/v2/status")
        .await
        .assert_problem(404, "OPT-1104");
    let summary = server.get("/v2/fleet/summary").await.json();
    assert_eq!(
        (&summary["replicas_desired"], &summary["nodes"]),
        (&json!(3), &json!({"up": 1}))
    );
    let groups = server
        .get("/v1/workloads:summarize?group_by=project")
        .await
        .json();
    assert_eq!(
        groups["groups"],
        json!({"shop": {"workloads": 1, "replicas_desired": 3, "replicas_ready": 0, "replicas_desired": 3, "replicas_ready": 0}})
    );
    for (version, has) in [("v1", true), ("v2", false)] {
        let document = server.get(&format!("/{version}/openapi.json")).await.json();
        assert_eq!(document["info"]["version"], version);
        assert_eq!(
            document["paths"]
                .get(format!("/{version}/status"))
                .is_some(),
            has
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn rate_limit_is_reported_in_headers_and_enforced() {
    let server = start_with(Limits {
        user_rate: 3,
        ..Limits::default()
    })
    .await;
    let first = server.get("/v1/version").await;
    assert!(
        first.header("ratelimit").starts_with("\"address\";r="),
        "{:?}",
        first.headers
    );
    let remaining: Vec<String> = [
        server.get("/v1/workloads").await,
        server.get("/v1/workloads").await,
        server.get("/v1/workloads").await,
    ]
    .iter()
    .map(|response| {
        response
            .header("ratelimit")
            .split(';')
            .nth(1)
            .unwrap()
            .to_owned()
    })
    .collect();
    assert_eq!(remaining, ["r=2", "r=1", "r=0"]);
    let refused = server.get("/v1/workloads").await;
    let problem = refused.assert_problem(429, "OPT-1130");
    assert_eq!(
        (&problem["violated-policies"], &problem["instance"]),
        (&json!(["user"]), &json!("/v1/workloads")),
        "{problem}"
    );
    assert!(
        problem["type"]
            .as_str()
            .unwrap()
            .ends_with("#quota-exceeded"),
        "{problem}"
    );
    assert!(refused.header("retry-after").parse::<u64>().unwrap() > 0);
    assert_eq!(refused.header("ratelimit-policy"), "\"user\";q=3;w=60");
    // Unauthenticated requests are not affected by the user's limit.
    assert_eq!(
        TestResponse::read(server.anonymous("GET", "/healthz").send().await.unwrap())
            .await
            .status,
        200
    );
    server.stop().await;
}

#[tokio::test]
async fn analytics_report_recent_requests() {
    let server = start().await;
    server.get("/v1/workloads").await;
    server.get("/v1/nothing").await;
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let traced = TestResponse::read(
        server
            .request("GET", "/v1/workloads")
            .header("traceparent", trace)
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert!(
        traced
            .header("traceparent")
            .starts_with("00-4bf92f3577b34da6a3ce929d0e0e4736-")
    );
    assert_ne!(
        traced.header("traceparent"),
        trace,
        "the server must create its own span"
    );
    let refused = server
        .request("POST", &format!("{WEB}:stop"))
        .header("traceparent", trace)
        .send()
        .await
        .unwrap();
    assert_eq!(
        TestResponse::read(refused)
            .await
            .assert_problem(404, "OPT-1104")["trace_id"],
        "4bf92f3577b34da6a3ce929d0e0e4736"
    );
    let told = server.get("/v1/analytics").await.json();
    let route = |name: &str| {
        told["routes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|route| route["route"] == name)
            .cloned()
            .unwrap_or(Value::Null)
    };
    assert_eq!(route("/v1/workloads")["requests"], 2);
    assert_eq!(route("unmatched")["errors"], json!({"not_found": 1}));
    assert!(
        told["clients"]
            .as_array()
            .unwrap()
            .iter()
            .any(|client| client["client"] == "admin"),
        "{told}"
    );
    assert!(told["slowest"][0]["request_id"].is_string());
    server.stop().await;
}

#[tokio::test]
async fn large_responses_are_compressed() {
    let server = start().await;
    let names: Vec<String> = (0..20).map(|n| format!("w-{n}")).collect();
    server
        .deploy(&names.iter().map(String::as_str).collect::<Vec<_>>())
        .await;
    let plain = server.get("/v1/workloads").await;
    assert_eq!(
        (
            plain.header("content-encoding"),
            plain.header("etag").starts_with('"')
        ),
        ("", true)
    );
    let gzip_request = |path: &str| {
        server
            .request("GET", path)
            .header("accept-encoding", "gzip")
    };
    let compressed = TestResponse::read(gzip_request("/v1/workloads").send().await.unwrap()).await;
    assert_eq!(
        (
            compressed.status,
            compressed.header("content-encoding"),
            compressed.header("vary")
        ),
        (200, "gzip", "accept-encoding")
    );
    assert!(
        compressed.bytes.starts_with(&[0x1f, 0x8b])
            && compressed.bytes.len() < plain.bytes.len() / 4,
        "{} bytes",
        compressed.bytes.len()
    );
    // The weak ETag identifies the same page and works with `If-None-Match`.
    assert_eq!(
        compressed.header("etag"),
        format!("W/{}", plain.header("etag"))
    );
    let conditional =
        gzip_request("/v1/workloads").header("if-none-match", compressed.header("etag"));
    assert_eq!(
        TestResponse::read(conditional.send().await.unwrap())
            .await
            .status,
        304
    );
    assert_eq!(
        TestResponse::read(gzip_request("/v1/version").send().await.unwrap())
            .await
            .header("content-encoding"),
        "",
        "small responses must not be compressed"
    );
    // A 201 response may contain a credential, so it is not compressed.
    let created = server
        .request("POST", "/v1/login-codes")
        .header("accept-encoding", "gzip")
        .json(&json!({}));
    assert_eq!(
        TestResponse::read(created.send().await.unwrap())
            .await
            .header("content-encoding"),
        ""
    );
    server.stop().await;
}
