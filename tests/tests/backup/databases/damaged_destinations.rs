//! A database is restored although its primary destination is damaged or missing.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_tests::harness::{CliOutput, wait_for, wait_for_within};

use super::{Postgres, database_in};
use crate::sqlite_archive::wait_for_reported_gap;

struct Shop {
    db: Postgres,
    disks: tempfile::TempDir,
}

impl Shop {
    /// Backs up an empty table to `primary`, and waits for its copy and the WAL in `secondary`.
    fn start() -> Self {
        let disks = tempfile::tempdir().unwrap();
        let [to, copies] = ["primary", "secondary"].map(|name| disks.path().join(name));
        [&to, &copies]
            .map(fs::create_dir)
            .into_iter()
            .for_each(Result::unwrap);
        let db = Postgres::with_policy(&format!(
            "to = {to:?}\nsecondary_destinations = [{copies:?}]"
        ));
        let shop = Shop { db, disks };
        shop.db.sql("create table orders (what text)");
        shop.run("backup run db").expect(0);
        wait_for("the replication", || {
            let overview = shop.run("backup --json").expect(0).json();
            (overview["items"][0]["secondary_destinations"][0]["missing"] == 0).then_some(())
        });
        shop
    }

    fn run(&self, line: &str) -> CliOutput {
        self.db.sandbox.run(&line.split(' ').collect::<Vec<_>>())
    }

    fn disk(&self, name: &str) -> PathBuf {
        self.disks.path().join(name)
    }

    fn segment(&self, disk: &str, name: &str) -> PathBuf {
        database_in(&self.disk(disk).join("shop/prod")).join(format!("{name}.zst.age"))
    }

    /// Inserts a row, and returns the name of its segment once both destinations have it.
    fn archive_row(&self) -> String {
        self.db.sql("insert into orders values ('archived')");
        let name = self.db.sql("select pg_walfile_name(pg_switch_wal() - 1)");
        wait_for("the segment in the secondary destination", || {
            self.segment("secondary", &name).exists().then_some(())
        });
        name
    }

    fn rows(&self) -> String {
        self.db.sql("select count(*) from orders")
    }
}

/// Changes every hundredth byte. A second call repairs the file.
fn flip_bytes(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    bytes.iter_mut().step_by(100).for_each(|byte| *byte ^= 1);
    fs::write(file, bytes).unwrap();
}

#[test]
fn restore_in_place_waits_for_an_unmounted_primary_or_its_replacement() {
    let shop = Shop::start();
    shop.archive_row();
    let (primary, unmounted) = (shop.disk("primary"), shop.disk("unmounted"));
    fs::rename(&primary, &unmounted).unwrap();
    fs::create_dir(&primary).unwrap();
    shop.db.sql("insert into orders values ('not archived')");
    for command in [
        "backup restore db",
        "backup restore db --at 0s",
        "stack restore shop/prod --at 0s",
    ] {
        let refused = shop.run(&format!("{command} --yes")).expect(5).stderr;
        assert!(
            refused.contains("check that its disk is mounted"),
            "{refused}"
        );
    }
    let beside = shop
        .run("backup restore db --at 0s --to-new-volume")
        .expect(0)
        .all();
    assert!(beside.contains("may lack the newest WAL"), "{beside}");
    assert!(!primary.join("shop/prod/wal").exists());

    fs::rename(&unmounted, &primary).unwrap();
    shop.db.restore(&["--at", "0s", "--yes"]);
    assert_eq!(shop.rows(), "2");

    // The disk is erased, and the rows are deleted.
    shop.archive_row();
    let before = shop.db.recovery_target();
    shop.db.sql("delete from orders");
    shop.archive_row();
    fs::remove_dir_all(primary.join("shop")).unwrap();
    shop.run("stop db").expect(0);
    let refused = shop
        .run(&format!("backup restore db --at {before} --yes"))
        .expect(5)
        .stderr;
    let (_, named) = refused.split_once("the WAL archive ").unwrap();
    fs::create_dir_all(named.split(' ').next().unwrap()).unwrap();
    shop.run(&format!("backup restore db --at {before} --yes"))
        .expect(0);
    shop.run("restart db").expect(0);
    assert_eq!(shop.rows(), "3");
}

#[test]
fn stack_restore_replays_the_wal_of_an_intact_destination_or_stops_nothing() {
    let shop = Shop::start();
    let [_, lost, _] = [(); 3].map(|()| shop.archive_row());
    let aside = shop.disk("segment");
    fs::remove_file(shop.segment("primary", &lost)).unwrap();
    fs::rename(shop.segment("secondary", &lost), &aside).unwrap();
    let refused = shop
        .run("stack restore shop/prod --at 0s --yes")
        .expect(5)
        .stderr;
    assert!(
        refused.contains("nothing was changed") && refused.contains(&lost),
        "{refused}"
    );
    assert_eq!(shop.rows(), "3");

    fs::rename(&aside, shop.segment("secondary", &lost)).unwrap();
    shop.run("stack restore shop/prod --at 0s --yes").expect(0);
    assert_eq!(shop.rows(), "3");
}

#[test]
fn copy_of_a_corrupt_segment_is_replayed() {
    let shop = Shop::start();
    flip_bytes(&shop.segment("primary", &shop.archive_row()));
    shop.db.restore(&["--at", "0s", "--yes"]);
    assert_eq!(shop.rows(), "1");
}

