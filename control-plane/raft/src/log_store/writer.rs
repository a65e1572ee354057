//! The single writer of the Raft log.
//!
//! Votes, appends, truncations and purges go through one bounded queue and are never reordered, because reordering
//! would lose committed data. The writer takes all waiting operations, writes them as one [journal](super::journal)
//! record or one redb transaction, flushes once and only then responds. A transaction always includes everything
//! journaled before it, so redb either contains the journal's records or is the state that they continue from.
//!
//! After any failure, the writer raises the fatal signal and fails all operations. A failed flush must not be retried,
//! because the kernel may have dropped the pages and report success the second time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use optimus_common::disk::Disk;
use optimus_common::injected_bugs::is_injected;
use optimus_host::failpoint;
use redb::{Database, ReadableTable, Table, WriteTransaction};
use tokio::sync::{mpsc, oneshot};

use super::Shared;
use super::compaction::{Compactor, StepOutcome};
use super::journal::{JOURNAL, Journal};
use super::tables::{self, COMMITTED, FILE, GENERATION, LOG, META, PURGED, VOTE};
use super::witness::Witness;
use crate::error::{StoreError, chain};
use crate::record::{Damage, Kind};
use crate::runtime;
use crate::runtime::Now;
use crate::stored::{EntryV1, GenerationV1, JournalEntryV1, JournalV1, LogIdV1, VoteV1, encode};
use crate::type_config::Entry;
use crate::types::{Blob, LogId, Vote};

/// Capacity of the writer's queue. Callers wait when it is full.
pub(crate) const QUEUE_CAPACITY: usize = 1024;
/// Maximum number of operations in one transaction.
const GROUP_MAX: usize = 256;
/// Number of purged entries deleted per transaction, so that a large purge never delays an append by much.
const PURGE_SLICE: u64 = 512;

pub(crate) type Done = oneshot::Sender<Result<(), StoreError>>;

/// An operation for the writer.
#[derive(Debug)]
pub(crate) enum Op {
    Vote(Vote, Done),
    Append(Vec<Entry>, Done),
    Truncate(u64, Done),
    Purge(LogId, Done),
    Stop(Done),
}

