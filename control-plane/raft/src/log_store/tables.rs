//! Opens, verifies and reads the redb file.
//!
//! There are two tables: `log` (index to entry) and `meta` (vote, purge mark, commit mark, owner). Entries are not
//! split into chunks. redb gives a value larger than a page its own run of pages, rounded up to a power of two, so less
//! than half is wasted, and the log holds at most a few tens of thousands of entries. Splitting at 3.9 KiB would save
//! that space, but cost thirty tree inserts per batch on the critical path of every write.

use std::ops::RangeInclusive;

use optimus_common::disk::Disk;
use optimus_host::disk::RedbFile;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::journal::{self, JOURNAL, Journal};
use super::witness::Witness;
use crate::error::StoreError;
use crate::record::{self, Damage, Kind};
use crate::snapshots;
use crate::stored::{GenerationV1, LogIdV1, OwnerV1, VoteV1, decode, encode};
use crate::type_config::Entry;
use crate::type_config::decode_entry;
use crate::types::{LogId, Vote};

/// File name in the data directory.
pub(crate) const FILE: &str = "raft.redb";
/// Temporary name while the file is created.
const TEMP_FILE: &str = "raft.redb.tmp";
/// Name of the replacement file during compaction.
pub(crate) const COMPACTING: &str = "raft.redb.compact";
pub(crate) const LOG: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("log");
pub(crate) const META: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("meta");
pub(crate) const VOTE: &str = "vote";
pub(crate) const PURGED: &str = "purged";
pub(crate) const COMMITTED: &str = "committed";
pub(crate) const OWNER: &str = "owner";
pub(crate) const GENERATION: &str = "generation";

/// redb's page cache. Its default of 1 GiB is more than the whole server may use.
const CACHE_BYTES: usize = 16 << 20;

/// The file's state when it was opened.
#[derive(Debug, Default)]
pub(crate) struct OpenedState {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    pub last: Option<LogId>,
    /// First index still in the file, purged or not.
    pub oldest: Option<u64>,
    /// Size of all entries in the file, purged ones that wait to be deleted included.
    pub entry_bytes: u64,
    /// Number of the last commit.
    pub generation: u64,
}

/// Opens or creates the file and its journal (of size `bytes`, with `salt`) for `node`. Replays the journal and
/// verifies every page and record.
///
/// A damaged file gives an error. redb documents that it may panic on one, so panics are converted to errors too.
pub(crate) fn open(
    disk: &dyn Disk,
    node: u64,
    bytes: u64,
    salt: u64,
) -> Result<(Database, OpenedState, Journal), StoreError> {
    without_panic(|| {
        if !disk
            .exists(FILE)
            .map_err(|e| StoreError::io("look for", FILE, e))?
        {
            create(disk, node)?;
        }
        remove_if_exists(disk, COMPACTING)?;
        let db = open_existing(disk)?;
        let owner = owner_of(&db)?;
        if owner != node {
            return Err(StoreError::WrongOwner {
                file: FILE.to_owned(),
                owner,
                asked: node,
            });
        }
        journal::replay(disk, &db, node)?;
        let opened = check(&db)?;
        check_witness(disk, opened.generation)?;
        let journal = Journal::open(disk, node, bytes, salt)?;
        Ok((db, opened, journal))
    })
}

/// Refuses a file that has lost flushed commits. redb silently falls back to the previous commit if a page of the last
/// one is damaged.
fn check_witness(disk: &dyn Disk, generation: u64) -> Result<(), StoreError> {
    let flushed = last_flushed(disk);
    if generation < flushed {
        let lost = Damage::Content(format!(
            "the latest commit in the file is {generation}, but commit {flushed} was flushed: the last vote or entries are lost"
        ));
        return Err(StoreError::damaged(
            FILE,
            "(pages)",
            "(newest commit)",
            lost,
        ));
    }
    Ok(())
}

/// Returns the newest commit known to have been flushed. Returns 0 without a witness, which leaves only the file's own
/// checks.
fn last_flushed(disk: &dyn Disk) -> u64 {
    Witness::open(disk).and_then(|w| w.newest()).unwrap_or(0)
}

