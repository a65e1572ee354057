//! Seeded random SQL with backups, failovers and restores. Each restore must equal a dump from its target time.

#[path = "random_timeline.rs"]
mod timeline;

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use optimus_tests::rng::{TestRng, number_from_env};

use super::*;

/// Where `scripts/setup` installs the newest PostgreSQL, and its major version.
const NEWEST_INSTALLS: &str = "/opt/optimus-test/newest-postgres/installs";
const NEWEST_VERSION: &str = "18";
const STEPS_PER_ROUND: u64 = 8;
const TABLE: &str = "create table if not exists TABLE (id bigserial primary key, n int, body text)";

/// Statements that are valid in any state once `TABLE` exists. `NUMBER` is replaced by a random one.
const STATEMENTS: [&str; 12] = [
    "insert into TABLE (n, body) select i, md5(i::text) from generate_series(1, NUMBER) i",
    "insert into TABLE (n, body) select NUMBER, string_agg(md5(i::text), '') from generate_series(1, 900) i",
    "update TABLE set n = n + NUMBER where id % 3 = 0",
    "delete from TABLE where id % 5 = NUMBER % 5",
    "alter table TABLE add column if not exists cNUMBER int default NUMBER",
    "create index concurrently on TABLE (n)",
    "truncate TABLE",
    "drop table TABLE",
    "vacuum freeze",
    "vacuum full TABLE, pg_database",
    "begin; delete from TABLE; drop table TABLE; rollback",
    // This transaction spans several WAL segments.
    "insert into TABLE (n, body) select -i, repeat('x', 900) from generate_series(1, 30000) i; \
     delete from TABLE where n < 0 and n % 500 <> 0",
];

/// A time at which nothing was being committed, and the data at that time.
struct Moment {
    time: String,
    dump: String,
    precedes_drop: bool,
}

struct History {
    site: Site,
    rng: TestRng,
    /// The directory of PostgreSQL's programs.
    programs: PathBuf,
    primary: usize,
    moments: Vec<Moment>,
}

impl History {
    fn start(site: Site, programs: PathBuf) -> Self {
        let seed = number_from_env("JOURNEY_FIRST_SEED", 1);
        println!("JOURNEY_FIRST_SEED={seed}");
        site.deploy(
            "standby = true\nconstraints = ['node.name != host-2']\nbackup.to = 'node:host-2'",
        )
        .expect(0);
        let (primary, _) = site.wait_in_sync();
        site.wait_for_archive_of(primary);
        History {
            site,
            rng: TestRng(seed),
            programs,
            primary,
            moments: vec![],
        }
    }

    /// Returns a client program that connects to the primary's socket.
    fn client(&self, program: &str) -> Command {
        let lock = self.site.volume(self.primary).join("data/postmaster.pid");
        let lock = fs::read_to_string(lock).unwrap();
        let lines: Vec<&str> = lock.lines().collect();
        // The server names its socket directory by a file descriptor.
        let sockets = lines[4].replace("self", lines[0]);
        let mut command = Command::new(self.programs.join(program));
        command.envs([
            ("PGPORT", lines[3]),
            ("PGHOST", sockets.as_str()),
            ("PGUSER", "postgres"),
            ("PGTZ", "UTC"),
        ]);
        command
    }

    #[track_caller]
    fn run(&self, program: &str, args: &[&str]) -> String {
        let output = self.client(program).args(args).output().unwrap();
        CliOutput::from_output(output).expect(0).stdout
    }

    #[track_caller]
    fn sql(&self, database: &str, statement: &str) -> String {
        self.run("psql", &["-XqAt", "-d", database, "-c", statement])
    }

    #[track_caller]
    fn change(&self, database: &str, statement: &str) {
        println!("{database}: {statement}");
        self.sql(database, statement);
    }

    /// Dumps all databases and roles, without the values of sequences.
    fn dump(&self) -> String {
        let varying = ["SELECT pg_catalog.setval", "\\restrict", "\\unrestrict"];
        let dump = self.run("pg_dumpall", &["--no-role-passwords"]);
        dump.split_inclusive('\n')
            .filter(|line| varying.iter().all(|start| !line.starts_with(start)))
            .collect()
    }

    fn record_moment(&mut self, precedes_drop: bool) {
        let dump = self.dump();
        let now = r#"select to_char(now() + '2 ms', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') from pg_sleep(0.01)"#;
        let time = self.sql("app", now).trim().to_owned();
        println!("moment {}: {time}", self.moments.len());
        self.moments.push(Moment {
            time,
            dump,
            precedes_drop,
        });
    }

    fn other_databases(&self) -> Vec<String> {
        let query = "select datname from pg_database where datname like 'other%' order by 1";
        self.sql("app", query).lines().map(str::to_owned).collect()
    }

    fn create_database(&mut self) -> String {
        let name = format!("other{}", self.rng.next_u64());
        let strategy = self.rng.pick(&["wal_log", "file_copy"]);
        self.change(
            "app",
            &format!("create database {name} strategy {strategy}"),
        );
        self.change(&name, "create table events as select 42 as i");
        name
    }

