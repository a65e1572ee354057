//! A connection's limits on refs and authors.

use serde_json::json;

use super::{Connected, GitHost, REPOSITORY, add_member, post_as, pull_request, start_upgraded};

#[tokio::test]
async fn ref_limits_are_validated_and_described_and_a_dry_run_warns_of_their_loss() {
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    for mut body in [
        json!({"allowed_refs": {"prod": ["tags:v*"]}}),
        json!({"allowed_refs": {"prod": [""]}}),
        json!({"allowed_refs": {"prod": ["trunk"]}, "environments": ["staging"]}),
        json!({"untrusted_authors": ["*"]}),
    ] {
        body["url"] = json!(host.url());
        server
            .post(REPOSITORY, &body)
            .await
            .assert_problem(400, "OPT-1101");
    }
    let limited = json!({"url": host.url(), "environments": ["prod"], "allowed_refs": {"prod": ["trunk", "refs/tags/v*"]}});
    for _ in 0..2 {
        let response = server.post(REPOSITORY, &limited).await.json();
        assert!(response["widened_access"].is_null(), "{response}");
    }
    let trial = server
        .post(
            &format!("{REPOSITORY}?dry_run=true"),
            &json!({"url": host.url()}),
        )
        .await
        .json();
    assert!(
        trial["widened_access"][0]
            .as_str()
            .unwrap()
            .contains("widens access to prod"),
        "{trial}"
    );
    assert_eq!(
        server.get(REPOSITORY).await.json()["deploy_access"],
        json!([
            "prod: anyone who can push branch trunk or tag v*",
            "all other environments: nobody"
        ])
    );
    server.stop().await;
}

#[tokio::test]
async fn pull_request_of_dependabot_waits_like_a_fork() {
    let shop = Connected::start().await;
    let mut payload = pull_request("opened", 'a', false);
    payload["pull_request"]["user"]["login"] = json!("dependabot[bot]");
    shop.deliver("pull_request", &payload).await;
    let run = shop.run(1).await;
    assert_eq!(run["stages"][0]["name"], "approve-fork", "{run}");
    assert_eq!(run["pull_request"]["fork"], true);
    shop.server.stop().await;
}

#[tokio::test]
async fn developer_sets_initial_variables_only_in_an_unprotected_environment() {
    const PROD: &str = "/v1/projects/shop/envs/prod";
    let server = start_upgraded().await;
    let host = GitHost::start().await;
    let key = add_member(&server, "ana", "developer", "shop").await;
    let protect = server
        .request("PUT", PROD)
        .json(&json!({"protected": true}));
    assert!(protect.send().await.unwrap().status().is_success());

    let variables = json!({"MODE": "unapproved"});
    for (environment, status) in [(None, 403), (Some("prod"), 403), (Some("staging"), 200)] {
        let body = json!({"url": host.url(), "environment": environment, "variables": variables});
        let response = post_as(&server, &key, REPOSITORY, &body).await;
        assert_eq!(response.status, status, "{}", response.json());
    }
    let rules = json!({"protected": true, "initial_variables": variables});
    let direct = server.anonymous("PUT", PROD).bearer_auth(&key).json(&rules);
    assert_eq!(direct.send().await.unwrap().status(), 403);
    for (path, is_set) in [(PROD, false), ("/v1/projects/shop/envs/staging", true)] {
        let shown = server.get(path).await.json().to_string();
        assert_eq!(shown.contains("unapproved"), is_set, "{shown}");
    }
    server.stop().await;
}
