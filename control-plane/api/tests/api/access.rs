//! Authentication, host and origin checks, and browser logins.

use optimus_api::auth::Permission;
use optimus_api::auth::throttle::FAILURES_BURST;
use optimus_api::routes::table;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{TestResponse, start};

#[tokio::test]
async fn every_route_rejects_unauthenticated_requests() {
    let mut server = start().await;
    for (n, route) in table().iter().enumerate() {
        // Restart the server before the wrong credentials trigger throttling.
        if n as f64 % (FAILURES_BURST / 2.0) == 0.0 {
            std::mem::replace(&mut server, start().await).stop().await;
        }
        let path = fill_template(route.path);
        let unauthenticated = TestResponse::read(
            server
                .anonymous(route.method.as_str(), &path)
                .send()
                .await
                .unwrap(),
        )
        .await;
        if route.permission == Permission::Public {
            // Login, join and webhook routes are public, but reject this empty request.
            let expected = match route.path {
                "/v1/sessions"
                | "/v1/tokens"
                | "/v1/join-tokens:exchange"
                | "/v1/two-factor:begin"
                | "/v1/invitations:inspect" => 415,
                "/v1/identity-providers/{provider}:begin" | "/.well-known/openid-configuration" => {
                    404
                }
                "/v1/git-hooks/{project}" => 401,
                _ => 200,
            };
            assert_eq!(unauthenticated.status, expected, "{} {path}", route.method);
            continue;
        }
        unauthenticated.assert_problem(401, "OPT-1102");
        assert!(
            unauthenticated
                .header("www-authenticate")
                .starts_with("Bearer")
        );
        let wrong = server
            .anonymous(route.method.as_str(), &path)
            .bearer_auth(format!("{}x", server.token.expose()));
        TestResponse::read(wrong.send().await.unwrap())
            .await
            .assert_problem(401, "OPT-1102");
    }
    server.stop().await;
}

#[tokio::test]
async fn wrong_credentials_are_throttled_and_lock_nobody_out() {
    let server = start().await;
    let mut throttled = None;
    for _ in 0..200 {
        let response = TestResponse::read(
            server
                .anonymous("GET", "/v1/status")
                .bearer_auth("guess")
                .send()
                .await
                .unwrap(),
        )
        .await;
        if response.status != 401 {
            throttled = Some(response);
            break;
        }
    }
    let throttled = throttled.expect("wrong credentials must be throttled");
    throttled.assert_problem(429, "OPT-1102");
    assert!(throttled.header("retry-after").parse::<u64>().unwrap() >= 1);
    assert_eq!(server.get("/v1/status").await.status, 200);
    server.stop().await;
}

