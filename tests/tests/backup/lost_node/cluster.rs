//! Three nodes, and a SQLite database whose WAL is shipped to two of them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use optimus_common::wal::{CONFIRMED_FILE, is_mark};
use optimus_common::{Span, Timestamp};
use optimus_tests::harness::{CliOutput, Sandbox, wait_for};

use crate::lifecycle::sqlite_query;
use crate::sqlite_archive::{APP, wait_until_open};

const NODES: [&str; 3] = ["old", "vault", "new"];

/// A service whose volume moves together with the database's, but is restored after it.
const FILES: &str = "[service.files]
    cpu = 0.1
    run = 'echo text > $OPTIMUS_VOLUME_UPLOADS/file; exec sleep 6000'
    volumes = ['shared data', 'uploads']
    constraints = ['node.name != vault']
    backup = { to = 'node:vault', volumes = ['uploads'] }";

fn start_agent(sandbox: &mut Sandbox, index: usize, nodes_up: usize) -> usize {
    let first = usize::from(sandbox.workload_ports) + index * 10;
    sandbox.another_agent(NODES[index], nodes_up, &format!("{first}-{}", first + 9))
}

pub struct Cluster {
    pub sandbox: Sandbox,
    /// The agents of `old`, which has the database, of `vault`, which has its backups, and of `new`, which has their copies.
    pub agents: [usize; 3],
    server: usize,
    /// The node that has the database.
    pub host: &'static str,
}

impl Cluster {
    pub fn start(policy: &str) -> Self {
        Self::with_services(policy, "")
    }

    /// Like `start`, with a second service and its backup.
    pub fn with_files() -> Self {
        let cluster = Self::with_services("", FILES);
        cluster.run("backup run files").expect(0);
        cluster
    }

