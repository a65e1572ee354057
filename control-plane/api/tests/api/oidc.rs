//! Logins through an identity provider, and device logins for programs without a browser.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fake_provider::FakeProvider;
use crate::support::{TestResponse, TestServer};
use crate::users::start_upgraded;

const PATH: &str = "/v1/identity-providers/staff";

fn settings(provider: &FakeProvider) -> Value {
    json!({"issuer": provider.issuer, "client_id": "optimus", "client_secret": "s:1", "ca_pem": provider.ca_pem})
}

/// Starts a login. Returns the cookie and the query parameters of the redirect URL.
async fn begin(server: &TestServer) -> (String, BTreeMap<String, String>) {
    let response = TestResponse::read(
        server
            .anonymous("POST", &format!("{PATH}:begin"))
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(response.status, 200, "{}", response.json());
    let cookie = response
        .header("set-cookie")
        .split(';')
        .next()
        .unwrap()
        .to_owned();
    let url = reqwest::Url::parse(response.json()["url"].as_str().unwrap()).unwrap();
    (
        cookie,
        url.query_pairs()
            .map(|(name, value)| (name.into_owned(), value.into_owned()))
            .collect(),
    )
}

async fn finish_login(server: &TestServer, cookie: &str, state: &str) -> TestResponse {
    let request = server
        .anonymous("POST", "/v1/sessions")
        .header("cookie", cookie)
        .json(&json!({"code": "c", "state": state}));
    TestResponse::read(request.send().await.unwrap()).await
}

#[tokio::test]
async fn provider_login_grants_the_roles_of_the_users_groups() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    assert_eq!(server.put(PATH, &settings(&provider)).await.status, 200);
    assert_eq!(
        server
            .post(
                "/v1/bindings",
                &json!({"group": "ops", "role": "operator", "project": "shop"})
            )
            .await
            .status,
        200
    );
    let offered = TestResponse::read(
        server
            .anonymous("GET", "/v1/login-options")
            .send()
            .await
            .unwrap(),
    )
    .await
    .json();
    assert_eq!(
        offered,
        json!({"providers": [{"name": "staff", "label": "staff"}]}),
        "login options must expose only the name and label"
    );

    let (cookie, sent) = begin(&server).await;
    let page = format!("https://localhost:{}/login", server.address.port());
    assert_eq!(
        (
            &*sent["redirect_uri"],
            &*sent["code_challenge_method"],
            &*sent["scope"]
        ),
        (&*page, "S256", "openid email profile")
    );
    provider.set_next_token(
        json!({"nonce": sent["nonce"], "groups": ["ops", "dev"]}),
        json!({}),
        false,
    );
    let response = finish_login(&server, &cookie, &sent["state"]).await;
    assert_eq!(response.status, 201, "{}", response.json());
    let session = response
        .headers
        .get_all("set-cookie")
        .iter()
        .map(|value| value.to_str().unwrap())
        .collect::<Vec<_>>();
    assert!(
        session[1].starts_with("__Host-optimus-login-")
            && session[1].contains("=; ")
            && session
                .iter()
                .all(|cookie| cookie.ends_with("HttpOnly; SameSite=Strict"))
    );
    let me = server
        .anonymous("GET", "/v1/me")
        .header("cookie", session[0].split(';').next().unwrap());
    let me = TestResponse::read(me.send().await.unwrap()).await.json();
    assert_eq!(
        (&me["user"], &me["roles"]),
        (
            &json!("olga"),
            &json!([{"role": "operator", "project": "shop", "group": "ops"}])
        )
    );
    assert_eq!(me["groups"], json!(["dev", "ops"]));
    assert_eq!(me["provider"], provider.issuer);

    // The token request used the provider's authentication method and the matching PKCE verifier.
    let (authorization, form) = provider.token_requests().remove(0);
    let form: BTreeMap<_, _> = form_urlencoded::parse(form.as_bytes())
        .into_owned()
        .collect();
    assert_eq!(
        authorization, "Basic b3B0aW11czpzJTNBMQ==",
        "`optimus:s%3A1`"
    );
    let challenge = base64::Engine::encode(
        &base64::engine::general_purpose::URL_SAFE_NO_PAD,
        Sha256::digest(&form["code_verifier"]),
    );
    assert_eq!(
        (&*challenge, &*form["redirect_uri"]),
        (&*sent["code_challenge"], &*page)
    );

    // A user keeps their name after a rename at the provider, and another subject cannot take it.
    for (claims, name) in [
        (json!({"preferred_username": "Olga.New"}), Some("olga")),
        (json!({"sub": "8"}), None),
    ] {
        let (cookie, sent) = begin(&server).await;
        let mut claims = claims;
        claims["nonce"] = json!(sent["nonce"]);
        provider.set_next_token(claims, json!({}), false);
        let response = finish_login(&server, &cookie, &sent["state"]).await;
        assert_eq!(
            response.status,
            if name.is_some() { 201 } else { 409 },
            "{}",
            response.json()
        );
    }
    assert_eq!(
        server.get("/v1/users").await.json()["items"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    server.stop().await;
}

#[tokio::test]
async fn login_requires_its_own_browser_and_a_valid_id_token() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    assert_eq!(server.put(PATH, &settings(&provider)).await.status, 200);
    let (cookie, sent) = begin(&server).await;
    let (other, _) = begin(&server).await;
    let state = &sent["state"];
    // Login CSRF: an attacker sends the victim a link with the attacker's own code.
    for (cookie, state) in [
        ("", state.as_str()),
        (&other, state),
        (&cookie, "x"),
        (&cookie.replace("staff", "stuff"), state),
    ] {
        finish_login(&server, cookie, state)
            .await
            .assert_problem(401, "OPT-1102");
    }
    assert!(
        provider.token_requests().is_empty(),
        "the code must not be sent to the provider"
    );
    let nonce = json!(sent["nonce"]);
    for (claims, header, forged) in [
        (json!({}), json!({}), false),
        (json!({"nonce": "another"}), json!({}), false),
        (json!({"nonce": nonce, "aud": "another"}), json!({}), false),
        (
            json!({"nonce": nonce, "iss": "https://evil.example"}),
            json!({}),
            false,
        ),
        (json!({"nonce": nonce, "exp": 1}), json!({}), false),
        (json!({"nonce": nonce}), json!({"alg": "none"}), false),
        (json!({"nonce": nonce}), json!({"alg": "HS256"}), false),
        (json!({"nonce": nonce}), json!({"kid": "another"}), false),
        (json!({"nonce": nonce}), json!({}), true),
    ] {
        provider.set_next_token(claims.clone(), header.clone(), forged);
        let response = finish_login(&server, &cookie, state).await;
        assert_eq!(
            response.status,
            401,
            "{claims} {header} {forged}: {}",
            response.json()
        );
    }
    provider.set_next_token(
        json!({"nonce": nonce, "preferred_username": "no name"}),
        json!({}),
        false,
    );
    finish_login(&server, &cookie, state)
        .await
        .assert_problem(403, "OPT-1103");
    assert!(
        server.get("/v1/users").await.json()["items"]
            .as_array()
            .unwrap()
            .is_empty()
    );
    provider.set_next_token(json!({"nonce": nonce}), json!({}), false);
    assert_eq!(finish_login(&server, &cookie, state).await.status, 201);
    server.stop().await;
}

#[tokio::test]
async fn client_secret_is_never_returned_or_sent_to_another_issuer() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    let has_secret = async |change: Value| {
        let mut settings = settings(&provider);
        settings
            .as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        let response = server.put(PATH, &settings).await;
        assert!(
            response.status == 200 && !response.json_or_text().contains("s:1"),
            "{}",
            response.json()
        );
        response.json()["client_secret"] == true
    };
    assert!(has_secret(json!({})).await);
    assert!(
        has_secret(json!({"client_secret": null, "label": "Staff"})).await,
        "an update without a secret must keep the existing one"
    );
    let other = FakeProvider::start().await;
    assert!(!has_secret(json!({"client_secret": null, "issuer": other.issuer})).await);
    for (field, value) in [
        ("issuer", json!("http://id.example")),
        ("issuer", json!("https://user:pass@id.example")),
        ("issuer", json!("nonsense")),
        ("ca_pem", json!("nonsense")),
        ("client_id", json!("")),
        ("scopes", json!(["a b"])),
    ] {
        let mut settings = settings(&provider);
        settings[field] = value;
        server
            .put(PATH, &settings)
            .await
            .assert_problem(400, "OPT-1101");
    }
    // An unreachable provider gives a prompt error.
    let stopped = other.issuer.clone();
    drop(other);
    assert_eq!(
        server
            .put(PATH, &json!({"issuer": stopped, "client_id": "x"}))
            .await
            .status,
        200
    );
    let unreachable = TestResponse::read(
        server
            .anonymous("POST", &format!("{PATH}:begin"))
            .send()
            .await
            .unwrap(),
    )
    .await;
    unreachable.assert_problem(503, "OPT-1140");
    assert_eq!(
        TestResponse::read(server.request("DELETE", PATH).send().await.unwrap())
            .await
            .status,
        200
    );
    let removed = TestResponse::read(
        server
            .anonymous("POST", &format!("{PATH}:begin"))
            .send()
            .await
            .unwrap(),
    )
    .await;
    removed.assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn provider_key_rotation_works_and_guesses_are_throttled() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    assert_eq!(server.put(PATH, &settings(&provider)).await.status, 200);
    for _ in 0..2 {
        let (cookie, sent) = begin(&server).await;
        provider.set_next_token(json!({"nonce": sent["nonce"]}), json!({}), false);
        assert_eq!(
            finish_login(&server, &cookie, &sent["state"]).await.status,
            201
        );
        provider.rotate();
    }
    // The keys were just refetched, so a token with yet another key fails until the next refetch is due.
    let (cookie, sent) = begin(&server).await;
    provider.set_next_token(json!({"nonce": sent["nonce"]}), json!({}), false);
    finish_login(&server, &cookie, &sent["state"])
        .await
        .assert_problem(401, "OPT-1102");
    // A client that guesses codes is throttled, and throttled attempts do not reach the provider.
    let before = provider.token_requests().len();
    let mut tried = 0;
    let mut throttled = 0;
    while throttled < 10 {
        assert!(tried < 1000, "{throttled} of {tried}");
        tried += 1;
        throttled +=
            usize::from(finish_login(&server, &cookie, &sent["state"]).await.status == 429);
    }
    let asked = provider.token_requests().len() - before;
    assert!(
        asked <= tried - throttled,
        "{throttled} of {tried}, {asked} asked"
    );
    server.stop().await;
}

