//! Deploys a stack again: with the files of the last deploy, with newer images, and with a start that outlasts its deadline.

use std::fs;
use std::path::Path;

use optimus_tests::harness::{CliOutput, Sandbox, wait_for};

use super::exec;
use crate::engine::{Engine, IMAGE, Registry};
use crate::images::cluster;

fn run_in(sandbox: &Sandbox, dir: &Path, line: &str) -> CliOutput {
    let args: Vec<&str> = line.split(' ').collect();
    CliOutput::from_output(sandbox.command(&args).current_dir(dir).output().unwrap())
}

#[test]
fn bare_deploy_repeats_the_files_of_the_last_one() {
    let engine = Engine::new();
    let sandbox = cluster(&engine, 50);
    let base = format!(
        "name: store\nservices:\n  web: {{image: {IMAGE}, init: true, restart: always, command: sleep 100000}}\n"
    );
    let files = [
        ("base.yaml", base.as_str()),
        (
            "prod.yaml",
            "services:\n  web: {environment: {MODE: $MODE, DB_PASSWORD: $DB_PASSWORD}}\n",
        ),
        (".env", "MODE=laptop\nDB_PASSWORD=local\n"),
        (".env.prod", "MODE=live\nDB_PASSWORD=first\n"),
        ("Dockerfile", &format!("FROM {IMAGE}\n")),
    ];
    let dir = sandbox.project("shop", &files);
    let run = |line: &str| run_in(&sandbox, &dir, line);
    run("deploy -f base.yaml -f prod.yaml --env-file .env.prod").expect(0);

    fs::write(dir.join(".env.prod"), "MODE=live\nDB_PASSWORD=second\n").unwrap();
    let held = run("deploy").expect(5).stderr;
    assert!(held.contains("--accept replaced-secret"), "{held}");
    let output = run("deploy --accept replaced-secret").expect(0).stderr;
    assert!(
        output.contains("replaced secret DB_PASSWORD from .env.prod"),
        "{output}"
    );
    assert_eq!(
        exec(&sandbox, "store/dev/web", "echo $MODE $DB_PASSWORD"),
        "live second\n"
    );
    fs::create_dir(dir.join("uploads")).unwrap();
    fs::write(dir.join("uploads/photo"), "jpeg").unwrap();
    run("cp uploads/. store/dev/web:/tmp").expect(0);
    assert_eq!(exec(&sandbox, "store/dev/web", "cat /tmp/photo"), "jpeg");
    let output = run("plan -f base.yaml").expect(0).stderr;
    assert!(
        output.contains("the last deploy read .env.prod"),
        "{output}"
    );
    assert!(
        run("plan --no-compose")
            .expect(0)
            .stdout
            .contains("shop/dev/")
    );

    for name in [".env.prod", "prod.yaml"] {
        fs::remove_file(dir.join(name)).unwrap();
        let output = run("deploy").expect(2).stderr;
        assert!(
            output.contains(&format!("{name}, which is missing")),
            "{output}"
        );
    }
    let file = format!(
        "project = \"store\"\nname = \"web\"\nimage = \"{IMAGE}\"\nrun = \"sleep 100000\"\nenv.MODE = \"file\"\n"
    );
    fs::write(dir.join("optimus.toml"), file).unwrap();
    run("deploy").expect(0);
    assert_eq!(exec(&sandbox, "store/dev/web", "echo $MODE"), "file\n");
    assert_eq!(
        run("api /v1/compose-stacks").json()["items"],
        serde_json::json!([])
    );
}

/// The image `two` serves only once the test has ended its migration.
const STACK: &str = r#"
x-base: &base {image: IMAGE, init: true, restart: always, network_mode: none}
x-optimus: {update: {deadline: 8s}, container: {auth_secret: LOGIN}}
services:
  web:
    <<: *base
    command: sleep 100000
    healthcheck: {test: 'test $$(cat /mark) != two || test -e /data/migrated', interval: 1s}
    volumes: [data:/data]
    x-optimus: {backup: daily}
  worker: {<<: *base, command: sleep 100000, depends_on: [web]}
volumes: {data: }
"#;

#[test]
fn pull_backs_up_first_and_a_slow_start_is_left_running() {
    let engine = Engine::new();
    let registry = Registry::new("127.0.0.1");
    let image = registry.push(&engine, "app:latest", "one");
    let sandbox = cluster(&engine, 50);
    let dir = sandbox.project(
        "shop",
        &[(
            "login",
            &format!("{}:{}", Registry::USER, Registry::PASSWORD),
        )],
    );
    let mut set = sandbox.command(&["secret", "set", "LOGIN", "-p", "shop", "-e", "dev"]);
    assert!(
        set.stdin(fs::File::open(dir.join("login")).unwrap())
            .output()
            .unwrap()
            .status
            .success()
    );
    fs::write(dir.join("compose.yaml"), STACK.replace("IMAGE", &image)).unwrap();
    let run = |line: &str| run_in(&sandbox, &dir, line);
    let marks = || {
        ["web", "worker"]
            .map(|name| exec(&sandbox, name, "cat /mark"))
            .join(" ")
    };
    run("deploy").expect(0);
    assert!(
        run("stack update")
            .expect(0)
            .stderr
            .contains("no tag has a newer image")
    );

    registry.push(&engine, "app:latest", "two");
    let output = run("deploy").expect(0).stderr;
    assert!(output.contains("the registry was not checked"), "{output}");

    // A file in place of the repository makes the backup fail. The tag is then pulled, but a plain deploy must not follow it.
    wait_for("the first backup", || {
        run("stack backup")
            .stderr
            .contains("backed up")
            .then_some(())
    });
    let (backups, moved) = (
        sandbox.path("agent").join("backups"),
        sandbox.path("agent").join("backups.moved"),
    );
    fs::rename(&backups, &moved).unwrap();
    fs::write(&backups, "").unwrap();
    let output = run("deploy --pull").expect(6).stderr;
    assert!(output.contains("--accept no-backup"), "{output}");
    run("deploy").expect(0);
    assert_eq!(marks(), "one one");
    fs::remove_file(&backups).unwrap();
    fs::rename(&moved, &backups).unwrap();

    let output = run("deploy --pull --timeout 20s").expect(7).stderr;
    for text in [
        "backing up",
        "optimus deploy --resume",
        "optimus abort shop/dev/web",
    ] {
        assert!(output.contains(text), "{text}: {output}");
    }
    wait_for("the alert", || {
        run("alerts --json")
            .stdout
            .contains("may be migrating its data")
            .then_some(())
    });
    assert_eq!(exec(&sandbox, "web", "cat /mark"), "two");
    exec(&sandbox, "web", "touch /data/migrated");
    run("deploy").expect(0);
    assert_eq!(marks(), "two two");

    registry.push(&engine, "app:latest", "three");
    run("set worker LEVEL=debug").expect(0);
    let output = run("stack update --no-backup").expect(0).stderr;
    assert!(!output.contains("backing up"), "{output}");
    assert_eq!(marks(), "three three");
    assert_eq!(exec(&sandbox, "worker", "echo $LEVEL"), "debug\n");
    assert!(
        run("deploy")
            .expect(0)
            .stderr
            .contains("web: already up to date")
    );
    run("rollback web --all --yes").expect(0);
    assert_eq!(marks(), "two two");
}
