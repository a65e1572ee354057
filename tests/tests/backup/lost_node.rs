//! A SQLite database is moved from its backups after its node is lost, and those backups are not in order.

use std::fs;
use std::path::PathBuf;

use optimus_common::wal::is_mark;
use optimus_tests::harness::{CliOutput, Sandbox, wait_for};

use crate::lifecycle::sqlite_query;
use crate::sqlite_archive::APP;

const MOVE: &str = "volume move shop/prod/data --to new --from-backup --yes";

struct Cluster {
    sandbox: Sandbox,
    /// The agents of `old`, which has the database, of `vault`, which has its backups, and of `new`, which has their copies.
    agents: [usize; 3],
}

impl Cluster {
    fn start(policy: &str) -> Self {
        let mut sandbox = Sandbox::new();
        sandbox.server();
        let agents = [(0, "old"), (1, "vault"), (2, "new")].map(|(index, name)| {
            let first = usize::from(sandbox.workload_ports) + index * 10;
            sandbox.another_agent(name, index + 1, &format!("{first}-{}", first + 9))
        });
        let file = format!(
            "project = 'shop'
            [service.db]
            cpu = 0.1
            run = 'exec python3 app.py'
            volumes = ['data']
            exclusive = true
            constraints = ['node.name != vault']
            backup = {{ to = 'node:vault', copies_to = ['node:new'], continuous = 'sqlite'{policy} }}"
        );
        let dir = sandbox.project("db", &[("optimus.toml", &file), ("app.py", APP)]);
        let cluster = Cluster { sandbox, agents };
        cluster
            .run("volume create shop/prod/data --node old")
            .expect(0);
        cluster
            .run(&format!("deploy {} --env prod", dir.display()))
            .expect(0);
        wait_for("the marker", || {
            cluster
                .files("vault")
                .iter()
                .any(|file| is_mark(file.to_str().unwrap()))
                .then_some(())
        });
        cluster.back_up();
        cluster
    }

    fn run(&self, line: &str) -> CliOutput {
        self.sandbox
            .run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn back_up(&self) {
        self.run("backup run db").expect(0);
        wait_for("both destinations to be up to date", || {
            let item = &self.run("backup --json").expect(0).json()["items"][0];
            let is_current = |index: usize| item["wal_destinations"][index]["up_to_date"] == true;
            (item["copies"][0]["missing"] == 0 && is_current(0) && is_current(1)).then_some(())
        });
    }

    fn sql(&self, node: &str, query: &str) -> String {
        let path = format!("{node}/volumes/shop/prod/data/notes.db");
        sqlite_query(&self.sandbox.path(&path), query)
    }

    fn rows(&self) -> String {
        self.sql("new", "select count(*) from notes")
    }

    /// Returns the WAL files that a node stores for the database, oldest first.
    fn files(&self, node: &str) -> Vec<PathBuf> {
        let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let archive = self
            .sandbox
            .path(&format!("{node}/kept-backups/shop/prod/wal/db"));
        let mut files: Vec<_> = list(archive)
            .flat_map(|database| list(database.path()))
            .map(|file| file.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "age"))
            .collect();
        files.sort();
        files
    }

    /// Inserts a row that is too large to be repeated in the next file. Returns that file in `vault` and in `new`.
    fn archive_row(&self) -> [PathBuf; 2] {
        let previous = self.files("vault").pop();
        self.sql("old", "insert into notes values (randomblob(1500000))");
        wait_for("the row to reach both destinations", || {
            let (first, second) = (self.files("vault").pop()?, self.files("new").pop()?);
            (Some(&first) != previous.as_ref() && first.file_name() == second.file_name())
                .then_some([first, second])
        })
    }

    /// Archives three rows, and lets their age exceed the 45 seconds that a move always expects to lose.
    fn archive_rows_and_wait(&self) -> [PathBuf; 2] {
        let [_, second, _] = [(); 3].map(|()| self.archive_row());
        std::thread::sleep(std::time::Duration::from_secs(35));
        second
    }