/// The log file opened while no server is running, for restore and recovery.
pub(crate) struct OfflineLog {
    db: Database,
    pub opened: OpenedState,
    /// The server that owns the file.
    pub owner: u64,
    /// Number of flushed commits that are missing. A server would refuse to start if there are any.
    pub lost: u64,
}

impl OfflineLog {
    /// Whether the file exists.
    pub(crate) fn exists(disk: &dyn Disk) -> Result<bool, StoreError> {
        disk.exists(FILE)
            .map_err(|e| StoreError::io("look for", FILE, e))
    }

    /// Opens an existing file and checks every page and record.
    pub(crate) fn open(disk: &dyn Disk) -> Result<Self, StoreError> {
        if !Self::exists(disk)? {
            return Err(StoreError::Missing {
                file: FILE.to_owned(),
            });
        }
        without_panic(|| {
            let db = open_existing(disk)?;
            let owner = owner_of(&db)?;
            journal::replay(disk, &db, owner)?;
            let opened = check(&db)?;
            let lost = last_flushed(disk).saturating_sub(opened.generation);
            Ok(Self {
                db,
                opened,
                owner,
                lost,
            })
        })
    }

    /// Entries of `range` in order, about `max_bytes` of them and at least one.
    pub(crate) fn read(
        &self,
        range: RangeInclusive<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        without_panic(|| read(&self.db, range, max_bytes))
    }

    /// Atomically creates the file for server `node`, with a log that is purged up to `at`.
    pub(crate) fn create(
        disk: &dyn Disk,
        node: u64,
        vote: Vote,
        at: LogId,
    ) -> Result<(), StoreError> {
        without_panic(|| {
            build(disk, node, |db| {
                let fail = |e: redb::Error| StoreError::redb("initialise", TEMP_FILE, e);
                let write = db.begin_write().map_err(|e| fail(e.into()))?;
                {
                    let mut meta = write.open_table(META).map_err(|e| fail(e.into()))?;
                    let vote = VoteV1::from(vote);
                    let at = LogIdV1::from(at);
                    meta.insert(VOTE, encode(Kind::Vote, 0, &vote).as_slice())
                        .map_err(|e| fail(e.into()))?;
                    meta.insert(PURGED, encode(Kind::PurgeMark, 0, &at).as_slice())
                        .map_err(|e| fail(e.into()))?;
                    meta.insert(COMMITTED, encode(Kind::Committed, 0, &at).as_slice())
                        .map_err(|e| fail(e.into()))?;
                }
                write.commit().map_err(|e| fail(e.into()))
            })
        })
    }
}

pub(crate) fn open_database(disk: &dyn Disk, name: &str) -> Result<Database, StoreError> {
    let file = disk
        .open(name)
        .map_err(|e| StoreError::io("open", name, e))?;
    let mut builder = redb::Builder::new();
    builder
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true);
    builder
        .create_with_backend(RedbFile::new(file))
        .map_err(|e| StoreError::redb("open", name, e))
}

/// Creates the file under a temporary name and renames it. A crash then leaves no file, whereas a half-created database
/// would be refused forever.
fn create(disk: &dyn Disk, node: u64) -> Result<(), StoreError> {
    let names = disk
        .list()
        .map_err(|e| StoreError::io("list the directory of", FILE, e))?;
    if names
        .iter()
        .any(|n| snapshots::is_finished(n) || n == JOURNAL)
    {
        return Err(StoreError::Missing {
            file: FILE.to_owned(),
        });
    }
    build(disk, node, |_| Ok(()))
}

fn build(
    disk: &dyn Disk,
    node: u64,
    fill: impl FnOnce(&Database) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    remove_if_exists(disk, TEMP_FILE)?;
    let db = open_database(disk, TEMP_FILE)?;
    write_owner(&db, node)?;
    fill(&db)?;
    db.close()
        .map_err(|e| StoreError::redb("close", TEMP_FILE, e))?;
    disk.open(TEMP_FILE)
        .and_then(|f| f.sync_data())
        .map_err(|e| StoreError::io("flush", TEMP_FILE, e))?;
    disk.rename(TEMP_FILE, FILE)
        .map_err(|e| StoreError::io("rename", TEMP_FILE, e))?;
    disk.sync_dir()
        .map_err(|e| StoreError::io("flush the directory of", FILE, e))
}

