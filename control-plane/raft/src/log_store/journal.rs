//! Write-ahead journal for votes and new entries. A commit is one small write into preallocated space, and one flush.
//!
//! A durable redb commit writes nine scattered pages, often into newly allocated parts of the file. In the journal, a
//! group of writes costs one in-place record. When the journal is full, its contents move to redb in one commit:
//!
//! ```text
//! votes, appends --> record number g, flush --> kept in memory --> acknowledged
//! truncation, purge or journal full --> redb: journaled writes and the group, flush --> the journal restarts
//! startup --> records above redb's number go into redb, flush --> the journal restarts
//!
//! file:    header (one page: owner, salt) | record g+1 | record g+2 | ... | older records, zeroes
//! record:  number XOR salt (8 bytes LE) | envelope of kind Journal, with those 8 bytes as its position
//! ```
//! Commits are numbered consecutively, whether they go to redb or to the journal. The records at the start of the file
//! have consecutive numbers, and anything after them is older, torn or empty. A record is written only after the
//! previous one is flushed. So a valid record after an invalid one, or one that does not follow redb's last commit,
//! means that acknowledged data was lost, and startup fails. Corruption of the very last record cannot be detected
//! here; the [witness](super::witness) detects it. The salt keeps client data from looking like a record.
//!
//! - About one in 10,000 small commits waits for a checkpoint, which writes up to 8 MiB.
//! - Journal entries are held in memory twice, up to 8 MiB each time.
//! - A build without journal support can open the store only after a clean shutdown. After a crash, its witness check refuses
//!   the store, and no data is lost.

use optimus_common::disk::{Disk, DiskFile};
use redb::{Database, ReadableDatabase, ReadableTable};

use super::tables::{self, COMMITTED, FILE, GENERATION, LOG, META, PURGED, VOTE};
use crate::error::StoreError;
use crate::record::{self, Damage, Kind};
use crate::stored::{GenerationV1, JournalHeadV1, JournalV1, LogIdV1, decode, encode};
use crate::types::LogId;

/// File name in the data directory.
pub(crate) const JOURNAL: &str = "raft.journal";
/// Temporary name while the file is created.
const TEMP_FILE: &str = "raft.journal.tmp";
/// Journal size on a server. It fits all small writes between two snapshots (`Tuning::snapshot_every`), so redb
/// receives only the entries retained beyond the snapshot.
pub(super) const JOURNAL_SIZE: u64 = 8 << 20;
/// Journal size in the simulator and in tests, small enough to fill up.
pub(super) const JOURNAL_SIZE_INLINE: u64 = 64 << 10;
/// Largest file accepted at startup. This version writes at most [`JOURNAL_SIZE`].
const BYTES_MAX: u64 = 64 << 20;
/// Offset of the first record. The header has its own page, which record writes never touch.
const START: usize = 4096;
/// Length of the salted number that precedes the envelope.
const NUMBER_LEN: usize = 8;

/// The open journal file.
#[derive(Debug)]
pub(super) struct Journal {
    file: Box<dyn DiskFile>,
    salt: u64,
    size: u64,
    write_offset: u64,
}

impl Journal {
    /// Opens the journal of server `node`, or creates one of `size` bytes. A new file is written in full, because
    /// flushing newly allocated blocks costs an extra file system commit.
    pub(super) fn open(
        disk: &dyn Disk,
        node: u64,
        size: u64,
        salt: u64,
    ) -> Result<Self, StoreError> {
        let fail = |e| StoreError::io("prepare", JOURNAL, e);
        if !disk.exists(JOURNAL).map_err(fail)? {
            create(disk, node, size, salt)?;
        }
        let file = disk.open(JOURNAL).map_err(fail)?;
        let size = file.len().map_err(fail)?;
        let salt = read_header(&*file, size, node)?;
        Ok(Self {
            file,
            salt,
            size,
            write_offset: START as u64,
        })
    }

    /// Encodes a record, or returns `None` if it does not fit.
    pub(super) fn encode_record(&self, number: u64, content: &JournalV1) -> Option<Vec<u8>> {
        let salted_number = number ^ self.salt;
        let bytes = [
            salted_number.to_le_bytes().as_slice(),
            &encode(Kind::Journal, salted_number, content),
        ]
        .concat();
        (self.write_offset + bytes.len() as u64 <= self.size).then_some(bytes)
    }

    /// Writes a record without a flush.
    pub(super) fn write(&mut self, record: &[u8]) -> std::io::Result<()> {
        self.file.write_at(self.write_offset, record)?;
        self.write_offset += record.len() as u64;
        Ok(())
    }

    pub(super) fn sync(&self) -> std::io::Result<()> {
        self.file.sync_data()
    }

    /// Rewinds to the first record. Call this once everything is durable in redb.
    pub(super) fn restart(&mut self) {
        self.write_offset = START as u64;
    }
}

