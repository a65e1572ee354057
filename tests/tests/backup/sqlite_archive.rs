//! The WAL archive of a SQLite database is damaged, or unavailable for a while.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_common::wal::is_mark;
use optimus_tests::harness::{CliOutput, Sandbox, wait_for, wait_for_within};

use crate::lifecycle::sqlite_query;

/// Keeps the database open, so that its WAL stays.
pub(crate) const APP: &str = r#"
import os, sqlite3, time
db = sqlite3.connect(os.path.join(os.environ["OPTIMUS_VOLUME_DATA"], "notes.db"), isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists notes (text)")
time.sleep(6000)
"#;

const DATABASE: &str = "host/volumes/shop/prod/data/notes.db";

struct Notes(Sandbox);

impl Notes {
    /// Starts a database whose archive in `disk` continues its newest backup.
    fn start() -> Self {
        Self::with_storage_nodes(Sandbox::with_short_intervals(), &[])
    }

    /// Like `start`, and also sends copies to these nodes.
    fn with_storage_nodes(mut sandbox: Sandbox, nodes: &[&str]) -> Self {
        sandbox.server();
        for (index, name) in ["host"].iter().chain(nodes).enumerate() {
            let first = usize::from(sandbox.workload_ports) + index * 10;
            sandbox.another_agent(name, index + 1, &format!("{first}-{}", first + 9));
        }
        let copies: Vec<_> = nodes.iter().map(|name| format!("node:{name}")).collect();
        let settings = format!(
            "backup.secondary_destinations = {copies:?}\nconstraints = ['node.name = host']"
        );
        Self::deploy(sandbox, &settings)
    }

    fn deploy(sandbox: Sandbox, settings: &str) -> Self {
        let to = sandbox.path("disk");
        fs::create_dir(&to).unwrap();
        let file = format!(
            "project = 'shop'
            [service.db]
            cpu = 0.1
            run = 'exec python3 app.py'
            volumes = ['data']
            backup.to = {to:?}
            backup.continuous = 'sqlite'
            {settings}"
        );
        let dir = sandbox.project("db", &[("optimus.toml", &file), ("app.py", APP)]);
        let notes = Notes(sandbox);
        notes
            .run(&format!("deploy {} --env prod", dir.display()))
            .expect(0);
        notes.0.wait_until_settled("db");
        notes.back_up_after_marker(1);
        notes
    }

    /// Waits until the follower has begun its chain of files with the given number, and takes a backup.
    fn back_up_after_marker(&self, number: usize) {
        wait_for("the marker", || {
            (self.files(true).len() >= number).then_some(())
        });
        self.run("backup run db").expect(0);
    }

    fn run(&self, line: &str) -> CliOutput {
        self.0.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn sql(&self, query: &str) -> String {
        sqlite_query(&self.0.path(DATABASE), query)
    }

    /// Returns the archive's markers or its other files, oldest first.
    fn files(&self, are_markers: bool) -> Vec<PathBuf> {
        let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let mut files: Vec<_> = list(self.0.path("disk/shop/prod/wal/db"))
            .flat_map(|database| list(database.path()))
            .map(|file| file.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "age"))
            .filter(|path| is_mark(path.to_str().unwrap()) == are_markers)
            .collect();
        files.sort();
        files
    }

    /// Inserts a row, and returns the file in which it is archived.
    fn archive_row(&self) -> PathBuf {
        wait_until_open(&self.0.path(DATABASE));
        let previous = self.files(false).pop();
        self.sql("insert into notes values ('archived')");
        wait_for("the row to be archived", || {
            self.files(false)
                .pop()
                .filter(|file| Some(file) != previous.as_ref())
        })
    }

    fn is_up_to_date(&self) -> bool {
        let overview = self.run("backup --json").expect(0).json();
        overview["items"][0]["wal_destinations"][0]["up_to_date"] == true
    }

    /// Stops the database with a row that it could not archive, because the disk was not mounted.
    fn stop_during_an_outage(&self) {
        let [mounted, unmounted] = ["disk", "unmounted"].map(|name| self.0.path(name));
        fs::rename(&mounted, &unmounted).unwrap();
        fs::create_dir(&mounted).unwrap();
        self.sql("insert into notes values ('not archived')");
        self.run("stop db").expect(0);
        let record = self.0.path("host/backups/.unarchived/shop/prod/db");
        wait_for("the follower to end", || record.exists().then_some(()));
        fs::rename(&unmounted, &mounted).unwrap();
    }
}

/// Waits until the overview reports a gap in the WAL. An automatic backup is not due within five minutes of a manual one.
pub(crate) fn wait_for_reported_gap(sandbox: &Sandbox) {
    wait_for_within(Duration::from_secs(90), "the gap to be reported", || {
        let overview = sandbox.run(&["backup", "ls", "--wide"]).expect(0).stdout;
        overview.contains("the WAL has a gap").then_some(())
    });
}

/// Waits until an application has the database open. Another client that closes it would remove its WAL.
pub(crate) fn wait_until_open(database: &Path) {
    wait_for("the application to open the database", || {
        let index = fs::metadata(database.with_extension("db-shm")).ok()?;
        let locks = fs::read_to_string("/proc/locks").unwrap();
        locks.contains(&format!(":{} ", index.ino())).then_some(())
    });
}

/// Waits for the automatic backup that follows `action`.
fn wait_for_backup_after(sandbox: &Sandbox, action: impl FnOnce()) {
    let newest = || {
        sandbox
            .run(&["backup", "ls", "db", "--json"])
            .expect(0)
            .json()["items"][0]["at"]
            .clone()
    };
    let previous = newest();
    action();
    wait_for_within(Duration::from_secs(90), "a backup after the gap", || {
        (newest() != previous).then_some(())
    });
}

#[test]
fn check_reads_the_wal_that_restores_need() {
    let notes = Notes::start();
    let file = notes.archive_row();
    notes.run("backup check db --read-data").expect(0);
    let intact = fs::read(&file).unwrap();
    let changed_at = |offset: usize| {
        let mut bytes = intact.clone();
        bytes[offset] = if bytes[offset] == b'A' { b'B' } else { b'A' };
        bytes
    };
    // Keep the time of archiving, as a failing disk does.
    let archived_at = file.metadata().unwrap().modified().unwrap();
    let write = |content: &[u8]| {
        fs::write(&file, content).unwrap();
        fs::File::open(&file)
            .unwrap()
            .set_modified(archived_at)
            .unwrap();
    };
    let in_content = changed_at(intact.len() - 20);
    let in_recipient = changed_at(40);
    for content in [
        &in_recipient[..],
        &intact[..intact.len() - 1],
        &[],
        &in_content,
    ] {
        write(content);
        for check in ["backup check db --read-data", "backup check db"] {
            let failed = notes.run(check).expect(1).stderr;
            assert!(failed.contains("the archived WAL is corrupt"), "{failed}");
        }
        assert!(!notes.is_up_to_date());
    }

    notes.run("backup run db").expect(0);
    notes.run("backup check db").expect(0);
    let failed = notes.run("backup check db --read-data").expect(1).stderr;
    assert!(failed.contains("older WAL is corrupt"), "{failed}");
    let backups = notes.run("backup ls db --json").expect(0).json();
    for old in &backups["items"].as_array().unwrap()[1..] {
        let id = old["id"].as_str().unwrap();
        notes
            .run(&format!("backup rm --keep-copies db {id} --yes"))
            .expect(0);
    }
    notes.run("backup check db --read-data").expect(0);
}

#[test]
fn restore_refuses_a_time_at_which_changes_could_not_be_archived() {
    let notes = Notes::start();
    notes.archive_row();
    let markers = notes.files(true).len();
    notes.stop_during_an_outage();

    notes.run("stack restore shop/prod --at 0s --yes").expect(5);
    let refused = notes.run("backup restore db --at 0s --yes");
    assert_ne!(refused.code, 0, "{}", refused.all());
    let (_, advice) = refused.stderr.split_once("pass --at ").unwrap();
    let before_gap = advice.split_whitespace().next().unwrap();

    // The gap leads to an automatic backup, or is reported until that is due.
    wait_for_within(Duration::from_secs(90), "the gap to be noticed", || {
        let listed = notes.run("backup ls db --json").expect(0).json();
        let has_new_backup = listed["items"][0]["at"].as_str().unwrap() > before_gap;
        let reason = notes.run("backup ls --wide").expect(0).stdout;
        (has_new_backup || reason.contains("the WAL has a gap")).then_some(())
    });

    // Once archiving has resumed, a new backup leads to the present again.
    notes.run("restart db").expect(0);
    notes.back_up_after_marker(markers + 1);
    notes.archive_row();
    notes.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(notes.sql("select count(*) from notes"), "3");
    notes
        .run(&format!("backup restore db --at {before_gap} --yes"))
        .expect(0);
    assert_eq!(notes.sql("select count(*) from notes"), "1");
}

#[test]
fn loss_of_the_newest_file_fails_checks_and_restores_until_it_returns() {
    let notes = Notes::start();
    let file = notes.archive_row();
    notes.run("stop db").expect(0);
    let aside = notes.0.path("aside");
    fs::rename(&file, &aside).unwrap();
    for command in ["backup check db", "backup restore db --at 0s --yes"] {
        let failed = notes.run(command).expect(1).stderr;
        assert!(failed.contains("is missing"), "{failed}");
    }
    fs::rename(&aside, &file).unwrap();
    notes.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(notes.sql("select count(*) from notes"), "1");
    notes.run("backup check db").expect(0);
}

#[test]
fn restore_to_the_present_includes_a_change_that_is_not_archived_yet() {
    // Short intervals would archive the change before the restore.
    let notes = Notes::with_storage_nodes(Sandbox::new(), &[]);
    notes.archive_row();
    notes.sql("insert into notes values ('just written')");
    // The follower polls ten times a second, and archives every seven seconds.
    std::thread::sleep(Duration::from_secs(3));
    notes.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(notes.sql("select count(*) from notes"), "2");
}

#[test]
fn copy_on_a_storage_node_does_not_hide_an_outage_from_the_preview() {
    let notes = Notes::with_storage_nodes(Sandbox::with_short_intervals(), &["vault"]);
    notes.archive_row();
    wait_for("the replication", || {
        let overview = notes.run("backup --json").expect(0).json();
        let item = &overview["items"][0];
        (item["secondary_destinations"][0]["missing"] == 0
            && item["wal_destinations"][1]["up_to_date"] == true)
            .then_some(())
    });
    notes.stop_during_an_outage();
    let refused = notes.run("stack restore shop/prod --at 0s --yes");
    let refused = refused.expect(5).stderr;
    assert!(refused.contains("nothing was changed"), "{refused}");
    assert_eq!(notes.sql("select count(*) from notes"), "2");
}

#[test]
fn more_busy_databases_than_connections_to_storage_nodes_leave_room_for_backups() {
    // Short intervals would multiply the work of the seven databases.
    let notes = Notes::with_storage_nodes(Sandbox::new(), &["first", "second"]);
    let app = APP.replace(
        "time.sleep(6000)",
        "while True: db.execute('insert into notes values (1)'); time.sleep(1)",
    );
    // Each ships to two nodes, and a node may have twelve connections.
    let projects: Vec<_> = (0..7).map(|number| format!("busy{number}")).collect();
    for name in &projects {
        let file = format!(
            "project = '{name}'
            [service.db]
            cpu = '0.02..1'
            memory = '16M..128M'
            run = 'exec python3 app.py'
            volumes = ['data']
            constraints = ['node.name = host']
            backup = {{ to = 'node:first', secondary_destinations = ['node:second'], continuous = 'sqlite' }}"
        );
        let dir = notes
            .0
            .project(name, &[("optimus.toml", &file), ("app.py", &app)]);
        notes
            .run(&format!("deploy {} --env prod", dir.display()))
            .expect(0);
    }
    wait_for("every destination to be up to date", || {
        let overview = notes.run("backup --json").expect(0).json();
        let mut items = overview["items"].as_array()?.iter();
        let is_current = |item: &serde_json::Value| {
            (0..2).all(|index| item["wal_destinations"][index]["up_to_date"] == true)
        };
        items.all(is_current).then_some(())
    });
    notes.run("backup run busy0/prod/db").expect(0);
    notes
        .run("backup restore busy0/prod/db --at 0s --yes")
        .expect(0);
}

#[test]
fn lost_file_is_reported_without_a_check() {
    let notes = Notes::start();
    let file = notes.archive_row();
    wait_for("the archive to be complete", || {
        notes.is_up_to_date().then_some(())
    });
    fs::remove_file(file).unwrap();
    wait_for_reported_gap(&notes.0);
    notes.run("backup run db").expect(0);
    wait_for("the new backup to close the gap", || {
        notes.is_up_to_date().then_some(())
    });
    notes.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(notes.sql("select count(*) from notes"), "1");
}

#[test]
fn each_of_two_gaps_in_a_row_is_closed_by_a_backup() {
    let notes = Notes::start();
    for _ in 0..2 {
        wait_for_backup_after(&notes.0, || {
            notes.run("stop db").expect(0);
            // The second client finds no WAL, so at least its row cannot be archived.
            notes.sql("insert into notes values ('offline')");
            notes.sql("insert into notes values ('offline')");
            notes.run("restart db").expect(0);
        });
    }
    notes.archive_row();
    notes.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(notes.sql("select count(*) from notes"), "5");
}

#[test]
fn node_that_is_cut_off_stops_writing_to_a_shared_directory() {
    let mut sandbox = Sandbox::with_short_intervals();
    sandbox.server();
    let agents = [0, 1].map(|index| {
        let first = usize::from(sandbox.workload_ports) + index * 10;
        sandbox.another_agent(
            ["old", "host"][index],
            index + 1,
            &format!("{first}-{}", first + 9),
        )
    });
    sandbox
        .run(&["volume", "create", "shop/prod/data", "--node", "old"])
        .expect(0);
    let mut notes = Notes::deploy(sandbox, "");
    // The replica and its follower keep running.
    notes.0.process(agents[0]).signal(libc::SIGSTOP);
    wait_for("the node to be down", || {
        let volume = notes.run("volume inspect shop/prod/data --json");
        (volume.expect(0).json()["node_up"] == false).then_some(())
    });
    wait_for_backup_after(&notes.0, || {
        notes
            .run("volume move shop/prod/data --to host --from-backup --yes")
            .expect(0);
    });
    let on_old = notes.0.path("old/volumes/shop/prod/data/notes.db");
    let earlier = notes.files(false);
    sqlite_query(&on_old, "insert into notes values ('stale')");
    // Each follower archives at least once between two rows.
    let archived = [(); 3].map(|()| notes.archive_row());
    assert_eq!(notes.files(false), [&earlier[..], &archived].concat());
    notes.0.process(agents[0]).signal(libc::SIGCONT);
    notes.run("backup restore db --at 0s --yes").expect(0);
    assert_eq!(
        notes.sql("select count(*), min(text), max(text) from notes"),
        "3|archived|archived"
    );
}
