//! Follows SQLite databases while they are in use and archives their changes.
//!
//! The application is never contacted or blocked: its WAL is polled many times a second as SQLite writes it. If the WAL
//! has restarted since the last poll, most of the old frames are still there behind the new ones. SQLite counts
//! transactions and so does the follower, so reading fewer means that some were lost. The archive then starts a new
//! chain, which the next backup can use.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use optimus_common::backup::{Unsaved, Watching};
use optimus_common::time::{Span, Timestamp};
use optimus_common::wal::{FOLLOWED, SEALED, Stretch};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::frames::{Index, Pages, Place, Salts};
use super::{INDEX, LOG, beside, databases, is_logged, is_missing, open, system};
use crate::clock::{Clock, today as now};
use crate::source::Top;
use crate::storage::{LogFile, logs};
use crate::wal::{KEEP_EVERY, recipient, seal};

/// Poll interval. A WAL usually restarts after 1,000 pages. The shorter interval applies after a change, when more are
/// likely.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const LOOK_SOON: Duration = Duration::from_millis(10);
/// Each archived file also repeats the previous file's changes, until it spans this long or has `MERGE_BYTES_MAX` bytes
/// of pages. Few files remain after cleanup.
const JOINED_FOR: Span = Span::secs(20);
const JOINED_MAX: usize = 1 << 20;
/// Delay before archiving is retried.
const AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Interval between searches for new databases. In a large volume, searching is limited to 1% of the time.
const SEARCH_EVERY: Duration = Duration::from_secs(10);
const SEARCH_PAUSE: u32 = 100;
/// Limit on the bytes of pages waiting to be archived, across all databases. A worker has 1 GB.
const HELD_MAX: usize = 256 << 20;
/// Maximum number of databases per workload.
const DATABASES_MAX: usize = 200;
/// How long the WAL index may stay inconsistent. A replica may be frozen for ten seconds in the middle of writing it.
const ODD_MAX: Duration = Duration::from_secs(60);

/// A file's modification time in nanoseconds since the Unix epoch.
type Written = i64;

fn nanoseconds(seconds: i64, more: i64) -> Written {
    seconds.saturating_mul(1_000_000_000).saturating_add(more)
}

/// A position in a database's stream of changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct At {
    place: Place,
    /// Number of transactions up to this position, as SQLite counts them.
    transactions: u32,
    /// Whether the WAL has restarted since this count was last compared with SQLite's.
    began: bool,
}

/// Persisted progress of one database, from which the next follower resumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Left {
    Closed(Written),
    Open(At),
}

/// A database that is in use.
struct Open {
    index: File,
    log: File,
    at: At,
    /// Since when the WAL has been inconsistent with its index.
    odd: Option<Instant>,
}

enum State {
    /// Following starts at the next poll.
    New,
    /// The database has not been opened since this modification time.
    Closed(Written),
    Open(Open),
}

/// Outcome of one poll.
enum Seen {
    All,
    /// The rest is read once the buffered pages are archived.
    Part,
    /// A write is in progress.
    Odd,
    Lost,
}

impl Open {
    /// Starts following at the current end of the WAL. Returns `None` if a write is in progress.
    fn at_end(index: File, log: File) -> io::Result<Option<Self>> {
        let Some(seen) = Index::read(&index)? else { return Ok(None) };
        let place = Place::end(&log, &seen)?;
        Ok(place.map(|place| Open { index, log, at: At { place, transactions: seen.transactions, began: false }, odd: None }))
    }

    fn look(&mut self, pages: &mut Pages) -> io::Result<Seen> {
        let Some(index) = Index::read(&self.index)? else { return Ok(self.odd()) };
        let At { place, transactions, began } = &mut self.at;
        if place.salts != index.salts {
            *transactions = transactions.wrapping_add(place.read_on(&self.log, u32::MAX, pages)?);
            if pages.are_many() {
                return Ok(Seen::Part);
            }
            if !place.is_before(&index.salts) {
                return Ok(Seen::Lost);
            }
            (*place, *began) = (Place::beginning(index.salts), true);
        }
        if place.frames > index.frames {
            return Ok(Seen::Lost);
        }
        *transactions = transactions.wrapping_add(place.read_on(&self.log, index.frames, pages)?);
        if place.frames < index.frames {
            return Ok(if pages.are_many() { Seen::Part } else { self.odd() });
        }
        if *began && *transactions != index.transactions {
            return Ok(Seen::Lost);
        }
        // An index that was rebuilt after a crash counts from zero.
        (*transactions, *began, self.odd) = (index.transactions, false, None);
        Ok(Seen::All)
    }