/// Runs `work`, turning a panic inside redb (which a damaged page can cause) into an error.
pub(crate) fn without_panic<T>(
    work: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        let reason = format!(
            "the storage engine panicked: {}",
            message.unwrap_or("no message")
        );
        Err(StoreError::Damaged {
            file: FILE.to_owned(),
            table: "(pages)",
            key: "(unknown)".to_owned(),
            reason,
        })
    })
}

pub(crate) fn remove_if_exists(disk: &dyn Disk, name: &str) -> Result<(), StoreError> {
    let removed = disk.exists(name).and_then(|is_present| {
        if is_present {
            disk.remove(name)
        } else {
            Ok(())
        }
    });
    removed.map_err(|e| StoreError::io("remove", name, e))
}

/// Creates the tables of a new file and records its owner.
fn write_owner(db: &Database, node: u64) -> Result<(), StoreError> {
    let fail = |e: redb::Error| StoreError::redb("initialise", TEMP_FILE, e);
    let write = db.begin_write().map_err(|e| fail(e.into()))?;
    {
        write.open_table(LOG).map_err(|e| fail(e.into()))?;
        let mut meta = write.open_table(META).map_err(|e| fail(e.into()))?;
        let owner = encode(Kind::Owner, 0, &OwnerV1 { node });
        meta.insert(OWNER, owner.as_slice())
            .map_err(|e| fail(e.into()))?;
    }
    write.commit().map_err(|e| fail(e.into()))
}

/// Opens the existing file.
fn open_existing(disk: &dyn Disk) -> Result<Database, StoreError> {
    // redb would turn an empty file into an empty database, losing this server's vote.
    if disk
        .open(FILE)
        .and_then(|f| f.len())
        .map_err(|e| StoreError::io("measure", FILE, e))?
        == 0
    {
        return Err(StoreError::damaged(
            FILE,
            "(pages)",
            "(all)",
            Damage::Short(0),
        ));
    }
    open_database(disk, FILE)
}

/// Returns the server that owns the file. Missing tables or a missing owner mean corruption, because the file was
/// complete when it was renamed into place.
fn owner_of(db: &Database) -> Result<u64, StoreError> {
    let fail = |e: redb::TableError| match e {
        redb::TableError::Storage(e) => StoreError::redb("read", FILE, e),
        e => StoreError::damaged(FILE, "(tables)", "(all)", Damage::Content(e.to_string())),
    };
    let read = db
        .begin_read()
        .map_err(|e| StoreError::redb("read", FILE, e))?;
    read.open_table(LOG).map_err(fail)?;
    let meta = read.open_table(META).map_err(fail)?;
    let missing = || {
        StoreError::damaged(
            FILE,
            "meta",
            OWNER,
            Damage::Content("the record is missing".to_owned()),
        )
    };
    read_meta::<OwnerV1>(&meta, Kind::Owner, OWNER)?
        .map(|owner| owner.node)
        .ok_or_else(missing)
}

