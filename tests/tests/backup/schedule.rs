//! Tests that a backup policy's schedule starts backups.

use optimus_tests::harness::{Sandbox, wait_for};

const PROJECT: &str = r#"name = "db"
project = "shop"
run = "echo row > $OPTIMUS_VOLUME_DATA/table; exec sleep 6000"
cpu = 0.1
volumes = ["data"]
backup = "* * * * *"
"#;

#[test]
fn schedule_creates_a_restorable_backup() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = sandbox.project("db", &[("optimus.toml", PROJECT)]);
    let deploy = ["deploy", dir.to_str().unwrap(), "--env", "prod"];
    wait_for("the cluster to accept a backup policy", || {
        (sandbox.run(&deploy).code == 0).then_some(())
    });
    wait_for("a scheduled backup", || {
        let backups = sandbox
            .run(&["backup", "ls", "db", "--json"])
            .expect(0)
            .json();
        // The first backup does not wait for the schedule.
        backups["items"][1]["id"].is_string().then_some(())
    });
    // The schedule may have started the next backup already.
    wait_for("a restore drill to pass", || {
        (sandbox.run(&["backup", "drill", "db"]).code == 0).then_some(())
    });
}