#[tokio::test]
async fn pipeline_logs_in_with_an_identity_token() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    server
        .add_user("ci", &[("developer", Some("shop"), None)])
        .await;
    let mut program = settings(&provider);
    program["acts_as"] = json!("ci");
    // Without `require`, anyone with a token from this provider could log in.
    server
        .put(PATH, &program)
        .await
        .assert_problem(400, "OPT-1101");
    program["require"] = json!({"repository": "our-team/shop", "ref": "refs/heads/main"});
    assert_eq!(server.put(PATH, &program).await.status, 200);
    let log_in = async |claims: Value| {
        server
            .request_tokens(json!({"provider": "staff", "identity_token": provider.token(claims)}))
            .await
    };
    let valid_claims = json!({"repository": "our-team/shop", "ref": "refs/heads/main"});
    let with_claim = |name: &str, value: Value| {
        let mut claims = valid_claims.clone();
        claims[name] = value;
        claims
    };
    let requested_at = server.store.env.clock.now();
    let tokens = log_in(valid_claims.clone()).await;
    assert_eq!(
        (tokens.status, &tokens.json()["user"]),
        (201, &json!("ci")),
        "{}",
        tokens.json()
    );
    let access = tokens.json()["access_token"].as_str().unwrap().to_owned();
    assert_eq!(
        server.request_as(&access, "GET", "/v1/me").await.json()["user"],
        "ci"
    );
    // The session lasts one hour, even if it is refreshed.
    let session = |server: &TestServer| {
        server
            .store
            .state()
            .access
            .sessions
            .values()
            .next()
            .unwrap()
            .clone()
    };
    let hour = optimus_common::Span::secs(3600);
    let opened = session(&server);
    assert!(
        (requested_at + hour..=opened.created_at + hour).contains(&opened.expires_at),
        "{:?}",
        opened.expires_at
    );
    assert_eq!(
        server
            .request_tokens(json!({"refresh_token": tokens.json()["refresh_token"]}))
            .await
            .status,
        201
    );
    assert_eq!(session(&server).expires_at, opened.expires_at);

    for (claims, status) in [
        (with_claim("repository", json!("evil/shop")), 403),
        (with_claim("ref", json!("refs/heads/main2")), 403),
        (with_claim("ref", json!(null)), 403),
        (with_claim("aud", json!("another")), 401),
        (with_claim("exp", json!(1)), 401),
        (with_claim("iss", json!("https://evil.example")), 401),
    ] {
        let response = log_in(claims.clone()).await;
        assert_eq!(response.status, status, "{claims}: {}", response.json());
    }
    // Users cannot log in with a provider for programs, nor programs with one for users.
    assert_eq!(
        TestResponse::read(
            server
                .anonymous("GET", "/v1/login-options")
                .send()
                .await
                .unwrap()
        )
        .await
        .json(),
        json!({"providers": []})
    );
    TestResponse::read(
        server
            .anonymous("POST", &format!("{PATH}:begin"))
            .send()
            .await
            .unwrap(),
    )
    .await
    .assert_problem(404, "OPT-1104");
    assert_eq!(server.put(PATH, &settings(&provider)).await.status, 200);
    log_in(valid_claims).await.assert_problem(403, "OPT-1103");
    server.stop().await;
}

