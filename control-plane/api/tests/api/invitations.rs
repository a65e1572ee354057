//! Invitation links: sign-up, single use, and the limits of the inviter.

use futures_util::future::join_all;
use optimus_api::auth::credential::{Credential, CredentialKind};
use serde_json::{Value, json};

use crate::support::{DEADLINE, TestResponse, TestServer};
use crate::users::{PASSWORD, start_upgraded};

const PATH: &str = "/v1/invitations";

async fn post_as(server: &TestServer, credential: &str, path: &str, body: Value) -> TestResponse {
    let request = server.anonymous("POST", path).bearer_auth(credential);
    TestResponse::read(request.json(&body).send().await.unwrap()).await
}

fn developer() -> Value {
    json!({"role": "developer", "project": "shop", "note": "for Ana"})
}

fn token_of(created: &TestResponse) -> String {
    assert_eq!(created.status, 201, "{}", created.json());
    created.json()["token"].as_str().unwrap().to_owned()
}

async fn inspect(server: &TestServer, token: &str) -> TestResponse {
    let request = server.anonymous("POST", "/v1/invitations:inspect");
    TestResponse::read(request.json(&json!({"token": token})).send().await.unwrap()).await
}

async fn sign_up(server: &TestServer, token: &str, user: &str) -> TestResponse {
    server
        .request_tokens(json!({"invitation": token, "user": user, "password": PASSWORD}))
        .await
}

/// Deletes the first item of a collection.
async fn delete_first(server: &TestServer, collection: &str) {
    let page = server.get(collection).await.json();
    let path = format!("{collection}/{}", page["items"][0]["id"].as_str().unwrap());
    let response = server.request("DELETE", &path).send().await.unwrap();
    assert_eq!(response.status(), 200);
}

#[tokio::test]
async fn concurrent_sign_ups_create_one_user_and_the_token_is_never_stored() {
    let server = start_upgraded().await;
    let token = token_of(&server.post(PATH, &developer()).await);
    let offer = inspect(&server, &token).await.json();
    assert_eq!(offer["role"], "developer");
    assert!(offer["note"].is_null());
    let listed = server.get(PATH).await.json().to_string();
    assert!(listed.contains("for Ana"));
    let stored = format!("{:?}", server.store.state().access);

    let attempts = ["a", "b", "c", "d"].map(|user| sign_up(&server, &token, user));
    let mut statuses: Vec<_> = join_all(attempts)
        .await
        .iter()
        .map(|response| response.status)
        .collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 404, 404, 404]);
    let users = server.get("/v1/users").await.json()["items"].clone();
    assert_eq!(users.as_array().unwrap().len(), 1);
    assert_eq!(
        users[0]["roles"],
        json!([{"role": "developer", "project": "shop"}])
    );
    server.log_in(users[0]["name"].as_str().unwrap()).await;
    assert_eq!(server.get(PATH).await.json()["items"], json!([]));

    let audit = server.get("/v1/audit").await.json().to_string();
    assert!(audit.contains("create_invitation") && audit.contains("accept_invitation"));
    let secret = token.split('_').nth(3).unwrap();
    assert!(![listed, stored, audit].concat().contains(secret));
    server.stop().await;
}

#[tokio::test]
async fn failed_sign_up_changes_no_user_and_keeps_the_invitation() {
    let server = start_upgraded().await;
    server.add_user("boss", &[("admin", None, None)]).await;
    server.post("/v1/users", &json!({"name": "ci"})).await;
    let token = token_of(&server.post(PATH, &developer()).await);
    let before = server.store.state().access.clone();
    for (user, password, status) in [
        ("boss", "a different password", 409),
        ("ci", PASSWORD, 409),
        ("Boss", PASSWORD, 400),
        ("ana", "short", 422),
    ] {
        let body = json!({"invitation": token, "user": user, "password": password});
        assert_eq!(server.request_tokens(body).await.status, status, "{user}");
    }
    assert_eq!(server.store.state().access, before);
    assert_eq!(sign_up(&server, &token, "ana").await.status, 201);
    server.stop().await;
}

