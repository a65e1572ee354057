//! Attacks through HTTP headers. See `users` for tokens and keys, `access` and `websockets` for cookies and origins,
//! and `oidc` for identity providers.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{TestResponse, TestServer, start};
use crate::users::start_upgraded;

/// Sends raw bytes and returns everything that the server responds with.
async fn raw_exchange(server: &TestServer, bytes: &str) -> String {
    let mut stream = server.connect_raw().await;
    stream.write_all(bytes.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let _ = tokio::time::timeout(
        std::time::Duration::from_secs(5),
        stream.read_to_end(&mut response),
    )
    .await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
async fn request_smuggling_is_rejected() {
    let server = start().await;
    let bearer = format!("authorization: Bearer {}\r\n", server.token.expose());
    let hidden = "POST /v1/login-codes HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    let outer = |headers: &str, body: &str| {
        format!(
            "POST /v1/deploy HTTP/1.1\r\nhost: localhost\r\n{bearer}content-type: application/json\r\n{headers}\r\n\r\n{body}{hidden}"
        )
    };
    let long = hidden.len() + 5;
    for (headers, body) in [
        // Ambiguous framing: one server in a chain would use the first header, and the next server the second.
        (
            format!("content-length: {long}\r\ntransfer-encoding: chunked"),
            "0\r\n\r\n",
        ),
        (format!("content-length: 0\r\ncontent-length: {long}"), ""),
        ("content-length: 0, 5".into(), ""),
        ("content-length: +0".into(), ""),
        (
            "transfer-encoding: chunked\r\ntransfer-encoding: identity".into(),
            "0\r\n\r\n",
        ),
        ("transfer-encoding: xchunked".into(), "0\r\n\r\n"),
        ("transfer-encoding : chunked".into(), "0\r\n\r\n"),
        ("x: a\r\n transfer-encoding: chunked".into(), "0\r\n\r\n"),
    ] {
        let response = raw_exchange(&server, &outer(&headers, body)).await;
        // Anything parsed as a second request has no credential, because it does not inherit that of the first.
        let responses = response.matches("HTTP/1.1 ").count();
        let rejections = response.matches("HTTP/1.1 4").count();
        assert!(
            responses >= 1 && responses == rejections,
            "{headers}: {response}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn override_headers_are_ignored() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let key = server.create_api_key("ana", json!({})).await;
    for (name, value) in [
        ("x-http-method-override", "DELETE"),
        ("x-original-url", "/v1/users/ana"),
        ("x-rewrite-url", "/v1/users/ana"),
        ("x-forwarded-user", "root"),
        ("x-remote-user", "root"),
    ] {
        let request = server
            .anonymous("GET", "/v1/me")
            .bearer_auth(&key)
            .header(name, value);
        assert_eq!(
            TestResponse::read(request.send().await.unwrap())
                .await
                .json()["user"],
            "ana",
            "{name}"
        );
    }
    // Only a configured trusted proxy can set the client address.
    let login = server
        .anonymous("POST", "/v1/tokens")
        .header("x-forwarded-for", "203.0.113.9")
        .header("forwarded", "for=203.0.113.9");
    let login = login.json(&json!({"user": "ana", "password": crate::users::PASSWORD}));
    assert_eq!(
        TestResponse::read(login.send().await.unwrap()).await.status,
        201
    );
    assert_eq!(
        server.get("/v1/sessions").await.json()["items"][0]["address"],
        "127.0.0.1"
    );
    server.stop().await;
}
