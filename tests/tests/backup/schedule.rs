//! Tests that a volume has a default schedule, and that a schedule starts backups.

use optimus_tests::harness::{Sandbox, wait_for};

const PROJECT: &str = r#"name = "db"
project = "shop"
run = "echo row > $OPTIMUS_VOLUME_DATA/table; exec sleep 6000"
cpu = 0.1
volumes = ["data"]
"#;

#[test]
fn schedule_creates_a_restorable_backup() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = sandbox.project("db", &[("optimus.toml", PROJECT)]);
    let deploy = ["deploy", dir.to_str().unwrap(), "--env", "prod"];
    let deployed = wait_for("the cluster to accept a volume", || {
        Some(sandbox.run(&deploy)).filter(|output| output.code == 0)
    });
    assert!(!deployed.all().contains("warning"), "{}", deployed.all());
    let status = sandbox.run(&["status", "--all"]).all();
    assert!(status.contains("no cluster snapshots"), "{status}");
    let backups = sandbox.run(&["backup", "--json"]).expect(0).json();
    assert_eq!(
        backups["items"][0]["policy"]["schedule"]["cron"],
        "0 3 * * *"
    );

    sandbox
        .run(&["set", "shop/prod/db", "backup=* * * * *"])
        .expect(0);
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
        (sandbox.run(&["backup", "test-restore", "db"]).code == 0).then_some(())
    });
}
