//! Tests `examples/web-postgres` with the database on another node than the web app.

use std::fs;
use std::process::Command;

use optimus_tests::harness::{repo_root, wait_for};

use super::support::{CLI_TIMEOUT, IngressCluster, NodeOptions, on_node};

const URL: &str = "http://web.prod.shop.example.test/";
const IMAGE: &str = "optimus-example/web-postgres:1";
/// A service that keeps one database connection open, and prints the ID of its server process.
const SESSION: &str = r#"
[service.session]
run = "while :; do echo 'select pg_backend_pid();'; sleep 0.2; done | /usr/lib/postgresql/*/bin/psql -XAt -h db -U shop postgres"
env.PGPASSWORD = "{{ secret.DB_PASSWORD }}"
after = ["db"]
"#;

/// Deploys one of the example's project files, with the database on the second node and the rest on the first.
fn deploy_example(cluster: &IngressCluster, project_file: &str, session_fields: &str) {
    cluster
        .cli(&["domains", "set", "--base-domain", "example.test"])
        .expect(0);
    let password = cluster.write("password", "p@ss/w:rd#1");
    cluster.cli_until_success(&[
        "secret",
        "set",
        "shop/prod/DB_PASSWORD",
        "--file",
        &password,
    ]);
    cluster
        .cli(&["volume", "create", "shop/prod/data", "--node", "host-1"])
        .expect(0);

    let read = |name: &str| {
        fs::read_to_string(repo_root().join("examples/web-postgres").join(name)).unwrap()
    };
    for name in ["app.py", "start-db", "db-ready"] {
        cluster.write(&format!("shop/{name}"), &read(name));
    }
    let first_node = on_node(0);
    let text = format!(
        "{}{SESSION}{first_node}\n{session_fields}\n[env.prod.service.web]\n{first_node}\n",
        read(project_file)
    );
    let output = cluster
        .cli(&[
            "deploy",
            &cluster.write("shop/optimus.toml", &text),
            "--env",
            "prod",
            CLI_TIMEOUT,
        ])
        .expect(0);
    assert!(
        output.stdout.contains("web.prod.shop.example.test"),
        "{}",
        output.all()
    );
    assert_eq!(
        cluster.ready_replicas("shop/prod/db", 1)[0]["node_name"],
        "host-1"
    );
    assert!(
        cluster
            .ready_replicas("shop/prod/web", 2)
            .iter()
            .all(|replica| replica["node_name"] == "host-0")
    );
    cluster.wait_served(&format!("{URL}healthz"), &[]);
}

/// Waits for new queries of the session, and asserts that it is still on its first connection.
fn expect_same_session(cluster: &IngressCluster, step: &str) {
    let backends = || -> Vec<String> {
        let log = cluster
            .cli_until_success(&["logs", "shop/prod/session", "--tail", "all"])
            .stdout;
        log.lines()
            .filter_map(|line| line.rsplit(' ').next().map(str::to_owned))
            .collect()
    };
    let before = wait_for("the session's log", || {
        Some(backends().len()).filter(|lines| *lines > 0)
    });
    let after = wait_for(&format!("queries after {step}"), || {
        Some(backends()).filter(|lines| lines.len() > before + 2)
    });
    assert!(
        after
            .iter()
            .all(|pid| pid.parse::<u32>().is_ok() && *pid == after[0]),
        "the session broke during {step}: {after:?}"
    );
}

fn expect_example_works(cluster: &mut IngressCluster) {
    let mut visits = 0;
    let mut visit = |cluster: &IngressCluster| {
        for node in 0..2 {
            visits += 1;
            assert_eq!(
                cluster.curl(node, URL, &[]).expect(0).stdout,
                format!("visit {visits}\n")
            );
        }
    };
    visit(cluster);
    expect_same_session(cluster, "the start");

    (0..2).for_each(|node| cluster.restart_agent(node));
    expect_same_session(cluster, "an agent restart");
    visit(cluster);

    (0..2).for_each(|node| cluster.upgrade(node));
    expect_same_session(cluster, "a proxy upgrade");
    visit(cluster);

    cluster
        .cli(&["restart", "shop/prod/db", CLI_TIMEOUT])
        .expect(0);
    visit(cluster);
}

#[test]
fn web_postgres_example_runs_as_processes() {
    let mut cluster = IngressCluster::start(1, 2);
    deploy_example(&cluster, "optimus.toml", "");
    expect_example_works(&mut cluster);
}

#[test]
fn web_postgres_example_runs_as_containers() {
    let mut cluster = IngressCluster::start_with(
        1,
        2,
        NodeOptions {
            engines: 2,
            ..NodeOptions::default()
        },
    );
    let tar = cluster.path("image.tar");
    let built = Command::new(repo_root().join("examples/web-postgres/image"))
        .stdout(fs::File::create(&tar).unwrap())
        .status();
    assert!(built.unwrap().success());
    for node in 0..2 {
        cluster
            .engine(node)
            .docker(&["import", tar.to_str().unwrap(), IMAGE]);
    }
    deploy_example(
        &cluster,
        "containers.toml",
        &format!("image = \"{IMAGE}\"\ncontainer.pull = \"never\""),
    );
    assert!(
        !cluster.engine(1).containers().is_empty(),
        "db is not a container"
    );
    expect_example_works(&mut cluster);
}
