//! Tests of `optimus secret import`.

use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::*;

const IMPORT: [&str; 8] = [
    "secret",
    "import",
    ".env",
    "--restart",
    "--project",
    "shop",
    "--env",
    "prod",
];

/// Starts an API in which `web` uses an older version of every secret.
fn api() -> FakeApi {
    FakeApi::start(|request| {
        let secret = json!({
            "project": "shop", "environment": "prod", "name": request.path().rsplit('/').next(), "version": 2,
            "created_at": optimus_common::Timestamp(1), "versions": [], "readers": [{ "workload": "web", "version": 1 }],
        });
        let restarted = if request.body["restart"] == true {
            vec!["web"]
        } else {
            vec![]
        };
        Reply::json(
            json!({ "index": 1, "changed": true, "secret": secret, "restarted": restarted }),
        )
    })
}

#[test]
fn import_stores_every_secret_before_it_restarts_and_prints_no_value() {
    let fake = api();
    let cli = TestEnv::with(&fake);
    cli.write(
        "work/.env",
        "\u{feff}export A=\"hunter 1\"\r\nB=hunter2 # comment\r\n",
    );
    let output = cli.run(&IMPORT).expect(0);
    let requests = fake
        .requests()
        .into_iter()
        .filter(|request| request.method == "PUT");
    let sent: Vec<_> = requests
        .map(|request| json!([request.body["value"], request.body["restart"]]))
        .collect();
    assert_eq!(
        sent[..3],
        [
            json!(["hunter 1", false]),
            json!(["hunter2", false]),
            json!(["hunter 1", true])
        ]
    );
    assert!(
        output.err.contains("imported 2 secrets into shop/prod") && output.err.contains("to web"),
        "{}",
        output.err
    );
    assert!(output.err.contains("warning: B: "), "{}", output.err);
    assert!(!output.err.contains("hunter") && !output.out.contains("hunter"));
}

#[test]
fn import_of_an_invalid_file_stores_nothing() {
    let fake = api();
    let cli = TestEnv::with(&fake);
    cli.write("work/.env", "A=hunter1\nOPTIMUS_A=1\nPORT=hunter2\n");
    let output = cli.run(&IMPORT).expect(2);
    assert!(
        output.err.contains("OPTIMUS_A:")
            && output.err.contains("PORT:")
            && !output.err.contains("hunter"),
        "{}",
        output.err
    );
    assert!(
        fake.requests()
            .iter()
            .all(|request| request.method != "PUT")
    );
}

#[test]
fn set_reads_env_files_as_import_does() {
    let fake = api();
    let cli = TestEnv::with(&fake);
    for flag in ["--env-file", "--secrets-file"] {
        for text in ["B=hunter #2", r#"{"A": "hunter", "B": null}"#] {
            cli.write("work/.env", text);
            // The invalid name ends the command after it has read the file.
            let output = cli
                .run(&["set", "web", flag, ".env", "--use-secret", "a=b"])
                .expect(2);
            for expected in ["warning: B: ", "invalid secret name"] {
                assert!(output.err.contains(expected), "{}", output.err);
            }
            assert!(!output.err.contains("hunter"));
        }
    }
}

#[test]
fn project_file_with_a_mistake_still_selects_its_project() {
    for (text, project) in [
        (
            "project = 'shop'\nname = 'web'\nrun = 'x'\ncopies = 2\n",
            "shop",
        ),
        ("project = 'shop'\nname = \n", "shop"),
        ("name = 'web'\ncopies = 2\n", "work"),
    ] {
        let fake = api();
        let cli = TestEnv::with(&fake);
        cli.run(&["context", "use", "fake"]).expect(0);
        cli.run(&["context", "set", "--project", "blog"]).expect(0);
        cli.write("work/optimus.toml", text);
        cli.write("work/.env", "A=hunter1\n");
        cli.run(&["secret", "import", ".env", "-e", "prod"])
            .expect(0);
        let stored = format!("/v1/projects/{project}/envs/prod/secrets/A");
        assert_eq!(fake.requests_to("PUT", &stored).len(), 1, "{text}");
    }
}
