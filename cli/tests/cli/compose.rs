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
        ("POST", "/v1/deploy") => Reply::json(DeployResponse::default()),
        ("PUT", SECRET) => {
            let secret = json!({
                "project": "shop", "environment": "dev", "name": "POSTGRES_PASSWORD", "version": 1,
                "created_at": optimus_common::Timestamp(1), "versions": [], "readers": [],
            });
            Reply::json(json!({ "index": 1, "changed": true, "secret": secret, "restarted": [] }))
        }
        _ => Reply::problem(404, "OPT-1104", &request.target),
    });
    let cli = TestEnv::with(&fake);
    cli.write("work/compose.yaml", COMPOSE);
    cli.write("work/.env", "TAG=17\nPOSTGRES_PASSWORD=hunter2\n");
    cli.run(&["deploy", "compose.yaml", "--dry-run"]).expect(0);
    assert!(fake.requests_to("PUT", SECRET).is_empty());

    let output = cli.run(&["deploy", "--no-wait"]).expect(0);
    assert_eq!(fake.requests_to("PUT", SECRET)[0].body["value"], "hunter2");
    let sent = fake.requests_to("POST", "/v1/deploy")[1].body.to_string();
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
