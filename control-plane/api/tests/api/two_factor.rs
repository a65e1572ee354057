//! Two-factor login: every password path, single use, the rate limit, the policy and resets.

use futures_util::future::join_all;
use optimus_api::auth::totp::{STEP, Totp};
use optimus_core::state::two_factor::WRONG_CODES_BURST;
use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer, env};
use crate::users::{PASSWORD, start_upgraded};

const CODE_REQUIRED: &str = "OPT-1141";
const SETUP_REQUIRED: &str = "OPT-1142";
const CODE_REJECTED: &str = "OPT-1143";

/// A user who has just enabled two-factor login.
struct Enrolled {
    totp: Totp,
    /// The time step of the code that the setup used.
    step: u64,
    access_token: String,
    recovery_codes: Vec<String>,
}

async fn post_anonymously(server: &TestServer, path: &str, body: Value) -> TestResponse {
    TestResponse::read(
        server
            .anonymous("POST", path)
            .json(&body)
            .send()
            .await
            .unwrap(),
    )
    .await
}

async fn send_as(
    server: &TestServer,
    token: &str,
    method: &str,
    path: &str,
    body: Value,
) -> TestResponse {
    let request = server.anonymous(method, path).bearer_auth(token);
    TestResponse::read(request.json(&body).send().await.unwrap()).await
}

fn login(user: &str, otp: Option<&str>) -> Value {
    let mut body = json!({"user": user, "password": PASSWORD});
    if let Some(otp) = otp {
        body["otp"] = json!(otp);
    }
    body
}

async fn enroll(server: &TestServer, user: &str) -> Enrolled {
    let setup = post_anonymously(server, "/v1/two-factor:begin", login(user, None)).await;
    assert_eq!(setup.status, 200, "{}", setup.json());
    let secret = setup.json()["totp_secret"].as_str().unwrap().to_owned();
    let totp = Totp::parse(&secret).unwrap();
    let step = env().clock.now().0 / STEP.0;
    let mut body = login(user, Some(&totp.code(step - 5)));
    body["totp_secret"] = json!(secret);
    server
        .request_tokens(body.clone())
        .await
        .assert_problem(403, CODE_REJECTED);
    body["otp"] = json!(totp.code(step));
    let response = server.request_tokens(body).await;
    assert_eq!(response.status, 201, "{}", response.json());
    Enrolled {
        totp,
        step,
        access_token: response.json()["access_token"].as_str().unwrap().to_owned(),
        recovery_codes: serde_json::from_value(response.json()["recovery_codes"].clone()).unwrap(),
    }
}

async fn is_logged_in(server: &TestServer, token: &str) -> bool {
    server.request_as(token, "GET", "/v1/me").await.status == 200
}

#[tokio::test]
async fn every_password_path_needs_the_second_factor() {
    let server = start_upgraded().await;
    server.add_user("ana", &[]).await;
    let (earlier, _) = server.log_in("ana").await;
    let ana = enroll(&server, "ana").await;
    assert!(!is_logged_in(&server, &earlier).await);
    for path in ["/v1/sessions", "/v1/tokens", "/v2/sessions", "/v2/tokens"] {
        let response = post_anonymously(&server, path, login("ana", None)).await;
        response.assert_problem(403, CODE_REQUIRED);
        assert!(!response.headers.contains_key("set-cookie"));
    }
    // The password is not enough to replace the secret either.
    let begin = post_anonymously(&server, "/v1/two-factor:begin", login("ana", None)).await;
    assert_eq!(begin.status, 409);
    let own_secret = "A".repeat(32);
    let mut body = login(
        "ana",
        Some(&Totp::parse(&own_secret).unwrap().code(ana.step + 1)),
    );
    body["totp_secret"] = json!(own_secret);
    assert_eq!(server.request_tokens(body).await.status, 409);
    // Nor is a code enough without the password.
    let body = json!({"user": "ana", "password": "wrong", "otp": ana.recovery_codes[0]});
    assert_eq!(server.request_tokens(body).await.status, 401);

    let change =
        async |body| send_as(&server, &ana.access_token, "PUT", "/v1/me/password", body).await;
    let mut body = json!({"present": PASSWORD, "new": PASSWORD});
    change(body.clone())
        .await
        .assert_problem(403, CODE_REQUIRED);
    body["otp"] = json!(ana.recovery_codes[0]);
    assert_eq!(change(body).await.json()["two_factor"], true);
    // An administrator's password reset keeps the second factor, and a new user of the same name does not inherit it.
    server
        .put("/v1/users/ana", &json!({"password": PASSWORD}))
        .await;
    server
        .request_tokens(login("ana", None))
        .await
        .assert_problem(403, CODE_REQUIRED);
    server
        .request("DELETE", "/v1/users/ana")
        .send()
        .await
        .unwrap();
    server.add_user("ana", &[]).await;
    server.log_in("ana").await;
    server.stop().await;
}

