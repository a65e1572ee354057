//! The WAL in secondary destinations.

use std::fs;

use optimus_tests::harness::*;

use super::{Postgres, database_in};
use crate::bucket::{self, BUCKET};

#[test]
fn wal_is_replicated_to_all_copy_destinations() {
    let server = bucket::Server::new();
    let bucket = format!("s3://{BUCKET}/optimus");
    let disk = tempfile::tempdir().unwrap();
    let disk = disk.path();
    let db = Postgres::with_policy(&format!(
        "secondary_destinations = [\"{bucket}?endpoint={}\", \"{}\"]",
        server.endpoint(),
        disk.display()
    ));
    db.sql("create table orders (what text)");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    wait_for("both copies", || {
        let backups =
            db.sandbox.run(&["backup", "ls", "--json"]).expect(0).json()["items"][0].clone();
        backups["secondary_destinations"]
            .as_array()?
            .iter()
            .all(|copy| copy["missing"] == 0)
            .then_some(())
    });
    let after = db.recovery_target();
    db.sql("insert into orders values ('after the backup')"); // the WAL segment is far from full and not archived
    let file = db.sql("select pg_walfile_name(pg_current_wal_lsn())");
    wait_for("a part of the file in the last place", || {
        let repository = disk.join("shop/prod");
        let wal_entry = repository
            .join("wal/db")
            .exists()
            .then(|| fs::read_dir(database_in(&repository)).ok())??;
        wal_entry
            .flatten()
            .any(|wal_entry| wal_entry.file_name().to_string_lossy().starts_with(&file))
            .then_some(())
    });
    // Restore the backup, the WAL key and the WAL from the bucket alone.
    wait_for("the change in the bucket", || {
        let output = db
            .sandbox
            .run(&[
                "backup",
                "test-restore",
                "db",
                "--destination",
                &bucket,
                "--json",
            ])
            .expect(0)
            .stdout;
        let last = output
            .split("the last included change is from ")
            .nth(1)
            .and_then(|rest| rest.split([',', ';']).next());
        last.is_some_and(|last| last >= after.as_str())
            .then_some(())
    });

    let preview = db
        .sandbox
        .run(&["stack", "restore", "shop/prod", "--dry-run"])
        .expect(5)
        .all();
    assert!(
        preview.contains("`--at 0s` for the latest state"),
        "{preview}"
    );

    // One destination loses a segment.
    let [_, lost, newest] = [(); 3].map(|()| {
        db.sql("insert into orders values ('later')");
        db.sql("select pg_walfile_name(pg_switch_wal() - 1)")
    });
    let archive = database_in(&disk.join("shop/prod"));
    wait_for("the newest segment on the disk", || {
        archive
            .join(format!("{newest}.zst.age"))
            .exists()
            .then_some(())
    });
    fs::remove_file(archive.join(format!("{lost}.zst.age"))).unwrap();
    let check = |to: &str| {
        db.sandbox
            .run(&["backup", "check", "db", "--destination", to])
    };
    let failed = check(disk.to_str().unwrap()).expect(1).stderr;
    assert!(failed.contains(&lost), "{failed}");
    check(&bucket).expect(0);
    let status = db.wal_status(2);
    assert!(
        status["recovery_point"].as_str().unwrap() < after.as_str(),
        "{status}"
    );
    let points = db
        .sandbox
        .run(&["backup", "ls", "db", "--json"])
        .expect(0)
        .json();
    let copy = (points["items"].as_array().unwrap().iter())
        .filter(|point| {
            point["to"]
                .as_str()
                .is_some_and(|to| to.starts_with(&bucket))
        })
        .max_by_key(|point| point["at"].as_str())
        .unwrap_or_else(|| panic!("{points}"));
    db.restore(&[
        "--backup",
        copy["id"].as_str().unwrap(),
        "--at",
        "0s",
        "--yes",
    ]);
    assert_eq!(db.sql("select count(*) from orders"), "4");
}

#[test]
fn added_destination_gets_the_wal_and_reports_its_recovery_point() {
    let db = Postgres::new();
    let disk = tempfile::tempdir().unwrap();
    db.sql("create table orders (what text)");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    let file = db.sandbox.project("example", &[]).join("optimus.toml");
    fs::write(
        &file,
        format!(
            "{}secondary_destinations = [\"{}\"]\n",
            fs::read_to_string(&file).unwrap(),
            disk.path().display()
        ),
    )
    .unwrap();
    db.sandbox
        .run(&[
            "deploy",
            file.parent().unwrap().to_str().unwrap(),
            "--project",
            "shop",
            "--env",
            "prod",
        ])
        .expect(0);
    let status_with = |up_to_date: bool| {
        let status = db.sandbox.run(&["backup", "--json"]).expect(0).json()["items"][0].clone();
        (status["wal_destinations"][1]["up_to_date"] == up_to_date).then_some(status)
    };
    wait_for("the new destination to be up to date", || status_with(true));

    // The preview counts a change that is only in an incomplete segment.
    let before = db.recovery_target();
    db.sql("insert into orders values ('after the backup')");
    wait_for("a preview that includes the change", || {
        let preview = db
            .sandbox
            .run(&[
                "backup",
                "restore",
                "db",
                "--at",
                "0s",
                "--dry-run",
                "--json",
            ])
            .expect(0)
            .json();
        (preview["reached"]["last"].as_str()? >= before.as_str()).then_some(())
    });

    // The disk looks unmounted from now on. A backup makes the leader check the destinations without delay.
    fs::remove_file(disk.path().join("shop/prod/config")).unwrap();
    let status = wait_for("the new destination to be behind", || {
        db.sql("insert into orders values ('lost')");
        db.sandbox.run(&["backup", "run", "db"]).expect(0);
        status_with(false)
    });
    assert!(
        status["wal_destinations"][1]["recovery_point"].is_string()
            && status["concern"].is_string(),
        "{status}"
    );
}
