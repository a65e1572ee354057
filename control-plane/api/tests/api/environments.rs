//! Environments: rules, approvals, diffs and promotion of releases.

use optimus_api_types::v1::DeploymentPhase;
use optimus_core::state::{Command, DeploymentStep, Plan};
use serde_json::{Value, json};

use crate::jobs_and_nodes::upgraded;
use crate::support::{TestResponse, TestServer, join_node, key, project};

async fn put(server: &TestServer, path: &str, body: Value) -> TestResponse {
    TestResponse::read(
        server
            .request("PUT", path)
            .json(&body)
            .send()
            .await
            .unwrap(),
    )
    .await
}

const PROD: &str = "/v1/projects/shop/envs/prod";

/// Builds a deploy request for staging from a project file with an overlay, as `optimus deploy` would.
fn staging_request(run: &str) -> Value {
    let source = format!(
        "project = \"shop\"\n[service.web]\nrun = \"{run}\"\nreplicas = 1\n[service.web.env]\nLEVEL = \"debug\"\n\
         [env.prod.service.web]\nreplicas = 3\nenv = {{ LEVEL = \"warn\" }}\n"
    );
    let context = optimus_common::spec::ParseContext {
        default_project: None,
        base_dir: "/srv/shop".into(),
        environment: optimus_common::Name::new("staging").ok(),
    };
    let parsed = optimus_common::spec::parse_toml("optimus.toml", &source, &context).unwrap();
    let mut request = serde_json::to_value(&parsed.spec).unwrap();
    request["source"] = json!(source);
    request["unsaid"] = serde_json::to_value(&parsed.inherited).unwrap();
    request
}

/// Marks the deployment as succeeded, as the leader does once its replicas are ready.
pub async fn mark_succeeded(server: &TestServer, environment: &str) {
    let state = server.store.state();
    let row = state
        .workloads
        .values()
        .find(|w| w.key.environment.as_str() == environment)
        .unwrap();
    let deployments = vec![DeploymentStep::Succeed {
        id: row.deployment.unwrap(),
    }];
    server
        .store
        .propose(Command::Plan(Plan {
            deployments,
            ..Plan::default()
        }))
        .await
        .unwrap();
}

