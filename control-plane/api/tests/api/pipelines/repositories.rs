//! Connecting and disconnecting repositories.

use serde_json::{Value, json};

use super::git_host::GitHost;
use super::{Connected, HOOK, REPOSITORY, add_member, post_as, send_delivery};
use crate::support::TestResponse;
use crate::users::start_upgraded;

const CLUSTER_URL: &str = "https://optimus.example";

#[tokio::test]
async fn connect_registers_the_webhook_and_disconnect_removes_it() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    let request = json!({"url": host.url(), "token": "t0ken", "webhook_url": format!("{CLUSTER_URL}/"), "directory": "./api/"});
    assert_eq!(
        server
            .post(&format!("{REPOSITORY}?dry_run=true"), &request)
            .await
            .status,
        200
    );
    assert!(host.state().hook.is_none());
    server.get(REPOSITORY).await.assert_problem(404, "OPT-1104");

    let response = server.post(REPOSITORY, &request).await.json();
    let shown = server.get(REPOSITORY).await.json();
    assert_eq!(response["repository"], shown, "{response}");
    assert_eq!(
        (&response["webhook_secret"], &response["warnings"]),
        (&Value::Null, &Value::Null)
    );
    let expected = json!({
        "host": "gitea", "default_branch": "trunk", "directory": "api", "environment": "prod", "role": "developer", "has_token": true,
        "webhook_registered": true,
    });
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&shown[field], value, "{field}");
    }
    let hook = host.state().hook.clone().unwrap();
    assert_eq!(hook["url"], format!("{CLUSTER_URL}{HOOK}"));
    let secret = hook["secret"].as_str().unwrap();
    for path in [REPOSITORY, "/v1/repositories", "/v1/audit", "/v1/events"] {
        let text = server.get(path).await.json().to_string();
        assert!(
            !text.contains("t0ken") && !text.contains(secret),
            "{path}: {text}"
        );
    }
    assert_eq!(
        send_delivery(&server, HOOK, secret, "ping", "{}".into())
            .await
            .status,
        200
    );

    assert_eq!(
        server
            .request_as(server.token.expose(), "DELETE", REPOSITORY)
            .await
            .json()["changed"],
        true
    );
    assert!(host.state().hook.is_none());
    assert_eq!(
        server.get("/v1/repositories").await.json()["items"],
        json!([])
    );
    send_delivery(&server, HOOK, secret, "ping", "{}".into())
        .await
        .assert_problem(401, "OPT-1102");
    server.stop().await;
}

