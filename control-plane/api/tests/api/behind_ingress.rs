//! Requests that a node's proxy forwards from the API domain.

use optimus_common::routing::PROXY_TOKEN_HEADER;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{PROXY_TOKEN, TestResponse, TestServer};
use crate::users::start_upgraded;

const CLIENT: &str = "198.51.100.7";

/// Sends a request as a proxy would, over HTTP/1.1 with the host of `origin`, and returns the whole response.
async fn forward(
    server: &TestServer,
    token: &str,
    origin: &str,
    request_line: &str,
    credential: &str,
    body: &str,
) -> String {
    let (scheme, host) = origin.split_once("://").unwrap();
    let request = format!(
        "{request_line} HTTP/1.1\r\nhost: {host}\r\norigin: {origin}\r\n{credential}\r\n{PROXY_TOKEN_HEADER}: {token}\r\n\
         x-real-ip: {CLIENT}\r\nx-forwarded-proto: {scheme}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{body}",
        body.len()
    );
    let mut stream = server.connect_raw().await;
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8(response).unwrap()
}

async fn login_body(server: &TestServer) -> serde_json::Value {
    json!({"code": server.post("/v1/login-codes?any_server=true", &json!({})).await.json()["code"]})
}

#[tokio::test]
async fn forwarded_client_address_requires_the_proxy_token() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let key = server
        .create_api_key("ana", json!({"networks": ["198.51.100.0/24"]}))
        .await;
    let credential = format!("authorization: Bearer {key}");
    for (token, is_accepted) in [(PROXY_TOKEN, true), ("wrong", false), ("", false)] {
        let response = forward(
            &server,
            token,
            "https://localhost",
            "GET /v1/workloads",
            &credential,
            "",
        )
        .await;
        assert_eq!(
            response.starts_with("HTTP/1.1 200"),
            is_accepted,
            "token {token:?}: {response}"
        );
        assert!(
            !response.contains("strict-transport-security"),
            "{response}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn api_domain_is_an_allowed_host_over_https_only() {
    let server = start_upgraded().await;
    let credential = format!("authorization: Bearer {}", server.token.expose());
    let get = async |origin: &str| {
        forward(
            &server,
            PROXY_TOKEN,
            origin,
            "GET /v1/workloads",
            &credential,
            "",
        )
        .await
    };
    assert!(
        get("https://api.example.com")
            .await
            .starts_with("HTTP/1.1 403")
    );

    assert_eq!(
        server
            .update_ingress(&json!({"api_domain": "api.example.com"}))
            .await
            .status,
        200
    );
    let response = get("https://api.example.com").await;
    assert!(
        response.starts_with("HTTP/1.1 200")
            && response.contains("strict-transport-security: max-age="),
        "{response}"
    );
    let response = get("http://api.example.com").await;
    assert!(
        response.starts_with("HTTP/1.1 403") && response.contains("only over HTTPS"),
        "{response}"
    );
    server.stop().await;
}

#[tokio::test]
async fn browser_logs_in_over_plain_http_at_localhost() {
    let server = start_upgraded().await;
    let origin = "http://localhost:7680";
    let body = login_body(&server).await.to_string();
    let response = forward(
        &server,
        "wrong",
        origin,
        "POST /v1/sessions",
        "accept: */*",
        &body,
    )
    .await;
    assert!(
        response.starts_with("HTTP/1.1 403"),
        "an http origin needs the proxy token: {response}"
    );

    let response = forward(
        &server,
        PROXY_TOKEN,
        origin,
        "POST /v1/sessions",
        "accept: */*",
        &body,
    )
    .await;
    let set_cookie = response
        .lines()
        .find_map(|line| line.strip_prefix("set-cookie: "))
        .unwrap_or_else(|| panic!("{response}"));
    let (pair, attributes) = set_cookie.split_once("; ").unwrap();
    assert!(pair.starts_with("localhost-optimus="), "{pair}");
    assert_eq!(
        attributes,
        "Path=/; Max-Age=43200; HttpOnly; SameSite=Strict"
    );

    // The browser may also hold a cookie from the server's own HTTPS port.
    let cookies = format!("cookie: __Host-optimus=other; {pair}");
    let response = forward(
        &server,
        PROXY_TOKEN,
        origin,
        "POST /v1/login-codes",
        &cookies,
        "",
    )
    .await;
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    let direct = server
        .anonymous("GET", "/v1/workloads")
        .header("cookie", pair);
    assert_eq!(
        direct.send().await.unwrap().status(),
        401,
        "HTTPS accepts only the __Host- cookie"
    );
    server.stop().await;
}

#[tokio::test]
async fn cluster_wide_login_code_works_once() {
    let server = start_upgraded().await;
    let body = login_body(&server).await;
    let log_in = async || {
        TestResponse::read(
            server
                .anonymous("POST", "/v1/sessions")
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    assert_eq!(log_in().await.status, 201);
    log_in().await.assert_problem(401, "OPT-1102");
    server.stop().await;
}
