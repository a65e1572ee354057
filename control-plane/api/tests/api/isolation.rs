//! A role in one environment neither affects nor reveals another.

use std::time::{Duration, Instant};

use optimus_common::spec::build::BuildPlan;
use optimus_core::state::{BuildStep, Command};
use optimus_host::bundle::compute_digest;
use serde_json::{Value, json};

use crate::support::{NODE, TestResponse, TestServer, spec};
use crate::users::start_upgraded;

impl TestServer {
    pub async fn send_as(
        &self,
        credential: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> TestResponse {
        let request = self
            .anonymous(method, path)
            .bearer_auth(credential)
            .json(body);
        TestResponse::read(request.send().await.unwrap()).await
    }
}

/// Returns a request that deploys `web` with `settings` to an environment of `shop`.
pub fn deployment(environment: &str, settings: &Value) -> Value {
    let mut web = spec();
    web.as_object_mut()
        .unwrap()
        .extend(settings.as_object().unwrap().clone());
    json!({"project": "shop", "environment": environment, "workloads": {"web": web}})
}

/// Starts a server, and returns it with the key of a developer in `shop/staging`.
pub async fn with_staging_developer() -> (TestServer, String) {
    let server = start_upgraded().await;
    server
        .add_user("ana", &[("developer", Some("shop"), Some("staging"))])
        .await;
    let key = server.create_api_key("ana", json!({})).await;
    (server, key)
}

/// Uploads a source, and returns the settings of a workload that builds its image from it.
async fn dockerfile_workload(server: &TestServer) -> Value {
    let digest = compute_digest(&b"source"[..]).unwrap().0;
    let uploaded = crate::artifacts::put(
        server,
        &format!("/v1/artifacts/{digest}?offset=0&size=6"),
        b"source",
    )
    .await;
    assert_eq!(uploaded.json()["stored"], true);
    let build = BuildPlan {
        dockerfile: Some("Dockerfile".into()),
        ..BuildPlan::default()
    };
    json!({"driver": {"container": {"image": "app:1"}}, "artifact": digest, "build": build})
}

/// Completes the only build, with its source as the image.
async fn finish_build(server: &TestServer) {
    let build = server.store.state().builds.values().next().unwrap().clone();
    let succeed = BuildStep::Succeed {
        sources: Default::default(),
        declared: Some(Default::default()),
        node: NODE,
        artifact: build.source,
        image: Some("app:1".into()),
        tools: [].into(),
    };
    for step in [BuildStep::Begin { node: NODE }, succeed] {
        server
            .store
            .propose(Command::Build { id: build.id, step })
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn build_that_another_environment_awaits_cannot_be_cancelled() {
    let (server, ana) = with_staging_developer().await;
    let settings = dockerfile_workload(&server).await;
    for environment in ["staging", "prod"] {
        let deployed = server
            .post("/v1/deploy", &deployment(environment, &settings))
            .await;
        assert_eq!(deployed.status, 200, "{}", deployed.json());
    }
    let build = *server.store.state().builds.keys().next().unwrap();
    let operations = server.get("/v1/operations").await.json();
    let operation = operations["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|item| item["kind"] == "build")
        .unwrap();
    let paths = [
        format!("/v1/builds/{build}:cancel"),
        format!(
            "/v1/operations/{}:cancel",
            operation["id"].as_str().unwrap()
        ),
    ];
    for path in &paths {
        let problem = server
            .request_as(&ana, "POST", path)
            .await
            .assert_problem(403, "OPT-1103");
        assert!(!problem.to_string().contains("prod"), "{problem}");
    }
    server
        .post(&format!("{}:abort", crate::support::WEB), &json!({}))
        .await;
    assert_eq!(server.request_as(&ana, "POST", &paths[0]).await.status, 200);
}

#[tokio::test]
async fn protected_environment_uses_no_build_of_an_unprotected_one() {
    for is_finished in [false, true] {
        let server = start_upgraded().await;
        server
            .put("/v1/projects/shop/envs/prod", &json!({"protected": true}))
            .await;
        let settings = dockerfile_workload(&server).await;
        server
            .post("/v1/deploy", &deployment("staging", &settings))
            .await;
        if is_finished {
            finish_build(&server).await;
        }
        for (environment, builds) in [("dev", 1), ("prod", 2)] {
            server
                .post("/v1/deploy", &deployment(environment, &settings))
                .await;
            assert_eq!(server.store.state().builds.len(), builds, "{environment}");
        }
    }
}

#[tokio::test]
async fn only_the_output_of_a_build_is_loaded_as_an_image() {
    let (server, ana) = with_staging_developer().await;
    let unbuilt = dockerfile_workload(&server).await;
    let mut built = unbuilt.clone();
    built["build"]["made"] = json!({"source": unbuilt["artifact"]});
    let deploy = async |settings: &Value| {
        server
            .send_as(&ana, "POST", "/v1/deploy", &deployment("staging", settings))
            .await
    };
    assert_eq!(deploy(&unbuilt).await.status, 200);
    deploy(&built).await.assert_problem(403, "OPT-1103");

    finish_build(&server).await;
    assert_eq!(deploy(&built).await.status, 200);
}

#[tokio::test]
async fn council_round_covers_only_what_the_caller_may_scale() {
    let (server, ana) = with_staging_developer().await;
    server
        .post("/v1/bindings", &json!({"user": "ana", "role": "viewer"}))
        .await;
    for environment in ["staging", "prod"] {
        server
            .post("/v1/deploy", &deployment(environment, &json!({})))
            .await;
    }
    assert_eq!(
        server
            .request_as(&ana, "POST", "/v1/council:run")
            .await
            .json()["subjects"],
        1
    );
}

#[tokio::test]
async fn long_poll_does_not_reveal_activity_in_a_hidden_environment() {
    let (server, ana) = with_staging_developer().await;
    let index = server.store.state().index;
    server.deploy(&["web"]).await;
    server.place_replica("web", 0).await;
    for list in ["workloads", "endpoints"] {
        let started = Instant::now();
        let path = format!("/v1/{list}?environment=prod&index={index}&wait=500ms");
        assert_eq!(
            server.request_as(&ana, "GET", &path).await.json()["items"],
            json!([])
        );
        // A slow host can only lengthen the wait.
        assert!(started.elapsed() >= Duration::from_millis(500), "{list}");
    }
}

#[tokio::test]
async fn viewer_does_not_see_the_settings_of_another_environment_in_the_project_file() {
    let (server, developer) = with_staging_developer().await;
    server
        .add_user("ben", &[("viewer", Some("shop"), Some("staging"))])
        .await;
    let viewer = server.create_api_key("ben", json!({})).await;
    for (number, section) in [(1, "staging"), (2, "prod")] {
        let file =
            format!("name = \"web\"\nrun = \"true\"\n[env.{section}]\nenv.DB = \"db.internal\"\n");
        let mut request = deployment("staging", &json!({"env": {"SECTION": section}}));
        request["source"] = json!(file);
        server
            .send_as(&developer, "POST", "/v1/deploy", &request)
            .await;
        let path = format!("/v1/projects/shop/envs/staging/workloads/web/releases/{number}");
        for (key, is_shown) in [(&developer, true), (&viewer, section == "staging")] {
            let response = server.anonymous("GET", &path).bearer_auth(key).send().await;
            let release = TestResponse::read(response.unwrap()).await.json();
            assert_eq!(release["number"], number, "{release}");
            assert_eq!(release["source"] == file, is_shown, "{release}");
        }
    }
}
