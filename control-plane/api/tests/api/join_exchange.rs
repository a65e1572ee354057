//! Joining with a shared secret, reusable join tokens, and the routes that accept any host name.

use optimus_api::auth::FAILURES_BURST;
use optimus_api::auth::join_secret::{JoinExchangeRequest, JoinSecret, PATH};
use optimus_common::Span;
use optimus_common::join_token::Role;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{TestResponse, TestServer, agent_secret, start};

fn request(server: &TestServer, secret: &JoinSecret, role: Role) -> JoinExchangeRequest {
    secret.request(
        role,
        server.store.env.clock.now(),
        &*server.store.env.entropy,
    )
}

async fn exchange(server: &TestServer, request: &JoinExchangeRequest) -> TestResponse {
    TestResponse::read(
        server
            .anonymous("POST", PATH)
            .json(request)
            .send()
            .await
            .unwrap(),
    )
    .await
}

#[tokio::test]
async fn each_request_yields_one_sealed_token() {
    let server = start().await.upgraded().await;
    let request = request(&server, &agent_secret(), Role::Agent);
    let response = exchange(&server, &request).await;
    assert_eq!(response.status, 201, "{}", response.json_or_text());
    assert_eq!(
        agent_secret()
            .open(&request, &serde_json::from_value(response.json()).unwrap())
            .as_deref(),
        Some("join")
    );
    let replayed = exchange(&server, &request)
        .await
        .assert_problem(401, "OPT-1102");
    assert_eq!(replayed["detail"], "the request repeats an earlier one");
    server.stop().await;
}

#[tokio::test]
async fn no_token_is_created_before_the_first_server_has_registered() {
    let server = start().await;
    exchange(&server, &request(&server, &agent_secret(), Role::Agent))
        .await
        .assert_problem(503, "OPT-1110");
    server.stop().await;
}

#[tokio::test]
async fn refusals_name_their_cause() {
    let server = start().await.upgraded().await;
    let no_secret = exchange(&server, &request(&server, &agent_secret(), Role::Server))
        .await
        .assert_problem(404, "OPT-1104");
    assert_eq!(no_secret["detail"], "this server has no server secret");
    let env = &server.store.env;
    let ahead = agent_secret().request(
        Role::Agent,
        env.clock.now() + Span::secs(3600),
        &*env.entropy,
    );
    let skewed = exchange(&server, &ahead)
        .await
        .assert_problem(401, "OPT-1102");
    assert!(
        skewed["hint"]
            .as_str()
            .unwrap()
            .contains(&ahead.time.to_string()),
        "{skewed}"
    );
    server.stop().await;
}

#[tokio::test]
async fn wrong_secrets_are_throttled() {
    let server = start().await.upgraded().await;
    let wrong = request(
        &server,
        &JoinSecret::new(&"w".repeat(32)).unwrap(),
        Role::Agent,
    );
    let mut statuses = Vec::new();
    while statuses.last() != Some(&429) {
        assert!(
            (statuses.len() as f64) < 10.0 * FAILURES_BURST,
            "no request was throttled"
        );
        statuses.push(exchange(&server, &wrong).await.status);
    }
    assert!(
        statuses.len() > 1 && statuses.iter().rev().skip(1).all(|status| *status == 401),
        "{statuses:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn only_probes_and_the_exchange_accept_any_host() {
    let server = start().await;
    for (target, status) in [
        ("GET /healthz", 200),
        ("GET /readyz", 200),
        ("POST /v1/join-tokens:exchange", 415),
        ("POST /v2/join-tokens:exchange", 415),
        ("POST /v1/join-tokens", 403),
        ("GET /v1/version", 403),
    ] {
        let mut stream = server.connect_raw().await;
        stream
            .write_all(
                format!("{target} HTTP/1.1\r\nhost: balancer.example\r\nconnection: close\r\n\r\n")
                    .as_bytes(),
            )
            .await
            .unwrap();
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        let response = String::from_utf8(response).unwrap();
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{target}: {response}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn reusable_tokens_are_for_agents_and_take_no_limits() {
    let server = start().await;
    for body in [
        json!({"role": "server"}),
        json!({"uses": 2}),
        json!({"ttl": "1h"}),
    ] {
        server
            .post("/v1/join-tokens?reusable=true", &body)
            .await
            .assert_problem(400, "OPT-1101");
    }
    assert_eq!(
        server
            .post("/v1/join-tokens?reusable=true", &json!({}))
            .await
            .json()["uses"],
        u32::MAX
    );
    server
        .post("/v1/join-tokens", &json!({"uses": u32::MAX}))
        .await
        .assert_problem(422, "OPT-1101");
    server.stop().await;
}
