//! Settings that are changed outside the project file, and the reports about them.

use serde_json::{Value, json};

use crate::alerts::send_as;
use crate::environments::mark_succeeded;
use crate::host_owners::key_of;
use crate::jobs_and_nodes::upgraded;
use crate::support::{TestServer, key, project};

const WEB: &str = "/v1/projects/shop/envs/prod/workloads/web";
const SETTINGS: &str = "/v1/projects/shop/envs/prod/workloads/web/settings";

async fn post(server: &TestServer, path: &str, body: Value) -> Value {
    let response = server.post(path, &body).await;
    assert_eq!(response.status, 200, "{path}: {}", response.json());
    response.json()
}

async fn deployed() -> TestServer {
    let server = upgraded().await;
    post(&server, "/v1/deploy", project(&["web"])).await;
    mark_succeeded(&server, "prod").await;
    server
}

#[tokio::test]
async fn an_edit_changes_one_workload_and_keeps_its_scale() {
    let server = deployed().await;
    post(&server, "/v1/deploy", project(&["web", "db"])).await;
    post(&server, &format!("{WEB}:scale"), json!({"replicas": 3})).await;
    let settings = server.get(SETTINGS).await.json();
    let text = format!("{}env.MODE = 'fast'\n", settings["toml"].as_str().unwrap());
    let edit = json!({"toml": text, "if_release": settings["release"]});
    let changes = json!([{"field": "env.MODE", "to": "\"fast\""}]);

    let preview = post(&server, &format!("{SETTINGS}?dry_run=true"), edit.clone()).await;
    assert_eq!(preview["plan"]["reports"]["web"]["changes"], changes);
    assert_eq!(server.get(SETTINGS).await.json(), settings);

    // Another user scales the workload while the editor is open.
    post(&server, &format!("{WEB}:scale"), json!({"replicas": 2})).await;
    assert_eq!(
        post(&server, SETTINGS, edit.clone()).await["report"]["changes"],
        changes
    );
    let state = server.store.state();
    assert_eq!(state.workload(&key("db")).unwrap().newest, 1);
    assert_eq!(state.workload(&key("web")).unwrap().replicas, 2);
    assert_eq!(
        server.get(SETTINGS).await.json()["overrides_toml"],
        "env.MODE = \"fast\"\n"
    );
    assert_eq!(server.post(SETTINGS, &edit).await.status, 409);

    let pinned = post(&server, SETTINGS, json!({"set": {"replicas": 2}})).await;
    assert_eq!(pinned["report"]["overrides"][1]["field"], "replicas");
    let reset = post(&server, SETTINGS, json!({"reset_all": true})).await;
    assert_eq!(reset["report"]["overrides"], json!([]));
    server.stop().await;
}

#[tokio::test]
async fn plans_deploys_and_rollbacks_report_overrides_and_removals() {
    let server = deployed().await;
    let ana = key_of(&server, "ana", "developer", &["prod"]).await;
    let edit = json!({"set": {"cpu": 0.2}, "add": {"domain": ["shop.test"]}});
    let added = send_as(&server, &ana, "POST", SETTINGS, edit).await.json();
    assert_eq!(added["dns_records"][0]["name"], "shop.test", "{added}");
    mark_succeeded(&server, "prod").await;

    let plan = post(&server, "/v1/plan", project(&["web"])).await;
    assert_eq!(plan["workloads"][0]["changes"], json!([]));
    let mut file = project(&["web"]);
    file["workloads"]["web"]["resources"]["cpu"] = json!(0.3);
    for path in ["/v1/plan", "/v1/deploy"] {
        let response = post(&server, path, file.clone()).await;
        let report = &response["reports"]["web"];
        assert_eq!(
            report["changes"],
            json!([{"field": "cpu", "from": "0.2", "to": "0.3"}])
        );
        assert_eq!(report["overrides"][0]["field"], "domain.shop.test");
        assert!(
            report["replaced"][0]["author"]
                .as_str()
                .unwrap()
                .contains("ana"),
            "{report}"
        );
    }
    mark_succeeded(&server, "prod").await;

    let preview = server.get(&format!("{WEB}/changes?to=1")).await.json();
    assert_eq!(preview["removals"], json!(["removes the domain shop.test"]));
    let rollback = post(&server, &format!("{WEB}:rollback"), json!({"to": 1})).await;
    assert_eq!(rollback["report"]["removals"], json!([]));
    assert_eq!(
        rollback["report"]["overrides"][0]["field"],
        "domain.shop.test"
    );
    server.stop().await;
}