/// Reads the state and verifies every entry, so that damage is found at startup instead of during an election.
fn check(db: &Database) -> Result<OpenedState, StoreError> {
    let read = db
        .begin_read()
        .map_err(|e| StoreError::redb("read", FILE, e))?;
    let meta = read
        .open_table(META)
        .map_err(|e| StoreError::redb("read", FILE, e))?;
    let log = read
        .open_table(LOG)
        .map_err(|e| StoreError::redb("read", FILE, e))?;
    let id = |v: LogIdV1| -> LogId { v.into() };
    let purged = read_meta(&meta, Kind::PurgeMark, PURGED)?.map(id);
    let mut opened = OpenedState {
        vote: read_meta::<VoteV1>(&meta, Kind::Vote, VOTE)?.map(Vote::from),
        committed: read_meta(&meta, Kind::Committed, COMMITTED)?.map(id),
        last: purged,
        entry_bytes: 0,
        generation: read_meta::<GenerationV1>(&meta, Kind::Generation, GENERATION)?
            .map_or(0, |g| g.number),
        oldest: log
            .first()
            .map_err(|e| StoreError::redb("read", FILE, e))?
            .map(|(k, _)| k.value()),
        purged,
    };
    let mut expected: Option<u64> = purged.map(|p| p.index + 1);
    for item in log.iter().map_err(|e| StoreError::redb("read", FILE, e))? {
        let (key, value) = item.map_err(|e| StoreError::redb("read", FILE, e))?;
        let index = key.value();
        opened.entry_bytes += value.value().len() as u64;
        if purged.is_some_and(|p| index <= p.index) {
            continue; // logically gone, waiting to be deleted
        }
        record::open(Kind::Entry, index, value.value())
            .map_err(|d| StoreError::damaged(FILE, "log", index, d))?;
        if let Some(expected) = expected.filter(|e| *e != index) {
            let gap = Damage::Content(format!("the log has a gap, expected entry {expected}"));
            return Err(StoreError::damaged(FILE, "log", index, gap));
        }
        expected = Some(index + 1);
    }
    if let Some((key, value)) = log.last().map_err(|e| StoreError::redb("read", FILE, e))? {
        let index = key.value();
        if purged.is_none_or(|p| index > p.index) {
            let entry = decode_entry(index, value.value())
                .map_err(|d| StoreError::damaged(FILE, "log", index, d))?;
            opened.last = Some(entry.log_id);
        }
    }
    opened.committed = valid_commit_mark(&log, &opened)?;
    Ok(opened)
}

/// Returns the stored commit mark if the log still has that entry.
///
/// At startup, openraft applies entries up to the mark and fails if one is missing. The mark is only an optimization.
/// It can be ahead of the log after a crash during a snapshot install, and is then ignored.
fn valid_commit_mark(
    log: &impl ReadableTable<u64, &'static [u8]>,
    opened: &OpenedState,
) -> Result<Option<LogId>, StoreError> {
    let Some(committed) = opened.committed else {
        return Ok(None);
    };
    if opened.purged.is_some_and(|p| committed.index <= p.index) {
        return Ok((opened.purged == Some(committed)).then_some(committed));
    }
    let Some(stored) = log
        .get(committed.index)
        .map_err(|e| StoreError::redb("read", FILE, e))?
    else {
        return Ok(None);
    };
    let entry = decode_entry(committed.index, stored.value())
        .map_err(|d| StoreError::damaged(FILE, "log", committed.index, d))?;
    Ok((entry.log_id == committed).then_some(committed))
}

pub(super) fn read_meta<T: serde::de::DeserializeOwned>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    kind: Kind,
    key: &'static str,
) -> Result<Option<T>, StoreError> {
    let Some(stored) = meta
        .get(key)
        .map_err(|e| StoreError::redb("read", FILE, e))?
    else {
        return Ok(None);
    };
    decode(kind, 0, stored.value())
        .map(Some)
        .map_err(|d| StoreError::damaged(FILE, "meta", key, d))
}

/// Reads entries of `range` in order, stopping after about `max_bytes` (at least one entry).
pub(crate) fn read(
    db: &Database,
    range: RangeInclusive<u64>,
    max_bytes: usize,
) -> Result<Vec<Entry>, StoreError> {
    let read = db
        .begin_read()
        .map_err(|e| StoreError::redb("read", FILE, e))?;
    let log = read
        .open_table(LOG)
        .map_err(|e| StoreError::redb("read", FILE, e))?;
    let mut entries = Vec::new();
    let mut bytes = 0usize;
    for item in log
        .range(range)
        .map_err(|e| StoreError::redb("read", FILE, e))?
    {
        let (key, value) = item.map_err(|e| StoreError::redb("read", FILE, e))?;
        bytes = bytes.saturating_add(value.value().len());
        if bytes > max_bytes && !entries.is_empty() {
            break;
        }
        let index = key.value();
        entries.push(
            decode_entry(index, value.value())
                .map_err(|d| StoreError::damaged(FILE, "log", index, d))?,
        );
    }
    Ok(entries)
}
