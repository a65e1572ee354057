//! The first deploy of an application without a project file, from a terminal and by a push.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use optimus_api_types::pipelines::PipelineStatus;
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::Sandbox;

use super::git_host::GitHost;
use super::git_server::GitServer;
use super::support::Fixture;
use crate::databases::INSTALLS;
use crate::deploy_output::screen::run_answering;
use crate::ingress::support::{IngressCluster, NodeOptions};

/// `report` prints the number of migrations that have run, and the secret key.
const APP: &str = r#"import os, sys, time, psycopg
database = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
key = os.environ["SECRET_KEY"]
if sys.argv[1] == "migrate":
    database.execute("create table if not exists migrations (n int); insert into migrations values (1)")
elif sys.argv[1] == "report":
    print(database.execute("select count(*) from migrations").fetchone()[0], key)
else:
    for name in open("needed").read().split():
        os.environ[name]
    time.sleep(100000)
"#;
const FILES: [(&str, &str); 4] = [
    ("app.py", APP),
    ("needed", ""),
    ("requirements.txt", "psycopg[binary]\n"),
    (
        "Procfile",
        "release: python app.py migrate\nmail: python app.py work\nworker: python app.py work\n",
    ),
];

fn node_config() -> String {
    format!(
        "[toolchains]\ndirs = ['{INSTALLS}']\n[build.env]\nPIP_NO_INDEX = '1'\nPIP_FIND_LINKS = '/opt/optimus-test/django'\n"
    )
}

/// Returns the application with a read of `DATABASE_URL` that detection cannot find.
fn refactored() -> String {
    APP.replace("\"DATABASE_URL\"", "\"database_url\".upper()")
}

/// Splits a report into the number of migrations and the key.
fn parse(report: &str) -> (u32, String) {
    let (count, key) = report.trim().split_once(' ').unwrap();
    assert_eq!(key.len(), 64, "{report}");
    (count.parse().unwrap(), key.to_owned())
}

#[test]
fn terminal_confirms_the_plan_supplies_variables_and_retries() {
    let mut sandbox = Sandbox::with_full_startup_check();
    sandbox.project("dev/agent", &[("node.toml", &node_config())]);
    sandbox.dev(&[]);
    let dir = sandbox.project("shop", &FILES);
    let required = r#"{"env": {"MAIL_TOKEN": {}, "OPTIONAL_DSN": {}}}"#;
    fs::write(dir.join("app.json"), required).unwrap();
    fs::write(dir.join("needed"), "MAIL_TOKEN").unwrap();
    let deploy = |answers: &[(&str, &str)], expected: i32| {
        let command = sandbox.command(&["deploy", dir.to_str().unwrap()]);
        let (code, rows) = run_answering(command, answers);
        let screen = rows.join("\n");
        assert!(code == expected && !screen.contains("zebra"), "{screen}");
        screen
    };
    let exec = |process: &str, line: &str| {
        let key = format!("shop/dev/{process}");
        let args = ["exec", key.as_str(), "--", "sh", "-c", line];
        sandbox.run(&args).expect(0).stdout
    };

    let declined = deploy(&[("Continue? [y/N] ", "n")], 1);
    for step in ["create the database db", "generate the secret SECRET_KEY"] {
        assert!(declined.contains(step), "{declined}");
    }
    for list in ["/v1/workloads", "/v1/secrets"] {
        let page = sandbox.run(&["api", list]).expect(0).json();
        assert_eq!(page["items"], serde_json::json!([]), "{list}");
    }

    let answers = [
        ("Continue? [y/N] ", "y"),
        ("\nMAIL_TOKEN: ", "zebra"),
        ("\nOPTIONAL_DSN: ", ""),
    ];
    deploy(&answers, 0);
    let (count, key) = parse(&exec("mail", "python app.py report"));
    assert_eq!(count, 1);
    assert_eq!(exec("worker", "echo $MAIL_TOKEN"), "zebra\n");
    let unchanged = deploy(&[], 0);
    assert!(!unchanged.contains("first deploy"), "{unchanged}");
    assert_eq!(parse(&exec("worker", "python app.py report")).0, 1);

    // No file lists this variable, so only the failure names it.
    fs::write(dir.join("needed"), "PAYMENT_TOKEN").unwrap();
    fs::write(dir.join("app.py"), refactored()).unwrap();
    deploy(&[("\nPAYMENT_TOKEN: ", "zebra2")], 0);
    assert_eq!(exec("worker", "echo $PAYMENT_TOKEN"), "zebra2\n");
    let (later, kept) = parse(&exec("worker", "python app.py report"));
    assert!(later > count && kept == key, "{later} {kept}");

    // The first process keeps its new limit when the failure of the second rolls the deploy back.
    let hungry = refactored().replace("time.sleep(", "data = b'x' * (600 << 20); time.sleep(");
    fs::write(dir.join("app.py"), hungry).unwrap();
    deploy(&[("deploy again? [y/N] ", "y"); 2], 0);
}

#[test]
fn second_push_keeps_the_database_and_the_key_of_the_first() {
    let servers = async {
        let mut cluster = Cluster::in_namespaces(1, 1).await;
        cluster.node_config = Some(node_config());
        cluster
    };
    let options = NodeOptions {
        engines: 0,
        dynamic_users: true,
    };
    let ingress = IngressCluster::start_on(servers, 1, options);
    // PostgreSQL runs as a user of its own, which must reach its volume.
    let root = ingress.cluster.servers[0].data().join("../..");
    fs::set_permissions(root, fs::Permissions::from_mode(0o711)).unwrap();
    let fixture = Fixture::start_with_host(ingress, |ip, _| GitServer::start(ip));
    let report = |process: &str| {
        let key = format!("shop/prod/{process}");
        let args = [
            "exec",
            key.as_str(),
            "--",
            "sh",
            "-c",
            "python app.py report",
        ];
        parse(&fixture.cli(&args).stdout)
    };

    let first = fixture.host.commit("First", &FILES);
    fixture.cli(&["repo", "connect", &fixture.host.url, "--poll", "2s"]);
    let run = fixture.wait_for_status(fixture.push(&first), PipelineStatus::Succeeded);
    let shown = serde_json::to_string(&run).unwrap();
    assert!(shown.contains("create the database db"), "{shown}");
    let (count, key) = report("mail");
    assert_eq!(count, 1);

    let second = fixture.host.commit("Second", &[("app.py", &refactored())]);
    let run = fixture.wait_for_status(fixture.push(&second), PipelineStatus::Succeeded);
    let shown = serde_json::to_string(&run).unwrap();
    assert!(!shown.contains("first deploy") && !shown.contains("has left"));
    assert_eq!(report("worker"), (2, key));
}