#[tokio::test]
async fn each_code_works_once_even_in_concurrent_logins() {
    let server = start_upgraded().await;
    server.add_user("ana", &[]).await;
    let ana = enroll(&server, "ana").await;
    let attempt = async |otp: &str| server.request_tokens(login("ana", Some(otp))).await;
    attempt(&ana.totp.code(ana.step))
        .await
        .assert_problem(403, CODE_REJECTED);
    for otp in [
        ana.totp.code(ana.step + 1),
        ana.recovery_codes[0].to_uppercase(),
    ] {
        let responses = join_all((0..4).map(|_| attempt(&otp))).await;
        let mut statuses: Vec<_> = responses.iter().map(|response| response.status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [201, 403, 403, 403]);
    }
    let status = server
        .request_as(&ana.access_token, "GET", "/v1/two-factor")
        .await;
    assert_eq!(status.json()["recovery_codes_left"], 9);

    let path = "/v1/two-factor:replace-recovery-codes";
    let body = json!({"otp": ana.recovery_codes[1]});
    let replaced = send_as(&server, &ana.access_token, "POST", path, body)
        .await
        .json();
    attempt(&ana.recovery_codes[2])
        .await
        .assert_problem(403, CODE_REJECTED);
    assert_eq!(
        attempt(replaced["recovery_codes"][0].as_str().unwrap())
            .await
            .status,
        201
    );
    server.stop().await;
}

#[tokio::test]
async fn wrong_codes_are_throttled_until_the_password_changes() {
    let server = start_upgraded().await;
    server.add_user("ana", &[]).await;
    let ana = enroll(&server, "ana").await;
    let attempt = async |otp: &str| server.request_tokens(login("ana", Some(otp))).await;
    let guesses = join_all((0..9).map(|_| attempt("guess"))).await;
    let answered = guesses.iter().filter(|response| response.status == 403);
    assert_eq!(answered.count(), WRONG_CODES_BURST as usize);
    let correct = attempt(&ana.recovery_codes[0]).await;
    correct.assert_problem(429, CODE_REJECTED);
    assert!(correct.headers.contains_key("retry-after"));
    let events = server.get("/v1/events").await.json().to_string();
    assert!(
        events.contains("the password may be compromised"),
        "{events}"
    );
    server
        .put("/v1/users/ana", &json!({"password": PASSWORD}))
        .await;
    assert_eq!(attempt(&ana.recovery_codes[0]).await.status, 201);
    server.stop().await;
}

#[tokio::test]
async fn required_second_factor_ends_password_only_sessions() {
    let server = start_upgraded().await;
    server.add_user("ana", &[]).await;
    server.add_user("ben", &[]).await;
    let ana = enroll(&server, "ana").await;
    let (ben, refresh_token) = server.log_in("ben").await;
    let key = server.create_api_key("ben", json!({})).await;
    let required = server
        .post("/v1/two-factor:require", &json!({"required": true}))
        .await;
    assert_eq!(required.json()["required"], true);
    assert!(!is_logged_in(&server, &ben).await);
    let refreshed = server
        .request_tokens(json!({"refresh_token": refresh_token}))
        .await;
    assert_eq!(refreshed.status, 401);
    assert!(is_logged_in(&server, &ana.access_token).await && is_logged_in(&server, &key).await);
    for otp in [None, Some("123456")] {
        server
            .request_tokens(login("ben", otp))
            .await
            .assert_problem(403, SETUP_REQUIRED);
    }

    let invitation = server
        .post("/v1/invitations", &json!({"role": "viewer"}))
        .await;
    let mut sign_up = login("cleo", None);
    sign_up["invitation"] = invitation.json()["token"].clone();
    server
        .request_tokens(sign_up)
        .await
        .assert_problem(403, SETUP_REQUIRED);
    let cleo = enroll(&server, "cleo").await;

    // Disabling is how a user changes the app. It leaves no session without a second factor.
    let body = json!({"otp": cleo.recovery_codes[0]});
    let disabled = send_as(
        &server,
        &cleo.access_token,
        "POST",
        "/v1/two-factor:disable",
        body,
    )
    .await;
    assert_eq!(disabled.json()["enabled"], false);
    assert!(!is_logged_in(&server, &cleo.access_token).await);
    server
        .request_tokens(login("cleo", None))
        .await
        .assert_problem(403, SETUP_REQUIRED);
    server.stop().await;
}

#[tokio::test]
async fn reset_needs_authority_over_another_user() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("admin", None, None)]).await;
    server
        .put("/v1/roles/helpdesk", &json!({"permissions": ["access"]}))
        .await;
    server.add_user("ben", &[("helpdesk", None, None)]).await;
    let ana = enroll(&server, "ana").await;
    let (ben, _) = server.log_in("ben").await;
    let path = "/v1/users/ana:reset-two-factor";
    for token in [&ben, &ana.access_token] {
        assert_eq!(server.request_as(token, "POST", path).await.status, 403);
    }
    assert_eq!(server.post(path, &json!({})).await.status, 200);
    assert!(!is_logged_in(&server, &ana.access_token).await);
    server.log_in("ana").await;
    server.stop().await;
}
