//! Users, roles, API keys and sessions, and attempts to get in without them.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_api::auth::Permission;
use optimus_api::routes::table;
use optimus_api::{Route, ScopeSource};
use optimus_control_plane::store::ProposeError;
use optimus_core::access::BuiltinRole;
use serde_json::{Value, json};

use crate::support::{DEADLINE, TestResponse, TestServer, WEB, project, start};

pub const PASSWORD: &str = "correct horse battery staple";

/// Starts a server whose cluster version supports all commands.
pub async fn start_upgraded() -> TestServer {
    start().await.upgraded().await
}

impl TestServer {
    pub async fn put(&self, path: &str, body: &Value) -> TestResponse {
        TestResponse::read(self.request("PUT", path).json(body).send().await.unwrap()).await
    }

    /// Adds a user with these role bindings: `(role, project, environment)`.
    pub async fn add_user(&self, name: &str, roles: &[(&str, Option<&str>, Option<&str>)]) {
        assert_eq!(
            self.post("/v1/users", &json!({"name": name, "password": PASSWORD}))
                .await
                .status,
            201
        );
        for (role, project, environment) in roles {
            let mut body = json!({"user": name, "role": role});
            for (field, value) in [("project", project), ("environment", environment)] {
                if let Some(value) = value {
                    body[field] = json!(value);
                }
            }
            let bound = self.post("/v1/bindings", &body).await;
            assert_eq!(bound.status, 200, "{}", bound.json());
        }
    }

    pub async fn create_api_key(&self, user: &str, limits: Value) -> String {
        let mut body = json!({"label": "test", "user": user});
        body.as_object_mut()
            .unwrap()
            .extend(limits.as_object().unwrap().clone());
        let created = self.post("/v1/keys", &body).await;
        assert_eq!(created.status, 201, "{}", created.json());
        created.json()["key"].as_str().unwrap().to_owned()
    }

    pub async fn request_as(&self, credential: &str, method: &str, path: &str) -> TestResponse {
        TestResponse::read(
            self.anonymous(method, path)
                .bearer_auth(credential)
                .send()
                .await
                .unwrap(),
        )
        .await
    }