    fn odd(&mut self) -> Seen {
        if self.odd.get_or_insert_with(Instant::now).elapsed() > ODD_MAX { Seen::Lost } else { Seen::Odd }
    }
}

struct Database {
    /// Path including the volume name, such as `data/shop.db`.
    name: String,
    top: Arc<Top>,
    path: PathBuf,
    state: State,
    /// Pages changed since `since`, which may be earlier than `archived_until`.
    pages: Pages,
    since: Timestamp,
    kept: Timestamp,
    /// Changes before `archived_until` are unknown, and the marker for that has not been archived yet.
    is_new: bool,
    /// Progress at the last moment when everything read had been archived.
    left: Option<(Timestamp, Left)>,
    /// Whether the last poll found changes.
    is_busy: bool,
    problem: Option<String>,
}

fn written(top: &Top, path: &Path) -> io::Result<Written> {
    let meta = top.open(path, OFlags::PATH)?.metadata()?;
    Ok(nanoseconds(meta.mtime(), meta.mtime_nsec()))
}

impl Database {
    /// `left` is the previous follower's progress and the time up to which it had archived. `newest` is the end of the
    /// archive.
    fn new(name: String, top: Arc<Top>, path: PathBuf, left: Option<(Timestamp, Left)>, newest: Timestamp) -> io::Result<Self> {
        let file = |ending| open(&top, &beside(&path, ending), OFlags::RDONLY);
        let (kept, state) = match left.clone() {
            Some((kept, Left::Closed(written))) => (kept, State::Closed(written)),
            // The very first WAL has no salts, so it cannot be distinguished from the first WAL of another session.
            Some((kept, Left::Open(at))) if at.place.salts != Salts::default() => match (file(INDEX)?, file(LOG)?) {
                (Some(index), Some(log)) => (kept, State::Open(Open { index, log, at, odd: None })),
                _ => (newest, State::New),
            },
            _ => (newest, State::New),
        };
        // A killed follower may have archived more than it recorded. New changes must be dated later, whatever the
        // clock says.
        let (since, kept, pages) = (kept, kept.max(newest), Pages::default());
        Ok(Database { name, top, path, state, pages, since, kept, is_new: false, left, is_busy: false, problem: None })
    }

    fn file(&self, ending: &str) -> io::Result<Option<File>> {
        open(&self.top, &beside(&self.path, ending), OFlags::RDONLY)
    }

    fn look(&mut self) -> io::Result<()> {
        self.is_busy = false;
        if let State::Closed(before) = self.state {
            let is_same = written(&self.top, &self.path)? == before;
            match (self.file(INDEX)?, self.file(LOG)?) {
                (Some(index), Some(log)) if is_same => {
                    // Both files were created when the database was opened, so all their contents are new.
                    let at = At { place: Place::beginning(Salts::default()), transactions: 0, began: true };
                    self.state = State::Open(Open { index, log, at, odd: None });
                }
                (None, Some(log)) if log.metadata()?.len() > 0 => {
                    return Err(io::Error::other("one connection has it for itself (locking_mode), so that nobody can follow it"));
                }
                _ if is_same => return Ok(()),
                _ => self.state = State::New,
            }
        }
        if let State::Open(open) = &mut self.state {
            // Check before reading: files that were already removed get no more writes.
            let index = self.top.open(&beside(&self.path, INDEX), OFlags::PATH).and_then(|file| file.metadata());
            let (meta, is_left) = (open.index.metadata()?, index.as_ref().is_err_and(is_missing));
            let is_left = is_left || index?.ino() != meta.ino();
            let (before, seen) = (open.at.transactions, open.look(&mut self.pages));
            self.is_busy = open.at.transactions != before;
            match seen {
                // The last connection to close checkpoints the WAL and then removes it.
                Ok(Seen::All) if is_left => {
                    let (removed, written) = (open.log.metadata()?, written(&self.top, &self.path)?);
                    let removed = nanoseconds(removed.ctime(), removed.ctime_nsec());
                    self.state = if written <= removed { State::Closed(written) } else { State::New };
                }
                Ok(Seen::Lost) => self.state = State::New,
                Ok(Seen::Odd) if is_left => self.state = State::New,
                Ok(_) => {}
                Err(error) => {
                    self.state = State::New;
                    return Err(error);
                }
            }
        }
        if matches!(self.state, State::New) { self.begin() } else { Ok(()) }
    }

