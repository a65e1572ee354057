//! Workloads that were dropped from their project file.

use serde_json::{Value, json};

use crate::jobs_and_nodes::upgraded;
use crate::leader::Cluster;
use crate::support::{TestServer, WEB, key, project, read_project_file};

async fn dropped(server: &TestServer, path: &str, file: &str, names: &[&str]) -> Value {
    let mut body = project(names);
    body["file"] = json!(file);
    let response = server.post(path, &body).await;
    assert_eq!(response.status, 200, "{}", response.json());
    response.json()["dropped"].clone()
}

#[tokio::test]
async fn only_workloads_of_the_same_file_are_dropped() {
    let server = upgraded().await;
    assert_eq!(server.deploy(&["manual"]).await.status, 200);
    assert_eq!(
        dropped(
            &server,
            "/v1/deploy",
            "shop:optimus.toml",
            &["mailer", "billing", "db"]
        )
        .await,
        Value::Null
    );
    // The database moves to another file without any change.
    assert_eq!(
        dropped(&server, "/v1/deploy", "shop:db.toml", &["db"]).await,
        Value::Null
    );
    for path in [
        "/v1/plan",
        "/v1/deploy?dry_run=true",
        "/v1/deploy",
        "/v1/deploy",
    ] {
        assert_eq!(
            dropped(&server, path, "shop:optimus.toml", &["sender"]).await,
            json!([key("billing"), key("mailer")]),
            "{path}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn profile_exempts_only_the_workloads_that_it_skips() {
    let server = upgraded().await;
    for (selection, names, expected) in [
        ("", &["web", "gone", "debug"][..], Value::Null),
        ("#0123456789abcdef", &["web", "gone"][..], Value::Null),
        ("#skip=debug", &["web"][..], json!([key("gone")])),
        ("", &["gone", "debug"][..], json!([key("web")])),
    ] {
        let file = format!("shop:compose.yaml{selection}");
        assert_eq!(
            dropped(&server, "/v1/deploy", &file, names).await,
            expected,
            "{file}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn success_stops_dropped_workloads_except_databases_and_referenced_services() {
    let cluster = Cluster::start().await;
    let deploy = async |text: &str| {
        let mut request = json!(read_project_file(text, "prod"));
        request["file"] = json!("shop:optimus.toml");
        post_expecting(&cluster.server, "/v1/deploy", &request, 200).await
    };
    let running = || {
        let state = cluster.server.store.state();
        let names = ["api", "db", "mailer", "web"].into_iter();
        Vec::from_iter(names.filter(|name| state.allocs_of(&key(name)).any(|alloc| alloc.run)))
    };
    let web = "[service.web]\nimage = 'web:1'\nenv.API = '{{ services.api }}'\n";
    let others = "[service.api]\nimage = 'api:1'\nport = 80\n[service.mailer]\nimage = 'mailer:1'\n\
        [database.db]\nengine = 'postgres'\nversion = 17\n";
    deploy(&format!("{web}{others}")).await;
    cluster.settle().await;

    let rest = web.replace("web:1", "web:2");
    assert_eq!(deploy(&rest).await["kept_running"], json!(["api", "db"]));
    post_expecting(&cluster.server, &format!("{WEB}:abort"), &json!({}), 200).await;
    cluster.settle().await;
    assert_eq!(running(), ["api", "db", "mailer", "web"]);

    deploy(&rest).await;
    cluster.settle().await;
    assert_eq!(running(), ["api", "db", "web"]);
    cluster.server.stop().await;
}

const PROD: &str = "/v1/projects/shop/envs/prod";
const SHARED: &str = "volumes = ['shared data at /d']";

async fn post_expecting(server: &TestServer, path: &str, body: &Value, status: u16) -> Value {
    let response = server.post(path, body).await;
    assert_eq!(response.status, status, "{path}: {}", response.json());
    if status == 409 {
        assert!(response.json().to_string().contains("would both write"));
    }
    response.json()
}

/// Returns the deploy of a project file whose services all have the same `storage`.
async fn writers(server: &TestServer, names: &[&str], storage: &str, file: Option<&str>) -> Value {
    let sections: Vec<String> = names
        .iter()
        .map(|name| format!("[service.{name}]\nimage = 'db:1'\n{storage}\n"))
        .collect();
    let body = json!({"source": sections.concat(), "project": "shop", "environment": "prod"});
    let mut request =
        post_expecting(server, "/v1/project-files:read", &body, 200).await["request"].clone();
    if let Some(file) = file {
        request["file"] = json!(file);
    }
    request
}

#[tokio::test]
async fn old_and_new_name_never_write_to_one_directory() {
    let host_path = "container.mounts = ['/srv/data:/d']";
    for (storage, file) in [(SHARED, Some("f")), (SHARED, None), (host_path, Some("f"))] {
        let server = upgraded().await;
        let first = writers(&server, &["db", "peer"], storage, file).await;
        post_expecting(&server, "/v1/deploy?dry_run=true&pull=true", &first, 200).await;
        assert!(server.store.state().workload(&key("db")).is_none());
        post_expecting(&server, "/v1/deploy", &first, 200).await;
        let renamed = writers(&server, &["pg", "peer"], storage, file).await;
        post_expecting(&server, "/v1/deploy?dry_run=true", &renamed, 409).await;
        post_expecting(&server, "/v1/deploy", &renamed, 409).await;
        post_expecting(
            &server,
            &format!("{PROD}/workloads/db:stop"),
            &json!({}),
            200,
        )
        .await;
        post_expecting(&server, "/v1/deploy", &renamed, 200).await;
        for (action, status) in [
            ("db:restart", 409),
            ("peer:stop", 200),
            ("peer:restart", 200),
            ("pg:stop", 200),
            ("db:restart", 200),
        ] {
            post_expecting(
                &server,
                &format!("{PROD}/workloads/{action}"),
                &json!({}),
                status,
            )
            .await;
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn renaming_the_file_too_does_not_allow_a_second_writer() {
    for (old, new, peer) in [
        ("r:docker-compose.yml", "r:compose.yaml", None),
        ("/a/compose.yaml", "/b/compose.yaml", None),
        ("/a/optimus.toml", "/b/optimus.toml", Some("peer")),
    ] {
        let server = upgraded().await;
        for (name, file, status) in [("db", old, 200), ("pg", new, 409)] {
            let names: Vec<&str> = peer.into_iter().chain([name]).collect();
            let request = writers(&server, &names, SHARED, Some(file)).await;
            post_expecting(&server, "/v1/deploy", &request, status).await;
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn other_files_profiles_and_readers_may_share_a_directory() {
    let server = upgraded().await;
    let reader = format!("{SHARED}\ncontainer.read_only_volumes = ['data']");
    for (name, storage, file) in [
        ("db", SHARED, "f"),
        ("other", SHARED, "g"),
        ("debug", SHARED, "f#skip=db"),
        ("reader", reader.as_str(), "f"),
    ] {
        let request = writers(&server, &[name], storage, Some(file)).await;
        post_expecting(&server, "/v1/deploy", &request, 200).await;
    }
    server.stop().await;
}