    fn drop_database(&mut self) {
        let existing = self.other_databases().pop();
        let name = existing.unwrap_or_else(|| self.create_database());
        self.record_moment(true);
        self.change("app", &format!("drop database {name} with (force)"));
    }

    /// Records a moment in the middle of a transaction.
    fn interrupt_transaction(&mut self) {
        self.change("app", &TABLE.replace("TABLE", "t0"));
        let mut psql = self.client("psql");
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", "app"]);
        let mut session = psql
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = session.stdin.take().unwrap();
        writeln!(input, "begin; insert into t0 (n) values (7) returning n;").unwrap();
        let mut answer = String::new();
        let mut output = BufReader::new(session.stdout.take().unwrap());
        output.read_line(&mut answer).unwrap();
        assert_eq!(answer, "7\n");
        self.change("app", "insert into t0 (n) values (8)");
        self.record_moment(false);
        writeln!(input, "commit;").unwrap();
        drop(input);
        assert!(session.wait().unwrap().success());
    }

    fn random_step(&mut self) {
        match self.rng.below(12) {
            0 if self.other_databases().len() < 2 => drop(self.create_database()),
            1 => self.drop_database(),
            2 => self.interrupt_transaction(),
            3 => {
                println!("idle");
                std::thread::sleep(Duration::from_secs(1 + self.rng.below(4)));
                self.change("app", "select pg_switch_wal()");
            }
            4 => {
                println!("backup");
                self.site.cli(&["backup", "run", DB]).expect(0);
            }
            _ => {
                let mut databases = self.other_databases();
                databases.push("app".to_owned());
                let database = &databases[self.rng.below(databases.len() as u64) as usize];
                let table = format!("t{}", self.rng.below(3));
                let number = (1 + self.rng.below(999)).to_string();
                let statement = self.rng.pick(&STATEMENTS).replace("NUMBER", &number);
                self.sql(database, &TABLE.replace("TABLE", &table));
                self.change(database, &statement.replace("TABLE", &table));
            }
        }
        if self.rng.below(2) == 0 {
            self.record_moment(false);
        }
    }

    fn change_primary(&mut self, is_planned: bool) {
        let (primary, standby) = self.site.wait_in_sync();
        if is_planned {
            println!("switchover");
            self.site.cli(&["db", "switchover", DB]).expect(0);
        } else {
            println!("failover");
            self.site.inject(Fault::PowerOff, primary);
            self.site.wait_for_primary_on(standby);
            self.site.hosts.heal();
        }
        self.site.wait_for_primary_on(standby);
        self.primary = self.site.wait_in_sync().0;
        self.record_moment(false);
    }

    fn restore(&mut self, before_drop: bool) {
        let candidates: Vec<usize> = (0..self.moments.len())
            .filter(|index| self.moments[*index].precedes_drop || !before_drop)
            .collect();
        let index = self.rng.pick(&candidates);
        println!("restore to moment {index}");
        let output = self.site.restore(&self.moments[index].time).expect(0).all();
        self.primary = self.site.wait_in_sync().0;
        let restored = self.dump();
        let expected = &self.moments[index].dump;
        let difference = restored
            .lines()
            .zip(expected.lines())
            .find(|(restored, expected)| restored != expected);
        assert!(
            restored == *expected,
            "the restored and the expected data first differ in {difference:?}\n{output}"
        );
        let checks = ["--all", "--install-missing", "--heapallindexed"];
        self.run("pg_amcheck", &checks);
        self.record_moment(false);
    }

    /// Runs rounds that each have a `DROP DATABASE` and end with a restore. The first also has a failover.
    fn play(mut self) {
        for round in 0..number_from_env("OPTIMUS_RESTORE_ROUNDS", 2) {
            let drop_at = self.rng.below(STEPS_PER_ROUND);
            let change_at = self.rng.below(STEPS_PER_ROUND);
            for step in 0..STEPS_PER_ROUND {
                if step == change_at && round % 2 == 0 {
                    self.change_primary(round % 6 == 4);
                }
                if step == drop_at {
                    self.drop_database();
                }
                self.random_step();
            }
            self.restore(round % 3 == 0);
        }
    }
}

fn on_debians_postgres() -> History {
    let (installation, _) = crate::databases::engines::debian_postgres();
    History::start(Site::start(0), PathBuf::from(installation).join("bin"))
}

fn on_the_newest_postgres() -> History {
    let programs = PathBuf::from(NEWEST_INSTALLS).join("postgres/bin");
    assert!(
        programs.exists(),
        "PostgreSQL {NEWEST_VERSION} is missing; run scripts/setup test"
    );
    let mut site = Site::start(0);
    site.version = NEWEST_VERSION.to_owned();
    for host in 0..2 {
        let config = site.hosts.cluster.agents[host].data().join("node.toml");
        fs::write(
            config,
            format!("[toolchains]\ndirs = ['{NEWEST_INSTALLS}']\n"),
        )
        .unwrap();
        site.hosts.inject(Fault::KillAgent(host));
    }
    site.hosts.heal();
    History::start(site, programs)
}

#[test]
fn restores_equal_dumps_on_debians_postgres() {
    on_debians_postgres().play();
}

#[test]
fn restores_equal_dumps_on_the_newest_postgres() {
    on_the_newest_postgres().play();
}