/// Creates the file under a temporary name and renames it, so that an invalid header can only mean corruption.
fn create(disk: &dyn Disk, node: u64, size: u64, salt: u64) -> Result<(), StoreError> {
    tables::remove_if_exists(disk, TEMP_FILE)?;
    let write_file = || {
        let file = disk.open(TEMP_FILE)?;
        let mut page = encode(Kind::JournalHead, 0, &JournalHeadV1 { node, salt });
        page.resize(START, 0);
        file.write_at(0, &page)?;
        let zeroes = vec![0; 256 << 10];
        let mut at = START as u64;
        while at < size {
            let chunk_len = (size - at).min(zeroes.len() as u64);
            file.write_at(at, &zeroes[..chunk_len as usize])?;
            at += chunk_len;
        }
        file.sync_data()?;
        disk.rename(TEMP_FILE, JOURNAL)?;
        disk.sync_dir()
    };
    write_file().map_err(|e| StoreError::io("create", JOURNAL, e))
}

/// Verifies the header and returns the salt.
fn read_header(file: &dyn DiskFile, size: u64, node: u64) -> Result<u64, StoreError> {
    let refuse = |d: Damage| StoreError::damaged(JOURNAL, "head", 0, d);
    if !(START as u64..=BYTES_MAX).contains(&size) {
        return Err(refuse(Damage::Content(format!(
            "the file is {size} bytes long, expected {START} to {BYTES_MAX}"
        ))));
    }
    let mut page = vec![0; START];
    file.read_at(0, &mut page)
        .map_err(|e| StoreError::io("read", JOURNAL, e))?;
    let length = record::length(&page).ok_or(Damage::Magic).map_err(refuse)?;
    let bytes = page
        .get(..length)
        .ok_or(Damage::Short(START))
        .map_err(refuse)?;
    let head: JournalHeadV1 = decode(Kind::JournalHead, 0, bytes).map_err(refuse)?;
    if head.node != node {
        return Err(StoreError::WrongOwner {
            file: JOURNAL.to_owned(),
            owner: head.node,
            asked: node,
        });
    }
    Ok(head.salt)
}

/// Durably replays into redb the records that exist only in the journal of server `node`.
///
/// # Errors
/// Fails if a record is lost, or if a valid record is inconsistent with redb's contents.
pub(super) fn replay(disk: &dyn Disk, db: &Database, node: u64) -> Result<(), StoreError> {
    let fail = |e| StoreError::io("read", JOURNAL, e);
    if !disk.exists(JOURNAL).map_err(fail)? {
        return Ok(());
    }
    let file = disk.open(JOURNAL).map_err(fail)?;
    let size = file.len().map_err(fail)?;
    let salt = read_header(&*file, size, node)?;
    let mut bytes = vec![0; size as usize - START];
    file.read_at(START as u64, &mut bytes).map_err(fail)?;

    let (db_commit, next) = db_position(db)?;
    let records: Vec<_> = read_records(&bytes, salt, db_commit)?
        .into_iter()
        .filter(|(number, _)| *number > db_commit)
        .collect();
    let Some((newest, _)) = records.last() else {
        return Ok(());
    };
    check_contiguous(&records, next)?;
    let write_error = |e: redb::Error| StoreError::redb("write", FILE, e);
    let write = db.begin_write().map_err(|e| write_error(e.into()))?;
    {
        let mut log = write.open_table(LOG).map_err(|e| write_error(e.into()))?;
        let mut meta = write.open_table(META).map_err(|e| write_error(e.into()))?;
        for (_, content) in &records {
            for entry in &content.entries {
                log.insert(entry.index, &*entry.record.0)
                    .map_err(|e| write_error(e.into()))?;
            }
            if let Some(vote) = &content.vote {
                meta.insert(VOTE, encode(Kind::Vote, 0, vote).as_slice())
                    .map_err(|e| write_error(e.into()))?;
            }
            if let Some(committed) = &content.committed {
                meta.insert(COMMITTED, encode(Kind::Committed, 0, committed).as_slice())
                    .map_err(|e| write_error(e.into()))?;
            }
        }
        let mark = encode(Kind::Generation, 0, &GenerationV1 { number: *newest });
        meta.insert(GENERATION, mark.as_slice())
            .map_err(|e| write_error(e.into()))?;
    }
    write
        .commit()
        .map_err(|e| StoreError::redb("flush", FILE, e))
}

