//! Checks and restore drills of a database with a WAL archive.

use std::fs;

use optimus_tests::harness::*;

use super::Postgres;

#[test]
fn restore_drill_starts_a_server_on_the_backup() {
    let db = Postgres::new();
    db.sql("create table orders (what text); insert into orders select 'x' from generate_series(1, 1000)");
    // The first backup starts automatically, and the policy then triggers a restore drill.
    let drilled = wait_for("the first trial", || {
        let shown = db.sandbox.run(&["backup", "--json"]).expect(0).json()["items"][0].clone();
        assert_ne!(shown["last_run"]["phase"], "failed", "{shown}");
        shown["verified"].is_object().then_some(shown)
    });
    assert_eq!(drilled["verified"]["checked"], true);
    assert_eq!(drilled["verified"]["id"], drilled["newest"]["id"]);
    let said = db
        .sandbox
        .run(&["backup", "test-restore", "db"])
        .expect(0)
        .all();
    assert!(said.contains("check passed"), "{said}");
    // The drill leaves nothing behind and does not affect the live database.
    let entries_of = |dir: &str| {
        fs::read_dir(db.sandbox.path(dir))
            .unwrap()
            .flatten()
            .map(|e| e.file_name())
            .collect::<Vec<_>>()
    };
    assert_eq!(entries_of("dev/agent/volumes/shop"), ["prod"]);
    assert_eq!(entries_of("dev/agent/allocs").len(), 1);
    assert_eq!(db.sql("select count(*) from orders"), "1000");
}

#[test]
fn check_reports_a_lost_wal_key_until_the_next_backup() {
    let db = Postgres::new();
    let is_current = || db.wal_status(0)["up_to_date"] == true;
    let check = || db.sandbox.run(&["backup", "check", "db"]);
    wait_for("the first backup", || is_current().then_some(()));
    check().expect(0);
    let points = db
        .sandbox
        .run(&["backup", "ls", "db", "--json"])
        .expect(0)
        .stdout;
    let snapshots = db.sandbox.path("dev/agent/backups/shop/prod/snapshots");
    for file in fs::read_dir(snapshots).unwrap().flatten() {
        if !points.contains(file.file_name().to_str().unwrap()) {
            fs::remove_file(file.path()).unwrap();
        }
    }
    let failed = check().expect(1).stderr;
    assert!(failed.contains("no WAL key"), "{failed}");
    assert!(!is_current());

    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    db.sql("create table orders as select 1");
    check().expect(0);
    wait_for("a new recovery point", || is_current().then_some(()));
    db.restore(&["--at", &db.recovery_target(), "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "1");
}

#[test]
fn check_reports_a_gap_in_the_nodes_own_archive_until_the_segment_is_back() {
    let db = Postgres::new();
    let check = || db.sandbox.run(&["backup", "check", "db"]);
    wait_for("the first drill", || {
        let shown = db.sandbox.run(&["backup", "--json"]).expect(0).json();
        shown["items"][0]["verified"].is_object().then_some(())
    });
    // After only the first automatic backup, a report of the gap would start another at once, and so close the gap.
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    db.sql("create table orders (id int)");
    let [_, lost, newest] = [(); 3].map(|()| {
        db.sql("insert into orders values (1)");
        db.sql("select pg_walfile_name(pg_switch_wal() - 1)")
    });
    let archived = |segment: &str| db.wal().join(format!("{segment}.zst.age"));
    wait_for("the newest segment", || {
        archived(&newest).exists().then_some(())
    });
    let aside = db.sandbox.path("segment");
    fs::rename(archived(&lost), &aside).unwrap();

    let failed = check().expect(1).stderr;
    assert!(failed.contains(&lost), "{failed}");
    assert_eq!(db.wal_status(0)["up_to_date"], false);

    fs::rename(&aside, archived(&lost)).unwrap();
    check().expect(0);
    db.restore(&["--at", &db.recovery_target(), "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "3");
}