#[test]
fn retry_of_a_stack_restore_replays_the_wal_on_the_copy_of_a_corrupt_backup() {
    let shop = Shop::start();
    let segment = shop.segment("secondary", &shop.archive_row());
    flip_bytes(&segment);
    let test = format!(
        "backup test-restore db --destination {}",
        shop.disk("secondary").display()
    );
    shop.run(&test).expect(1);
    assert_eq!(shop.db.wal_status(1)["up_to_date"], false);
    flip_bytes(&segment);

    let directories = fs::read_dir(shop.disk("primary/shop/prod/data"))
        .unwrap()
        .flatten();
    let packs = directories.flat_map(|entry| fs::read_dir(entry.path()).unwrap().flatten());
    let largest = packs
        .max_by_key(|pack| pack.metadata().unwrap().len())
        .unwrap();
    flip_bytes(&largest.path());
    let restore = || shop.run("stack restore shop/prod --at 0s --yes");
    // The preview finds the damage only if the pack has the backup's last segment.
    let restored = Some(restore())
        .filter(|first| first.code == 0)
        .unwrap_or_else(restore);
    let output = restored.expect(0).all();
    assert!(output.contains("this is a copy"), "{output}");
    assert_eq!(shop.rows(), "1");
}

#[test]
fn check_reads_every_segment_since_the_backup() {
    let shop = Shop::start();
    // A preview reads only the last few segments.
    let [first, ..] = [(); 6].map(|()| shop.archive_row());
    let secondary = format!(" --destination {}", shop.disk("secondary").display());
    for (disk, option) in [("primary", ""), ("secondary", &secondary)] {
        let check = || shop.run(&format!("backup check db --read-data{option}"));
        flip_bytes(&shop.segment(disk, &first));
        let failed = check().expect(1).stderr;
        assert!(failed.contains(&first), "{failed}");
        flip_bytes(&shop.segment(disk, &first));
        check().expect(0);
    }
}

#[test]
fn check_of_a_stopped_database_finds_that_its_newest_wal_is_lost() {
    let shop = Shop::start();
    let name = shop.archive_row();
    shop.db.sql("insert into orders values ('last')");
    shop.run("stop db").expect(0);
    let secondary = format!(" --destination {}", shop.disk("secondary").display());
    for (disk, option) in [("secondary", secondary.as_str()), ("primary", "")] {
        let check = || shop.run(&format!("backup check db{option}"));
        check().expect(0);
        let first_lost = shop.segment(disk, &name);
        for file in fs::read_dir(first_lost.parent().unwrap())
            .unwrap()
            .flatten()
        {
            if file.path() >= first_lost {
                fs::remove_file(file.path()).unwrap();
            }
        }
        let failed = check().expect(1).stderr;
        assert!(failed.contains("is missing"), "{disk}: {failed}");
    }
}

#[test]
fn check_finds_a_gap_although_later_wal_arrives_meanwhile() {
    let shop = Shop::start();
    let lost = shop.segment("secondary", &shop.archive_row());
    shop.archive_row();
    let check = format!(
        "backup check db --destination {}",
        shop.disk("secondary").display()
    );
    shop.run(&check).expect(0);
    for file in fs::read_dir(lost.parent().unwrap()).unwrap().flatten() {
        if file.path() >= lost {
            fs::remove_file(file.path()).unwrap();
        }
    }
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The check waits ten seconds for a missing file.
            std::thread::sleep(Duration::from_secs(5));
            shop.archive_row();
        });
        let failed = shop.run(&check).expect(1).stderr;
        assert!(failed.contains("is missing"), "{failed}");
    });
}

#[test]
fn emptied_archive_is_reported_without_a_check() {
    let shop = Shop::start();
    let name = shop.archive_row();
    // A check makes the node look at its archive now, instead of within 30 seconds.
    let secondary = shop.disk("secondary");
    let check = format!("backup check db --destination {}", secondary.display());
    shop.run(&check).expect(0);
    fs::rename(
        shop.segment("primary", &name).parent().unwrap(),
        shop.disk("aside"),
    )
    .unwrap();
    shop.archive_row();
    wait_for_reported_gap(&shop.db.sandbox);

    shop.run("backup run db").expect(0);
    wait_for("the new backup to close the gap", || {
        (shop.db.wal_status(0)["up_to_date"] == true).then_some(())
    });
    shop.db.restore(&["--at", "0s", "--yes"]);
    assert_eq!(shop.rows(), "2");
}

#[test]
fn checks_follow_the_wal_of_a_restore_to_before_the_newest_backup() {
    let shop = Shop::start();
    let [_, needed, _] = [(); 3].map(|()| shop.archive_row());
    let before = shop.db.recovery_target();
    shop.archive_row();
    shop.run("backup run db").expect(0);
    shop.db.restore(&["--at", &before, "--yes"]);
    shop.archive_row();
    let commands = ["backup check db", "backup test-restore db"];
    for command in commands {
        shop.run(command).expect(0);
    }
    let newest_backup =
        || shop.run("backup ls db --json").expect(0).json()["items"][0]["at"].clone();
    let abandoned = newest_backup();
    fs::remove_file(shop.segment("primary", &needed)).unwrap();
    // The node may notice the gap first, and close it with a backup.
    let checked = shop.run(commands[0]);
    if newest_backup() == abandoned {
        let failed = checked.expect(1).stderr;
        assert!(failed.contains(&needed), "{failed}");
    }
    wait_for_within(Duration::from_secs(90), "the automatic backup", || {
        (newest_backup() != abandoned).then_some(())
    });
    shop.run(commands[0]).expect(0);
}