impl Op {
    fn done(self) -> Done {
        match self {
            Op::Vote(_, done)
            | Op::Append(_, done)
            | Op::Truncate(_, done)
            | Op::Purge(_, done)
            | Op::Stop(done) => done,
        }
    }
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    /// First index that is purged but still in the file.
    stale_from: Option<u64>,
    /// Size of all entries in the file.
    live: u64,
    /// Number of the last commit.
    generation: u64,
    /// Unset if the witness cannot be written. It only detects damage, so the log works without it.
    witness: Option<Witness>,
    journal: Journal,
    /// Writes that are only in the journal so far. The journal's size bounds them.
    journaled: JournalV1,
    compactor: Compactor,
    /// Start time of this group's disk work. Set with a simulated disk, whose delay precedes the work.
    io_started_at: Option<Now>,
    /// Whether the writer may spawn threads.
    may_spawn_threads: bool,
    closing: Option<std::thread::JoinHandle<()>>,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        disk: Arc<dyn Disk>,
        opened: &tables::OpenedState,
        journal: Journal,
        forced: Option<usize>,
    ) -> Self {
        let stale_from = opened
            .oldest
            .filter(|o| opened.purged.is_some_and(|p| *o <= p.index));
        let witness = Witness::open(&*disk)
            .map_err(
                |e| tracing::warn!(error = %e, "failed to open the witness file of the raft log"),
            )
            .ok();
        let live = opened.entry_bytes;
        let generation = opened.generation;
        Self {
            shared,
            disk,
            stale_from,
            live,
            generation,
            witness,
            journal,
            journaled: JournalV1::default(),
            compactor: Compactor::new(forced),
            io_started_at: None,
            may_spawn_threads: false,
            closing: None,
        }
    }

    /// The loop of the writer thread.
    pub(crate) fn run_blocking(mut self, mut queue: mpsc::Receiver<Op>) {
        let mut group = Vec::with_capacity(GROUP_MAX);
        self.may_spawn_threads = true;
        loop {
            match queue.try_recv() {
                Ok(op) => group.push(op),
                Err(mpsc::error::TryRecvError::Disconnected) => break,
                Err(mpsc::error::TryRecvError::Empty) => {
                    if self.do_idle_work() {
                        continue;
                    }
                    let Some(op) = queue.blocking_recv() else {
                        break;
                    };
                    group.push(op);
                }
            }
            while group.len() < GROUP_MAX
                && let Ok(op) = queue.try_recv()
            {
                group.push(op);
            }
            if self.process(&mut group) {
                break;
            }
            self.compact();
        }
        self.join_closing();
        self.shared.close();
    }

    /// The same loop as a task, for the simulator, where a thread would run outside its clock.
    pub(crate) async fn run_inline(mut self, mut queue: mpsc::Receiver<Op>) {
        let mut group = Vec::with_capacity(GROUP_MAX);
        loop {
            if queue.is_empty() && self.do_idle_work() {
                tokio::task::yield_now().await;
                continue;
            }
            if queue.recv_many(&mut group, GROUP_MAX).await == 0 {
                break;
            }
            self.io_started_at = Some(Now::now());
            runtime::disk_delay().await;
            if self.process(&mut group) {
                break;
            }
            // Deliver the responses before the next step, as a separate thread would.
            tokio::task::yield_now().await;
            self.compact();
        }
        self.shared.close();
    }

    /// Does idle work: deletes a slice of purged entries or runs a compaction step. Returns whether there was any.
    fn do_idle_work(&mut self) -> bool {
        if self.stale_from.is_none() || self.shared.fatal.get().is_some() {
            return self.compact();
        }
        let mut empty_group = Vec::new();
        self.process(&mut empty_group);
        true
    }

    /// Runs one compaction step if needed. Returns whether it did.
    fn compact(&mut self) -> bool {
        // Delete purged entries first, so that they need not be copied.
        if self.stale_from.is_some()
            || self.shared.fatal.get().is_some()
            || !self.shared.strict.load(Ordering::Relaxed)
        {
            return false;
        }
        let stepped = tables::without_panic(|| {
            let shared = self.shared.clone();
            let purged = shared.view().purged.map(|p| p.index);
            let stepped = {
                let db = shared.db.read();
                let Some(db) = db.as_ref() else {
                    return Ok(false);
                };
                self.compactor.step(&*self.disk, db, self.live, purged)?
            };
            match stepped {
                StepOutcome::Idle => Ok(false),
                StepOutcome::More => Ok(true),
                StepOutcome::Replaced(db) => {
                    let old = shared.db.write().replace(db);
                    self.close_replaced(old)?;
                    Ok(true)
                }
            }
        });
        stepped.unwrap_or_else(|e| {
            self.shared.fatal.raise(chain(&e));
            false
        })
    }

    /// Closes the replaced file in the background. redb cleans it up even though it is unlinked, and the file system
    /// frees its blocks. With a large file, writes should not wait for that.
    fn close_replaced(&mut self, old: Option<Database>) -> Result<(), StoreError> {
        self.join_closing();
        if !self.may_spawn_threads {
            drop(old);
            return Ok(());
        }
        let closing = std::thread::Builder::new()
            .name("raft-log-close".to_owned())
            .spawn(move || drop(old));
        self.closing =
            Some(closing.map_err(|e| StoreError::io("start the thread that closes", FILE, e))?);
        Ok(())
    }

    fn join_closing(&mut self) {
        if let Some(Err(_)) = self.closing.take().map(std::thread::JoinHandle::join) {
            tracing::warn!("closing the replaced raft log panicked; the file is no longer used");
        }
    }

    /// Commits a group with one flush and sends the responses. Returns whether to stop.
    fn process(&mut self, group: &mut Vec<Op>) -> bool {
        let stop = group.iter().any(|op| matches!(op, Op::Stop(_)));
        let before = self.generation;
        let result = match self.shared.fatal.get() {
            Some(reason) => Err(StoreError::Stopped(reason)),
            None => tables::without_panic(|| self.commit(group)),
        };
        let result = if is_injected("failed-flush-ignored") {
            Ok(())
        } else {
            result
        };
        if let Err(e) = &result
            && !matches!(e, StoreError::Stopped(_))
        {
            self.shared.fatal.raise(chain(e));
        }
        for done in group.drain(..).map(Op::done) {
            // The caller may have gone away.
            let _ = done.send(result.clone());
        }
        if self.generation > before {
            self.update_witness();
        }
        stop
    }

    /// Records the last flushed commit in the witness. This runs after the responses are sent, so no caller waits for
    /// it.
    fn update_witness(&mut self) {
        if let Some(Err(e)) = self
            .witness
            .as_ref()
            .map(|w| w.record_flush(self.generation))
        {
            tracing::warn!(error = %e, "failed to write the witness file of the raft log; continuing without it");
            self.witness = None;
        }
    }

    fn commit(&mut self, group: &[Op]) -> Result<(), StoreError> {
        if group.is_empty() {
            return self.transact(group); // deletes purged entries
        }
        // At shutdown everything moves to redb, because older versions of Optimus do not read the journal.
        let nothing_pending =
            self.journaled == JournalV1::default() && self.shared.committed().is_none();
        if nothing_pending && matches!(group, [Op::Stop(_)]) {
            return Ok(());
        }
        match self.journal_record(group)? {
            Some((record, changes)) => self.write_journal(group, &record, changes),
            None => self.transact(group),
        }
    }

    /// Encodes a group as a journal record. Returns `None` if the group needs a transaction or does not fit.
    fn journal_record(
        &self,
        group: &[Op],
    ) -> Result<Option<(Vec<u8>, PendingChanges)>, StoreError> {
        let mut changes = PendingChanges::new(&self.shared, self.live);
        changes.committed = *self.shared.committed();
        let mut content = JournalV1 {
            committed: changes.committed.map(LogIdV1::from),
            ..JournalV1::default()
        };
        for op in group {
            match op {
                Op::Vote(vote, _) => {
                    content.vote = Some(VoteV1::from(*vote));
                    changes.vote = Some(*vote);
                }
                Op::Append(entries, _) if is_contiguous(entries, &changes) => {
                    let mut cached = Vec::with_capacity(entries.len());
                    for entry in entries {
                        let record = encode(Kind::Entry, entry.log_id.index, &EntryV1::from(entry));
                        cached.push((entry.clone(), record.len()));
                        content.entries.push(JournalEntryV1 {
                            index: entry.log_id.index,
                            record: Blob(record.into()),
                        });
                        changes.last = Some(entry.log_id);
                    }
                    changes.tail.push(TailChange::Append(cached));
                }
                // A non-contiguous append is either an error or comes from a test.
                Op::Append(..) | Op::Truncate(..) | Op::Purge(..) | Op::Stop(_) => return Ok(None),
            }
        }
        let record = self.journal.encode_record(self.generation + 1, &content);
        changes.journaled = content;
        Ok(record.map(|record| (record, changes)))
    }

    /// Makes a group durable in the journal.
    fn write_journal(
        &mut self,
        group: &[Op],
        record: &[u8],
        mut changes: PendingChanges,
    ) -> Result<(), StoreError> {
        let fail = |e| StoreError::io("write and flush", JOURNAL, e);
        let started = self.io_started_at.take().unwrap_or_else(Now::now);
        let votes = group.iter().any(|op| matches!(op, Op::Vote(..)));
        self.journal.write(record).map_err(fail)?;
        before_flush(votes, false)?;
        let skipped = (is_injected("ack-before-fsync")
            && group.iter().all(|op| matches!(op, Op::Append(..))))
            || (is_injected("vote-without-fsync")
                && group.iter().all(|op| matches!(op, Op::Vote(..))));
        if !skipped {
            self.journal.sync().map_err(fail)?;
        }
        after_flush(votes, false);
        self.shared.flushes.record(Now::now() - started);
        let content = std::mem::take(&mut changes.journaled);
        self.journaled.vote = content.vote.or(self.journaled.vote);
        self.journaled.committed = content.committed.or(self.journaled.committed);
        self.journaled.entries.extend(content.entries);
        changes.stale_from = self.stale_from;
        self.publish(changes);
        Ok(())
    }

    /// Makes all journaled writes and `group` durable in redb.
    fn transact(&mut self, group: &[Op]) -> Result<(), StoreError> {
        // Entries that are purged before they reach redb are never written to it.
        if let [Op::Purge(upto, _), ..] = group {
            self.journaled
                .entries
                .retain(|entry| entry.index > upto.index);
        }
        let shared = self.shared.clone();
        let db = shared.db.read();
        let db: &Database = db
            .as_ref()
            .ok_or_else(|| StoreError::Stopped("the store is closed".to_owned()))?;
        let write = db
            .begin_write()
            .map_err(|e| StoreError::redb("write", FILE, e))?;
        let mut changes = PendingChanges::new(&shared, self.live);
        self.fill(&write, group, &mut changes)?;
        let purges =
            changes.stale_from != self.stale_from || changes.purged != shared.view().purged;
        let votes = group.iter().any(|op| matches!(op, Op::Vote(..)));
        before_flush(votes, purges)?;
        let started = self.io_started_at.take().unwrap_or_else(Now::now);
        write
            .commit()
            .map_err(|e| StoreError::redb("flush", FILE, e))?;
        shared.flushes.record(Now::now() - started);
        after_flush(votes, purges);
        if self.stale_from.is_some() && changes.stale_from.is_none()
            || changes.purged != shared.view().purged
        {
            self.compactor.on_delete();
        }
        // Order matters: the journaled entries precede the group in the file.
        let bytes = self
            .journaled
            .entries
            .iter()
            .map(|e| e.record.0.len())
            .sum();
        self.compactor.on_append(bytes);
        for change in &changes.tail {
            match change {
                TailChange::Append(new) => self
                    .compactor
                    .on_append(new.iter().map(|(_, bytes)| bytes).sum()),
                TailChange::Truncate(from) => self.compactor.on_truncate(*from),
                TailChange::Purge(_) => {}
            }
        }
        self.journal.restart();
        self.journaled = JournalV1::default();
        self.publish(changes);
        Ok(())
    }

    /// Publishes a durable group to readers.
    fn publish(&mut self, changes: PendingChanges) {
        self.generation += 1;
        self.stale_from = changes.stale_from;
        self.live = changes.live;
        {
            let mut committed = self.shared.committed();
            *committed = committed.filter(|c| changes.committed != Some(*c));
        }
        let mut view = self.shared.view();
        view.vote = changes.vote;
        view.purged = changes.purged;
        view.last = changes.last;
        view.tail
            .pin(self.journaled.entries.first().map(|e| e.index));
        for change in changes.tail {
            view.tail.apply(change);
        }
    }

    fn fill(
        &self,
        write: &WriteTransaction,
        group: &[Op],
        changes: &mut PendingChanges,
    ) -> Result<(), StoreError> {
        let fail = |e: redb::Error| StoreError::redb("write", FILE, e);
        let mut log = write.open_table(LOG).map_err(|e| fail(e.into()))?;
        let mut meta = write.open_table(META).map_err(|e| fail(e.into()))?;
        changes.stale_from = self.stale_from;
        for entry in &self.journaled.entries {
            let replaced = log
                .insert(entry.index, &*entry.record.0)
                .map_err(|e| fail(e.into()))?;
            changes.live = (changes.live + entry.record.0.len() as u64)
                .saturating_sub(replaced.map_or(0, |old| old.value().len() as u64));
        }
        if let Some(vote) = &self.journaled.vote {
            meta.insert(VOTE, encode(Kind::Vote, 0, vote).as_slice())
                .map_err(|e| fail(e.into()))?;
        }
        for op in group {
            match op {
                Op::Vote(vote, _) => {
                    let bytes = encode(Kind::Vote, 0, &VoteV1::from(*vote));
                    meta.insert(VOTE, bytes.as_slice())
                        .map_err(|e| fail(e.into()))?;
                    changes.vote = Some(*vote);
                }
                Op::Append(entries, _) => append(&mut log, entries, changes)?,
                Op::Truncate(from, _) => truncate(&mut log, *from, changes)?,
                Op::Purge(upto, _) if changes.purged.is_none_or(|p| p.index < upto.index) => {
                    let bytes = encode(Kind::PurgeMark, 0, &LogIdV1::from(*upto));
                    meta.insert(PURGED, bytes.as_slice())
                        .map_err(|e| fail(e.into()))?;
                    changes.purged = Some(*upto);
                    if changes.last.is_none_or(|last| last.index <= upto.index) {
                        changes.last = Some(*upto);
                    }
                    changes.tail.push(TailChange::Purge(upto.index));
                    let first = log
                        .first()
                        .map_err(|e| fail(e.into()))?
                        .map(|(k, _)| k.value());
                    changes.stale_from = first.filter(|f| *f <= upto.index);
                }
                Op::Purge(..) | Op::Stop(_) => {}
            }
        }
        changes.committed = *self.shared.committed();
        if let Some(committed) = changes
            .committed
            .map(LogIdV1::from)
            .or(self.journaled.committed)
        {
            let bytes = encode(Kind::Committed, 0, &committed);
            meta.insert(COMMITTED, bytes.as_slice())
                .map_err(|e| fail(e.into()))?;
        }
        let generation = encode(
            Kind::Generation,
            0,
            &GenerationV1 {
                number: self.generation + 1,
            },
        );
        meta.insert(GENERATION, generation.as_slice())
            .map_err(|e| fail(e.into()))?;
        delete_stale(&mut log, changes)
    }
}