#[tokio::test]
async fn secret_is_returned_when_registration_fails_and_again_on_a_retry() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    host.state().rejects_hooks = true;
    let body = json!({"url": host.url(), "token": "t0ken", "webhook_url": CLUSTER_URL});
    let connect = async || {
        TestResponse::read(
            server
                .request("POST", REPOSITORY)
                .header("idempotency-key", "k")
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    let first = connect().await.json();
    let retry = connect().await;
    assert!(
        first["warnings"][0]
            .as_str()
            .unwrap()
            .starts_with("failed to register the webhook"),
        "{first}"
    );
    assert_eq!(
        (
            retry.header("idempotency-replayed"),
            &retry.json()["webhook_secret"]
        ),
        ("true", &first["webhook_secret"])
    );
    assert_eq!(
        send_delivery(
            &server,
            HOOK,
            first["webhook_secret"].as_str().unwrap(),
            "ping",
            "{}".into()
        )
        .await
        .status,
        200
    );
    server.stop().await;
}

#[tokio::test]
async fn stored_token_is_kept_only_for_the_same_addresses() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    let other = GitHost::start().await;
    for moved in [
        json!({"url": other.url()}),
        json!({"url": host.url(), "api_url": format!("{}/api/v1", other.origin)}),
    ] {
        let first = server
            .post(REPOSITORY, &json!({"url": host.url(), "token": "t0ken"}))
            .await
            .json();
        let updated = server
            .post(
                REPOSITORY,
                &json!({"url": host.url(), "environment": "staging"}),
            )
            .await
            .json();
        assert_eq!(
            (
                &updated["repository"]["has_token"],
                &updated["webhook_secret"]
            ),
            (&json!(true), &first["webhook_secret"])
        );

        let replaced = server.post(REPOSITORY, &moved).await.json();
        assert_eq!(replaced["repository"]["has_token"], false, "{replaced}");
        assert_ne!(replaced["webhook_secret"], first["webhook_secret"]);
        assert!(!other.state().saw_credentials);
        assert_eq!(
            server
                .request_as(server.token.expose(), "DELETE", REPOSITORY)
                .await
                .status,
            200
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn user_cannot_grant_or_take_over_a_stronger_role() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    let dan = add_member(&server, "dan", "developer", "shop").await;
    let plain = json!({"url": host.url()});
    let elevated = json!({"url": host.url(), "role": "operator"});
    post_as(&server, &dan, REPOSITORY, &elevated)
        .await
        .assert_problem(403, "OPT-1103");
    post_as(
        &server,
        &dan,
        REPOSITORY,
        &json!({"url": host.url(), "role": "missing"}),
    )
    .await
    .assert_problem(404, "OPT-1104");
    assert_eq!(
        post_as(&server, &dan, REPOSITORY, &plain).await.json()["repository"]["connected_by"],
        "user:dan"
    );

    assert_eq!(server.post(REPOSITORY, &elevated).await.status, 200);
    post_as(&server, &dan, REPOSITORY, &plain)
        .await
        .assert_problem(403, "OPT-1103");
    server
        .request_as(&dan, "DELETE", REPOSITORY)
        .await
        .assert_problem(403, "OPT-1103");
    server.stop().await;
}

#[tokio::test]
async fn invalid_settings_and_unreadable_repositories_are_rejected() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    for (mut body, expected) in [
        (
            json!({"url": host.url().replace("http://", "http://ana:hush@")}),
            "must not contain credentials",
        ),
        (
            json!({"url": host.url().replace("http://", "ftp://")}),
            "`url`",
        ),
        (
            json!({"api_url": format!("{}/?token=hush", host.origin)}),
            "`api_url`",
        ),
        (json!({"webhook_url": "optimus.example"}), "`webhook_url`"),
        (json!({"directory": "a/../../b"}), "`directory`"),
        (json!({"default_branch": "a b"}), "`default_branch`"),
        (
            json!({"known_hosts": "git.example ssh-ed25519 AAAA"}),
            "require an SSH URL",
        ),
        (json!({"poll_interval": "10ms"}), "`poll_interval`"),
        (json!({"previews": {"max": 0}}), "`previews.max`"),
        (
            json!({"host": "git", "previews": {"enabled": true}}),
            "previews need pull requests",
        ),
    ] {
        body.as_object_mut()
            .unwrap()
            .entry("url")
            .or_insert_with(|| json!(host.url()));
        let problem = server
            .post(REPOSITORY, &body)
            .await
            .assert_problem(400, "OPT-1101")
            .to_string();
        assert!(
            problem.contains(expected) && !problem.contains("hush"),
            "{body}: {problem}"
        );
    }
    server
        .post(
            REPOSITORY,
            &json!({"url": format!("{}/acme/missing.git", host.origin)}),
        )
        .await
        .assert_problem(422, "OPT-1101");
    host.state().is_down = true;
    server
        .post(REPOSITORY, &json!({"url": host.url()}))
        .await
        .assert_problem(422, "OPT-1101");
    server.get(REPOSITORY).await.assert_problem(404, "OPT-1104");

    let unverified = server
        .post(
            REPOSITORY,
            &json!({"url": host.url(), "host": "git", "default_branch": "main"}),
        )
        .await
        .json();
    assert!(
        unverified["warnings"][0]
            .as_str()
            .unwrap()
            .contains("not verified"),
        "{unverified}"
    );
    assert_eq!(
        (
            &unverified["repository"]["poll_interval"],
            &unverified["webhook_url"]
        ),
        (&json!("1m"), &Value::Null)
    );
    server.stop().await;
}

#[tokio::test]
async fn repository_is_hidden_from_other_projects_and_single_environments() {
    let Connected { server, .. } = Connected::start().await;
    server
        .add_user("ana", &[("admin", Some("shop"), Some("dev"))])
        .await;
    let hidden_from = [
        server.create_api_key("ana", json!({})).await,
        add_member(&server, "eve", "admin", "blog").await,
    ];
    for key in hidden_from {
        assert_eq!(
            server
                .request_as(&key, "GET", "/v1/repositories")
                .await
                .json()["items"],
            json!([])
        );
    }
    let viewer = add_member(&server, "vic", "viewer", "shop").await;
    assert_eq!(
        server
            .request_as(&viewer, "GET", "/v1/repositories")
            .await
            .json()["items"][0]["project"],
        "shop"
    );
    server.stop().await;
}

#[tokio::test]
async fn previews_are_public_only_while_the_request_says_so() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    for (previews, requires_login) in [
        (json!({"enabled": true}), true),
        (json!({"enabled": true, "require_login": false}), false),
        (json!({"enabled": true}), true),
    ] {
        let request = json!({"url": host.url(), "token": "t0ken", "previews": previews});
        let response = server.post(REPOSITORY, &request).await.json();
        let stored = &response["repository"]["previews"]["require_login"];
        assert_eq!(stored, requires_login, "{response}");
        let is_widened = response["widened_access"]
            .to_string()
            .contains("login for previews");
        assert_eq!(is_widened, !requires_login, "{response}");
    }
}