#[tokio::test]
async fn environment_is_created_by_a_deploy_or_by_setting_rules() {
    let server = upgraded().await;
    server.get(PROD).await.assert_problem(404, "OPT-1104");
    server.deploy(&["web"]).await;
    let environment = server.get(PROD).await.json();
    assert_eq!(
        (
            environment["workloads"][0]["name"].as_str(),
            environment["rules"]["protected"].as_bool()
        ),
        (Some("web"), Some(false))
    );
    put(&server, PROD, json!({"protected": true, "if_revision": 0}))
        .await
        .assert_problem(409, "OPT-1109");
    for bad in [
        json!({"windows": [{"cron": "* *", "duration": "1h"}]}),
        json!({"colour": "red"}),
        json!({"approve_within": "0s"}),
    ] {
        assert!(put(&server, PROD, bad).await.status >= 400);
    }
    let rules = json!({"description": "for customers", "protected": true, "maximum": {"copies": 2}, "if_revision": environment["revision"]});
    assert_eq!(put(&server, PROD, rules).await.status, 200);
    assert_eq!(
        put(&server, "/v1/projects/shop/envs/review", json!({}))
            .await
            .status,
        200
    );
    let listed = server.get("/v1/envs?project=shop&page_size=1").await.json();
    assert_eq!(listed["items"][0]["rules"]["description"], "for customers");
    let token = listed["next_page_token"].as_str().unwrap();
    let next = server
        .get(&format!(
            "/v1/envs?project=shop&page_size=1&page_token={token}"
        ))
        .await
        .json();
    assert_eq!(
        (
            next["items"][0]["name"].as_str(),
            next.get("next_page_token")
        ),
        (Some("review"), None)
    );
    // An environment in use cannot be removed; an unused one can.
    let delete = |path: &'static str| async {
        TestResponse::read(server.request("DELETE", path).send().await.unwrap()).await
    };
    delete(PROD).await.assert_problem(409, "OPT-1109");
    assert_eq!(
        delete("/v1/projects/shop/envs/review").await.json()["changed"],
        true
    );
    let mut shop = project(&["web"]);
    shop["workloads"]["web"]["copies"] = json!(3);
    let refused = server
        .post("/v1/deploy", &shop)
        .await
        .assert_problem(409, "OPT-1109");
    assert!(
        refused["detail"].as_str().unwrap().contains("maximum 2"),
        "{refused}"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_deployment_to_a_protected_environment_waits_for_an_approval() {
    let server = upgraded().await;
    put(&server, PROD, json!({"protected": true})).await;
    // The plan stays valid even though the approval deadline starts only with the deployment.
    let plan = server.post("/v1/plan", &project(&["web"])).await.json();
    assert!(
        plan["workloads"][0]["waits"]["message"]
            .as_str()
            .unwrap()
            .contains("approval"),
        "{plan}"
    );
    let mut bound = project(&["web"]);
    bound["if_plan"] = plan["digest"].clone();
    let deployed = server.post("/v1/deploy", &bound).await.json();
    let id = deployed["deployments"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(deployed["deployments"][0]["phase"], "held");
    let path = format!("{PROD}/workloads/web");
    server
        .post(&format!("{path}:promote"), &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    let approved = server
        .post(&format!("{path}:approve"), &json!({"reason": "looks good"}))
        .await;
    assert_eq!(approved.status, 200);
    let shown = server.get(&format!("/v1/deployments/{id}")).await.json();
    assert_eq!(
        (shown["phase"].as_str(), shown["approved_by"].as_str()),
        (Some("preparing"), Some("admin")),
        "{shown}"
    );
    server
        .post(&format!("{path}:approve"), &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    let state = server.store.state();
    assert_eq!(
        state
            .deployments
            .get(&id.parse::<optimus_common::DeploymentId>().unwrap())
            .unwrap()
            .phase,
        DeploymentPhase::Preparing
    );
    assert!(!state.workload(&key("web")).unwrap().stopped);
    server.stop().await;
}

#[tokio::test]
async fn promotion_applies_the_target_environments_overlay() {
    let server = upgraded().await;
    put(&server, PROD, json!({"defaults": {"cpu": 0.5}})).await;
    assert_eq!(
        server
            .post("/v1/deploy", &staging_request("./app one"))
            .await
            .status,
        200
    );
    let promote = |body: Value, query: &'static str| {
        let server = &server;
        async move { server.post(&format!("{PROD}:promote{query}"), &body).await }
    };
    promote(json!({"from": "staging"}), "")
        .await
        .assert_problem(409, "OPT-1109"); // no successful deployment yet
    promote(json!({"from": "prod"}), "")
        .await
        .assert_problem(400, "OPT-1101");
    promote(json!({"from": "staging", "workloads": ["api"]}), "")
        .await
        .assert_problem(404, "OPT-1104");
    mark_succeeded(&server, "staging").await;
    let dry_run = promote(json!({"from": "staging"}), "?dry_run=true")
        .await
        .json();
    assert_eq!(
        (
            &dry_run["plan"]["workloads"][0]["action"],
            &dry_run["releases"]["web"]["release"]
        ),
        (&json!("create"), &json!(1))
    );
    server
        .get(&format!("{PROD}/workloads/web"))
        .await
        .assert_problem(404, "OPT-1104");
    let digest = dry_run["plan"]["digest"].clone();
    promote(json!({"from": "staging", "if_plan": "another"}), "")
        .await
        .assert_problem(409, "OPT-1109");
    let done = promote(
        json!({"from": "staging", "workloads": ["web"], "if_plan": digest}),
        "",
    )
    .await;
    assert_eq!(done.status, 200, "{}", done.json());
    assert_eq!(
        done.json()["deployments"][0]["promoted_from"],
        json!({"environment": "staging", "release": 1})
    );
    let spec = server.get(&format!("{PROD}/workloads/web")).await.json()["spec"].clone();
    assert_eq!(
        (&spec["copies"], &spec["env"]["LEVEL"], &spec["dir"]),
        (&json!(3), &json!("warn"), &json!("/srv/shop"))
    );
    assert_eq!(
        spec["resources"]["cpu"],
        json!(0.5),
        "the environment's default applies when the file sets no cpu"
    );
    assert_eq!(
        promote(json!({"from": "staging"}), "").await.json()["unchanged"][0]["workload"],
        "web"
    );

    let diff = server
        .get("/v1/projects/shop/envs/staging/diff?to=prod")
        .await
        .json();
    let web = &diff["workloads"][0];
    assert_eq!(
        (&web["same_source"], &web["to"]["promoted_from"]["release"]),
        (&json!(true), &json!(1))
    );
    let fields: Vec<&str> = web["changes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|c| c["field"].as_str().unwrap())
        .collect();
    assert_eq!(fields, ["copies", "env.LEVEL", "resources.cpu"]);
    assert_eq!(diff["rules"][0]["field"], "defaults.cpu");
    server
        .get("/v1/projects/shop/envs/staging/diff?to=nowhere")
        .await
        .assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn release_reports_drift_from_its_project_file() {
    let server = upgraded().await;
    assert_eq!(
        server
            .post("/v1/deploy", &staging_request("./app"))
            .await
            .status,
        200
    );
    mark_succeeded(&server, "staging").await;
    let web = "/v1/projects/shop/envs/staging/workloads/web";
    let drift = |number: u64| {
        let server = &server;
        async move {
            let release = server.get(&format!("{web}/releases/{number}")).await.json();
            let text = |value: &Value| value.as_str().unwrap_or("unset").to_owned();
            let describe = |change: &Value| {
                ["field", "from", "to"]
                    .map(|part| text(&change[part]))
                    .join(" ")
            };
            release["drift"]
                .as_array()
                .map(|changes| changes.iter().map(describe).collect::<Vec<String>>())
        }
    };
    assert_eq!(drift(1).await, Some(vec![]));
    // Manual changes leave the project file as it was.
    assert_eq!(
        server
            .post(&format!("{web}:scale"), &json!({"copies": 4, "cpu": 0.5}))
            .await
            .status,
        200
    );
    assert_eq!(
        drift(2).await.unwrap(),
        ["copies 1 4", "resources.cpu 0.25 0.5"]
    );
    assert_eq!(
        drift(1).await,
        None,
        "only the current release reports drift"
    );
    let patched = server
        .request("PATCH", web)
        .json(&json!({"spec": {"env": {"LEVEL": "warn"}}}))
        .send()
        .await
        .unwrap();
    assert_eq!(patched.status(), 200);
    assert_eq!(
        drift(3).await.unwrap(),
        [
            "copies 1 4",
            "env.LEVEL \"debug\" \"warn\"",
            "resources.cpu 0.25 0.5"
        ]
    );
    assert_eq!(
        server
            .post("/v1/deploy", &staging_request("./app"))
            .await
            .status,
        200
    );
    assert_eq!(
        drift(4).await,
        Some(vec![]),
        "redeploying the file clears the drift"
    );
    server.stop().await;
}

#[tokio::test]
async fn projects_list_only_visible_environments() {
    let server = crate::users::start_upgraded().await;
    assert_eq!(server.deploy(&["web", "api"]).await.status, 200);
    for path in ["/v1/projects/shop/envs/dev", "/v1/projects/blog/envs/prod"] {
        assert_eq!(server.put(path, &json!({})).await.status, 200);
    }
    let all = server.get("/v1/projects?page_size=1").await.json();
    assert_eq!(
        (&all["items"][0]["name"], &all["total_size_estimate"]),
        (&json!("blog"), &json!(2)),
        "{all}"
    );
    let next = server
        .get(&format!(
            "/v1/projects?page_token={}",
            all["next_page_token"].as_str().unwrap()
        ))
        .await
        .json();
    let shop = &next["items"][0];
    assert_eq!(
        (
            &shop["environments"],
            &shop["workloads"],
            &shop["replicas_desired"]
        ),
        (&json!(["dev", "prod"]), &json!(2), &json!(6))
    );
    assert_eq!(server.get("/v1/projects/shop").await.json(), *shop);
    server
        .add_user("ana", &[("viewer", Some("shop"), Some("dev"))])
        .await;
    let ana = server.create_api_key("ana", json!({})).await;
    let hers = server.request_as(&ana, "GET", "/v1/projects").await.json();
    assert_eq!(
        (
            hers["items"].as_array().unwrap().len(),
            &hers["items"][0]["environments"]
        ),
        (1, &json!(["dev"])),
        "{hers}"
    );
    assert_eq!(
        server
            .request_as(&ana, "GET", "/v1/projects/shop")
            .await
            .json()["workloads"],
        0
    );
    server
        .request_as(&ana, "GET", "/v1/projects/blog")
        .await
        .assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn all_secrets_resolves_in_the_workloads_environment() {
    let server = upgraded().await;
    for path in [
        "staging/secrets/URL",
        "staging/secrets/KEY",
        "staging/secrets/LEVEL",
        "prod/secrets/URL",
        "prod/secrets/MORE",
    ] {
        assert_eq!(
            put(
                &server,
                &format!("/v1/projects/shop/envs/{path}"),
                json!({"value": "x"})
            )
            .await
            .status,
            200,
            "{path}"
        );
    }
    let mut request = staging_request("./app");
    request["unsaid"]["web"]["secrets"] = json!(true);
    request["source"] = json!(
        request["source"]
            .as_str()
            .unwrap()
            .replace("replicas = 1", "replicas = 1\nsecrets = \"all\"")
    );
    assert_eq!(server.post("/v1/deploy", &request).await.status, 200);
    let staging = server
        .get("/v1/projects/shop/envs/staging/workloads/web")
        .await
        .json();
    assert_eq!(
        staging["spec"]["secrets"],
        json!(["KEY", "URL"]),
        "LEVEL is excluded because the spec sets it as an environment variable"
    );
    mark_succeeded(&server, "staging").await;

    // The release needs its staging secrets in prod too. Without them the promotion fails and names the missing one.
    let refused = server
        .post(&format!("{PROD}:promote"), &json!({"from": "staging"}))
        .await
        .assert_problem(409, "OPT-2518");
    assert_eq!(refused["detail"], "secret KEY not found in shop/prod");
    server
        .get(&format!("{PROD}/workloads/web"))
        .await
        .assert_problem(404, "OPT-1104");
    assert_eq!(
        put(
            &server,
            "/v1/projects/shop/envs/prod/secrets/KEY",
            json!({"value": "x"})
        )
        .await
        .status,
        200
    );
    assert_eq!(
        server
            .post(&format!("{PROD}:promote"), &json!({"from": "staging"}))
            .await
            .status,
        200
    );
    let prod = server.get(&format!("{PROD}/workloads/web")).await.json();
    assert_eq!(prod["spec"]["secrets"], json!(["KEY", "URL", "MORE"]));
    server.stop().await;
}

#[tokio::test]
async fn promotion_never_gives_a_mount_source_another_volume() {
    let server = upgraded().await;
    join_node(&server.store).await;
    for (environment, source) in [("prod", "./data"), ("staging", "data")] {
        let volume = format!("/v1/projects/shop/envs/{environment}/volumes/data");
        let created = server.put(&volume, &json!({"node": "host-1"})).await;
        assert!(created.status < 300, "{}", created.json());
        let mut request = staging_request("./app");
        request["environment"] = json!(environment);
        request["workloads"]["web"]["placement"]["volumes"] = json!(["data"]);
        request["source"] =
            json!("project = 'shop'\n[service.web]\nrun = './app'\nvolumes = ['data']\n");
        request["volume_sources"] = json!([{"source": source, "volume": "data"}]);
        let response = server.post("/v1/deploy", &request).await;
        assert_eq!(response.status, 200, "{}", response.json());
    }
    mark_succeeded(&server, "staging").await;
    let refused = server
        .post(&format!("{PROD}:promote"), &json!({"from": "staging"}))
        .await;
    refused.assert_problem(409, "OPT-1109");
    assert!(refused.json().to_string().contains("./data"));
    server.stop().await;
}

#[tokio::test]
async fn promotion_of_listed_releases_ignores_later_ones() {
    let server = upgraded().await;
    for run in ["./app one", "./app two"] {
        assert_eq!(
            server
                .post("/v1/deploy", &staging_request(run))
                .await
                .status,
            200
        );
        mark_succeeded(&server, "staging").await;
    }
    let path = format!("{PROD}:promote");
    server
        .post(
            &path,
            &json!({"from": "staging", "releases": {"web": 1}, "release": 2}),
        )
        .await
        .assert_problem(400, "OPT-1101");
    server
        .post(
            &path,
            &json!({"from": "staging", "releases": {"web": 1, "api": 1}}),
        )
        .await
        .assert_problem(404, "OPT-1104");
    server
        .get(&format!("{PROD}/workloads/web"))
        .await
        .assert_problem(404, "OPT-1104");
    let done = server
        .post(&path, &json!({"from": "staging", "releases": {"web": 1}}))
        .await
        .json();
    assert_eq!(
        done["deployments"][0]["promoted_from"],
        json!({"environment": "staging", "release": 1})
    );
    server.stop().await;
}

#[tokio::test]
async fn automatic_cpu_adapts_to_the_environment_but_an_explicit_range_does_not() {
    let mut automatic = staging_request("./app");
    automatic["workloads"]["web"]["resources"]["cpu"] = json!(2);
    automatic["workloads"]["web"]["resources"]["cpu_request"] = json!(0.05);
    let mut explicit = automatic.clone();
    explicit["unsaid"]["web"]["cpu"] = json!(false);
    let deploy = async |server: &TestServer| {
        assert_eq!(server.post("/v1/deploy", &automatic).await.status, 200);
        let state = server.store.state();
        let newest = state
            .releases
            .values()
            .max_by_key(|release| release.number)
            .unwrap();
        newest.spec.resources.cpu_range().to_string()
    };

    let server = upgraded().await;
    for (rules, cpu) in [
        (json!({}), "0.05..2"),
        (json!({"defaults": {"cpu": 4, "cpu_request": 1}}), "1..4"),
        (json!({"maximum": {"cpu": 1}}), "0.05..1"),
    ] {
        put(&server, "/v1/projects/shop/envs/staging", rules).await;
        assert_eq!(deploy(&server).await, cpu);
        mark_succeeded(&server, "staging").await;
    }
    assert_ne!(server.post("/v1/deploy", &explicit).await.status, 200);
    server.stop().await;
}

/// Deploys `web` and `api` to prod from one upload, and finishes the deployments of `finished`.
async fn deploy_pair(server: &TestServer, content: &[u8], finished: &[&str]) {
    let digest = optimus_host::bundle::compute_digest(content).unwrap().0;
    let path = format!("/v1/artifacts/{digest}?offset=0&size={}", content.len());
    let uploaded = crate::artifacts::put(server, &path, content).await;
    assert_eq!(uploaded.json()["stored"], true);
    let mut request = project(&["web", "api"]);
    for name in ["web", "api"] {
        request["workloads"][name]["artifact"] = json!(digest);
    }
    let response = server.post("/v1/deploy", &request).await;
    assert_eq!(response.status, 200, "{}", response.json());
    for name in finished {
        let id = server
            .store
            .state()
            .workload(&key(name))
            .unwrap()
            .deployment
            .unwrap();
        let plan = Plan {
            deployments: vec![DeploymentStep::Succeed { id }],
            ..Plan::default()
        };
        server.store.propose(Command::Plan(plan)).await.unwrap();
    }
}

#[tokio::test]
async fn promotion_without_the_migration_of_its_deploy_needs_force() {
    let server = upgraded().await;
    let path = "/v1/projects/shop/envs/qa:promote";
    let promote = async |request: Value| server.post(path, &request).await.status;
    for version in [1, 2] {
        let source = format!(
            "[job.migrate]\nrun = 'migrate {version}'\n[service.web]\nrun = 'serve {version}'\nafter = ['migrate']\n"
        );
        let body = json!({"source": source, "project": "shop", "environment": "prod"});
        let read = server.post("/v1/project-files:read", &body).await.json();
        assert_eq!(
            server.post("/v1/deploy", &read["request"]).await.status,
            200
        );
        for name in ["migrate", "web"] {
            let id = server.store.state().workloads[&key(name)]
                .deployment
                .unwrap();
            let plan = Plan {
                deployments: vec![DeploymentStep::Succeed { id }],
                ..Plan::default()
            };
            server.store.propose(Command::Plan(plan)).await.unwrap();
        }
        if version == 1 {
            assert_eq!(promote(json!({"from": "prod"})).await, 200);
        }
    }
    for (workload, status) in [("web", 409), ("migrate", 200), ("web", 200)] {
        let request = json!({"from": "prod", "workloads": [workload]});
        assert_eq!(promote(request).await, status, "{workload}");
    }
    server.stop().await;
}

#[tokio::test]
async fn promotion_of_a_partly_finished_deploy_needs_force() {
    let server = upgraded().await;
    deploy_pair(&server, b"one", &["web", "api"]).await;
    deploy_pair(&server, b"two", &["api"]).await;
    let path = "/v1/projects/shop/envs/qa:promote";
    let refused = server
        .post(path, &json!({"from": "prod"}))
        .await
        .assert_problem(409, "OPT-1109");
    let detail = "shop/prod/web has not finished the deploy that api runs";
    assert!(
        refused["detail"].as_str().unwrap().contains(detail),
        "{refused}"
    );
    server
        .get("/v1/projects/shop/envs/qa/workloads/api")
        .await
        .assert_problem(404, "OPT-1104");
    let forced = server
        .post(path, &json!({"from": "prod", "force": true}))
        .await;
    assert_eq!(forced.status, 200, "{}", forced.json());
    assert!(forced.json()["warnings"].to_string().contains(detail));
    server.stop().await;
}

#[tokio::test]
async fn stop_reports_the_held_deployments_that_it_cancels() {
    let server = upgraded().await;
    put(&server, PROD, json!({"protected": true})).await;
    deploy_pair(&server, b"one", &[]).await;
    let stopped = server
        .post(&format!("{PROD}/workloads/web:stop"), &json!({}))
        .await
        .json();
    assert!(
        stopped["report"]["removals"]
            .to_string()
            .contains("held deployment of api"),
        "{stopped}"
    );
    assert_eq!(
        server.store.state().workload(&key("api")).unwrap().held,
        None
    );
    server.stop().await;
}

#[tokio::test]
async fn promotion_of_compose_values_and_host_paths_needs_force() {
    let server = upgraded().await;
    for environment in ["prod", "staging"] {
        let source = format!(
            "# Generated from compose.yaml by `optimus import`.\nproject = 'shop'\n[service.web]\nimage = 'app:1'\n\
             env.DB_HOST = 'db-{environment}'\ncontainer.mounts = ['/srv/{environment}:/d']\n"
        );
        let context = optimus_common::spec::ParseContext {
            default_project: None,
            base_dir: "/srv/shop".into(),
            environment: optimus_common::Name::new(environment).ok(),
        };
        let parsed = optimus_common::spec::parse_toml("optimus.toml", &source, &context).unwrap();
        let mut request = serde_json::to_value(&parsed.spec).unwrap();
        request["source"] = json!(source);
        request["volume_sources"] = json!([]);
        let response = server.post("/v1/deploy", &request).await;
        assert_eq!(response.status, 200, "{}", response.json());
        mark_succeeded(&server, environment).await;
    }
    for (target, cause) in [
        ("prod", "variable DB_HOST"),
        ("prod", "writable host path /srv/staging"),
        ("new", "writable host path /srv/staging"),
    ] {
        let path = format!("/v1/projects/shop/envs/{target}:promote");
        let refused = server.post(&path, &json!({"from": "staging"})).await;
        assert_eq!(refused.status, 409, "{}", refused.json());
        assert!(refused.json().to_string().contains(cause));
    }
    for force in [true, false] {
        let response = server
            .post(
                &format!("{PROD}:promote"),
                &json!({"from": "staging", "force": force}),
            )
            .await;
        assert_eq!(response.status, 200, "{}", response.json());
        assert_eq!(
            response.json()["warnings"].to_string().contains("DB_HOST"),
            force
        );
    }
    server.stop().await;
}