    /// Starts following from the current position, unless a write is in progress.
    fn begin(&mut self) -> io::Result<()> {
        let state = match (self.file(INDEX)?, self.file(LOG)?) {
            (Some(index), Some(log)) => Open::at_end(index, log)?.map(State::Open),
            (Some(_), None) => None,
            (None, _) => Some(State::Closed(written(&self.top, &self.path)?)),
        };
        if let Some(state) = state {
            self.state = state;
            self.forget(now());
        }
        Ok(())
    }

    /// Starts a new chain at `at`, discarding earlier changes.
    fn forget(&mut self, at: Timestamp) {
        (self.pages, self.left, self.is_new) = (Pages::default(), None, true);
        // Do not start where an earlier file ends, or the new chain would appear to continue it.
        self.kept = at.max(self.kept + Span(1));
        self.since = self.kept;
    }

    /// Archives the changes up to `at`. Without a recipient there is no backup to continue, so they are discarded.
    fn keep(&mut self, log: &Path, recipient: Option<&str>, at: Timestamp) -> io::Result<()> {
        if matches!(self.state, State::New) {
            return Ok(());
        }
        let Some(recipient) = recipient else {
            self.forget(at);
            return Ok(());
        };
        let write = |stretch: Stretch, mut content: &[u8]| {
            let mut sealed = Vec::new();
            seal(recipient, &mut content, &mut sealed)?;
            let path = format!("{}/{stretch}{SEALED}", system(&self.name));
            logs::put(log, &LogFile { at: stretch.until, path, size: 0 }, &sealed)
        };
        if self.is_new {
            write(Stretch::mark(self.kept), format!("{}\n", self.name).as_bytes())?;
            self.is_new = false;
        }
        if self.pages.are_new {
            let until = at.max(self.kept + Span(1));
            write(Stretch { from: self.since, until }, &self.pages.log())?;
            (self.kept, self.pages.are_new) = (until, false);
        }
        if at.since(self.since) >= JOINED_FOR || self.pages.bytes() >= JOINED_MAX {
            (self.since, self.pages) = (self.kept, Pages::default());
        }
        self.left = match &self.state {
            State::New => None,
            State::Closed(written) => Some((self.kept, Left::Closed(*written))),
            State::Open(open) => Some((self.kept, Left::Open(open.at.clone()))),
        };
        Ok(())
    }
}

/// Returns the end time of a database's archived changes.
fn newest(log: &Path, name: &str) -> Timestamp {
    let files = fs::read_dir(log.join(system(name).to_string())).into_iter().flatten().flatten();
    let until = |file: fs::DirEntry| Some(Stretch::of(file.file_name().to_str()?.strip_suffix(SEALED)?)?.until);
    files.filter_map(until).max().unwrap_or_default()
}

struct Follower<'a> {
    order: &'a Watching,
    databases: BTreeMap<String, Database>,
    /// Databases that are not in WAL mode: their first known modification time, and when a change was first noticed.
    unlogged: BTreeMap<String, (Written, Option<Timestamp>)>,
    /// Progress saved by the previous follower.
    left: BTreeMap<String, (Timestamp, Left)>,
    /// This follower's progress file, as last written.
    noted: Vec<u8>,
    /// The kernel's boot ID.
    boot: String,
    /// Error of the last search for databases.
    problem: Option<String>,
}