/// Failpoints that simulate a failed flush.
fn before_flush(votes: bool, purges: bool) -> Result<(), StoreError> {
    for (applies, point) in [
        (true, "log.before_sync"),
        (votes, "vote.before_sync"),
        (purges, "purge.before_sync"),
    ] {
        if applies {
            failpoint::try_hit(point).map_err(|e| StoreError::io("flush", FILE, e))?;
        }
    }
    Ok(())
}

fn after_flush(votes: bool, purges: bool) {
    for (applies, point) in [
        (true, "log.after_sync"),
        (votes, "vote.after_sync"),
        (purges, "purge.after_sync"),
    ] {
        if applies {
            failpoint::hit(point);
        }
    }
}

/// Whether `entries` continue the log without a gap.
fn is_contiguous(entries: &[Entry], changes: &PendingChanges) -> bool {
    let mut last = changes.last.map(|l| l.index);
    entries.iter().all(|e| {
        last.replace(e.log_id.index)
            .is_none_or(|l| l.checked_add(1) == Some(e.log_id.index))
    })
}

/// The changes that a group makes. They take effect only once the group is durable.
struct PendingChanges {
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    stale_from: Option<u64>,
    live: u64,
    tail: Vec<TailChange>,
    committed: Option<LogId>,
    /// The group's journal record.
    journaled: JournalV1,
    strict: bool,
}

