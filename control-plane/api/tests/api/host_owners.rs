//! Routes on a host that another environment serves, through every way to deploy.

use optimus_core::ingress::host_routes;
use serde_json::{Value, json};

use crate::alerts::send_as;
use crate::environments::mark_succeeded;
use crate::jobs_and_nodes::upgraded;
use crate::support::{TestResponse, TestServer, project};

const STAGING: &str = "/v1/projects/shop/envs/staging";
const WEB: &str = "/v1/projects/shop/envs/staging/workloads/web";

/// Builds a request that deploys `web` with one route.
pub fn routed(environment: &str, host: &str, path: &str) -> Value {
    let mut request = project(&["web"]);
    request["environment"] = json!(environment);
    request["workloads"]["web"]["network"] = json!({"domains": [{"host": host, "path": path}]});
    request
}

fn login() -> Value {
    routed("staging", "shop.test", "/login")
}

fn is_login_routed(server: &TestServer) -> bool {
    host_routes(&server.store.state(), "shop.test").contains_key("/login")
}

/// Creates a user with a role in some environments of `shop`, and returns an API key.
pub async fn key_of(server: &TestServer, name: &str, role: &str, environments: &[&str]) -> String {
    let roles: Vec<_> = environments
        .iter()
        .map(|environment| (role, Some("shop"), Some(*environment)))
        .collect();
    server.add_user(name, &roles).await;
    server.create_api_key(name, json!({})).await
}

async fn deploy(server: &TestServer, key: &str, request: Value) -> TestResponse {
    send_as(server, key, "POST", "/v1/deploy", request).await
}

async fn act(server: &TestServer, key: &str, action: &str) -> TestResponse {
    send_as(server, key, "POST", &format!("{WEB}:{action}"), json!({})).await
}

#[track_caller]
fn assert_ok(response: &TestResponse) {
    assert!(response.status < 300, "{}", response.json_or_text());
}

#[track_caller]
fn assert_denied(response: &TestResponse) {
    let problem = response.assert_problem(403, "OPT-1103");
    assert!(
        problem["detail"].as_str().unwrap().contains("belongs to"),
        "{problem}"
    );
}

#[tokio::test]
async fn staging_cannot_add_a_route_to_the_production_host() {
    let server = upgraded().await;
    let dev = key_of(&server, "dev", "developer", &["staging", "qa"]).await;
    let lead = key_of(&server, "lead", "developer", &["staging", "prod"]).await;
    // Release 1 had the route before production came, and release 2 gave it up.
    for request in [login(), routed("staging", "staging.test", "")] {
        assert_ok(&deploy(&server, &dev, request).await);
        mark_succeeded(&server, "staging").await;
    }
    let mut qa = routed("qa", "qa.test", "");
    qa["source"] = json!(
        "project = 'shop'\n[service.web]\nrun = 'serve'\ndomain = 'qa.test'\n[env.staging.service.web]\ndomain = 'shop.test/login'\n"
    );
    assert_ok(&deploy(&server, &dev, qa).await);
    mark_succeeded(&server, "qa").await;
    assert_ok(&deploy(&server, &lead, routed("prod", "shop.test", "")).await);

    let patch = json!({"spec": {"network": login()["workloads"]["web"]["network"]}});
    for (method, path, body) in [
        ("POST", "/v1/deploy".to_owned(), login()),
        ("POST", "/v1/deploy?dry_run=true".to_owned(), login()),
        ("POST", "/v1/plan".to_owned(), login()),
        ("PATCH", WEB.to_owned(), patch),
        (
            "POST",
            format!("{WEB}/settings"),
            json!({"add": {"domain": ["shop.test/login"]}}),
        ),
        ("POST", format!("{STAGING}:promote"), json!({"from": "qa"})),
        (
            "POST",
            format!("{STAGING}:promote?dry_run=true"),
            json!({"from": "qa"}),
        ),
    ] {
        assert_denied(&send_as(&server, &dev, method, &path, body).await);
    }
    let batch = json!({"changes": [{"method": "POST", "path": "/v1/deploy", "body": login()}]});
    let batched = send_as(&server, &dev, "POST", "/v1/batch", batch)
        .await
        .json();
    assert_eq!(batched["results"][0]["status"], 403, "{batched}");
    for spelling in ["SHOP.test", "shop.test."] {
        assert_eq!(
            deploy(&server, &dev, routed("staging", spelling, "/login"))
                .await
                .status,
            422
        );
    }
    assert!(!is_login_routed(&server));

    // A route that was granted can be deployed again, but gives no right to other paths.
    assert_ok(&deploy(&server, &lead, login()).await);
    let mut changed = login();
    changed["workloads"]["web"]["copies"] = json!(2);
    assert_ok(&deploy(&server, &dev, changed).await);
    assert!(is_login_routed(&server));
    assert_denied(&deploy(&server, &dev, routed("staging", "shop.test", "/pay")).await);
    server.stop().await;
}