impl Follower<'_> {
    fn search(&mut self) -> io::Result<()> {
        let unlogged = std::mem::take(&mut self.unlogged); // some may be gone
        let (order, mut looked) = (self.order, Instant::now());
        for volume in &order.volumes {
            let top = Arc::new(Top::new(&volume.path)?);
            // Keep polling during the search, or the WALs would be overwritten.
            let mut look = || {
                if looked.elapsed() >= LOOK_EVERY {
                    self.look();
                    looked = Instant::now();
                }
            };
            let found = databases(&top, &mut look)?;
            for path in found {
                let name = format!("{}/{}", volume.name, path.display());
                match is_logged(&top, &path)? {
                    None => {}
                    Some(false) => {
                        self.databases.remove(&name);
                        let now_written = written(&top, &path)?;
                        let (before, changed) = unlogged.get(&name).copied().unwrap_or((now_written, None));
                        self.unlogged.insert(name, (before, changed.or_else(|| (before != now_written).then(now))));
                    }
                    Some(true) if self.databases.contains_key(&name) => {}
                    Some(true) if self.databases.len() >= DATABASES_MAX => {
                        return Err(io::Error::other(format!("there are more than {DATABASES_MAX} databases")));
                    }
                    Some(true) => {
                        let (left, newest) = (self.left.remove(&name), newest(&self.order.log, &name));
                        self.databases.insert(name.clone(), Database::new(name, top.clone(), path, left, newest)?);
                    }
                }
            }
        }
        Ok(())
    }

    fn held(&self) -> usize {
        self.databases.values().map(|database| database.pages.bytes()).sum()
    }

    fn look(&mut self) {
        let mut held = self.held();
        self.databases.retain(|_, database| {
            if held >= HELD_MAX {
                return true; // wait until the buffered pages are archived
            }
            held -= database.pages.bytes();
            let looked = database.look();
            held += database.pages.bytes();
            match looked {
                Err(error) if is_missing(&error) => false, // deleted; a later search finds a new one
                Err(error) => {
                    database.problem = Some(error.to_string());
                    true
                }
                Ok(()) => true,
            }
        });
    }

    /// Archives the changes of all databases. Returns true if all succeeded.
    fn keep(&mut self) -> bool {
        // Everything read so far is older than this time.
        let at = now();
        let recipient = recipient(&self.order.log);
        for database in self.databases.values_mut() {
            let kept = match &recipient {
                Ok(recipient) => database.keep(&self.order.log, recipient.as_deref(), at).map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            database.problem = kept.err().map(|why| format!("they cannot be kept in {}: {why}", self.order.log.display()));
        }
        let left: BTreeMap<&String, _> = self.databases.iter().filter_map(|(name, known)| Some((name, known.left.as_ref()?))).collect();
        // Without the progress file, the next follower would start a new chain. It is rewritten only if it differs, so
        // that the shipper does not look for new files.
        if let Ok(text) = serde_json::to_vec(&(&self.boot, &left))
            && !left.is_empty()
            && text != self.noted
        {
            let (path, new) = (self.order.log.join(FOLLOWED), self.order.log.join(format!("{FOLLOWED}.new")));
            if fs::write(&new, &text).and_then(|()| fs::rename(new, path)).is_ok() {
                self.noted = text;
            }
        }
        self.databases.values().all(|database| database.problem.is_none())
    }

    /// Returns the oldest condition that puts changes at risk.
    fn unsaved(&self) -> Option<Unsaved> {
        let failed = self.databases.values().filter_map(|database| {
            let why = format!("the changes of {}: {}", database.name, database.problem.as_ref()?);
            Some(Unsaved { since: database.kept, why })
        });
        let unlogged = self.unlogged.iter().filter_map(|(name, (_, changed))| {
            let why = format!("{name} writes no log that could be kept; `pragma journal_mode = wal` lets it");
            Some(Unsaved { since: (*changed)?, why })
        });
        let unfound = self.problem.iter().map(|why| Unsaved { since: now(), why: why.clone() });
        failed.chain(unlogged).chain(unfound).min_by_key(|unsaved| unsaved.since)
    }
}