    fn wait_for_failover(&self) {
        wait_for("the failover", || {
            let events = self.run("events").all();
            events.contains("failed over to new").then_some(())
        });
    }

    fn lose_old_node(&mut self) {
        self.sandbox.process(self.agents[0]).kill();
        wait_for("the node to be down", || {
            let volume = self
                .run("volume inspect shop/prod/data --json")
                .expect(0)
                .json();
            (volume["node_up"] == false).then_some(())
        });
    }
}

#[test]
fn move_at_a_gap_changes_nothing_and_then_uses_the_intact_copy() {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_rows_and_wait();
    cluster.lose_old_node();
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
fn move_announces_a_gap_in_every_destination_before_it_loses_data() {
    let mut cluster = Cluster::start("");
    let lost = cluster.archive_rows_and_wait();
    cluster.lose_old_node();
    for file in lost {
        fs::remove_file(file).unwrap();
        cluster.run(MOVE).expect(1);
    }
    let moved = cluster.run(MOVE).expect(0).stderr;
    assert!(moved.contains("which has a gap"), "{moved}");
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn move_passes_over_a_corrupt_file_by_way_of_the_copy() {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_row();
    cluster.lose_old_node();
    fs::write(in_vault, "corrupt").unwrap();
    cluster.run(MOVE).expect(1);
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn failover_at_a_gap_continues_with_the_intact_copy() {
    let mut cluster = Cluster::start(", rpo = '1m', failover_after = '10s'");
    let [first, _] = cluster.archive_row();
    cluster.archive_row();
    // The backup alone must no longer meet the RPO.
    std::thread::sleep(std::time::Duration::from_secs(60));
    fs::remove_file(first).unwrap();
    cluster.lose_old_node();
    cluster.wait_for_failover();
    assert_eq!(cluster.rows(), "2");
}

#[test]
fn move_after_a_restore_without_a_new_backup_returns_the_restored_data() {
    let mut cluster = Cluster::start("");
    let [file, _] = cluster.archive_row();
    let name = file.file_name().unwrap().to_str().unwrap();
    let at = optimus_common::Timestamp(name[14..27].parse().unwrap());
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
    cluster.lose_old_node();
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
    cluster.lose_old_node();
    fs::remove_dir_all(cluster.sandbox.path("vault/kept-backups/shop")).unwrap();
    cluster.wait_for_failover();
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn move_notices_that_the_newest_wal_is_lost() {
    let mut cluster = Cluster::start("");
    let [in_vault, _] = cluster.archive_row();
    // One report names the file, and the next confirms that it was shipped. They are 30 seconds apart.
    std::thread::sleep(std::time::Duration::from_secs(70));
    cluster.lose_old_node();
    fs::remove_file(in_vault).unwrap();
    wait_for("the status of the lost node", || {
        let overview = cluster.run("backup").expect(0).stdout;
        overview.contains("not responding").then_some(())
    });
    let refused = cluster.run(MOVE).expect(1).stderr;
    assert!(refused.contains("is missing"), "{refused}");
    cluster.run(MOVE).expect(0);
    assert_eq!(cluster.rows(), "1");
}

#[test]
fn database_that_was_moved_while_stopped_gets_a_backup_when_it_starts() {
    let mut cluster = Cluster::start("");
    cluster.run("stop db").expect(0);
    cluster.lose_old_node();
    let backups = || {
        let listed = cluster.run("backup ls db --json").expect(0).json();
        listed["items"][0]["at"].clone()
    };
    let wait_for_backup_after = |command: &str| {
        let previous = backups();
        cluster.run(command).expect(0);
        wait_for("a new backup", || (backups() != previous).then_some(()));
    };
    wait_for_backup_after(MOVE);
    wait_for_backup_after("restart db");
}