    pub async fn request_tokens(&self, body: Value) -> TestResponse {
        TestResponse::read(
            self.anonymous("POST", "/v1/tokens")
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
    }

    pub async fn log_in(&self, user: &str) -> (String, String) {
        let response = self
            .request_tokens(json!({"user": user, "password": PASSWORD}))
            .await;
        assert_eq!(response.status, 201, "{}", response.json());
        let text = |field: &str| response.json()[field].as_str().unwrap().to_owned();
        (text("access_token"), text("refresh_token"))
    }
}

fn fill_template(path: &str, project: &str) -> String {
    let path = path
        .replace("{project}", project)
        .replace("{env}", "prod")
        .replace("{id}", "018f0000-0000-7000-8000-000000000000");
    let path = path
        .replace("{key}", "018f0000-0000-7000-8000-000000000000")
        .replace("{session}", "018f0000-0000-7000-8000-000000000000");
    path.replace(['{', '}'], "")
}

/// Returns whether the request failed authentication or authorization, as opposed to validation.
fn is_denied(response: &TestResponse) -> bool {
    let hidden = || {
        response.status == 404
            && String::from_utf8_lossy(&response.bytes).contains("you do not have access to it")
    };
    response.status == 401 || response.status == 403 || hidden()
}

#[tokio::test]
async fn every_route_is_allowed_exactly_for_the_roles_that_grant_it() {
    let server = start_upgraded().await;
    let scopes = [("everywhere", None), ("shop", Some("shop"))];
    for role in BuiltinRole::ALL {
        for (scope_name, bound_project) in scopes {
            let name = format!("{}-{scope_name}", role.as_str());
            server
                .add_user(&name, &[(role.as_str(), bound_project, None)])
                .await;
            let key = server.create_api_key(&name, json!({})).await;
            for route in table()
                .iter()
                .filter(|route| route.permission != Permission::Public)
            {
                let Route {
                    method,
                    path,
                    permission,
                    scope_source: source,
                    ..
                } = route;
                // Only the admin token may create login links, regardless of role.
                if *path == "/v1/login-codes" {
                    assert_eq!(server.request_as(&key, "POST", path).await.status, 403);
                    continue;
                }
                let has_permission = *permission == Permission::Own
                    || permission.rank().is_some_and(|min_role| min_role <= role);
                for project in ["shop", "blog", "shop-2"] {
                    let inside = path.contains("{project}");
                    let in_scope = match (bound_project, source) {
                        (None, _) | (_, ScopeSource::PerRow) => true,
                        // These reach any directory of a node, so a project's administrator may not.
                        _ if path.ends_with(":attach-backups")
                            || path.ends_with(":choose-host-path")
                            || path.contains("/security-policy:") =>
                        {
                            false
                        }
                        (Some(bound_project), ScopeSource::Path) => {
                            inside && bound_project == project
                        }
                    };
                    let response = server
                        .request_as(&key, method.as_str(), &fill_template(path, project))
                        .await;
                    let allowed = has_permission && (in_scope || *permission == Permission::Own);
                    assert_eq!(
                        !is_denied(&response),
                        allowed,
                        "{name}: {method} {path} in {project}: {} {}",
                        response.status,
                        response.json_or_text()
                    );
                    if inside && matches!(source, ScopeSource::PerRow) {
                        // A missing permission is refused in the same way for every project, existing or not.
                        assert!(
                            allowed || response.status == 403,
                            "{name} must not learn whether {project} exists: {method} {path}"
                        );
                    } else if !allowed
                        && inside
                        && bound_project.is_some_and(|bound_project| bound_project != project)
                    {
                        assert_eq!(
                            response.status, 404,
                            "{name} must not learn whether {project} exists: {method} {path}"
                        );
                    }
                    if !inside {
                        break;
                    }
                }
            }
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn lists_show_only_visible_rows() {
    let server = start_upgraded().await;
    assert_eq!(server.deploy(&["secretive"]).await.status, 200);
    server.place_replica("secretive", 0).await;
    server
        .put(
            "/v1/projects/shop/envs/prod/secrets/SECRETIVE",
            &json!({"value": "x"}),
        )
        .await;
    server
        .put("/v1/projects/shop/envs/prod/quota", &json!({"copies": 50}))
        .await;
    server
        .put(
            "/v1/projects/shop/envs/prod/volumes/secretive",
            &json!({"node": "host-1"}),
        )
        .await;
    server
        .add_user("eve", &[("admin", Some("blog"), None)])
        .await;
    server
        .add_user("ana", &[("viewer", Some("shop"), Some("prod"))])
        .await;
    let eve = server.create_api_key("eve", json!({})).await;
    let ana = server.create_api_key("ana", json!({})).await;
    let mut visible_lists = 0;
    for route in table().iter().filter(|route| {
        route.scope_source == ScopeSource::PerRow
            && route.method == http::Method::GET
            && route.path != "/v1/openapi.json"
    }) {
        // The stream is authorized per channel.
        if route.path.contains('{') || route.path == "/v1/stream" {
            continue;
        }
        let path = if route.path == "/federate" {
            "/federate?match[]=%7Bnode!%3D%22%22%7D"
        } else {
            route.path
        };
        let as_eve = server.request_as(&eve, "GET", path).await;
        let text = String::from_utf8_lossy(&as_eve.bytes).to_lowercase();
        assert!(
            as_eve.status == 200 && !text.contains("secretive") && !text.contains("shop"),
            "{}: {text}",
            route.path
        );
        let as_ana = server.request_as(&ana, "GET", route.path).await;
        visible_lists += usize::from(
            String::from_utf8_lossy(&as_ana.bytes)
                .to_lowercase()
                .contains("shop"),
        );
    }
    assert!(
        visible_lists >= 7,
        "only {visible_lists} lists show ana rows of shop"
    );
    assert_eq!(
        server.request_as(&eve, "GET", "/v1/status").await.json()["workloads"],
        0
    );
    for (who, missing) in [(&eve, json!(null)), (&ana, json!(["host-1"]))] {
        assert_eq!(
            server.request_as(who, "GET", "/v1/usage").await.json()["missing"],
            missing,
            "only nodes that run the user's replicas may be listed"
        );
    }
    for (who, copies) in [(&eve, 0), (&ana, 3)] {
        assert_eq!(
            server
                .request_as(who, "GET", "/v2/fleet/summary")
                .await
                .json()["replicas_desired"],
            copies
        );
    }
    // A hidden object requested by id looks the same as a missing one.
    let id = server.get("/v1/deployments").await.json()["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let unknown = server
        .request_as(
            &eve,
            "GET",
            "/v1/deployments/018f0000-0000-7000-8000-000000000000",
        )
        .await;
    let hidden = server
        .request_as(&eve, "GET", &format!("/v1/deployments/{id}"))
        .await;
    assert_eq!(
        (hidden.status, hidden.json()["title"].clone()),
        (404, unknown.json()["title"].clone())
    );
    assert_eq!(
        server
            .request_as(&ana, "GET", &format!("/v1/deployments/{id}"))
            .await
            .status,
        200
    );
    // A scope named in the body is checked like one in the path.
    for path in ["/v1/deploy", "/v1/plan"] {
        let response = TestResponse::read(
            server
                .anonymous("POST", path)
                .bearer_auth(&eve)
                .json(&project(&["web"]))
                .send()
                .await
                .unwrap(),
        )
        .await;
        response.assert_problem(404, "OPT-1104");
        let response = TestResponse::read(
            server
                .anonymous("POST", path)
                .bearer_auth(&ana)
                .json(&project(&["web"]))
                .send()
                .await
                .unwrap(),
        )
        .await;
        response.assert_problem(403, "OPT-1103");
    }
    // The other environment of a promotion or diff is checked too.
    server
        .add_user("dan", &[("developer", Some("shop"), Some("dev"))])
        .await;
    let dan = server.create_api_key("dan", json!({})).await;
    let promotion = server
        .anonymous("POST", "/v1/projects/shop/envs/dev:promote")
        .bearer_auth(&dan)
        .json(&json!({"from": "prod"}));
    assert!(is_denied(
        &TestResponse::read(promotion.send().await.unwrap()).await
    ));
    assert!(is_denied(
        &server
            .request_as(&dan, "GET", "/v1/projects/shop/envs/dev/diff?to=prod")
            .await
    ));
    server.stop().await;
}

#[tokio::test]
async fn refresh_token_reuse_ends_the_session_but_a_lost_response_does_not() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let (access, first) = server.log_in("ana").await;
    assert_eq!(
        server.request_as(&access, "GET", "/v1/status").await.status,
        200
    );
    assert_eq!(
        server.request_as(&first, "GET", "/v1/status").await.status,
        401,
        "a refresh token must not work as an access token"
    );
    let next = |response: &TestResponse| {
        response.json()["refresh_token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let response = server.request_tokens(json!({"refresh_token": first})).await;
    let second = next(&response);
    assert_ne!(first, second);
    assert_eq!(
        next(&server.request_tokens(json!({"refresh_token": first})).await),
        second,
        "a retry after a lost response must return the same token"
    );
    let third = next(
        &server
            .request_tokens(json!({"refresh_token": second}))
            .await,
    );
    // Presenting the first token now means that it was stolen, either by this client or by the one that used it first.
    server
        .request_tokens(json!({"refresh_token": first}))
        .await
        .assert_problem(401, "OPT-1102");
    server
        .request_tokens(json!({"refresh_token": third}))
        .await
        .assert_problem(401, "OPT-1102");
    server
        .request_as(&access, "GET", "/v1/status")
        .await
        .assert_problem(401, "OPT-1102");
    server.stop().await;
}

#[tokio::test]
async fn revoked_credentials_are_rejected_immediately() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let (access, refresh) = server.log_in("ana").await;
    let key = server
        .create_api_key("ana", json!({"permissions": ["view"]}))
        .await;
    let status_as = async |credential: &str| {
        server
            .request_as(credential, "GET", "/v1/workloads")
            .await
            .status
    };
    assert_eq!(
        (status_as(&access).await, status_as(&key).await),
        (200, 200)
    );
    let listed = server
        .request_as(&access, "GET", "/v1/sessions")
        .await
        .json();
    assert_eq!(
        (
            listed["items"].as_array().unwrap().len(),
            &listed["items"][0]["current"]
        ),
        (1, &json!(true))
    );
    let session = listed["items"][0]["id"].as_str().unwrap();
    assert_eq!(
        server
            .request_as(&access, "GET", &format!("/v1/sessions/{session}"))
            .await
            .json(),
        listed["items"][0]
    );
    assert_eq!(
        server
            .request_as(&access, "DELETE", &format!("/v1/sessions/{session}"))
            .await
            .status,
        200
    );
    assert_eq!(
        (status_as(&access).await, status_as(&key).await),
        (401, 200)
    );
    server
        .request_tokens(json!({"refresh_token": refresh}))
        .await
        .assert_problem(401, "OPT-1102");
    let id = server.get("/v1/keys").await.json()["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        server.get(&format!("/v1/keys/{id}")).await.json()["user"],
        "ana"
    );
    assert_eq!(
        TestResponse::read(
            server
                .request("DELETE", &format!("/v1/keys/{id}"))
                .send()
                .await
                .unwrap()
        )
        .await
        .status,
        200
    );
    assert_eq!(status_as(&key).await, 401);
    // The same for a removed role binding, a password change and a disabled user.
    let (access, _) = server.log_in("ana").await;
    let binding = server.get("/v1/bindings").await.json()["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        TestResponse::read(
            server
                .request("DELETE", &format!("/v1/bindings/{binding}"))
                .send()
                .await
                .unwrap()
        )
        .await
        .status,
        200
    );
    assert_eq!(status_as(&access).await, 403);
    assert_eq!(
        server
            .put(
                "/v1/users/ana",
                &json!({"password": "another long password"})
            )
            .await
            .status,
        200
    );
    assert_eq!(status_as(&access).await, 401);
    assert_eq!(
        server
            .put("/v1/users/ana", &json!({"disabled": true}))
            .await
            .status,
        200
    );
    server
        .request_tokens(json!({"user": "ana", "password": "another long password"}))
        .await
        .assert_problem(401, "OPT-1102");
    server.stop().await;
}

#[tokio::test]
async fn without_a_leader_only_the_servers_own_host_is_served() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("admin", None, None)]).await;
    let key = server.create_api_key("ana", json!({})).await;
    *server.memory.fault.lock() = Some(ProposeError::NoLeader {
        retry_after: optimus_common::Span::secs(1),
    });
    let stale = "/v1/workloads?consistency=stale";
    let refused = server.request_as(&key, "GET", stale).await;
    refused.assert_problem(503, "OPT-1110");
    assert!(!refused.header("retry-after").is_empty());
    assert_eq!(
        server.get(stale).await.status,
        200,
        "the admin token must work over loopback"
    );
    // Root needs no credential, and any credential that it sends is ignored.
    let root = async |method: &str, path: &str| {
        let request = server
            .root
            .request(method.parse().unwrap(), format!("http://localhost{path}"))
            .bearer_auth(&key);
        TestResponse::read(request.send().await.unwrap()).await
    };
    assert_eq!(root("GET", stale).await.status, 200);
    root("DELETE", "/v1/users/ana")
        .await
        .assert_problem(503, "OPT-1110");
    *server.memory.fault.lock() = None;
    assert_eq!(server.request_as(&key, "GET", stale).await.status, 200);
    assert_eq!(root("DELETE", "/v1/users/ana").await.status, 200);
    let audit = server.get("/v1/audit").await.json();
    let row = audit["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["verb"] == "remove_user")
        .cloned()
        .unwrap();
    assert_eq!(
        (&row["who"], &row["result"]),
        (&json!("root@s1"), &json!("done")),
        "{row}"
    );
    server.stop().await;
}

#[tokio::test]
async fn forged_credentials_are_rejected() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    let (access, refresh) = server.log_in("ana").await;
    let key = server.create_api_key("ana", json!({})).await;
    let keys = server
        .anonymous("GET", "/.well-known/jwks.json")
        .send()
        .await
        .unwrap()
        .json::<Value>()
        .await
        .unwrap();
    assert_eq!(
        (&keys["keys"][0]["kty"], &keys["keys"][0]["alg"]),
        (&json!("OKP"), &json!("EdDSA"))
    );
    let parts: Vec<&str> = access.split('.').collect();
    let header = |change: Value| {
        let mut header: Value =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[0]).unwrap()).unwrap();
        header
            .as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        URL_SAFE_NO_PAD.encode(header.to_string())
    };
    let mut claims: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
    claims["sub"] = json!("root");
    let other = URL_SAFE_NO_PAD.encode(claims.to_string());
    let mut tampered = key.clone();
    let last = tampered.pop().unwrap();
    tampered.push(if last == '0' { '1' } else { '0' });
    for forged in [
        format!("{}.{}.", header(json!({"alg": "none"})), parts[1]),
        format!(
            "{}.{}.{}",
            header(json!({"alg": "none"})),
            parts[1],
            parts[2]
        ),
        format!(
            "{}.{}.{}",
            header(json!({"alg": "HS256"})),
            parts[1],
            parts[2]
        ),
        format!(
            "{}.{}.{}",
            header(json!({"jku": "https://evil.example/jwks"})),
            parts[1],
            parts[2]
        ),
        format!("{}.{other}.{}", parts[0], parts[2]),
        format!("{}.{}", parts[0], parts[1]),
        tampered,
        key.replace("opt_key_", "opt_session_"),
        refresh,
        format!("{key} {key}"),
    ] {
        assert_eq!(
            server
                .request_as(&forged, "GET", "/v1/workloads")
                .await
                .status,
            401,
            "{forged}"
        );
    }
    // Encoded or non-canonical paths do not bypass authorization.
    server
        .add_user("eve", &[("viewer", Some("blog"), None)])
        .await;
    let eve = server.create_api_key("eve", json!({})).await;
    assert_eq!(server.deploy(&["web"]).await.status, 200);
    for path in [
        WEB,
        &WEB.replace("shop", "%73hop"),
        &WEB.replace("/shop", "/blog%2f..%2fshop"),
        "/v1//workloads",
        "/v1/./users",
        "/V1/users",
    ] {
        let mut stream = server.connect_raw().await;
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {eve}\r\nconnection: close\r\n\r\n"
        );
        tokio::io::AsyncWriteExt::write_all(&mut stream, request.as_bytes())
            .await
            .unwrap();
        let mut answer = Vec::new();
        let _ = tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut answer).await;
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.starts_with("HTTP/1.1 40"), "{path}: {answer}");
    }
    server.stop().await;
}

