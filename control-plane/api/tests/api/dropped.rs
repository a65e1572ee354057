//! Workloads that were dropped from their project file.

use serde_json::{Value, json};

use crate::jobs_and_nodes::upgraded;
use crate::support::{TestServer, key, project};

async fn dropped(server: &TestServer, path: &str, file: &str, names: &[&str]) -> Value {
    let mut body = project(names);
    body["file"] = json!(file);
    let response = server.post(path, &body).await;
    assert_eq!(response.status, 200, "{}", response.json());
    response.json()["dropped"].clone()
}

#[tokio::test]
async fn only_workloads_of_the_same_file_are_dropped() {
    let server = upgraded().await;
    assert_eq!(server.deploy(&["manual"]).await.status, 200);
    assert_eq!(
        dropped(
            &server,
            "/v1/deploy",
            "shop:optimus.toml",
            &["mailer", "billing", "db"]
        )
        .await,
        Value::Null
    );
    // The database moves to another file without any change.
    assert_eq!(
        dropped(&server, "/v1/deploy", "shop:db.toml", &["db"]).await,
        Value::Null
    );
    for path in [
        "/v1/plan",
        "/v1/deploy?dry_run=true",
        "/v1/deploy",
        "/v1/deploy",
    ] {
        assert_eq!(
            dropped(&server, path, "shop:optimus.toml", &["sender"]).await,
            json!([key("billing"), key("mailer")]),
            "{path}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn profile_exempts_only_the_workloads_that_it_skips() {
    let server = upgraded().await;
    for (selection, names, expected) in [
        ("", &["web", "gone", "debug"][..], Value::Null),
        ("#0123456789abcdef", &["web", "gone"][..], Value::Null),
        ("#skip=debug", &["web"][..], json!([key("gone")])),
        ("", &["gone", "debug"][..], json!([key("web")])),
    ] {
        let file = format!("shop:compose.yaml{selection}");
        assert_eq!(
            dropped(&server, "/v1/deploy", &file, names).await,
            expected,
            "{file}"
        );
    }
    server.stop().await;
}