#[tokio::test]
async fn device_login_needs_approval_and_works_once() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let secret = "0123456789abcdef0123456789abcdef";
    let code: String = Sha256::digest(secret)[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let log_in = async || {
        server
            .request_tokens(json!({"device_secret": secret}))
            .await
    };
    let approve = async |credential: &str, code: &str| {
        TestResponse::read(
            server
                .anonymous("POST", "/v1/device-logins")
                .bearer_auth(credential)
                .json(&json!({"code": code}))
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    log_in().await.assert_problem(404, "OPT-1104");
    let (access, _) = server.log_in("ana").await;
    let key = server.create_api_key("ana", json!({})).await;
    approve(&key, &code).await.assert_problem(403, "OPT-1103");
    approve(server.token.expose(), &code)
        .await
        .assert_problem(403, "OPT-1103");
    approve(&access, "3F2A")
        .await
        .assert_problem(400, "OPT-1101");
    // An approval applies only to the program whose secret has this hash.
    assert_eq!(approve(&access, secret).await.status, 200);
    log_in().await.assert_problem(404, "OPT-1104");
    assert_eq!(approve(&access, &code).await.json()["user"], "ana");
    let tokens = log_in().await;
    assert_eq!(
        (tokens.status, &tokens.json()["user"]),
        (201, &json!("ana"))
    );
    assert_eq!(
        server
            .request_as(
                tokens.json()["access_token"].as_str().unwrap(),
                "GET",
                "/v1/me"
            )
            .await
            .json()["user"],
        "ana"
    );
    log_in().await.assert_problem(404, "OPT-1104");
    server
        .request_tokens(json!({"device_secret": "short"}))
        .await
        .assert_problem(400, "OPT-1101");
    server.stop().await;
}

#[tokio::test]
async fn replacing_the_signing_key_invalidates_tokens_but_not_sessions() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let (access, refresh) = server.log_in("ana").await;
    assert_eq!(
        server.request_as(&access, "GET", "/v1/me").await.status,
        200
    );
    assert_eq!(
        server
            .post("/v1/signing-keys:replace", &json!({}))
            .await
            .status,
        200
    );
    server
        .request_as(&access, "GET", "/v1/me")
        .await
        .assert_problem(401, "OPT-1102");
    let next = server
        .request_tokens(json!({"refresh_token": refresh}))
        .await
        .json()["access_token"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(server.request_as(&next, "GET", "/v1/me").await.status, 200);
    server.stop().await;
}

#[tokio::test]
async fn provider_is_checked_when_saved_and_saved_even_if_the_check_fails() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    let other = FakeProvider::start().await;
    let check = async |path: &str, field: &str, value: Value| {
        let mut settings = settings(&provider);
        settings[field] = value;
        let response = server.put(path, &settings).await;
        assert_eq!(response.status, 200, "{}", response.json());
        response.json()["check"].clone()
    };
    let dry_run = format!("{PATH}?dry_run=true");
    for (path, status) in [(dry_run.as_str(), 404), (PATH, 200)] {
        for (field, value, cause) in [
            ("issuer", format!("{}/wrong", provider.issuer), "not_found"),
            ("issuer", format!("{}/", provider.issuer), "has issuer"),
            ("ca_pem", other.ca_pem.clone(), "certificate"),
        ] {
            let failed = check(path, field, json!(value)).await;
            assert!(
                failed["error"].as_str().unwrap().contains(cause),
                "{failed}"
            );
        }
        assert_eq!(server.get(PATH).await.status, status);
    }
    let advised = check(PATH, "scopes", json!(["profile"])).await;
    assert!(advised["error"].is_null(), "{advised}");
    assert!(advised["hint"].as_str().unwrap().contains("`groups`"));
    assert_eq!(check(PATH, "scopes", json!(["groups"])).await, json!({}));
    server.stop().await;
}

#[tokio::test]
async fn disabled_user_is_told_that_the_account_is_disabled() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    server.put(PATH, &settings(&provider)).await;
    let log_in = async || {
        let (cookie, sent) = begin(&server).await;
        provider.set_next_token(json!({"nonce": sent["nonce"]}), json!({}), false);
        finish_login(&server, &cookie, &sent["state"]).await
    };
    assert_eq!(log_in().await.status, 201);
    server
        .put("/v1/users/olga", &json!({"disabled": true}))
        .await;
    let problem = log_in().await.assert_problem(403, "OPT-1103");
    assert_eq!(problem["detail"], "the account olga is disabled");
    server.stop().await;
}

