//! Workload text needs the `logs` permission. The end-to-end test reads every route; these cover the indirect ways.

use optimus_common::workload_text::HIDDEN;
use optimus_core::state::Command;
use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer};
use crate::users::start_upgraded;

/// Starts a server with an `exec` event in `shop/prod`.
async fn start_with_event() -> TestServer {
    let server = start_upgraded().await;
    server.deploy(&["web"]).await;
    let command = Command::RecordAttach {
        alloc: server.place_replica("web", 0).await,
        by: "admin".into(),
        action: "ran `psql -c hunter2`".into(),
    };
    server.store.propose(command).await.unwrap();
    server
}

#[tokio::test]
async fn filters_and_orders_do_not_reveal_hidden_text() {
    let server = start_with_event().await;
    for (user, environment, may_read) in [("ana", "prod", true), ("bob", "staging", false)] {
        let roles = [
            ("viewer", None, None),
            ("developer", Some("shop"), Some(environment)),
        ];
        server.add_user(user, &roles).await;
        let key = server.create_api_key(user, json!({})).await;
        let read = async |query: &str, accept: &str| {
            let request = server.anonymous("GET", &format!("/v1/events?{query}"));
            let response = request
                .bearer_auth(&key)
                .header("accept", accept)
                .send()
                .await
                .unwrap();
            assert_eq!(response.status(), 200, "{query}");
            response.text().await.unwrap()
        };
        for accept in ["application/json", "application/x-ndjson"] {
            let all = read("page_size=100", accept).await;
            assert_eq!(
                (all.contains("hunter2"), all.contains(HIDDEN)),
                (may_read, !may_read),
                "{all}"
            );
            let matching = read("filter=message:hunter2", accept).await;
            assert_eq!(matching.contains("copy_entered"), may_read, "{matching}");
        }
        let shaped = read("order_by=message&fields=message", "application/json").await;
        assert_eq!(shaped.contains("hunter2"), may_read, "{shaped}");
    }
}

#[tokio::test]
async fn opting_in_needs_the_logs_permission() {
    let server = start_upgraded().await;
    let role = json!({"permissions": ["webhooks"]});
    assert_eq!(server.put("/v1/roles/hooks", &role).await.status, 200);
    server.add_user("ana", &[("hooks", None, None)]).await;
    let key = server.create_api_key("ana", json!({})).await;
    let send = async |method: &str, path: &str, body: &Value| {
        let request = server.anonymous(method, path).bearer_auth(&key).json(body);
        TestResponse::read(request.send().await.unwrap())
            .await
            .status
    };
    let url = "https://hooks.example.test/a";
    let bodies = |include_logs: bool| {
        [
            (
                "/v1/webhooks/chat",
                json!({"url": url, "include_logs": include_logs}),
            ),
            (
                "/v1/notification-receivers/chat",
                json!({"url": url, "settings": {"kind": "slack", "include_logs": include_logs}}),
            ),
        ]
    };
    for (path, body) in bodies(false) {
        assert_eq!(send("PUT", path, &body).await, 200, "{path}");
    }
    for (path, body) in bodies(true) {
        assert_eq!(send("PUT", path, &body).await, 403, "{path}");
        assert_eq!(server.put(path, &body).await.status, 200, "{path}");
        // Redirecting a receiver that has opted in would reveal the text too.
        let redirect = json!({"url": "https://hooks.example.test/b"});
        assert_eq!(send("PATCH", path, &redirect).await, 403, "{path}");
    }
}
