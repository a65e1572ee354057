//! Actions on a whole environment, and the permissions of template sources.

use serde_json::{Value, json};

use crate::isolation::{deployment, with_staging_developer};
use crate::support::TestServer;

const STAGING: &str = "/v1/projects/shop/envs/staging";

async fn is_stopped(server: &TestServer) -> Value {
    server.get(&format!("{STAGING}/stack")).await.json()["workloads"][0]["stopped"].clone()
}

#[tokio::test]
async fn stack_actions_stay_in_their_environment_and_respect_protection() {
    let (server, key) = with_staging_developer().await;
    for environment in ["staging", "prod"] {
        assert_eq!(
            server
                .post("/v1/deploy", &deployment(environment, &json!({})))
                .await
                .status,
            200
        );
    }
    let as_developer =
        async |method: &str, path: &str| server.send_as(&key, method, path, &json!({})).await;
    let [stop, start, remove] =
        ["stack:stop", "stack:start", "stack"].map(|end| format!("{STAGING}/{end}"));
    assert_eq!(
        as_developer("POST", &format!("{stop}?dry_run=true"))
            .await
            .status,
        200
    );
    assert_eq!(is_stopped(&server).await, false);
    assert_eq!(as_developer("POST", &stop).await.json()["changed"], true);
    assert_eq!(as_developer("POST", &stop).await.json()["changed"], false);
    assert_eq!(is_stopped(&server).await, true);
    assert_eq!(
        as_developer("POST", "/v1/projects/shop/envs/prod/stack:stop")
            .await
            .status,
        404
    );

    assert_eq!(
        server
            .put(STAGING, &json!({"protected": true}))
            .await
            .status,
        200
    );
    let started = as_developer("POST", &start).await.json();
    assert_eq!(started["deployments"][0]["workload"], "web", "{started}");
    for (method, path) in [("POST", &stop), ("DELETE", &remove)] {
        as_developer(method, path)
            .await
            .assert_problem(403, "OPT-1103");
    }
    assert_eq!(is_stopped(&server).await, false);

    assert_eq!(
        server
            .request("DELETE", &remove)
            .send()
            .await
            .unwrap()
            .status(),
        200
    );
    assert_eq!(
        server.get(&remove).await.json()["workloads"][0]["removing"],
        true
    );
    assert_eq!(server.post(&start, &json!({})).await.status, 409);
    let prod = server.get("/v1/projects/shop/envs/prod/stack").await.json();
    assert_eq!(prod["workloads"][0]["stopped"], false);
    assert_eq!(
        server
            .post("/v1/projects/shop/envs/typo/stack:stop", &json!({}))
            .await
            .status,
        404
    );
}

#[tokio::test]
async fn only_administrators_change_template_sources() {
    let (server, key) = with_staging_developer().await;
    let path = "/v1/template-sources/apps";
    let request = json!({"url": "https://git.example.test/acme/templates.git"});
    server
        .send_as(&key, "POST", path, &request)
        .await
        .assert_problem(403, "OPT-1103");
    for bad in [
        json!({"url": "file:///srv/templates"}),
        json!({"url": "git@git.example.test:acme/templates.git"}),
        json!({"url": "https://ana:secret@git.example.test/acme/templates.git"}),
        json!({"url": request["url"], "branch": "a..b"}),
    ] {
        assert_eq!(server.post(path, &bad).await.status, 400, "{bad}");
    }
    // This server runs no leader tasks, so nothing is fetched.
    assert_eq!(server.post(path, &request).await.json()["fetching"], true);
    let list = server
        .anonymous("GET", "/v1/template-sources")
        .bearer_auth(&key)
        .send()
        .await
        .unwrap();
    assert_eq!(
        list.json::<Value>().await.unwrap()["items"][0]["name"],
        "apps"
    );
    assert_eq!(
        server.get("/v1/templates?search=wiki").await.json()["items"],
        json!([])
    );
    server
        .send_as(&key, "DELETE", path, &json!({}))
        .await
        .assert_problem(403, "OPT-1103");
    assert_eq!(
        server
            .request("DELETE", path)
            .send()
            .await
            .unwrap()
            .status(),
        200
    );
    assert_eq!(server.get(path).await.status, 404);
}
