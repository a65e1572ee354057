//! The stored tokens of git hosts.

use super::*;

const HOSTS: &str = "/v1/git-hosts";
const FORGE: &str = "/v1/git-hosts/forge";
const GRANT: &str = "/v1/git-hosts/forge:grant";
/// With it, connecting registers a webhook, which is a request that carries the token.
const CLUSTER: &str = "https://cluster.example.test";
const TOKEN: &str = "stored-token-value";

async fn get_as(server: &TestServer, key: &str, path: &str) -> TestResponse {
    TestResponse::read(
        server
            .anonymous("GET", path)
            .bearer_auth(key)
            .send()
            .await
            .unwrap(),
    )
    .await
}

async fn start_with_token() -> (TestServer, GitHost) {
    let (server, host) = (start_upgraded().await, GitHost::start().await);
    let stored = server
        .post(
            FORGE,
            &json!({"url": host.origin, "kind": "gitea", "token": TOKEN}),
        )
        .await;
    assert_eq!(stored.status, 200, "{}", stored.json());
    assert!(!stored.json().to_string().contains(TOKEN));
    let granted = server
        .post(
            GRANT,
            &json!({"project": "shop", "repositories": ["acme/shop"]}),
        )
        .await;
    assert_eq!(granted.status, 200, "{}", granted.json());
    (server, host)
}

#[tokio::test]
async fn only_deployers_of_a_granted_project_see_its_repositories() {
    let (server, host) = start_with_token().await;
    let repositories = format!("{FORGE}/repositories");
    let developer = add_member(&server, "dora", "developer", "shop").await;
    let listed = get_as(&server, &developer, &repositories).await.json();
    assert_eq!(
        listed["repositories"],
        json!([{"name": "acme/shop", "url": format!("{}/acme/shop", host.origin)}])
    );
    let branches = get_as(
        &server,
        &developer,
        &format!("{FORGE}/branches?repository=acme/payroll"),
    )
    .await;
    assert_eq!(branches.status, 404);
    let widened = post_as(
        &server,
        &developer,
        GRANT,
        &json!({"project": "shop", "repositories": ["*"]}),
    )
    .await;
    assert_eq!(widened.status, 403);

    for (name, role, project, status) in [
        ("vera", "viewer", "shop", 403),
        ("omar", "developer", "blog", 404),
    ] {
        let key = add_member(&server, name, role, project).await;
        assert_eq!(
            get_as(&server, &key, HOSTS).await.json()["items"],
            json!([]),
            "{name}"
        );
        assert_eq!(
            get_as(&server, &key, &repositories).await.status,
            status,
            "{name}"
        );
    }
}

#[tokio::test]
async fn token_goes_only_to_its_origin_and_for_granted_projects() {
    let (server, host) = start_with_token().await;
    host.state().saw_credentials = false;
    server
        .post(
            "/v1/projects/blog/repository",
            &json!({"url": host.url(), "webhook_url": CLUSTER}),
        )
        .await;
    assert!(!host.state().saw_credentials, "another project");

    let other = GitHost::start().await;
    server
        .post(
            REPOSITORY,
            &json!({"url": other.url(), "webhook_url": CLUSTER}),
        )
        .await;
    server
        .post(
            REPOSITORY,
            &json!({"url": host.url(), "webhook_url": CLUSTER, "api_url": format!("{}/api/v1", other.origin)}),
        )
        .await;
    assert!(!other.state().saw_credentials, "another origin");

    let connected = server
        .post(
            REPOSITORY,
            &json!({"url": host.url(), "webhook_url": CLUSTER}),
        )
        .await;
    assert_eq!(
        connected.json()["repository"]["git_host"],
        "forge",
        "{}",
        connected.json()
    );
    assert!(host.state().saw_credentials);
}
