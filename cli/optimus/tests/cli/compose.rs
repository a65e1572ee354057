//! Tests of the commands that take Compose files.

use optimus_api_types::v1::DeployResponse;
use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::*;

const COMPOSE: &str = "name: shop\nservices:\n  db:\n    image: postgres:${TAG}\n    environment: [POSTGRES_PASSWORD]\n";
const SECRET: &str = "/v1/projects/shop/envs/dev/secrets/POSTGRES_PASSWORD";

#[test]
fn deploy_of_a_compose_directory_stores_its_passwords_as_secrets() {
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", "/v1/deploy") => Reply::json(DeployResponse {
            stored_secrets: vec!["POSTGRES_PASSWORD".into()],
            ..DeployResponse::default()
        }),
        _ => Reply::problem(404, "OPT-1104", &request.target),
    });
    let cli = TestEnv::with(&fake);
    cli.write("work/compose.yaml", COMPOSE);
    cli.write("work/.env", "TAG=17\nPOSTGRES_PASSWORD=hunter2\n");
    cli.run(&["deploy", "compose.yaml", "--dry-run"]).expect(0);

    let output = cli.run(&["deploy", "--no-wait"]).expect(0);
    let request = fake.requests_to("POST", "/v1/deploy").pop().unwrap().body;
    assert_eq!(request["secrets"], json!({"POSTGRES_PASSWORD": "hunter2"}));
    let sent = request["workloads"].to_string();
    assert!(
        sent.contains("postgres:17")
            && sent.contains("secret.POSTGRES_PASSWORD")
            && !sent.contains("hunter2"),
        "{sent}"
    );
    assert!(
        output
            .err
            .contains("stored secret POSTGRES_PASSWORD from .env")
            && !output.err.contains("hunter2"),
        "{}",
        output.err
    );
}

#[test]
fn import_merges_files_and_takes_profiles_and_env_files() {
    let cli = TestEnv::new();
    cli.write("work/compose.yaml", COMPOSE);
    cli.write(
        "work/extra.yaml",
        "services:\n  admin:\n    image: adminer\n    profiles: [tools]\n",
    );
    cli.write("work/prod.env", "TAG=16\n");
    let output = cli
        .run(&[
            "import",
            "compose.yaml",
            "extra.yaml",
            "--profile",
            "tools",
            "--env-file",
            "prod.env",
            "--print",
        ])
        .expect(0);
    assert!(
        output.out.contains("postgres:16") && output.out.contains("[service.admin]"),
        "{}",
        output.out
    );
    assert!(
        output.err.contains("POSTGRES_PASSWORD: no value was found"),
        "{}",
        output.err
    );
    assert!(
        cli.run(&["validate", "compose.yaml"])
            .expect(2)
            .err
            .contains("not a valid image reference")
    );
}

/// Serves an environment that has the secret `STORED_TOKEN`, and accepts every deploy and secret.
fn cluster_with_one_secret() -> FakeApi {
    let secret = json!({
        "project": "shop", "environment": "dev", "name": "STORED_TOKEN", "version": 1,
        "created_at": optimus_common::Timestamp(1), "versions": [], "readers": [],
    });
    FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("POST", "/v1/deploy") => Reply::json(DeployResponse::default()),
            ("GET", "/v1/secrets") => Reply::json(json!({ "items": [secret], "index": 1 })),
            ("PUT", _) => Reply::json(
                json!({ "index": 1, "changed": true, "secret": secret, "restarted": [] }),
            ),
            _ => Reply::problem(404, "OPT-1104", &request.target),
        },
    )
}

#[test]
fn preview_names_the_secrets_to_store_and_unset_passwords_stay_optional() {
    let fake = cluster_with_one_secret();
    let cli = TestEnv::with(&fake);
    cli.write("work/compose.yaml", "name: shop\nservices:\n  web: { image: x, env_file: .env, environment: [STORED_TOKEN, OTHER_TOKEN] }\n");
    cli.write("work/.env", "POSTGRES_PASSWORD=hunter2\n");
    let output = cli.run(&["deploy", "--dry-run"]).expect(0);
    assert!(
        output
            .err
            .contains("would store secret POSTGRES_PASSWORD from .env"),
        "{}",
        output.err
    );
    cli.run(&["deploy", "--no-wait"]).expect(0);
    let requests = fake.requests_to("POST", "/v1/deploy");
    assert_eq!(
        requests.last().unwrap().body["workloads"]["web"]["env"],
        json!({ "POSTGRES_PASSWORD": "{{ secret.POSTGRES_PASSWORD }}", "STORED_TOKEN": "{{ secret.STORED_TOKEN }}" })
    );
}

#[test]
fn secret_import_finds_the_compose_project_and_skips_other_settings() {
    let fake = cluster_with_one_secret();
    let cli = TestEnv::with(&fake);
    cli.write("work/compose.yaml", COMPOSE);
    cli.write("work/.env", "POSTGRES_PASSWORD=hunter2\nSENDER=\nPORT=80\n");
    let output = cli.run(&["secret", "import", ".env"]).expect(0);
    assert_eq!(fake.requests_to("PUT", SECRET)[0].body["value"], "hunter2");
    assert!(
        output.err.contains("SENDER: its value is empty")
            && output.err.contains("imported 1 secret"),
        "{}",
        output.err
    );
}

#[test]
fn flag_selects_the_compose_files_beside_a_dockerfile() {
    let cli = TestEnv::new();
    cli.write("work/Dockerfile", "FROM base:1\n");
    cli.write(
        "work/compose.yaml",
        "services:\n  site: { image: 'base:1', logging: { driver: none } }\n",
    );
    cli.write(
        "work/compose.override.yaml",
        "services:\n  site: { image: 'base:2' }\n",
    );
    assert!(
        cli.run(&["validate"])
            .expect(0)
            .err
            .contains("add --compose")
    );
    let output = cli.run(&["validate", "--compose"]).expect(0);
    assert!(
        output.out.contains("base:2")
            && output.err.contains("--all-notes")
            && !output.err.contains("site.logging"),
        "{output:?}"
    );
    assert!(
        cli.run(&["validate", "--compose", "--all-notes"])
            .expect(0)
            .err
            .contains("site.logging")
    );
    cli.write("work/STACK.YML", "services:\n  site: { image: 'base:3' }\n");
    assert!(
        cli.run(&["validate", "STACK.YML"])
            .expect(0)
            .out
            .contains("base:3")
    );
}

#[test]
fn binary_secret_file_is_reported_as_binary() {
    let cli = TestEnv::new();
    cli.write(
        "work/compose.yaml",
        "services: { web: { image: x, secrets: [b] } }\nsecrets: { b: { file: bin.key } }\n",
    );
    cli.write("work/bin.key", "key\0data");
    let output = cli.run(&["validate", "compose.yaml"]);
    assert!(
        output.err.contains("bin.key: the file is binary"),
        "{output:?}"
    );
}
