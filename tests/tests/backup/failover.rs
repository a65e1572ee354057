//! Fails the `examples/postgres` project over to another node, with three real agents.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use optimus_tests::harness::*;

pub(crate) fn sql(sandbox: &Sandbox, query: &str) -> String {
    // The replica on a lost node stays listed in its last known state.
    let replica = wait_for("the current replica to be ready", || {
        sandbox
            .replicas("db")
            .into_iter()
            .find(|replica| replica["desired_run"] == true && replica["ready"] == true)
    });
    let port = port_of(&replica).to_string();
    let output = Command::new("psql")
        .args([
            "-h",
            "127.0.0.1",
            "-p",
            &port,
            "-U",
            "postgres",
            "-qAtc",
            query,
        ])
        .output()
        .expect("psql is installed (scripts/setup test)");
    CliOutput::from_output(output)
        .expect(0)
        .stdout
        .trim()
        .to_owned()
}

/// Inserts a row, and waits until its WAL is in the repository on `vault`.
pub(crate) fn insert_and_archive(sandbox: &Sandbox, row: u32) {
    sql(sandbox, &format!("insert into orders values ({row})"));
    let segment = sql(sandbox, "select pg_walfile_name(pg_switch_wal() - 1)");
    let archive = sandbox.path("vault/kept-backups/shop/prod/wal/db");
    wait_for("the WAL to reach the other node", || {
        let mut databases = fs::read_dir(&archive).ok()?.flatten();
        databases
            .any(|database| database.path().join(format!("{segment}.zst.age")).exists())
            .then_some(())
    });
}

pub(crate) fn start_agent(
    sandbox: &mut Sandbox,
    name: &str,
    position: u16,
    nodes_up: usize,
) -> usize {
    // PostgreSQL runs as its own user, which must be able to reach the volume.
    fs::create_dir_all(sandbox.path(name)).unwrap();
    for dir in [sandbox.dir.path().to_owned(), sandbox.path(name)] {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o711)).unwrap();
    }
    let first_port = sandbox.workload_ports + position * 30;
    sandbox.another_agent(name, nodes_up, &format!("{first_port}-{}", first_port + 29))
}

pub(crate) fn wait_for_backups(sandbox: &Sandbox, count: usize) {
    wait_for("an automatic backup", || {
        let backups = sandbox.run(&["backup", "ls", "db", "--json"]).json();
        (backups["items"].as_array()?.len() >= count).then_some(())
    });
}

#[test]
fn database_fails_over_from_its_backup_and_the_old_node_stays_idle() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let old_agent = start_agent(&mut sandbox, "old", 0, 1);
    let example = repo_root().join("examples/postgres");
    let read = |name: &str| fs::read_to_string(example.join(name)).unwrap();
    // The backup policy is the last table of the file.
    let project = format!(
        "project = \"shop\"\nexclusive = true\n{}to = \"node:vault\"\nfailover_after = \"10s\"\n",
        read("optimus.toml").replace("restore_test", "# restore_test")
    );
    let starts = sandbox.path("starts");
    fs::write(&starts, "").unwrap();
    fs::set_permissions(&starts, fs::Permissions::from_mode(0o666)).unwrap();
    let start = format!(
        "echo $OPTIMUS_NODE >> {}\n{}",
        starts.display(),
        read("start")
    );
    let files = [
        ("optimus.toml", project.as_str()),
        ("start", &start),
        ("env", &read("env")),
        ("ready", &read("ready")),
    ];
    let dir = sandbox.project("db", &files).display().to_string();
    start_agent(&mut sandbox, "vault", 1, 2);
    sandbox.run(&["nodes", "cordon", "vault"]).expect(0);
    wait_for("the cluster to accept the policy", || {
        (sandbox.run(&["deploy", &dir, "--env", "prod"]).code == 0).then_some(())
    });
    sandbox.wait_until_settled("db");
    let status = sandbox.run(&["status"]).all();
    assert!(
        status.contains("would not fail over if old were lost: no other node"),
        "{status}"
    );

    start_agent(&mut sandbox, "new", 2, 3);
    sandbox.run(&["nodes", "uncordon", "vault"]).expect(0);
    sql(&sandbox, "create table orders (id int)");
    insert_and_archive(&sandbox, 1);
    let status = sandbox.run(&["status"]).all();
    assert!(!status.contains("fail over"), "{status}");

    // Without its agent, the database keeps running as it would in a network partition.
    let old_pid = pid_of(&sandbox.ready_replicas("db", 1)[0]);
    sandbox.process(old_agent).kill();
    wait_for("the database to start on the other node", || {
        fs::read_to_string(&starts)
            .unwrap()
            .contains("new")
            .then_some(())
    });
    assert!(!alive(old_pid), "the old database must have stopped");
    assert_eq!(sql(&sandbox, "select sum(id) from orders"), "1");
    wait_for("the event that states the loss", || {
        let events = sandbox.run(&["events"]).all();
        events
            .contains("failed over to new and lost up to")
            .then_some(())
    });
    wait_for("the alert that states the loss", || {
        let alerts = sandbox.run(&["alerts", "--json"]).all();
        (alerts.contains("volume-failover") && alerts.contains("and lost up to")).then_some(())
    });
    wait_for_backups(&sandbox, 2);

    // WAL archiving continues, and a restore does not wait for the replica on the lost node.
    insert_and_archive(&sandbox, 2);
    sandbox
        .run(&["backup", "restore", "db", "--at", "0s", "--yes"])
        .expect(0);

    start_agent(&mut sandbox, "old", 0, 3);
    assert_eq!(sandbox.ready_replicas("db", 1)[0]["node_name"], "new");
    assert_eq!(sql(&sandbox, "select sum(id) from orders"), "3");
    assert_eq!(fs::read_to_string(&starts).unwrap(), "old\nnew\nnew\n");
    assert!(
        sandbox
            .path("old/volumes/shop/prod/data/PG_VERSION")
            .exists(),
        "the old data must be kept"
    );
}