#[tokio::test]
async fn password_guessing_is_throttled_and_unknown_users_take_equally_long() {
    let server = start_upgraded().await;
    server.add_user("ana", &[]).await;
    let took = async |user: &str| {
        let started = Instant::now();
        server
            .request_tokens(json!({"user": user, "password": "wrong wrong wrong"}))
            .await
            .assert_problem(401, "OPT-1102");
        started.elapsed()
    };
    // Alternate and take the minimum of each, since the machine may be busy at times. Take more samples if needed, but
    // stay below the throttling limit.
    let mut known = Duration::MAX;
    let mut unknown = Duration::MAX;
    let alike = |known: Duration, unknown: Duration| unknown > known / 3 && known > unknown / 3;
    for n in 0..8 {
        if n >= 3 && alike(known, unknown) {
            break;
        }
        known = known.min(took("ana").await);
        unknown = unknown.min(took("nobody").await);
    }
    assert!(
        alike(known, unknown),
        "{known:?} for an existing user, {unknown:?} for an unknown one"
    );
    let mut throttled = None;
    for _ in 0..20 {
        let response = server
            .request_tokens(json!({"user": "ana", "password": "wrong wrong wrong"}))
            .await;
        if response.status == 429 {
            throttled = Some(response);
            break;
        }
    }
    assert!(
        throttled
            .expect("password guessing must be throttled")
            .header("retry-after")
            .parse::<u64>()
            .unwrap()
            >= 1
    );
    // Other users, and ana's existing sessions, are not affected.
    server.add_user("ben", &[]).await;
    server.log_in("ben").await;
    for (password, status) in [("short", 422), ("aaaaaaaaaaaaaaaa", 422)] {
        assert_eq!(
            server
                .post("/v1/users", &json!({"name": "cyd", "password": password}))
                .await
                .status,
            status
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn users_cannot_grant_more_than_they_have() {
    let server = start_upgraded().await;
    assert_eq!(
        server
            .put(
                "/v1/roles/keeper",
                &json!({"permissions": ["access", "view"]})
            )
            .await
            .status,
        200
    );
    server.add_user("root", &[("admin", None, None)]).await;
    server.add_user("kim", &[("keeper", None, None)]).await;
    server
        .add_user("lee", &[("admin", Some("shop"), None)])
        .await;
    server.add_user("new", &[]).await;
    let kim = server.create_api_key("kim", json!({})).await;
    let lee = server.create_api_key("lee", json!({})).await;
    let status_as = async |who: &str, method: &str, path: &str, body: Value| {
        TestResponse::read(
            server
                .anonymous(method, path)
                .bearer_auth(who)
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
        .status
    };
    let bind = |role: &str, project: Option<&str>| json!({"user": "new", "role": role, "project": project});
    assert_eq!(
        status_as(&kim, "POST", "/v1/bindings", bind("admin", None)).await,
        403
    );
    assert_eq!(
        status_as(&kim, "POST", "/v1/bindings", bind("keeper", None)).await,
        200
    );
    assert_eq!(
        status_as(
            &kim,
            "PUT",
            "/v1/roles/keeper",
            json!({"permissions": ["access", "view", "admin"]})
        )
        .await,
        403
    );
    assert_eq!(
        status_as(&kim, "PUT", "/v1/users/root", json!({"password": PASSWORD})).await,
        403,
        "setting an admin's password would escalate privileges"
    );
    assert_eq!(
        status_as(&kim, "DELETE", "/v1/users/root", json!({})).await,
        403
    );
    // A project's admin can bind roles in that project only.
    assert_eq!(
        status_as(
            &lee,
            "POST",
            "/v1/bindings",
            bind("developer", Some("shop"))
        )
        .await,
        200
    );
    assert_eq!(
        status_as(
            &lee,
            "POST",
            "/v1/bindings",
            bind("developer", Some("blog"))
        )
        .await,
        404
    );
    assert_eq!(
        status_as(&lee, "POST", "/v1/bindings", bind("developer", None)).await,
        403
    );
    assert_eq!(
        server.request_as(&lee, "GET", "/v1/bindings").await.json()["items"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    // A joining server receives the root key, so its token requires admin.
    server.add_user("ops", &[("operator", None, None)]).await;
    let ops = server.create_api_key("ops", json!({})).await;
    assert_eq!(
        status_as(&ops, "POST", "/v1/join-tokens", json!({"role": "agent"})).await,
        201
    );
    assert_eq!(
        status_as(&ops, "POST", "/v1/join-tokens", json!({"role": "server"})).await,
        403
    );
    // The access check explains a denial.
    let why = server
        .get("/v1/access:check?user=lee&permission=deploy&project=blog")
        .await
        .json();
    assert_eq!(
        (why["allowed"].clone(), why["reason"].as_str().unwrap()),
        (json!(false), "lee has `deploy` in shop, but not in blog")
    );
    server.stop().await;
}

#[tokio::test]
async fn a_browser_logs_in_with_name_and_password() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("admin", None, None)]).await;
    let origin = format!("https://localhost:{}", server.address.port());
    let request = server
        .anonymous("POST", "/v1/sessions")
        .header("origin", &origin)
        .json(&json!({"user": "ana", "password": PASSWORD}));
    let response = TestResponse::read(request.send().await.unwrap()).await;
    assert_eq!(response.status, 201);
    let cookie = response
        .header("set-cookie")
        .split_once("; ")
        .unwrap()
        .0
        .to_owned();
    let with_cookie = async |method: &str, path: &str, origin: Option<&str>| {
        let mut request = server.anonymous(method, path).header("cookie", &cookie);
        if let Some(origin) = origin {
            request = request.header("origin", origin);
        }
        TestResponse::read(request.send().await.unwrap()).await
    };
    assert_eq!(
        with_cookie("GET", "/v1/me", None).await.json()["user"],
        "ana"
    );
    with_cookie("DELETE", "/v1/users/ana", None)
        .await
        .assert_problem(403, "OPT-1103");
    with_cookie("DELETE", "/v1/users/ana", Some("https://evil.example"))
        .await
        .assert_problem(403, "OPT-1112");
    let value = cookie.split_once('=').unwrap().1;
    assert_eq!(
        server.request_as(value, "GET", "/v1/me").await.status,
        401,
        "a cookie must not work as a bearer token"
    );
    assert_eq!(
        with_cookie("DELETE", "/v1/sessions", Some(&origin))
            .await
            .status,
        204
    );
    with_cookie("GET", "/v1/me", None)
        .await
        .assert_problem(401, "OPT-1102");
    server.stop().await;
}

#[tokio::test]
async fn every_change_and_every_denial_is_in_the_audit_log() {
    let server = start_upgraded().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    server
        .add_user("dev", &[("developer", Some("shop"), None)])
        .await;
    let ana = server.create_api_key("ana", json!({})).await;
    let dev = server.create_api_key("dev", json!({})).await;
    let file = json!({"source": "name = 'web'\nrun = 'sleep 1'", "project": "shop", "environment": "prod"});
    let parsed = server.post("/v1/project-files:read", &file).await;
    assert_eq!(parsed.status, 200);
    assert_eq!(server.deploy(&["web"]).await.status, 200);
    let scale = async |who: &str| {
        let request = server
            .anonymous("POST", &format!("{WEB}:scale"))
            .header("x-request-id", "r-42")
            .bearer_auth(who);
        TestResponse::read(request.json(&json!({"copies": 5})).send().await.unwrap())
            .await
            .status
    };
    assert_eq!(
        (scale(&dev).await, scale(&ana).await, scale(&ana).await),
        (200, 403, 403)
    );
    let started = Instant::now();
    let rows = loop {
        let rows = server.get("/v1/audit?after=0&page_size=1000").await.json()["items"]
            .as_array()
            .unwrap()
            .clone();
        if rows
            .iter()
            .any(|row| row["result"].as_str().unwrap().starts_with("denied"))
        {
            break rows;
        }
        assert!(
            started.elapsed() < DEADLINE,
            "the denial is missing from the audit log: {rows:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let find = |who: &str, verb: &str| {
        rows.iter()
            .find(|row| row["who"] == who && row["verb"] == verb)
            .cloned()
            .unwrap_or_default()
    };
    assert!(
        find("admin token", "read_project_file").is_null(),
        "parsing a project file changes nothing"
    );
    let done = find("user dev", "scale_workload");
    assert_eq!(
        (&done["result"], &done["object"], &done["request_id"]),
        (
            &json!("done"),
            &json!(format!("{WEB}:scale")),
            &json!("r-42")
        )
    );
    assert!(
        done["by"].as_str().unwrap().starts_with("key ")
            && done["before"].as_str().unwrap().contains("3 copies"),
        "{done}"
    );
    assert!(
        done["after"].as_str().unwrap().contains("5 copies"),
        "{done}"
    );
    assert!(
        done["display"]["after"]
            .as_str()
            .unwrap()
            .contains("replicas 5"),
        "{done}"
    );
    let denied = find("user ana", "scale_workload");
    assert_eq!(
        (&denied["result"], &denied["times"]),
        (
            &json!("denied: permission denied: this credential does not have `scale` in shop/prod"),
            &json!(2)
        )
    );
    let added = find("admin token", "add_user");
    assert_eq!(
        (&added["object"], &added["after"]),
        (&json!("/v1/users: ana"), &json!("enabled"))
    );
    assert_eq!(
        find("admin token", "bind_role")["object"],
        "/v1/bindings: ana has role viewer in everything"
    );
    let mut chain = optimus_api::v1::audit::AuditChainVerifier::default();
    for row in &rows {
        chain
            .verify_next(&serde_json::from_value(row.clone()).unwrap())
            .unwrap();
    }
    for (at, field, value) in [
        (2, "who", json!("user eve")),
        (3, "result", json!("unchanged")),
    ] {
        let mut tampered = rows.clone();
        tampered[at][field] = value;
        let mut chain = optimus_api::v1::audit::AuditChainVerifier::default();
        assert!(
            tampered.iter().any(|row| chain
                .verify_next(&serde_json::from_value(row.clone()).unwrap())
                .is_err()),
            "a modified {field} must be detected"
        );
    }
    let text = serde_json::to_string(&rows).unwrap();
    assert!(!text.contains(PASSWORD) && !text.contains("opt_key_"));
    // The signed head shows whether another copy of the log is identical.
    let signed_head = server.get("/v1/audit/head").await.json();
    let keys = TestResponse::read(
        server
            .anonymous("GET", "/.well-known/jwks.json")
            .send()
            .await
            .unwrap(),
    )
    .await
    .json();
    let head = optimus_control_plane::identity::jwt::verify_head(
        signed_head["signed"].as_str().unwrap(),
        &keys,
    )
    .unwrap();
    let newest = server
        .get(&format!("/v1/audit?after={}", head.number - 1))
        .await
        .json()["items"][0]
        .clone();
    assert_eq!(
        (&signed_head["number"], &newest["hash"]),
        (&json!(head.number), &json!(head.hash))
    );
    server.stop().await;
}

/// Neither a disabled user nor a request parameter allows privilege escalation or bypasses the audit log.
#[tokio::test]
async fn no_privilege_escalation_or_audit_bypass() {
    let server = start_upgraded().await;
    server.add_user("boss", &[("admin", None, None)]).await;
    assert_eq!(
        server
            .put("/v1/roles/clerk", &json!({"permissions": ["access"]}))
            .await
            .status,
        200
    );
    server.add_user("eve", &[("clerk", None, None)]).await;
    assert_eq!(
        server
            .put("/v1/users/boss", &json!({"disabled": true}))
            .await
            .status,
        200
    );
    let (eve, _) = server.log_in("eve").await;
    let as_eve = async |method: &str, path: &str, body: Value| {
        TestResponse::read(
            server
                .anonymous(method, path)
                .bearer_auth(&eve)
                .json(&body)
                .send()
                .await
                .unwrap(),
        )
        .await
        .status
    };
    assert_eq!(
        as_eve("POST", "/v1/keys", json!({"label": "x", "user": "boss"})).await,
        403
    );
    assert_eq!(
        as_eve(
            "PUT",
            "/v1/users/boss",
            json!({"password": PASSWORD, "disabled": false})
        )
        .await,
        403
    );

    let secrets_key = server
        .create_api_key("boss", json!({"permissions": ["secrets"]}))
        .await;
    assert_eq!(
        server
            .put("/v1/users/boss", &json!({"disabled": false}))
            .await
            .status,
        200
    );
    let set = async |restart: bool| {
        let request = server
            .anonymous("PUT", "/v1/projects/shop/envs/prod/secrets/TOKEN")
            .bearer_auth(&secrets_key);
        TestResponse::read(
            request
                .json(&json!({"value": "x", "restart": restart}))
                .send()
                .await
                .unwrap(),
        )
        .await
        .status
    };
    assert_eq!((set(true).await, set(false).await), (403, 200));

    // A route without dry-run support is audited even if the request sets `dry_run`.
    assert_eq!(
        server
            .post(
                "/v1/keys?dry_run=true",
                &json!({"label": "quiet", "user": "eve"})
            )
            .await
            .status,
        201
    );
    let audit = async || {
        let rows = server.get("/v1/audit?after=0&page_size=1000").await.json()["items"]
            .as_array()
            .unwrap()
            .clone();
        rows.iter()
            .filter(|row| row["verb"] == "create_key")
            .count()
    };
    let started = Instant::now();
    while audit().await < 2 {
        assert!(
            started.elapsed() < DEADLINE,
            "the key creation is missing from the audit log"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    // Retrying a removal whose response was lost returns the same result.
    let remove = async || {
        let request = server
            .request("DELETE", "/v1/users/eve")
            .header("idempotency-key", "once");
        TestResponse::read(request.send().await.unwrap())
            .await
            .status
    };
    assert_eq!((remove().await, remove().await), (200, 200));
    server.stop().await;
}

#[tokio::test]
async fn restricted_key_sees_its_identity_but_no_roles_outside_its_scopes() {
    let server = start_upgraded().await;
    let roles = ["blog", "shop"].map(|project| ("developer", Some(project), None));
    server.add_user("ana", &roles).await;
    server.add_user("ben", &[]).await;
    for (user, limits, visible_roles) in [
        ("ana", json!({"places": [{"project": "shop"}]}), 1),
        ("ana", json!({"permissions": ["deploy"]}), 2),
        ("ben", json!({"permissions": []}), 0),
    ] {
        let key = server.create_api_key(user, limits).await;
        let me = server.request_as(&key, "GET", "/v1/me").await.json();
        assert_eq!(me["user"], user, "{me}");
        assert_eq!(me["roles"].as_array().unwrap().len(), visible_roles);
        assert_eq!(server.request_as(&key, "GET", "/v1/keys").await.status, 403);
    }
    server.stop().await;
}

#[tokio::test]
async fn impact_names_only_visible_workloads() {
    let server = start_upgraded().await;
    assert_eq!(server.deploy(&["secretive"]).await.status, 200);
    server.place_replica("secretive", 0).await;
    let role = json!({"permissions": ["nodes"]});
    assert!(server.put("/v1/roles/hosts", &role).await.status < 300);
    for (role, is_named) in [("viewer", true), ("hosts", false)] {
        server.add_user(role, &[(role, None, None)]).await;
        let key = server.create_api_key(role, json!({})).await;
        let response = server.request_as(&key, "GET", "/v1/impact?node=host-1");
        let report = response.await.json();
        assert_eq!(report["hosts"][0]["outcome"], "down", "{report}");
        assert_eq!(report.to_string().contains("secretive"), is_named);
    }
    assert_eq!(server.get("/v1/impact?node=host-9").await.status, 404);
    server.stop().await;
}