#[tokio::test]
async fn route_on_a_protected_host_needs_an_approver_of_its_owner() {
    let server = upgraded().await;
    let local = key_of(&server, "local", "operator", &["staging"]).await;
    let ana = key_of(&server, "ana", "operator", &["staging", "prod"]).await;
    let ben = key_of(&server, "ben", "operator", &["staging", "prod"]).await;
    assert_ok(&deploy(&server, &ana, routed("prod", "shop.test", "")).await);
    assert_ok(
        &send_as(
            &server,
            &ana,
            "PUT",
            "/v1/projects/shop/envs/prod",
            json!({"protected": true}),
        )
        .await,
    );
    assert_ok(&deploy(&server, &ana, login()).await);
    assert_ok(&act(&server, &local, "abort").await);
    assert_denied(&act(&server, &local, "restart").await);

    assert_ok(&deploy(&server, &ana, login()).await);
    assert_denied(&act(&server, &local, "approve").await);
    assert!(act(&server, &ana, "approve").await.status >= 400);
    assert!(!is_login_routed(&server));
    assert_ok(&act(&server, &ben, "approve").await);
    assert!(is_login_routed(&server));
    server.stop().await;
}

#[tokio::test]
async fn approval_covers_an_owner_that_arrived_after_the_request() {
    let server = upgraded().await;
    let dev = key_of(&server, "dev", "developer", &["staging"]).await;
    let local = key_of(&server, "local", "operator", &["staging"]).await;
    assert_ok(&send_as(&server, &local, "PUT", STAGING, json!({"protected": true})).await);
    assert_ok(&deploy(&server, &dev, login()).await);
    assert_ok(
        &server
            .post("/v1/deploy", &routed("prod", "shop.test", ""))
            .await,
    );
    assert_denied(&act(&server, &local, "approve").await);
    assert!(!is_login_routed(&server));
    server.stop().await;
}

#[tokio::test]
async fn request_that_includes_a_pending_edit_needs_the_rights_to_its_hosts() {
    let server = upgraded().await;
    let dev = key_of(&server, "dev", "operator", &["staging"]).await;
    assert_ok(&deploy(&server, &dev, routed("staging", "staging.test", "")).await);
    assert_ok(&send_as(&server, &dev, "PUT", STAGING, json!({"protected": true})).await);
    let edit = json!({"add": {"domain": ["shop.test/login"]}});
    assert_ok(&send_as(&server, &dev, "POST", &format!("{WEB}/settings"), edit).await);
    assert_ok(
        &server
            .post("/v1/deploy", &routed("prod", "shop.test", ""))
            .await,
    );
    assert_denied(&deploy(&server, &dev, routed("staging", "other.test", "")).await);
    let patch = json!({"spec": {"env": {"A": "1"}}});
    assert_denied(&send_as(&server, &dev, "PATCH", WEB, patch).await);
    server.stop().await;
}