/// Returns the number of redb's last commit and the next log index, which is `None` for an empty log.
fn db_position(db: &Database) -> Result<(u64, Option<u64>), StoreError> {
    let read_error = |e: redb::Error| StoreError::redb("read", FILE, e);
    let read = db.begin_read().map_err(|e| read_error(e.into()))?;
    let meta = read.open_table(META).map_err(|e| read_error(e.into()))?;
    let log = read.open_table(LOG).map_err(|e| read_error(e.into()))?;
    let number = tables::read_meta::<GenerationV1>(&meta, Kind::Generation, GENERATION)?
        .map_or(0, |g| g.number);
    let purged = tables::read_meta::<LogIdV1>(&meta, Kind::PurgeMark, PURGED)?
        .map(|id| LogId::from(id).index);
    let last = log
        .last()
        .map_err(|e| read_error(e.into()))?
        .map(|(key, _)| key.value());
    Ok((number, last.max(purged).and_then(|l| l.checked_add(1))))
}

/// Verifies each entry, and that the entries continue redb's log, before anything is written.
fn check_contiguous(records: &[(u64, JournalV1)], mut next: Option<u64>) -> Result<(), StoreError> {
    for entry in records.iter().flat_map(|(_, content)| &content.entries) {
        record::open(Kind::Entry, entry.index, &entry.record.0)
            .map_err(|d| StoreError::damaged(JOURNAL, "entries", entry.index, d))?;
        if let Some(next) = next.filter(|n| *n != entry.index) {
            let gap = Damage::Content(format!("the log has a gap, expected entry {next}"));
            return Err(StoreError::damaged(JOURNAL, "entries", entry.index, gap));
        }
        next = entry.index.checked_add(1);
    }
    Ok(())
}

fn lost_record_error(number: u64, description: String) -> StoreError {
    StoreError::damaged(JOURNAL, "records", number, Damage::Content(description))
}

/// Reads the consecutive records from the start, with their numbers. `db_commit` is the number of redb's last commit.
fn read_records(
    bytes: &[u8],
    salt: u64,
    db_commit: u64,
) -> Result<Vec<(u64, JournalV1)>, StoreError> {
    let mut found: Vec<(u64, JournalV1)> = Vec::new();
    let mut at = 0;
    while let Some((number, length)) = valid_record(&bytes[at..], salt) {
        if found
            .last()
            .is_some_and(|(last, _)| last.checked_add(1) != Some(number))
        {
            break;
        }
        let envelope = &bytes[at + NUMBER_LEN..at + length];
        let content = decode(Kind::Journal, number ^ salt, envelope)
            .map_err(|d| StoreError::damaged(JOURNAL, "records", number, d))?;
        found.push((number, content));
        at += length;
    }
    if let Some((first, _)) = found.first().filter(|(first, _)| first - 1 > db_commit) {
        return Err(lost_record_error(
            *first - 1,
            format!("{FILE} ends with commit {db_commit}, but the journal begins with {first}"),
        ));
    }
    let newest = found
        .last()
        .map_or(db_commit, |(last, _)| (*last).max(db_commit));
    // Anything after these records must be older or unfinished.
    let rest = &bytes[at..];
    let ahead = newest.saturating_add(1)..newest.saturating_add(bytes.len() as u64);
    let stray = envelope_offsets(rest)
        .filter_map(|envelope| rest.get(envelope.checked_sub(NUMBER_LEN)?..))
        .filter(|record| record_number(record, salt).is_some_and(|n| ahead.contains(&n)))
        .find_map(|record| valid_record(record, salt));
    match stray {
        Some((stray, _)) => Err(lost_record_error(
            newest + 1,
            format!("record {stray} exists, but the record after {newest} is missing"),
        )),
        None => Ok(found),
    }
}

/// Returns the offsets at which an envelope appears to start. All-zero pages are skipped quickly.
fn envelope_offsets(bytes: &[u8]) -> impl Iterator<Item = usize> {
    const PAGE: usize = 4096;
    let pages = bytes
        .chunks(PAGE)
        .enumerate()
        .filter(|(_, page)| **page != [0; PAGE][..page.len()]);
    pages.flat_map(move |(n, page)| {
        (n * PAGE..n * PAGE + page.len()).filter(|at| record::has_magic(&bytes[*at..]))
    })
}

/// Returns the number that a record at the start of `bytes` would have. Zero is not a valid number.
fn record_number(bytes: &[u8], salt: u64) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.first_chunk()?) ^ salt).filter(|n| *n > 0)
}

/// Returns the number and length of the record at the start of `bytes`, if its checksum is valid.
fn valid_record(bytes: &[u8], salt: u64) -> Option<(u64, usize)> {
    let number = record_number(bytes, salt)?;
    let length = NUMBER_LEN.checked_add(record::length(bytes.get(NUMBER_LEN..)?)?)?;
    let envelope = bytes.get(NUMBER_LEN..length)?;
    match record::open(Kind::Journal, number ^ salt, envelope) {
        // An intact record in another format counts as present, and is later refused with a specific error.
        Ok(_) | Err(Damage::Format(_)) => Some((number, length)),
        Err(_) => None,
    }
}