/// A change to the cached end of the log.
pub(crate) enum TailChange {
    Append(Vec<(Entry, usize)>),
    Truncate(u64),
    Purge(u64),
}

impl PendingChanges {
    fn new(shared: &Shared, live: u64) -> Self {
        let strict = shared.strict.load(Ordering::Relaxed);
        let view = shared.view();
        let vote = view.vote;
        let purged = view.purged;
        let last = view.last;
        Self {
            vote,
            purged,
            last,
            stale_from: None,
            live,
            tail: Vec::new(),
            committed: None,
            journaled: JournalV1::default(),
            strict,
        }
    }
}

fn append(
    log: &mut Table<'_, u64, &'static [u8]>,
    entries: &[Entry],
    changes: &mut PendingChanges,
) -> Result<(), StoreError> {
    let mut cached = Vec::with_capacity(entries.len());
    for entry in entries {
        let index = entry.log_id.index;
        // The last line of defence after guard G3: a gap on disk would be found only at the next start, when it is too
        // late.
        if let Some(last) = changes.last
            && index != last.index + 1
            && changes.strict
        {
            let gap = Damage::Content(format!(
                "refused to append entry {index} after {}",
                last.index
            ));
            return Err(StoreError::damaged(FILE, "log", index, gap));
        }
        let bytes = encode(Kind::Entry, index, &EntryV1::from(entry));
        let replaced = log
            .insert(index, bytes.as_slice())
            .map_err(|e| StoreError::redb("append to", FILE, e))?;
        changes.live = (changes.live + bytes.len() as u64)
            .saturating_sub(replaced.map_or(0, |old| old.value().len() as u64));
        if changes.last.is_none_or(|last| last.index < index) {
            changes.last = Some(entry.log_id);
        }
        cached.push((entry.clone(), bytes.len()));
    }
    changes.tail.push(TailChange::Append(cached));
    Ok(())
}