#[tokio::test]
async fn responses_carry_request_ids_and_security_headers() {
    let server = start().await;
    let response = TestResponse::read(
        server
            .request("GET", "/v1/status")
            .header("x-request-id", "ci-42")
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(response.header("x-request-id"), "ci-42");
    assert_eq!(response.header("x-content-type-options"), "nosniff");
    assert_eq!(response.header("cache-control"), "no-store");
    assert!(
        response
            .header("content-security-policy")
            .starts_with("default-src 'none'")
    );
    assert_eq!(response.header("optimus-leader"), "1");
    assert_eq!(
        response.header("optimus-index"),
        response.json()["index"].to_string()
    );
    let unsafe_id = TestResponse::read(
        server
            .request("GET", "/v1/status")
            .header("x-request-id", "<script>")
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(
        unsafe_id.header("x-request-id").len(),
        36,
        "an unsafe request id must be replaced by a generated one"
    );
    server.stop().await;
}

#[tokio::test]
async fn foreign_hosts_and_origins_are_refused() {
    let server = start().await;
    // Send raw HTTP/1.1, because the client would not send a foreign Host.
    let send = async |host: &str, origin: &str| {
        let mut stream = server.connect_raw().await;
        let origin = if origin.is_empty() {
            String::new()
        } else {
            format!("origin: {origin}\r\n")
        };
        let request = format!(
            "GET /v1/status HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {}\r\n{origin}connection: close\r\n\r\n",
            server.token.expose()
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    };
    let port = server.address.port();
    assert!(
        send("optimus.example", "")
            .await
            .starts_with("HTTP/1.1 200")
    );
    assert!(
        send(
            &format!("localhost:{port}"),
            &format!("https://localhost:{port}")
        )
        .await
        .starts_with("HTTP/1.1 200")
    );
    for (host, origin) in [
        ("evil.example", ""),
        ("localhost", "https://evil.example"),
        ("localhost", "null"),
        ("localhost", "http://localhost"),
    ] {
        let answer = send(host, origin).await;
        assert!(
            answer.starts_with("HTTP/1.1 403") && answer.contains("OPT-1112"),
            "{host} {origin}: {answer}"
        );
    }
    assert!(send("a b", "").await.starts_with("HTTP/1.1 400"));
    server.stop().await;
}

#[tokio::test]
async fn browser_logs_in_with_a_code_and_logs_out() {
    let server = start().await;
    let origin = format!("https://localhost:{}", server.address.port());
    let code = server.post("/v1/login-codes", &json!({})).await;
    assert_eq!(code.status, 201);
    let code = code.json()["code"].as_str().unwrap().to_owned();
    let log_in = async |code: &str| {
        let request = server
            .anonymous("POST", "/v1/sessions")
            .header("origin", &origin)
            .json(&json!({ "code": code }));
        TestResponse::read(request.send().await.unwrap()).await
    };
    log_in("wrong").await.assert_problem(401, "OPT-1102");
    let response = log_in(&code).await;
    assert_eq!(response.status, 201);
    log_in(&code).await.assert_problem(401, "OPT-1102");
    let cookie = response.header("set-cookie").to_owned();
    let (pair, attributes) = cookie.split_once("; ").unwrap();
    assert!(pair.starts_with("__Host-optimus="));
    assert_eq!(
        attributes,
        "Path=/; Max-Age=43200; Secure; HttpOnly; SameSite=Strict"
    );

    let with_cookie = async |method: &str, path: &str, from: Option<&str>| {
        let mut request = server.anonymous(method, path).header("cookie", pair);
        if let Some(from) = from {
            request = request.header("origin", from);
        }
        TestResponse::read(request.send().await.unwrap()).await
    };
    assert_eq!(with_cookie("GET", "/v1/status", None).await.status, 200);
    // A change requires an Origin header that names this server.
    let change = "/v1/login-codes";
    with_cookie("POST", change, None)
        .await
        .assert_problem(403, "OPT-1103");
    with_cookie("POST", change, Some("https://evil.example"))
        .await
        .assert_problem(403, "OPT-1112");
    assert_eq!(with_cookie("POST", change, Some(&origin)).await.status, 201);
    // An Authorization header takes precedence over the cookie.
    let with_both = server
        .anonymous("GET", "/v1/status")
        .header("cookie", pair)
        .bearer_auth("guess");
    TestResponse::read(with_both.send().await.unwrap())
        .await
        .assert_problem(401, "OPT-1102");
    let forged = server
        .anonymous("GET", "/v1/status")
        .header("cookie", format!("{pair}A"));
    TestResponse::read(forged.send().await.unwrap())
        .await
        .assert_problem(401, "OPT-1102");

    let logout = with_cookie("DELETE", "/v1/sessions", Some(&origin)).await;
    assert_eq!(logout.status, 204);
    assert!(
        logout
            .header("set-cookie")
            .starts_with("__Host-optimus=; Path=/; Max-Age=0")
    );
    with_cookie("GET", "/v1/status", None)
        .await
        .assert_problem(401, "OPT-1102");
    server.stop().await;
}

/// Fills the parameters of a route template with sample names.
fn fill_template(path: &str) -> String {
    let path = path
        .replace("{project}", "shop")
        .replace("{env}", "prod")
        .replace("{workload}", "web")
        .replace("{allocation}", "web-0");
    path.replace("{id}", "018f0000-0000-7000-8000-000000000000")
        .replace("{node}", "host-1")
        .replace("{provider}", "staff")
}