#[tokio::test]
async fn project_admin_invites_only_existing_users_to_their_own_project() {
    let server = start_upgraded().await;
    server
        .add_user("lead", &[("admin", Some("shop"), None)])
        .await;
    server.add_user("ana", &[]).await;
    let (lead, _) = server.log_in("lead").await;
    let foreign = server.post(PATH, &json!({"role": "admin"})).await.json();
    let foreign = format!("{PATH}/{}", foreign["invitation"]["id"].as_str().unwrap());
    assert_eq!(
        server.request_as(&lead, "DELETE", &foreign).await.status,
        404
    );
    for (body, status) in [
        (json!({"role": "viewer"}), 403),
        (json!({"role": "viewer", "project": "blog"}), 404),
        (json!({"role": "missing", "project": "shop"}), 404),
        (
            json!({"role": "viewer", "project": "shop", "ttl": "31d"}),
            400,
        ),
    ] {
        assert_eq!(post_as(&server, &lead, PATH, body).await.status, status);
    }
    assert_eq!(
        server.request_as(&lead, "GET", PATH).await.json()["items"],
        json!([])
    );

    let token = token_of(&post_as(&server, &lead, PATH, developer()).await);
    assert_eq!(sign_up(&server, &token, "ben").await.status, 409);
    let (ana, _) = server.log_in("ana").await;
    for status in [200, 404] {
        let accepted = post_as(
            &server,
            &ana,
            "/v1/invitations:accept",
            json!({"token": token}),
        )
        .await;
        assert_eq!(accepted.status, status);
    }
    assert_eq!(
        server.get("/v1/users/ana").await.json()["roles"][0]["role"],
        "developer"
    );
    server.stop().await;
}

#[tokio::test]
async fn invitation_stays_void_once_the_inviter_has_lost_the_right_to_grant_it() {
    for cause in [
        "disabled",
        "unbound",
        "key revoked",
        "role widened",
        "revoked",
    ] {
        let server = start_upgraded().await;
        server
            .put("/v1/roles/guest", &json!({"permissions": ["view"]}))
            .await;
        server.add_user("lead", &[("admin", None, None)]).await;
        let key = server
            .create_api_key("lead", json!({"permissions": ["access", "view"]}))
            .await;
        assert_eq!(post_as(&server, &key, PATH, developer()).await.status, 403);
        let token = token_of(&post_as(&server, &key, PATH, json!({"role": "guest"})).await);
        assert_eq!(inspect(&server, &token).await.status, 200);
        match cause {
            "disabled" => {
                for disabled in [true, false] {
                    server
                        .put("/v1/users/lead", &json!({"disabled": disabled}))
                        .await;
                }
            }
            "unbound" => {
                delete_first(&server, "/v1/bindings").await;
                server
                    .post("/v1/bindings", &json!({"user": "lead", "role": "admin"}))
                    .await;
            }
            "key revoked" => delete_first(&server, "/v1/keys").await,
            "role widened" => {
                server
                    .put("/v1/roles/guest", &json!({"permissions": ["exec"]}))
                    .await;
            }
            _ => delete_first(&server, PATH).await,
        }
        assert_eq!(sign_up(&server, &token, "ana").await.status, 404, "{cause}");
        assert_eq!(server.get(PATH).await.json()["items"], json!([]), "{cause}");
        server.stop().await;
    }
}

#[tokio::test]
async fn expired_and_wrong_tokens_are_refused_and_throttled() {
    let server = start_upgraded().await;
    let expiring = token_of(
        &server
            .post(PATH, &json!({"role": "viewer", "ttl": "1s"}))
            .await,
    );
    let expired = async {
        while server.get(PATH).await.json()["items"] != json!([]) {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(DEADLINE, expired).await.unwrap();
    assert_eq!(sign_up(&server, &expiring, "ana").await.status, 404);

    let valid = token_of(&server.post(PATH, &developer()).await);
    let kind = CredentialKind::Invitation;
    let wrong = Credential::parse(kind, &valid)
        .unwrap()
        .next([0; 32])
        .expose(kind);
    let mut status = sign_up(&server, &wrong, "ana").await.status;
    assert_eq!(status, 404);
    for _ in 0..200 {
        status = inspect(&server, &wrong).await.status;
        if status != 404 {
            break;
        }
    }
    assert_eq!(status, 429);
    server.stop().await;
}