    fn with_services(policy: &str, others: &str) -> Self {
        let mut sandbox = Sandbox::with_short_intervals();
        let server = sandbox.server();
        let agents = [0, 1, 2].map(|index| start_agent(&mut sandbox, index, index + 1));
        let volume = if others.is_empty() {
            "data"
        } else {
            "shared data"
        };
        let file = format!(
            "project = 'shop'
            [service.db]
            cpu = 0.1
            run = 'exec python3 app.py'
            volumes = ['{volume}']
            exclusive = true
            constraints = ['node.name != vault']
            backup = {{ to = 'node:vault', secondary_destinations = ['node:new'], continuous = 'sqlite'{policy} }}
            {others}"
        );
        let dir = sandbox.project("db", &[("optimus.toml", &file), ("app.py", APP)]);
        let cluster = Cluster {
            sandbox,
            agents,
            server,
            host: "old",
        };
        cluster
            .run("volume create shop/prod/data --node old")
            .expect(0);
        cluster
            .run(&format!("deploy {} --env prod", dir.display()))
            .expect(0);
        cluster.sandbox.wait_until_settled("db");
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

    pub fn run(&self, line: &str) -> CliOutput {
        self.sandbox
            .run(&line.split_whitespace().collect::<Vec<_>>())
    }

    pub fn back_up(&self) {
        self.run("backup run db").expect(0);
        wait_for("both destinations to be up to date", || {
            let item = &self.run("backup --json").expect(0).json()["items"][0];
            let is_current = |index: usize| item["wal_destinations"][index]["up_to_date"] == true;
            let is_idle = item["last_run"]["ended_at"].is_string();
            (is_idle
                && item["secondary_destinations"][0]["missing"] == 0
                && is_current(0)
                && is_current(1))
            .then_some(())
        });
    }

    fn database(&self, node: &str) -> PathBuf {
        self.sandbox
            .path(&format!("{node}/volumes/shop/prod/data/notes.db"))
    }

    pub fn sql(&self, node: &str, query: &str) -> String {
        sqlite_query(&self.database(node), query)
    }

    pub fn wait_until_open(&self) {
        wait_until_open(&self.database(self.host));
    }

    pub fn rows(&self) -> String {
        self.sql("new", "select count(*) from notes")
    }

    /// Returns the WAL files that a node stores for the database, oldest first.
    pub fn files(&self, node: &str) -> Vec<PathBuf> {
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
    pub fn archive_row(&self) -> [PathBuf; 2] {
        self.wait_until_open();
        let previous = self.files("vault").pop();
        self.sql(self.host, "insert into notes values (randomblob(1500000))");
        wait_for("the row to reach both destinations", || {
            let (first, second) = (self.files("vault").pop()?, self.files("new").pop()?);
            (Some(&first) != previous.as_ref()
                && !is_mark(first.to_str().unwrap())
                && first.file_name() == second.file_name())
            .then_some([first, second])
        })
    }

    pub fn insert_row_by_command(&self) {
        self.change_by_command("sqlite3 notes.db 'insert into notes values (1)'");
    }

    /// Runs a script in the stopped database's volume, and waits until its change is saved. A follower that is still
    /// reading the WAL archives the change. Otherwise there is a gap, and a backup follows.
    pub fn change_by_command(&self, script: &str) {
        let started_at = now();
        let script = format!("cd $OPTIMUS_VOLUME_DATA && {script}");
        (self.sandbox)
            .run(&["run", "db", "--", "sh", "-c", &script])
            .expect(0);
        let is_archived_in = |node: &str| {
            let mut files = self.files(node);
            files.retain(|file| archived_until(file) > started_at);
            !files.is_empty() && !files.iter().any(|file| is_mark(file.to_str().unwrap()))
        };
        wait_for("the command's change to be archived or backed up", || {
            let listed = self.run("backup ls db --json").expect(0).json();
            let newest: Timestamp =
                serde_json::from_value(listed["items"][0]["at"].clone()).unwrap();
            (newest > started_at || (is_archived_in("vault") && is_archived_in("new")))
                .then_some(())
        });
    }

    /// Archives three rows, and lets their age exceed the 45 seconds that a move always expects to lose.
    pub fn archive_rows_and_wait(&self) -> [PathBuf; 2] {
        let [_, second, _] = [(); 3].map(|()| self.archive_row());
        // The age that matters is that of the gap, which ends with the second row.
        let old_enough_at = archived_until(&second[0]) + Span::secs(45);
        std::thread::sleep(old_enough_at.since(now()).as_duration());
        second
    }

    /// Waits until the leader has recorded that a file of the node `old` was shipped.
    pub fn wait_until_recorded(&self, file: &Path) {
        // The agent touches this file for each report.
        let confirmation = (self.sandbox.path("old/backups/shop/prod/wal/db")).join(CONFIRMED_FILE);
        let wait_for_report_after = |time: Timestamp| {
            wait_for("a report to the leader", || {
                let modified = fs::metadata(&confirmation).ok()?.modified().ok()?;
                let reported_at =
                    Timestamp(modified.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64);
                (reported_at > time).then_some(reported_at)
            })
        };
        // A file counts as shipped after 10 seconds. The next report shows that the leader has handled this one.
        let reported_at = wait_for_report_after(archived_until(file) + Span::secs(10));
        wait_for_report_after(reported_at);
    }

    /// Counts the chains that the database has begun. Each but the first follows a gap.
    pub fn chains(&self) -> usize {
        let files = self.files("vault");
        files
            .iter()
            .filter(|file| is_mark(file.to_str().unwrap()))
            .count()
    }

    /// Restarts the agent of the node that has the database.
    pub fn restart_agent(&mut self) {
        let index = self.host_index();
        self.sandbox.process(self.agents[index]).kill();
        self.bring_back(index);
    }

    pub fn wait_for_failover(&self) {
        wait_for("the failover", || {
            let events = self.run("events").all();
            events.contains("failed over to new").then_some(())
        });
    }

    fn host_index(&self) -> usize {
        NODES.iter().position(|name| *name == self.host).unwrap()
    }

    /// Loses the node that has the database, and returns its index.
    pub fn lose_host(&mut self) -> usize {
        let index = self.host_index();
        self.sandbox.process(self.agents[index]).kill();
        wait_for("the node to be down", || {
            let volume = self.run("volume inspect shop/prod/data --json");
            (volume.expect(0).json()["node_up"] == false).then_some(())
        });
        index
    }

    pub fn bring_back(&mut self, index: usize) {
        self.agents[index] = start_agent(&mut self.sandbox, index, NODES.len());
        wait_for("the database to be ready", || {
            let replicas = self.sandbox.replicas("db");
            let mut current = replicas
                .iter()
                .filter(|replica| replica["desired_run"] == true);
            current
                .any(|replica| replica["ready"] == true)
                .then_some(())
        });
    }

    /// Restarts the server, which forgets all that the leader keeps in memory.
    pub fn restart_server(&mut self, nodes_up: usize) {
        self.sandbox.process(self.server).kill();
        self.server = self.sandbox.server();
        wait_for("the agents to connect", || {
            let nodes = self.run("nodes --json").json();
            let nodes = nodes["items"].as_array()?.iter();
            (nodes.filter(|node| node["phase"] == "up").count() == nodes_up).then_some(())
        });
    }

    /// Waits until the archive has recorded a start of the database, and makes the backup that continues it.
    pub fn back_up_after_start(&self, since: Timestamp) {
        wait_for("the database to archive again", || {
            let file = self.files("vault").pop()?;
            (archived_until(&file) >= since).then_some(())
        });
        self.back_up();
    }

    /// Moves the volumes, and backs the database up on its new node.
    pub fn move_to(&mut self, node: &'static str, flag: &str) {
        let started_at = now();
        self.run(&format!(
            "volume move shop/prod/data --to {node} --yes {flag}"
        ))
        .expect(0);
        self.host = node;
        self.back_up_after_start(started_at);
    }

    /// Runs a move from the backups that restores the database, and then fails at the other service's volume.
    pub fn fail_move_after_first_restore(&self, to: &str) {
        let uploads = self
            .sandbox
            .path(&format!("{to}/volumes/shop/prod/uploads"));
        fs::create_dir_all(&uploads).unwrap();
        fs::remove_dir_all(&uploads).unwrap();
        std::os::unix::fs::symlink(self.sandbox.path("elsewhere"), &uploads).unwrap();
        let command = format!("volume move shop/prod/data --to {to} --from-backup --yes");
        let refused = self.run(&command).expect(1).stderr;
        assert!(refused.contains("uploads"), "{refused}");
        fs::remove_file(uploads).unwrap();
    }
}

/// Returns the time up to which a WAL file has the database's changes.
pub fn archived_until(file: &Path) -> Timestamp {
    let name = file.file_name().unwrap().to_str().unwrap();
    Timestamp(name[14..27].parse().unwrap())
}

pub fn now() -> Timestamp {
    Timestamp(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64)
}