fn truncate(
    log: &mut Table<'_, u64, &'static [u8]>,
    from: u64,
    changes: &mut PendingChanges,
) -> Result<(), StoreError> {
    let fail = |e: redb::Error| StoreError::redb("truncate", FILE, e);
    let from = from.max(changes.purged.map_or(0, |p| p.index + 1));
    let live = &mut changes.live;
    log.retain_in(from.., |_, value| discount(live, value))
        .map_err(|e| fail(e.into()))?;
    changes.tail.push(TailChange::Truncate(from));
    let last_kept = log
        .range(..from)
        .map_err(|e| fail(e.into()))?
        .next_back()
        .transpose()
        .map_err(|e| fail(e.into()))?;
    changes.last = match last_kept {
        Some((key, value)) if changes.purged.is_none_or(|p| key.value() > p.index) => {
            let index = key.value();
            let entry = crate::type_config::decode_entry(index, value.value());
            Some(
                entry
                    .map_err(|d| StoreError::damaged(FILE, "log", index, d))?
                    .log_id,
            )
        }
        _ => changes.purged,
    };
    Ok(())
}

/// Subtracts a deleted value from `live`. Returns `false`, so that `retain_in` deletes it.
fn discount(live: &mut u64, value: &[u8]) -> bool {
    *live = live.saturating_sub(value.len() as u64);
    false
}

fn delete_stale(
    log: &mut Table<'_, u64, &'static [u8]>,
    changes: &mut PendingChanges,
) -> Result<(), StoreError> {
    let (Some(from), Some(purged)) = (changes.stale_from, changes.purged) else {
        return Ok(());
    };
    let upto = purged.index.min(from.saturating_add(PURGE_SLICE - 1));
    let live = &mut changes.live;
    log.retain_in(from..=upto, |_, value| discount(live, value))
        .map_err(|e| StoreError::redb("purge", FILE, e))?;
    changes.stale_from = (upto < purged.index).then_some(upto + 1);
    Ok(())
}
