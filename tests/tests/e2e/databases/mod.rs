//! End-to-end tests of managed databases, with the real servers.

mod changes;
mod checkups;
pub mod engines;
mod everyday;
mod extensions;
mod history;
mod imports;
mod online;
mod postgres;
mod recreation;
mod rehearsals;
mod restore_as;
mod standby;
mod upgrades;

use std::fs;
use std::process::Command;

use optimus_tests::harness::*;
use serde_json::Value;

/// Where `scripts/setup` installs PostgreSQL 17 and Valkey 9.
pub const INSTALLS: &str = "/opt/optimus-test/databases/installs";

/// Starts `optimus dev` with the installed servers, and returns its index.
pub(crate) fn dev(sandbox: &mut Sandbox) -> usize {
    use_test_toolchains(sandbox);
    sandbox.dev(&[])
}

fn use_test_toolchains(sandbox: &Sandbox) {
    let config = format!("[toolchains]\ndirs = [\"{INSTALLS}\"]\n");
    sandbox.project("dev/agent", &[("node.toml", &config)]);
}

/// Returns the first `parts` numbers of the version that a program prints after `marker`.
pub(crate) fn installed_version(program: &str, marker: &str, parts: usize) -> String {
    let output = Command::new(program).arg("--version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_once(marker)
        .unwrap()
        .1
        .split('.')
        .take(parts)
        .collect::<Vec<_>>()
        .join(".")
}

fn deploy(sandbox: &Sandbox, file: &str) -> CliOutput {
    let dir = sandbox.project("shop", &[("optimus.toml", file)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()])
}

/// Runs a shell line in the running replica of `web`, which has the database's URL and its parts.
fn in_client(sandbox: &Sandbox, line: &str, argument: &str) -> CliOutput {
    sandbox.run(&["exec", "web", "--", "sh", "-c", line, "sh", argument])
}

const CLIENT: &str = r#"
[service.web]
run = "sleep 9999"
stop.grace = "1s"
env.URL = "{{ databases.db.url }}"
env.HOST = "{{ databases.db.host }}"
env.DB_PORT = "{{ databases.db.port }}"
env.DB_USER = "{{ databases.db.user }}"
env.MYSQL_PWD = "{{ databases.db.password }}"
env.NAME = "{{ databases.db.name }}"
"#;

fn database(sandbox: &Sandbox) -> Value {
    sandbox.run(&["db", "--json"]).expect(0).json()["items"][0].clone()
}

fn workload(sandbox: &Sandbox, name: &str) -> CliOutput {
    sandbox.run(&[
        "api",
        "GET",
        &format!("/v1/projects/shop/envs/dev/workloads/{name}"),
    ])
}

fn wait_for_first_backup(sandbox: &Sandbox) {
    wait_for("the first backup", || {
        database(sandbox).get("recovery_point").cloned()
    });
}

fn import(sandbox: &Sandbox, content: &[u8]) -> CliOutput {
    let path = sandbox.path("import");
    fs::write(&path, content).unwrap();
    sandbox.run(&["db", "import", "db", path.to_str().unwrap(), "--yes"])
}

#[track_caller]
fn assert_fails(output: &CliOutput, expected: &str) {
    assert!(
        output.code != 0 && output.all().contains(expected),
        "{expected}: {}",
        output.all()
    );
}