#[tokio::test]
async fn an_edit_passes_the_checks_of_a_deploy() {
    let server = deployed().await;
    let viewer = key_of(&server, "vera", "viewer", &["prod"]).await;
    let operator = key_of(&server, "otto", "operator", &["prod"]).await;
    let edit = json!({"set": {"env.A": "1"}});
    assert_eq!(
        send_as(&server, &viewer, "POST", SETTINGS, edit.clone())
            .await
            .status,
        403
    );
    for (body, status) in [
        (json!({}), 400),
        (json!({"toml": "name = 'web'"}), 400),
        (json!({"set": {"memory": "much"}}), 422),
        (json!({"reset": ["memory"]}), 422),
        (json!({"add": {"secrets": ["MISSING"]}}), 409),
    ] {
        assert_eq!(server.post(SETTINGS, &body).await.status, status, "{body}");
    }
    let rules = json!({"protected": true});
    let protected = send_as(
        &server,
        &operator,
        "PUT",
        "/v1/projects/shop/envs/prod",
        rules,
    )
    .await;
    assert_eq!(protected.status, 200);
    assert_eq!(
        post(&server, SETTINGS, edit).await["deployments"][0]["phase"],
        "held"
    );
    assert_eq!(
        server.store.state().workload(&key("web")).unwrap().release,
        1
    );

    // The requester can preview a further edit.
    let preview = post(
        &server,
        &format!("{SETTINGS}?dry_run=true"),
        json!({"set": {"env.B": "1"}}),
    )
    .await;
    assert_eq!(preview["report"]["overrides"][1]["author"], "admin token");

    // A file that replaces the waiting edit says so.
    let mut file = project(&["web"]);
    file["workloads"]["web"]["env"] = json!({"A": "2"});
    for path in ["/v1/plan", "/v1/deploy"] {
        let response = post(&server, path, file.clone()).await;
        assert_eq!(
            response["reports"]["web"]["replaced"][0]["field"], "env.A",
            "{path}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn promotion_keeps_only_the_overrides_of_its_target() {
    let server = deployed().await;
    let edit = json!({"set": {"env.PROD": "1"}, "add": {"domain": ["shop.test"]}});
    post(&server, SETTINGS, edit).await;
    let mut file = project(&["web"]);
    file["environment"] = json!("staging");
    file["workloads"]["web"]["env"] = json!({"FILE": "1"});
    post(&server, "/v1/deploy", file).await;
    let edit = json!({"set": {"env.STAGING": "1"}, "unset": ["env.FILE"]});
    post(&server, &SETTINGS.replace("prod", "staging"), edit).await;
    mark_succeeded(&server, "staging").await;

    post(
        &server,
        "/v1/projects/shop/envs/prod:promote",
        json!({"from": "staging"}),
    )
    .await;
    let settings = server.get(SETTINGS).await.json();
    assert_eq!(settings["values"]["env"], json!({"FILE": "1", "PROD": "1"}));
    assert_eq!(settings["overrides"][0]["field"], "domain.shop.test");
    server.stop().await;
}

#[tokio::test]
async fn overridden_variable_hides_a_secret_of_its_name() {
    let server = deployed().await;
    post(&server, SETTINGS, json!({"set": {"env.URL": "plain"}})).await;
    let operator = key_of(&server, "otto", "operator", &["prod"]).await;
    let path = "/v1/projects/shop/envs/prod/secrets/URL";
    let stored = send_as(&server, &operator, "PUT", path, json!({"value": "x"})).await;
    assert_eq!(stored.status, 200);
    let mut file = project(&["web"]);
    file["unsaid"] = json!({"web": {"secrets": true}});
    post(&server, "/v1/deploy", file.clone()).await;
    assert_eq!(
        post(&server, "/v1/deploy", file).await["deployments"],
        json!([])
    );
    let web = server
        .get("/v1/projects/shop/envs/prod/workloads/web")
        .await
        .json();
    assert_eq!(web["spec"]["env"]["URL"], "plain");
    assert!(web["spec"]["secrets"].as_array().is_none_or(Vec::is_empty));
    server.stop().await;
}

#[tokio::test]
async fn only_an_edit_that_adds_a_secret_selects_its_newest_version() {
    let server = deployed().await;
    let operator = key_of(&server, "otto", "operator", &["prod"]).await;
    let path = "/v1/projects/shop/envs/prod/secrets/KEY";
    for (value, edit, version) in [
        ("one", json!({"add": {"secrets": ["KEY"]}}), 1),
        ("two", json!({"set": {"env.OTHER": "1"}}), 1),
        ("two", json!({"add": {"secrets": ["KEY"]}}), 2),
        ("three", json!({"unset": ["env.OTHER"]}), 2),
    ] {
        let stored = send_as(&server, &operator, "PUT", path, json!({"value": value})).await;
        assert_eq!(stored.status, 200);
        let changed = post(&server, SETTINGS, edit).await;
        let release = format!("{WEB}/releases/{}", changed["deployments"][0]["release"]);
        assert_eq!(server.get(&release).await.json()["secrets"]["KEY"], version);
    }
    server.stop().await;
}

#[tokio::test]
async fn shared_variables_reach_image_services_and_replace_only_defaults() {
    let server = deployed().await;
    let path = "/v1/projects/shop/envs/prod/variables";
    let deploy = async |name: &str| {
        let mut file = project(&[name]);
        file["workloads"][name] = image(name, "env.OWN = 'file'\nenv_defaults.MODE = 'sandbox'");
        post(&server, "/v1/deploy", file).await;
    };
    deploy("old").await;
    let set = json!({"set": {"MODE": "live", "OWN": "shared", "REGION": "eu"}});
    assert_eq!(post(&server, path, set).await["workloads"], json!(["old"]));
    deploy("new").await;
    for name in ["old", "new"] {
        let path = format!("/v1/projects/shop/envs/prod/workloads/{name}");
        assert_eq!(
            server.get(&path).await.json()["spec"]["env"],
            json!({"MODE": "live", "OWN": "file", "REGION": "eu"})
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn only_an_administrator_includes_or_exempts_a_host_path() {
    let server = upgraded().await;
    let mut file = project(&["web"]);
    file["workloads"]["web"] = image("web", "container.mounts = ['/srv/uploads/:/uploads']");
    post(&server, "/v1/deploy", file).await;
    let listed = async || server.get("/v1/backups").await.json()["items"][0].clone();
    assert_eq!(listed().await["unprotected_paths"], json!(["/srv/uploads"]));
    assert_eq!(listed().await["protection"]["state"], "host_path");

    let choose = format!("{WEB}:choose-host-path");
    let body = |path: &str, choice: &str| json!({"path": path, "choice": choice});
    let include = body("/srv/uploads", "include");
    let admin = key_of(&server, "ada", "admin", &["prod"]).await;
    assert_eq!(
        send_as(&server, &admin, "POST", &choose, include.clone())
            .await
            .status,
        403
    );
    assert_eq!(
        server.post(&choose, &body("/etc", "include")).await.status,
        409
    );

    assert_eq!(post(&server, &choose, include).await["listed"], false);
    let directories = json!({"backup.directories": ["/srv/uploads"]});
    post(&server, SETTINGS, json!({"add": directories})).await;
    assert_eq!(listed().await["protection"]["state"], "no_backup");

    assert_eq!(
        post(&server, &choose, body("/srv/uploads", "exempt")).await["listed"],
        true
    );
    post(&server, SETTINGS, json!({"remove": directories})).await;
    assert_eq!(listed().await["protection"]["state"], "turned_off");
    server.stop().await;
}

/// Returns the spec of an image service with these `settings`.
fn image(name: &str, settings: &str) -> Value {
    let context = optimus_common::spec::ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: "/srv".into(),
        environment: "prod".parse().ok(),
    };
    let text = format!("name = '{name}'\nimage = 'app:1'\n{settings}");
    let parsed = optimus_common::spec::parse_toml("optimus.toml", &text, &context).unwrap();
    json!(parsed.spec.workloads)[name].take()
}