#[tokio::test]
async fn provider_logins_in_two_tabs_both_succeed() {
    let server = start_upgraded().await;
    let provider = FakeProvider::start().await;
    assert_eq!(server.put(PATH, &settings(&provider)).await.status, 200);
    let mut jar = BTreeMap::new();
    let mut tabs = Vec::new();
    for _ in 0..2 {
        let request = server.anonymous("POST", &format!("{PATH}:begin"));
        let response = TestResponse::read(request.send().await.unwrap()).await;
        for cookie in response.headers.get_all("set-cookie") {
            let pair = cookie.to_str().unwrap().split(';').next().unwrap();
            jar.insert(pair.split('=').next().unwrap().to_owned(), pair.to_owned());
        }
        let url = reqwest::Url::parse(response.json()["url"].as_str().unwrap()).unwrap();
        tabs.push(url.query_pairs().into_owned().collect::<BTreeMap<_, _>>());
    }
    let cookies = jar.into_values().collect::<Vec<_>>().join("; ");
    for sent in tabs {
        provider.set_next_token(json!({"nonce": sent["nonce"]}), json!({}), false);
        let response = finish_login(&server, &cookies, &sent["state"]).await;
        assert_eq!(response.status, 201, "{}", response.json());
    }
    server.stop().await;
}
