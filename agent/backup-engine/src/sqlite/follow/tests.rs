//! Follows real `sqlite3` sessions, and restores what was archived.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Lines, Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::UNIX_EPOCH;

use optimus_common::backup::{BackupSource, WalReplayEnd};
use optimus_common::time::Span;

use super::*;
use crate::clock::testing::FakeClock;
use crate::sqlite::recovery;
use crate::sqlite::{WAL_SUFFIX, with_suffix};
use crate::storage::wal_files;
use crate::wal::{WalArchive, WalKey, set_recipient};

const NAME: &str = "data/shop.db";

/// A `sqlite3` session that stays open.
struct Connection {
    sqlite: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Connection {
    fn run(&mut self, sql: &str) {
        writeln!(self.input, "{sql};\nselect 'done';").unwrap();
        assert!(
            self.output.by_ref().any(|line| line.unwrap() == "done"),
            "{sql}"
        );
    }

    fn close(mut self) {
        drop(self.input);
        assert!(self.sqlite.wait().unwrap().success());
    }
}

fn sqlite(database: &Path, sql: &str) -> String {
    let output = Command::new("sqlite3")
        .arg(database)
        .arg(sql)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{sql}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// SQL that inserts `count` rows of one page each.
fn rows(count: u32) -> String {
    format!(
        "with recursive i(n) as (select 1 union all select n + 1 from i where n < {count}) insert into t (b) select randomblob(3000) from i"
    )
}

/// A database that is followed step by step, and its backups.
struct Fixture {
    dir: tempfile::TempDir,
    log: PathBuf,
    key: WalKey,
    followed: Database,
}

struct BaseBackup {
    dir: PathBuf,
    at: Timestamp,
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().flatten() {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

fn follow(dir: &Path, saved_progress: Option<(Timestamp, SavedProgress)>) -> Database {
    let root = Arc::new(SourceRoot::new(&dir.join("data")).unwrap());
    Database::new(
        NAME.into(),
        root,
        "shop.db".into(),
        saved_progress,
        archive_end(&dir.join("log"), NAME),
    )
    .unwrap()
}

impl Fixture {
    fn new() -> (Self, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let log = dir.path().join("log");
        fs::create_dir(dir.path().join("data")).unwrap();
        set_recipient(&log, &key.recipient()).unwrap();
        let mut connection = connect(dir.path());
        connection.run("pragma journal_mode = wal; create table t (n integer primary key, b)");
        let mut fixture = Fixture {
            followed: follow(dir.path(), None),
            dir,
            log,
            key,
        };
        fixture.step();
        connection.run(&rows(300));
        fixture.step();
        (fixture, connection)
    }

    /// Polls and archives once. Returns the time up to which changes are archived.
    fn step(&mut self) -> Timestamp {
        self.followed.poll().unwrap();
        self.followed
            .archive(&self.log, Some(&self.key.recipient()), now())
            .unwrap();
        self.followed.archived_until
    }

    fn content(&self) -> String {
        sqlite(&self.dir.path().join(NAME), ".dump")
    }

    fn back_up(&self, name: &str) -> BaseBackup {
        let dir = self.dir.path().join(name);
        copy(&self.dir.path().join("data"), &dir.join("data"));
        BaseBackup { dir, at: now() }
    }

    fn restored(&self, base: &BaseBackup, until: Timestamp) -> (WalReplayEnd, String) {
        let target = tempfile::tempdir().unwrap();
        copy(&base.dir.join("data"), &target.path().join("data"));
        let log = WalArchive::read(&self.log, None).unwrap();
        let previewed = recovery::preview(&log, base.at, until).unwrap();
        let reached = recovery::prepare(target.path(), &log, &self.key, base.at, until).unwrap();
        assert_eq!(
            WalReplayEnd {
                files: 0,
                ..reached.clone()
            },
            previewed
        );
        (reached, sqlite(&target.path().join(NAME), ".dump"))
    }

    fn marks(&self) -> usize {
        let files = WalArchive::read(&self.log, None)
            .unwrap()
            .files(database_id(NAME));
        files
            .iter()
            .filter(|file| SqliteSegment::parse(&file.name).is_some_and(SqliteSegment::is_mark))
            .count()
    }
}

fn connect(dir: &Path) -> Connection {
    let mut sqlite = Command::new("sqlite3");
    let mut sqlite = sqlite
        .arg("-batch")
        .arg(dir.join(NAME))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let input = sqlite.stdin.take().unwrap();
    let output = BufReader::new(sqlite.stdout.take().unwrap()).lines();
    Connection {
        sqlite,
        input,
        output,
    }
}

#[test]
fn database_is_restored_to_any_recovery_point() {
    let (mut fixture, mut connection) = Fixture::new();
    let base = fixture.back_up("base");
    let mut states = vec![(base.at, fixture.content())];
    let mut record_state = |fixture: &mut Fixture| states.push((fixture.step(), fixture.content()));
    // Checkpointed and partly overwritten before the follower reads it.
    connection.run(&rows(300));
    connection.run("pragma wal_checkpoint(passive); insert into t (b) values ('anew')");
    record_state(&mut fixture);
    connection.run("delete from t where n % 3 = 0; vacuum");
    record_state(&mut fixture);
    connection.run("pragma wal_checkpoint(truncate)");
    connection.run("insert into t (b) values ('after that')");
    record_state(&mut fixture);
    connection.close();
    record_state(&mut fixture);
    // A new connection and a new follower.
    let mut connection = connect(fixture.dir.path());
    fixture.followed = follow(fixture.dir.path(), fixture.followed.saved.take());
    connection.run("update t set b = 'other' where n = 1");
    record_state(&mut fixture);
    fixture.followed = follow(fixture.dir.path(), fixture.followed.saved.take());
    connection.run("begin; delete from t; rollback; insert into t (b) values ('last')");
    record_state(&mut fixture);
    assert_eq!(fixture.marks(), 1, "the chain must be unbroken");
    for (until, content) in &states {
        let (reached, restored) = fixture.restored(&base, *until);
        assert!(restored == *content, "{until}: {reached:?}");
        assert_eq!(reached.missing, None);
    }

    // Manual restore: SQLite accepts each archived file as its WAL.
    let database = base.dir.join(NAME);
    sqlite(&database, "pragma wal_checkpoint(truncate)");
    let log = WalArchive::read(&fixture.log, None).unwrap();
    for file in log
        .files(database_id(NAME))
        .iter()
        .filter(|file| SqliteSegment::parse(&file.name).is_some_and(|s| s.until > base.at))
    {
        let mut content = Vec::new();
        log.open(&fixture.key, file)
            .unwrap()
            .read_to_end(&mut content)
            .unwrap();
        fs::write(with_suffix(&database, WAL_SUFFIX), content).unwrap();
        sqlite(&database, "pragma wal_checkpoint(truncate)");
    }
    assert!(sqlite(&database, ".dump") == fixture.content());
    connection.close();
}

#[test]
fn change_is_archived_within_seven_seconds_and_nothing_is_written_when_idle() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    fs::create_dir(dir.path().join("data")).unwrap();
    set_recipient(&log, &WalKey::generate().recipient()).unwrap();
    let mut connection = connect(dir.path());
    connection.run("pragma journal_mode = wal; create table t (n integer primary key, b)");
    let request = WalWatchParams {
        has_remote_key: false,
        may_unmount: false,
        writer: String::new(),
        is_status_check: false,
        wal_dir: log.clone(),
        volumes: vec![BackupSource {
            name: "data".into(),
            path: dir.path().join("data"),
        }],
        inbox: None,
    };
    let count = || {
        WalArchive::read(&log, None)
            .unwrap()
            .files(database_id(NAME))
            .len()
    };
    let stop = AtomicBool::new(false);
    let progress_file = || File::open(log.join(POSITION_FILE)).unwrap();
    let mut changed = None::<(Duration, usize)>;
    let mut latencies = Vec::<Duration>::new();
    let clock = FakeClock::new(|now| match changed {
        // Just after archiving, the wait until the next time is longest.
        Some((at, before)) if count() > before => {
            latencies.push(now - at);
            changed = None;
        }
        Some((at, _)) => assert!(
            now - at < Duration::from_secs(60),
            "the change was not archived in time"
        ),
        None if latencies.len() == 3 => stop.store(true, Ordering::Relaxed),
        None if now >= Duration::from_secs(30) => {
            let before = count();
            assert_eq!(
                before,
                1 + latencies.len(),
                "expected the initial marker and one file per change"
            );
            assert!(
                !latencies.is_empty()
                    || progress_file().metadata().unwrap().modified().unwrap() == UNIX_EPOCH,
                "the progress file must not be rewritten while idle"
            );
            connection.run("insert into t (b) values (1)");
            changed = Some((now, before));
        }
        None if now < Duration::from_secs(20) => progress_file().set_modified(UNIX_EPOCH).unwrap(),
        None => {}
    });
    super::follow(&request, &stop, &clock, &mut |unsaved| {
        panic!("{unsaved:?}")
    });
    assert!(log.join(POSITION_FILE).exists());
    assert!(
        latencies
            .iter()
            .all(|took| *took <= ARCHIVE_INTERVAL + POLL_INTERVAL),
        "{latencies:?}"
    );
    connection.close();
}

#[test]
fn clock_set_back_between_followers_hides_no_change() {
    let (mut fixture, mut connection) = Fixture::new();
    let base = fixture.back_up("base");
    let saved_progress = fixture.followed.saved.clone();
    connection.run("insert into t (b) values ('first')");
    fixture.followed.poll().unwrap();
    let ahead = now() + Span::secs(3600);
    fixture
        .followed
        .archive(&fixture.log, Some(&fixture.key.recipient()), ahead)
        .unwrap();
    // The follower was killed before it saved its progress.
    fixture.followed = follow(fixture.dir.path(), saved_progress);
    connection.run("update t set b = 'second' where b = 'first'");
    fixture.step();
    let (reached, restored) = fixture.restored(&base, ahead + Span::secs(60));
    assert!(
        restored == fixture.content() && reached.missing.is_none(),
        "{reached:?}"
    );
    connection.close();
}

#[test]
fn chain_continues_in_a_session_that_has_not_written_yet() {
    let (mut fixture, connection) = Fixture::new();
    let base = fixture.back_up("base");
    connection.close();
    fixture.step();
    let mut connection = connect(fixture.dir.path());
    connection.run("select count(*) from t");
    fixture.step();
    fixture.followed = follow(fixture.dir.path(), fixture.followed.saved.take());
    fixture.step();
    let unwritten = fixture.followed.saved.take();
    connection.run("insert into t (b) values ('between two followers')");
    fixture.followed = follow(fixture.dir.path(), unwritten.clone());
    let until = fixture.step();
    assert_eq!(fixture.marks(), 1, "the chain must be unbroken");
    assert!(fixture.restored(&base, until).1 == fixture.content());

    // That position says nothing about a later session.
    connection.close();
    let mut connection = connect(fixture.dir.path());
    connection.run("select count(*) from t");
    fixture.followed = follow(fixture.dir.path(), unwritten);
    fixture.step();
    assert_eq!(fixture.marks(), 2);
    connection.close();
}

#[test]
fn status_check_always_reports_and_does_not_hide_a_failed_search() {
    let (fixture, connection) = Fixture::new();
    connection.close();
    let data = fixture.dir.path().join("data");
    let request = WalWatchParams {
        has_remote_key: false,
        may_unmount: false,
        writer: String::new(),
        is_status_check: true,
        wal_dir: fixture.log.clone(),
        volumes: vec![BackupSource {
            name: "data".into(),
            path: data.clone(),
        }],
        inbox: None,
    };
    let reports = || {
        let mut at_risk = vec![];
        let (stop, clock) = (AtomicBool::new(true), FakeClock::new(|_| {}));
        super::follow(&request, &stop, &clock, &mut |unsaved| {
            at_risk.push(unsaved.is_some())
        });
        at_risk
    };
    assert_eq!(reports(), [false]);
    for number in 0..DATABASES_MAX {
        fs::hard_link(data.join("shop.db"), data.join(format!("{number}.db"))).unwrap();
    }
    assert_eq!(reports(), [true]);
}

#[test]
fn small_changes_are_merged_into_few_files() {
    let (mut fixture, mut connection) = Fixture::new();
    let base = fixture.back_up("base");
    let began = now() + Span::secs(60);
    for n in 0..13 {
        if n < 12 {
            connection.run("insert into t (b) values ('small')");
        }
        fixture.followed.poll().unwrap();
        fixture.followed.changed_at = Some(began + Span::secs(7 * n));
        fixture
            .followed
            .archive(
                &fixture.log,
                Some(&fixture.key.recipient()),
                began + Span::secs(7 * n),
            )
            .unwrap();
    }
    // An hour later.
    connection.run("insert into t (b) values ('last')");
    fixture.followed.poll().unwrap();
    let until = began + Span::secs(2 * 3600);
    fixture.followed.changed_at = Some(until);
    fixture
        .followed
        .archive(&fixture.log, Some(&fixture.key.recipient()), until)
        .unwrap();
    let files = || {
        WalArchive::read(&fixture.log, None)
            .unwrap()
            .files(database_id(NAME))
            .len()
    };
    let before = files();
    wal_files::trim_dir(&fixture.log, Timestamp(0)).unwrap();
    assert!(before > 14 && files() < 9, "{before} and {}", files());
    let (reached, restored) = fixture.restored(&base, until);
    assert!(
        restored == fixture.content() && reached.missing.is_none(),
        "{reached:?}"
    );
    connection.close();
}

#[test]
fn overwritten_wal_leaves_a_gap_until_the_next_backup() {
    let (mut fixture, mut connection) = Fixture::new();
    let base = fixture.back_up("base");
    connection.run(&rows(300));
    connection.run("pragma wal_checkpoint(passive)");
    connection.run(&rows(500));
    fixture.step();
    assert_eq!(fixture.marks(), 2);
    connection.run("insert into t (b) values ('after the gap')");
    let until = fixture.step();
    assert!(
        fixture
            .restored(&base, until)
            .0
            .missing
            .is_some_and(|gap| gap.contains("the period from"))
    );
    let base = fixture.back_up("another");
    connection.run("delete from t where n % 2 = 0");
    let until = fixture.step();
    let (reached, restored) = fixture.restored(&base, until);
    assert!(
        restored == fixture.content() && reached.missing.is_none(),
        "{reached:?}"
    );
    // Changed between polls by a connection that left no WAL behind.
    connection.close();
    fixture.step();
    sqlite(
        &fixture.dir.path().join(NAME),
        "delete from t where n % 5 = 0",
    );
    fixture.step();
    assert_eq!(fixture.marks(), 3);
    fs::write(fixture.log.join("restored-9"), "").unwrap();
    let refused = recovery::preview(
        &WalArchive::read(&fixture.log, None).unwrap(),
        base.at,
        now() + Span::secs(1),
    )
    .unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("an earlier state was restored"),
        "{refused}"
    );
}

#[test]
fn poll_error_is_reported_until_a_poll_succeeds() {
    let (
        Fixture {
            dir,
            log,
            mut followed,
            ..
        },
        connection,
    ) = Fixture::new();
    connection.close();
    followed.poll().unwrap();
    // A WAL without an index is the trace of a connection with an exclusive lock.
    let wal = dir.path().join(format!("{NAME}{WAL_SUFFIX}"));
    fs::write(&wal, "frames").unwrap();
    let request = WalWatchParams {
        has_remote_key: false,
        may_unmount: false,
        writer: String::new(),
        is_status_check: false,
        wal_dir: log,
        volumes: vec![],
        inbox: None,
    };
    let mut follower = Follower {
        had_archive: false,
        request: &request,
        databases: BTreeMap::from([(NAME.to_owned(), followed)]),
        unlogged: BTreeMap::new(),
        saved: BTreeMap::new(),
        origin: String::new(),
        problem: None,
    };
    follower.poll();
    follower.archive();
    assert!(follower.unsaved().unwrap().why.contains("exclusive lock"));
    fs::remove_file(wal).unwrap();
    follower.poll();
    assert_eq!(follower.unsaved(), None);
}