/// Follows a workload's databases until `stop` is set. Calls `report` when changes become at risk, and again when that
/// ends.
pub fn follow(order: &Watching, over: &AtomicBool, clock: &dyn Clock, say: &mut dyn FnMut(Option<&Unsaved>)) {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let left = fs::read(order.log.join(FOLLOWED)).ok().and_then(|text| serde_json::from_slice(&text).ok());
    let (before, mut left): (String, BTreeMap<String, (Timestamp, Left)>) = left.unwrap_or_default();
    // A power failure can remove already archived changes from a database. After a reboot, the chain of an open
    // database must therefore not continue.
    left.retain(|_, (_, left)| before == boot || matches!(left, Left::Closed(_)));
    let mut follower = Follower { order, databases: BTreeMap::new(), unlogged: BTreeMap::new(), left, noted: vec![], boot, problem: None };
    let (mut search_at, mut keep_at, mut said) = (clock.now(), clock.now(), false);
    loop {
        let is_over = over.load(Ordering::Relaxed);
        let began = clock.now();
        if began >= search_at {
            follower.problem = follower.search().err().map(|error| format!("not all of its databases are found: {error}"));
            let ended = clock.now();
            search_at = ended + SEARCH_EVERY.max(ended.saturating_sub(began) * SEARCH_PAUSE);
        }
        follower.look();
        let is_much = follower.held() >= HELD_MAX;
        let are_many = follower.databases.values().any(|known| (is_much || known.pages.are_many()) && known.problem.is_none());
        if is_over || are_many || clock.now() >= keep_at {
            keep_at = clock.now() + if follower.keep() { KEEP_EVERY } else { AGAIN_AFTER };
        }
        let unsaved = follower.unsaved();
        if unsaved.is_some() != said {
            say(unsaved.as_ref());
            said = unsaved.is_some();
        }
        if is_over {
            return;
        }
        let is_busy = follower.databases.values().any(|database| database.is_busy);
        clock.sleep(if is_busy { LOOK_SOON } else { LOOK_EVERY });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufRead as _, BufReader, Lines, Read as _, Write as _};
    use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

    use optimus_common::backup::{Reached, Source};

    use super::*;
    use crate::clock::testing::Waited;
    use crate::sqlite::recovery;
    use crate::wal::{Key, Log, open_for};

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
            assert!(self.output.by_ref().any(|line| line.unwrap() == "done"), "{sql}");
        }

        fn close(mut self) {
            drop(self.input);
            assert!(self.sqlite.wait().unwrap().success());
        }
    }

    fn sqlite(database: &Path, sql: &str) -> String {
        let output = Command::new("sqlite3").arg(database).arg(sql).output().unwrap();
        assert!(output.status.success(), "{sql}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// SQL that inserts `count` rows of one page each.
    fn rows(count: u32) -> String {
        format!(
            "with recursive i(n) as (select 1 union all select n + 1 from i where n < {count}) insert into t (b) select randomblob(3000) from i"
        )
    }

    /// A database that is followed step by step, and its backups.
    struct World {
        dir: tempfile::TempDir,
        log: PathBuf,
        key: Key,
        followed: Database,
    }

    struct Base {
        dir: PathBuf,
        at: Timestamp,
    }

    fn copy(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for file in fs::read_dir(from).unwrap().flatten() {
            fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }

    fn follow(dir: &Path, left: Option<(Timestamp, Left)>) -> Database {
        let top = Arc::new(Top::new(&dir.join("data")).unwrap());
        Database::new(NAME.into(), top, "shop.db".into(), left, newest(&dir.join("log"), NAME)).unwrap()
    }

    impl World {
        fn new() -> (Self, Connection) {
            let (dir, key) = (tempfile::tempdir().unwrap(), Key::generate());
            let log = dir.path().join("log");
            fs::create_dir(dir.path().join("data")).unwrap();
            open_for(&log, &key.recipient()).unwrap();
            let mut connection = connect(dir.path());
            connection.run("pragma journal_mode = wal; create table t (n integer primary key, b)");
            let mut world = World { followed: follow(dir.path(), None), dir, log, key };
            world.step();
            connection.run(&rows(300));
            world.step();
            (world, connection)
        }

        /// Polls and archives once. Returns the time up to which changes are archived.
        fn step(&mut self) -> Timestamp {
            self.followed.look().unwrap();
            self.followed.keep(&self.log, Some(&self.key.recipient()), now()).unwrap();
            self.followed.kept
        }

        fn content(&self) -> String {
            sqlite(&self.dir.path().join(NAME), ".dump")
        }

        fn back_up(&self, name: &str) -> Base {
            let dir = self.dir.path().join(name);
            copy(&self.dir.path().join("data"), &dir.join("data"));
            Base { dir, at: now() }
        }

        fn restored(&self, base: &Base, until: Timestamp) -> (Reached, String) {
            let target = tempfile::tempdir().unwrap();
            copy(&base.dir.join("data"), &target.path().join("data"));
            let log = Log::read(&self.log, None).unwrap();
            let would = recovery::preview(&log, base.at, until).unwrap();
            let reached = recovery::prepare(target.path(), &log, &self.key, base.at, until).unwrap();
            assert_eq!(Reached { files: 0, ..reached.clone() }, would);
            (reached, sqlite(&target.path().join(NAME), ".dump"))
        }

        fn marks(&self) -> usize {
            let files = Log::read(&self.log, None).unwrap().files(system(NAME));
            files.iter().filter(|file| Stretch::of(&file.name).is_some_and(Stretch::is_mark)).count()
        }
    }

    fn connect(dir: &Path) -> Connection {
        let mut sqlite = Command::new("sqlite3");
        let mut sqlite = sqlite.arg("-batch").arg(dir.join(NAME)).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (sqlite.stdin.take().unwrap(), BufReader::new(sqlite.stdout.take().unwrap()).lines());
        Connection { sqlite, input, output }
    }

    #[test]
    fn a_database_comes_back_as_it_was_at_any_of_many_moments() {
        let (mut world, mut connection) = World::new();
        let base = world.back_up("base");
        let mut seen = vec![(base.at, world.content())];
        let mut see = |world: &mut World| seen.push((world.step(), world.content()));
        // Checkpointed and partly overwritten before the follower reads it.
        connection.run(&rows(300));
        connection.run("pragma wal_checkpoint(passive); insert into t (b) values ('anew')");
        see(&mut world);
        connection.run("delete from t where n % 3 = 0; vacuum");
        see(&mut world);
        connection.run("pragma wal_checkpoint(truncate)");
        connection.run("insert into t (b) values ('after that')");
        see(&mut world);
        connection.close();
        see(&mut world);
        // A new connection and a new follower.
        let mut connection = connect(world.dir.path());
        world.followed = follow(world.dir.path(), world.followed.left.take());
        connection.run("update t set b = 'other' where n = 1");
        see(&mut world);
        world.followed = follow(world.dir.path(), world.followed.left.take());
        connection.run("begin; delete from t; rollback; insert into t (b) values ('last')");
        see(&mut world);
        assert_eq!(world.marks(), 1, "nothing was lost");
        for (until, content) in &seen {
            let (reached, restored) = world.restored(&base, *until);
            assert!(restored == *content, "{until}: {reached:?}");
            assert_eq!(reached.missing, None);
        }

        // Manual restore: SQLite accepts each archived file as its WAL.
        let database = base.dir.join(NAME);
        sqlite(&database, "pragma wal_checkpoint(truncate)");
        let log = Log::read(&world.log, None).unwrap();
        for file in log.files(system(NAME)).iter().filter(|file| Stretch::of(&file.name).is_some_and(|s| s.until > base.at)) {
            let mut content = Vec::new();
            log.open(&world.key, file).unwrap().read_to_end(&mut content).unwrap();
            fs::write(beside(&database, LOG), content).unwrap();
            sqlite(&database, "pragma wal_checkpoint(truncate)");
        }
        assert!(sqlite(&database, ".dump") == world.content());
        connection.close();
    }

    #[test]
    fn a_change_is_kept_within_seven_seconds_and_nothing_else_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::create_dir(dir.path().join("data")).unwrap();
        open_for(&log, &Key::generate().recipient()).unwrap();
        let mut connection = connect(dir.path());
        connection.run("pragma journal_mode = wal; create table t (n integer primary key, b)");
        let order =
            Watching { log: log.clone(), volumes: vec![Source { name: "data".into(), path: dir.path().join("data") }], inbox: None };
        let count = || Log::read(&log, None).unwrap().files(system(NAME)).len();
        let (over, mut changed, mut kept) = (AtomicBool::new(false), None::<(Duration, usize)>, Vec::<Duration>::new());
        let clock = Waited::new(|now| match changed {
            // Just after archiving, the wait until the next time is longest.
            Some((at, before)) if count() > before => {
                kept.push(now - at);
                changed = None;
            }
            Some((at, _)) => assert!(now - at < Duration::from_secs(60), "it is not kept"),
            None if kept.len() == 3 => over.store(true, Ordering::Relaxed),
            None if now >= Duration::from_secs(30) => {
                let before = count();
                assert_eq!(before, 1 + kept.len(), "what was there at first, and each change");
                assert!(!kept.is_empty() || !log.join(FOLLOWED).exists(), "how far it came is written again");
                connection.run("insert into t (b) values (1)");
                changed = Some((now, before));
            }
            None if now < Duration::from_secs(20) => drop(fs::remove_file(log.join(FOLLOWED))),
            None => {}
        });
        super::follow(&order, &over, &clock, &mut |unsaved| panic!("{unsaved:?}"));
        assert!(log.join(FOLLOWED).exists());
        assert!(kept.iter().all(|took| *took <= KEEP_EVERY + LOOK_EVERY), "{kept:?}");
        connection.close();
    }

    #[test]
    fn a_clock_that_was_set_back_while_nobody_followed_hides_no_change() {
        let (mut world, mut connection) = World::new();
        let (base, noted) = (world.back_up("base"), world.followed.left.clone());
        connection.run("insert into t (b) values ('first')");
        world.followed.look().unwrap();
        let ahead = now() + Span::secs(3600);
        world.followed.keep(&world.log, Some(&world.key.recipient()), ahead).unwrap();
        // The follower was killed before it saved its progress.
        world.followed = follow(world.dir.path(), noted);
        connection.run("update t set b = 'second' where b = 'first'");
        world.step();
        let (reached, restored) = world.restored(&base, ahead + Span::secs(60));
        assert!(restored == world.content() && reached.missing.is_none(), "{reached:?}");
        connection.close();
    }

    #[test]
    fn small_changes_end_up_in_one_file_for_each_while() {
        let (mut world, mut connection) = World::new();
        let (base, began) = (world.back_up("base"), now() + Span::secs(60));
        for n in 0..13 {
            if n < 12 {
                connection.run("insert into t (b) values ('small')");
            }
            world.followed.look().unwrap();
            world.followed.keep(&world.log, Some(&world.key.recipient()), began + Span::secs(7 * n)).unwrap();
        }
        // An hour later.
        connection.run("insert into t (b) values ('last')");
        world.followed.look().unwrap();
        let until = began + Span::secs(2 * 3600);
        world.followed.keep(&world.log, Some(&world.key.recipient()), until).unwrap();
        let files = || Log::read(&world.log, None).unwrap().files(system(NAME)).len();
        let before = files();
        logs::clear(&world.log, Timestamp(0)).unwrap();
        assert!(before > 14 && files() < 9, "{before} and {}", files());
        let (reached, restored) = world.restored(&base, until);
        assert!(restored == world.content() && reached.missing.is_none(), "{reached:?}");
        connection.close();
    }

    #[test]
    fn what_was_written_over_unread_is_a_gap_that_the_next_backup_leads_over() {
        let (mut world, mut connection) = World::new();
        let base = world.back_up("base");
        connection.run(&rows(300));
        connection.run("pragma wal_checkpoint(passive)");
        connection.run(&rows(500));
        world.step();
        assert_eq!(world.marks(), 2);
        connection.run("insert into t (b) values ('after the gap')");
        let until = world.step();
        assert!(world.restored(&base, until).0.missing.is_some_and(|gap| gap.contains("what changed between")));
        let base = world.back_up("another");
        connection.run("delete from t where n % 2 = 0");
        let until = world.step();
        let (reached, restored) = world.restored(&base, until);
        assert!(restored == world.content() && reached.missing.is_none(), "{reached:?}");
        // Changed between polls by a connection that left no WAL behind.
        connection.close();
        world.step();
        sqlite(&world.dir.path().join(NAME), "delete from t where n % 5 = 0");
        world.step();
        assert_eq!(world.marks(), 3);
        fs::write(world.log.join("restored-9"), "").unwrap();
        let refused = recovery::preview(&Log::read(&world.log, None).unwrap(), base.at, now() + Span::secs(1)).unwrap_err();
        assert!(refused.to_string().contains("an earlier state was restored"), "{refused}");
    }
}
