//! A SQLite database is moved from its backups after its node is lost, and those backups are not in order.

mod cluster;
mod journey;

use std::fs;

use optimus_tests::harness::wait_for;

use self::cluster::{Cluster, archived_until};

const MOVE: &str = "volume move shop/prod/data --to new --from-backup --yes";
const CONFLICT: i32 = 5;

#[test]
fn move_at_a_gap_changes_nothing_and_then_uses_the_intact_copy() {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_rows_and_wait();
    cluster.lose_host();
    fs::remove_file(in_vault).unwrap();
    let refused = cluster.run(MOVE).expect(1).stderr;
    assert!(
        refused.contains("is missing") && refused.contains("it stays on old"),
        "{refused}"
    );
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "3");
}

#[test]
fn move_passes_over_a_corrupt_file_by_way_of_the_copy() {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_row();
    cluster.lose_host();
    fs::write(in_vault, "corrupt").unwrap();
    cluster.run(MOVE).expect(1);
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn move_after_a_restore_without_a_new_backup_returns_the_restored_data() {
    let mut cluster = Cluster::start("");
    let [file, _] = cluster.archive_row();
    let at = archived_until(&file);
    cluster.archive_row();
    // A stopped database writes no marker, and so gets no automatic backup.
    cluster.run("stop db").expect(0);
    cluster
        .run(&format!("backup restore db --at {at} --yes"))
        .expect(0);
    cluster.run("backup test-restore db").expect(0);
    let marker = cluster.sandbox.path("vault/kept-backups/shop/prod/wal/db");
    wait_for("the record of the restore to be shipped", || {
        let mut files = fs::read_dir(&marker).unwrap().flatten();
        files
            .any(|file| file.file_name().to_string_lossy().starts_with("restored-"))
            .then_some(())
    });
    cluster.lose_host();
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn preview_uses_the_copy_as_soon_as_the_storage_node_is_down() {
    let mut cluster = Cluster::start("");
    cluster.archive_row();
    cluster.sandbox.process(cluster.agents[1]).kill();
    let preview = cluster
        .run("backup restore db --at 0s --dry-run")
        .expect(0)
        .all();
    assert!(preview.contains("this is a copy"), "{preview}");
}

#[test]
fn failover_uses_the_copy_if_the_primary_has_lost_its_repository() {
    let mut cluster = Cluster::start(", failover_after = '10s'");
    cluster.archive_row();
    cluster.lose_host();
    fs::remove_dir_all(cluster.sandbox.path("vault/kept-backups/shop")).unwrap();
    cluster.wait_for_failover();
    assert_eq!(cluster.rows(), "1");
}

/// Loses the database's node together with the leader, and then the newest WAL file in the primary destination.
fn lose_newest_wal() -> Cluster {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_row();
    cluster.wait_until_recorded(&in_vault);
    cluster.sandbox.process(cluster.agents[0]).kill();
    cluster.restart_server(2);
    fs::remove_file(in_vault).unwrap();
    wait_for("the status of the lost node", || {
        let overview = cluster.run("backup ls --wide").expect(0).stdout;
        overview.contains("not responding").then_some(())
    });
    cluster
}

#[test]
fn move_notices_that_the_newest_wal_is_lost_even_with_a_new_leader() {
    let cluster = lose_newest_wal();
    let refused = cluster.run(MOVE).expect(1).stderr;
    assert!(refused.contains("is missing"), "{refused}");
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn preview_and_check_notice_that_the_newest_wal_of_a_lost_node_is_lost() {
    let cluster = lose_newest_wal();
    let preview = cluster
        .run("backup restore db --at 0s --to-new-volume --node new --dry-run")
        .all();
    assert!(preview.contains("this is a copy"), "{preview}");
    let checked = cluster.run("backup check db").expect(1).stderr;
    assert!(checked.contains("is missing"), "{checked}");
}

#[test]
fn failed_move_does_not_limit_the_next_one_after_the_node_has_returned() {
    let mut cluster = Cluster::with_files();
    cluster.archive_row();
    let lost = cluster.lose_host();
    cluster.fail_move_after_first_restore("new");
    assert_eq!(cluster.rows(), "1");
    cluster.bring_back(lost);
    cluster.archive_row();
    cluster.lose_host();
    let moved = cluster.run(MOVE).expect(0).stderr;
    assert_eq!(cluster.rows(), "2", "{moved}");
}

#[test]
fn restore_after_an_adoption_does_not_wait_for_the_lost_node() {
    let mut cluster = Cluster::start("");
    let at = archived_until(&cluster.archive_row()[0]);
    cluster
        .sandbox
        .process(cluster.agents[0])
        .signal(libc::SIGSTOP);
    cluster.run("backup run db --no-wait").expect(0);
    cluster.lose_host();
    let status = cluster.run("backup --json").expect(0).stdout;
    assert!(status.contains("node old is down"), "{status}");
    cluster
        .run("volume move shop/prod/data --to new --adopt --allow-empty --yes")
        .expect(0);
    cluster
        .run(&format!("backup restore db --at {at} --yes --timeout 60s"))
        .expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn database_that_was_moved_while_stopped_continues_the_backup_of_its_move() {
    let mut cluster = Cluster::start("");
    cluster.run("stop db").expect(0);
    let lost = cluster.lose_host();
    let newest_backup = |cluster: &Cluster| {
        let listed = cluster.run("backup ls db --json").expect(0).json();
        listed["items"][0]["at"].clone()
    };
    let previous = newest_backup(&cluster);
    cluster.run(MOVE).expect(0);
    cluster.host = "new";
    wait_for("a new backup", || {
        (newest_backup(&cluster) != previous).then_some(())
    });
    cluster.run("restart db").expect(0);
    cluster.bring_back(lost);
    cluster.archive_row();
    cluster.lose_host();
    cluster
        .run("volume move shop/prod/data --to old --from-backup --yes")
        .expect(0);
    assert_eq!(cluster.sql("old", "select count(*) from notes"), "1");
}

#[test]
fn backup_of_a_stopped_database_leads_past_its_start_and_a_restart_of_the_agent() {
    let mut cluster = Cluster::start("");
    let at = archived_until(&cluster.archive_row()[0]);
    cluster.archive_row();
    let chains = cluster.chains() + 1;
    cluster.run("stop db").expect(0);
    cluster
        .run(&format!("backup restore db --at {at} --yes"))
        .expect(0);
    cluster.back_up();
    // A destination can count as up to date before the marker of the new chain arrives.
    wait_for("the chain that the backup begins", || {
        (cluster.chains() == chains).then_some(())
    });
    // The application has written nothing when its agent restarts.
    cluster.run("restart db").expect(0);
    cluster.wait_until_open();
    cluster.restart_agent();
    cluster.archive_row();
    assert_eq!(cluster.chains(), chains, "the archive has a gap");
    cluster.lose_host();
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "2");
}

#[test]
fn status_shows_that_a_restored_database_is_unprotected_until_its_next_backup() {
    let hook = "while test -e $OPTIMUS_VOLUME_DATA/../hold; do sleep 0.1; done";
    let mut cluster = Cluster::start(&format!(", pre = '{hook}'"));
    let at = archived_until(&cluster.archive_row()[0]);
    cluster.archive_row();
    let hold = cluster.sandbox.path("old/volumes/shop/prod/hold");
    fs::write(&hold, "").unwrap();
    cluster
        .run(&format!("backup restore db --at {at} --yes"))
        .expect(0);
    let has_gap = || {
        cluster
            .run("backup ls --wide")
            .expect(0)
            .stdout
            .contains("the WAL has a gap")
    };
    wait_for("the gap to be reported", || has_gap().then_some(()));
    fs::remove_file(hold).unwrap();
    wait_for("the automatic backup", || (!has_gap()).then_some(()));
    cluster.archive_row();
    cluster.lose_host();
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "2");
}

#[test]
fn stop_fails_while_a_replica_may_be_running_on_a_lost_node() {
    let mut cluster = Cluster::with_files();
    let lost = cluster.lose_host();
    let refused = cluster
        .run("stack restore shop/prod --yes")
        .expect(CONFLICT)
        .stderr;
    assert!(
        refused.contains("nothing was changed") && refused.contains("down: old"),
        "{refused}"
    );
    for command in ["scale files 0", "stop files"] {
        let failed = cluster.run(command).expect(CONFLICT).stderr;
        assert!(
            failed.contains("may still be running") && failed.contains("down: old"),
            "{failed}"
        );
    }
    // An exclusive replica stops without its agent.
    cluster.run("stop db").expect(0);
    cluster.run("restart db --no-wait").expect(0);
    cluster.bring_back(lost);
    cluster.run("stop files").expect(0);
}

#[test]
fn removal_warns_of_a_replica_on_a_lost_node() {
    let mut cluster = Cluster::with_files();
    cluster.lose_host();
    let removed = cluster.run("rm files --yes").expect(0).stderr;
    assert!(removed.contains("may keep running"), "{removed}");
}

#[test]
fn change_by_a_one_off_command_to_a_stopped_database_survives_its_node() {
    for is_restored in [false, true] {
        let mut cluster = Cluster::start("");
        let at = archived_until(&cluster.archive_row()[0]);
        cluster.run("stop db").expect(0);
        if is_restored {
            cluster
                .run(&format!("backup restore db --at {at} --yes"))
                .expect(0);
        }
        cluster.insert_row_by_command();
        cluster.lose_host();
        cluster.run(MOVE).expect(0);
        assert_eq!(cluster.rows(), "2");
    }
}

#[test]
fn change_to_a_stopped_database_without_a_wal_survives_its_node() {
    let mut cluster = Cluster::start("");
    cluster.run("stop db").expect(0);
    cluster.sql("old", "pragma journal_mode = delete");
    cluster.back_up();
    cluster.insert_row_by_command();
    cluster.lose_host();
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn database_that_arrives_in_a_stopped_service_with_an_old_date_is_backed_up() {
    let mut cluster = Cluster::start("");
    let at = archived_until(&cluster.archive_row()[0]);
    cluster.run("stop db").expect(0);
    cluster
        .run(&format!("backup restore db --at {at} --yes"))
        .expect(0);
    cluster.change_by_command("cp notes.db copy && touch -d yesterday copy && mv copy imported.db");
    cluster.lose_host();
    cluster.run(MOVE).expect(0);
    assert!(
        cluster
            .sandbox
            .path("new/volumes/shop/prod/data/imported.db")
            .exists()
    );
}

#[test]
fn move_back_ignores_what_a_stale_replica_has_archived_on_that_node() {
    let mut cluster = Cluster::start("");
    let [first, _] = cluster.archive_row();
    let lost = cluster.lose_host();
    let started_at = cluster::now();
    cluster.run(MOVE).expect(0);
    cluster.host = "new";
    cluster.back_up_after_start(started_at);
    cluster.archive_row();
    // A replica on the cut-off node has begun a chain, whose file here repeats the changes of the first row.
    let archive = cluster.sandbox.path("old/backups/shop/prod/wal/db");
    let database = archive.join(first.parent().unwrap().file_name().unwrap());
    let start = cluster::now().0;
    for end in [start, start + 1] {
        fs::copy(&first, database.join(format!("{start}-{end}.zst.age"))).unwrap();
    }
    let position = format!(
        r#"["", {{"data/notes.db": [{}, {{"Closed": 0}}]}}]"#,
        start + 2
    );
    fs::write(archive.join(".followed"), position).unwrap();
    cluster.bring_back(lost);
    cluster.lose_host();
    let moved = cluster.run("volume move shop/prod/data --to old --from-backup --yes");
    let moved = moved.expect(0).stderr;
    assert!(!moved.contains("gap"), "{moved}");
    assert_eq!(cluster.sql("old", "select count(*) from notes"), "2");
}

#[test]
fn database_that_returns_to_a_node_does_not_continue_its_old_file() {
    for flag in ["", "--adopt"] {
        let mut cluster = Cluster::start("");
        cluster.archive_row();
        cluster.move_to("new", "");
        let stay = archived_until(&cluster.archive_row()[0]);
        cluster.move_to("old", flag);
        cluster.archive_row();
        // A file that spans the stay on the other node would replace the files of that time.
        for file in cluster.files("vault") {
            let name = file.file_name().unwrap().to_str().unwrap();
            let from = optimus_common::Timestamp(name[..13].parse().unwrap());
            assert!(
                from > stay || archived_until(&file) <= stay,
                "{flag} {name}"
            );
        }
    }
}

#[test]
fn changes_that_the_old_node_ships_after_a_move_are_not_restored() {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_row();
    cluster.lose_host();
    let started_at = cluster::now();
    cluster.run(MOVE).expect(0);
    cluster.host = "new";
    cluster.back_up_after_start(started_at);
    cluster.archive_row();
    // A node that is only cut off continues its chain. Its file here repeats the changes of the first row.
    let name = format!(
        "{}-{}.zst.age",
        archived_until(&in_vault).0,
        cluster::now().0
    );
    fs::copy(&in_vault, in_vault.with_file_name(name)).unwrap();
    cluster.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(cluster.rows(), "2");
    assert_eq!(cluster.sql("new", "pragma integrity_check"), "ok");
}

#[test]
fn changes_that_the_old_node_ships_are_not_added_to_a_stopped_database() {
    let mut cluster = Cluster::start("");
    let [first, _] = cluster.archive_row();
    cluster.archive_row();
    let [late, _] = cluster.archive_row();
    cluster.lose_host();
    // The old node ships its third row only after the move.
    let aside = cluster.sandbox.path("late");
    fs::rename(&late, &aside).unwrap();
    fs::remove_file(cluster.files("new").pop().unwrap()).unwrap();
    cluster.run("stop db --no-wait").expect(0);
    cluster.run(MOVE).expect(0);
    cluster.run("backup run db").expect(0);
    let from = &late.file_name().unwrap().to_str().unwrap()[..13];
    let name = format!("{from}-{}.zst.age", cluster::now().0);
    fs::rename(aside, first.with_file_name(name)).unwrap();
    cluster.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(cluster.rows(), "2");
}
