//! The durable Raft log and vote, stored in redb behind a write-ahead [journal].
//!
//! ```text
//! RaftCore --save_vote/append--> queue --> writer: one journal record, one flush --> responses
//! RaftCore --truncate/purge----> queue --> writer: redb, including everything still in the journal, one flush --> responses
//! replication, apply <--read-- the log's tail from memory, older entries from redb
//! ```
//! Simulation showed that two guards are needed on top of openraft 0.9.25:
//! - **G1**: at startup, a server's own committed vote is read back as uncommitted. The server then campaigns again
//!   instead of resuming as leader with a commit index that it has lost.
//! - **G2**: [`purge`](LogStore::purge) waits for a durable snapshot that covers the purged entries. Otherwise a crash
//!   could lose both the entries and the state that they produced.

mod compaction;
mod journal;
mod tables;
mod tail;
mod witness;
mod writer;

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{
    AsyncRuntime, ErrorSubject, ErrorVerb, OptionalSend, RaftLogReader, StorageIOError,
};
use optimus_common::disk::Disk;
use optimus_common::injected_bugs::is_injected;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rand_core_06::RngCore;
use redb::Database;
use tokio::sync::{mpsc, oneshot};

use self::tail::Tail;
use self::writer::{Done, Op, Writer};
use crate::IoMode;
use crate::clock::LatencyHistogram;
use crate::error::{StoreError, chain, invalid};
use crate::fatal::FatalSignal;
use crate::network::AppendPipeline;
use crate::runtime::{self, EntrySummary, Runtime, StoreEvent, emit_store_event, has_hooks};
use crate::snapshots::SnapshotGate;
use crate::type_config::{Entry, Types};
use crate::types::{LogId, StorageError, Vote};

pub(crate) use self::tables::OfflineLog;

/// Maximum bytes of entries read for one message to a peer. At least one entry is always read.
const READ_BYTES: usize = 2 << 20;

/// The state that readers see. It includes only durable writes.
#[derive(Debug, Default)]
pub(crate) struct DurableView {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    pub tail: Tail,
}

pub(crate) struct Shared {
    /// Taken at shutdown, so that redb closes the file cleanly.
    db: RwLock<Option<Database>>,
    view: Mutex<DurableView>,
    /// The newest commit mark that is not yet written. It only saves work at the next start, so it is piggybacked on
    /// the next flush.
    committed: Mutex<Option<LogId>>,
    fatal: FatalSignal,
    /// Flush latency, which scales the election timers.
    flushes: Arc<LatencyHistogram>,
    /// Whether an append must directly follow the last entry. False only in openraft's test suite, which appends out of
    /// order.
    strict: AtomicBool,
    /// Number of operations that openraft is waiting for.
    busy: AtomicUsize,
}

/// Counts one operation until it is dropped.
struct BusyGuard<'a>(&'a AtomicUsize);

impl<'a> BusyGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Shared {
    fn view(&self) -> MutexGuard<'_, DurableView> {
        self.view.lock()
    }

    fn committed(&self) -> MutexGuard<'_, Option<LogId>> {
        self.committed.lock()
    }

    fn close(&self) {
        let db = self.db.write().take();
        // redb writes its allocator state on close, which saves a repair at the next start. If that fails, the next
        // start repairs.
        let closed = tables::without_panic(|| match db.map(Database::close) {
            Some(Err(e)) => Err(StoreError::redb("close", tables::FILE, e)),
            _ => Ok(()),
        });
        if let Err(e) = closed {
            tracing::warn!(error = %chain(&e), "failed to close the raft log cleanly");
        }
    }

    fn read(
        &self,
        range: impl RangeBounds<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        let (range, after) = {
            let view = self.view();
            let start = start.max(view.purged.map_or(0, |p| p.index + 1));
            let end = end.min(view.last.map_or(0, |l| l.index + 1));
            if start >= end {
                return Ok(Vec::new());
            }
            match view.tail.first() {
                Some(first) if first <= start => {
                    return Ok(view.tail.read(start..=end - 1, max_bytes));
                }
                // Entries that are not in redb are in the tail. A size-limited read may stop before it.
                Some(first) if first < end => {
                    let after = if max_bytes == usize::MAX {
                        view.tail.read(first..=end - 1, max_bytes)
                    } else {
                        Vec::new()
                    };
                    (start..=first - 1, after)
                }
                _ => (start..=end - 1, Vec::new()),
            }
        };
        let db = self.db.read();
        let db = db
            .as_ref()
            .ok_or_else(|| StoreError::Stopped("the store is closed".to_owned()))?;
        let mut entries = tables::without_panic(|| tables::read(db, range, max_bytes))
            .inspect_err(|e| self.fatal.raise(chain(e)))?;
        entries.extend(after);
        Ok(entries)
    }
}

/// Reads the log; cheap to clone.
#[derive(Clone)]
pub(crate) struct LogReader(Arc<Shared>);

impl LogReader {
    /// Reads the unpurged entries of `from..=upto` in order: about `max_bytes` of them, and at least one.
    pub(crate) fn read(
        &self,
        from: u64,
        upto: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        self.0.read(from..=upto, max_bytes)
    }

    /// The last durable entry, purged or not.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.0.view().last
    }
}

/// openraft's log store. There is one per node; the readers are clones of [`LogReader`].
pub(crate) struct LogStore {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Op>,
    gate: SnapshotGate,
    committed: Option<LogId>,
    node: u64,
    /// Receives new entries just before they are written.
    pipeline: Option<Arc<AppendPipeline>>,
}

/// Handle for stopping the writer.
pub(crate) struct WriterHandle {
    queue: mpsc::Sender<Op>,
    thread: Option<std::thread::JoinHandle<()>>,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl WriterHandle {
    /// Waits for the writer to drain its queue, close the file and exit.
    pub(crate) async fn stop(mut self) {
        let (done, response) = oneshot::channel();
        if self.queue.send(Op::Stop(done)).await.is_ok() {
            // An error means that the writer already exited after the fatal signal.
            let _ = response.await;
        }
        if let Some(thread) = self.thread.take() {
            let joined = tokio::task::spawn_blocking(move || thread.join()).await;
            if !matches!(joined, Ok(Ok(()))) {
                tracing::error!("the raft log writer panicked");
            }
        }
        if let Some(task) = self.task.take() {
            let _ = task.await;
        }
    }
}

impl LogStore {
    /// Opens and verifies the store of `node`, and starts its writer.
    ///
    /// # Errors
    /// Fails on corruption anywhere in the file, on I/O errors, or if the store belongs to another server.
    pub(crate) async fn open(
        disk: Arc<dyn Disk>,
        node: u64,
        gate: SnapshotGate,
        fatal: FatalSignal,
        io: IoMode,
    ) -> Result<(Self, WriterHandle), StoreError> {
        Self::open_with(disk, node, gate, fatal, io, None).await
    }

    /// Like [`open`](Self::open). Tests set `forced` to compact after every purge, regardless of size, in steps of that
    /// many bytes.
    async fn open_with(
        disk: Arc<dyn Disk>,
        node: u64,
        gate: SnapshotGate,
        fatal: FatalSignal,
        io: IoMode,
        forced: Option<usize>,
    ) -> Result<(Self, WriterHandle), StoreError> {
        let opening = disk.clone();
        let (bytes, salt) = match io {
            IoMode::Threads => (journal::JOURNAL_SIZE, Runtime::thread_rng().next_u64()),
            IoMode::Inline => (
                journal::JOURNAL_SIZE_INLINE,
                Runtime::thread_rng().next_u64(),
            ),
        };
        let (db, opened, journal) = io
            .run(move || tables::open(&*opening, node, bytes, salt))
            .await?;
        let view = DurableView {
            vote: opened.vote,
            purged: opened.purged,
            last: opened.last,
            tail: Tail::default(),
        };
        let shared = Arc::new(Shared {
            db: RwLock::new(Some(db)),
            view: Mutex::new(view),
            committed: Mutex::default(),
            fatal,
            flushes: Arc::default(),
            strict: AtomicBool::new(true),
            busy: AtomicUsize::new(0),
        });
        let (queue, waiting) = mpsc::channel(writer::QUEUE_CAPACITY);
        let writer = Writer::new(shared.clone(), disk, &opened, journal, forced);
        let mut handle = WriterHandle {
            queue: queue.clone(),
            thread: None,
            task: None,
        };
        match io {
            IoMode::Threads => {
                let thread = std::thread::Builder::new()
                    .name("raft-log".to_owned())
                    .spawn(move || writer.run_blocking(waiting));
                handle.thread =
                    Some(thread.map_err(|e| {
                        StoreError::io("start the writer thread of", tables::FILE, e)
                    })?);
            }
            IoMode::Inline => handle.task = Some(Runtime::spawn(writer.run_inline(waiting))),
        }
        Ok((
            Self {
                shared,
                queue,
                gate,
                committed: opened.committed,
                node,
                pipeline: None,
            },
            handle,
        ))
    }

    #[cfg(test)]
    pub(crate) fn accept_any_order(&self) {
        self.shared.strict.store(false, Ordering::Relaxed);
    }

    /// Returns a probe for whether openraft is currently waiting for this store.
    pub(crate) fn busy_probe(&self) -> impl Fn() -> bool + Send + Sync + 'static {
        let shared = Arc::downgrade(&self.shared);
        move || {
            shared
                .upgrade()
                .is_some_and(|s| s.busy.load(Ordering::Relaxed) > 0)
        }
    }

    /// Returns the flush latency histogram.
    pub(crate) fn flushes(&self) -> Arc<LatencyHistogram> {
        self.shared.flushes.clone()
    }

    /// Reports the opened file's contents to the storage observer, if there is one.
    pub(crate) fn report_opened(&self, snapshot: Option<EntrySummary>) {
        if has_hooks() {
            let (vote, purged) = {
                let view = self.shared.view();
                (view.vote, view.purged)
            };
            // A read error raises the fatal signal, which makes startup fail anyway.
            let entries = self.shared.read(.., usize::MAX).unwrap_or_default();
            emit_store_event(|| StoreEvent::Opened {
                vote: vote.map(|v| (v.leader_id.term, v.leader_id.node_id, v.committed)),
                purged: purged.map(EntrySummary::from),
                entries: entries.iter().map(EntrySummary::from).collect(),
                committed: self.committed.map(EntrySummary::from),
                snapshot,
            });
        }
    }

    /// Last purged log id and last log id.
    pub(crate) fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let view = self.shared.view();
        (view.purged, view.last)
    }

    /// A reader that outlives the store's move into openraft.
    pub(crate) fn reader(&self) -> LogReader {
        LogReader(self.shared.clone())
    }

    /// Makes the leader send new entries to followers while it writes them locally.
    pub(crate) fn set_pipeline(&mut self, pipeline: Arc<AppendPipeline>) {
        self.pipeline = Some(pipeline);
    }

    /// Queues the operation and waits for it.
    async fn perform(&self, op: impl FnOnce(Done) -> Op) -> Result<(), StoreError> {
        let _busy = BusyGuard::new(&self.shared.busy);
        let (done, response) = oneshot::channel();
        let stopped = || {
            StoreError::Stopped(
                self.shared
                    .fatal
                    .get()
                    .unwrap_or_else(|| "the log writer has stopped".to_owned()),
            )
        };
        self.queue.send(op(done)).await.map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())?
    }

    /// G2: waits until a snapshot that covers `index` is durable.
    async fn wait_for_snapshot(&self, index: u64) -> Result<(), StoreError> {
        if is_injected("no-g2") {
            return Ok(());
        }
        let _busy = BusyGuard::new(&self.shared.busy);
        let mut gate = self.gate.clone();
        tokio::select! {
            covered = gate.wait_for(|durable| durable.is_some_and(|d| d >= index)) => {
                covered.map(drop).map_err(|_| StoreError::Stopped("the snapshot store has stopped".to_owned()))
            }
            reason = self.shared.fatal.wait() => Err(StoreError::Stopped(reason)),
        }
    }
}

fn storage_error(subject: ErrorSubject<u64>, verb: ErrorVerb, e: &StoreError) -> StorageError {
    StorageIOError::new(subject, verb, openraft::AnyError::error(e.chain())).into()
}

impl RaftLogReader<Types> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.0
            .read(range, usize::MAX)
            .map_err(|e| storage_error(ErrorSubject::Logs, ErrorVerb::Read, &e))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.0
            .read(start..end, READ_BYTES)
            .map_err(|e| storage_error(ErrorSubject::Logs, ErrorVerb::Read, &e))
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        LogReader(self.shared.clone())
            .try_get_log_entries(range)
            .await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        LogReader(self.shared.clone())
            .limited_get_log_entries(start, end)
            .await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let (last_purged_log_id, last_log_id) = self.bounds();
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(self.shared.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = *vote;
        let saved = self.perform(|done| Op::Vote(vote, done)).await;
        if saved.is_ok() {
            emit_store_event(|| {
                StoreEvent::Vote(vote.leader_id.term, vote.leader_id.node_id, vote.committed)
            });
        }
        saved.map_err(|e| storage_error(ErrorSubject::Vote, ErrorVerb::Write, &e))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let mut vote = self.shared.view().vote;
        // G1. openraft reads the vote once, at startup. Resuming as leader without an election would serve reads from a
        // commit index that was never made durable.
        if let Some(own) = vote
            .as_mut()
            .filter(|v| v.leader_id.node_id == self.node && !is_injected("no-g1"))
        {
            own.committed = false;
        }
        Ok(vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        // The commit mark is not worth its own flush, or even waking the writer.
        if let Some(id) = committed {
            emit_store_event(|| StoreEvent::Committed(id.into()));
            *self.shared.committed() = Some(id);
            self.committed = Some(id);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Types>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        // openraft 0.9 waits for the callback before it continues, so waiting here costs nothing. It also means that
        // entries become readable and durable at the same moment.
        let summaries: Option<Vec<EntrySummary>> =
            has_hooks().then(|| entries.iter().map(EntrySummary::from).collect());
        let (vote, prev) = {
            let view = self.shared.view();
            (view.vote, view.last)
        };
        if let (Some(pipeline), Some(vote)) = (
            self.pipeline
                .as_ref()
                .filter(|pipeline| pipeline.should_send(vote, prev, &entries)),
            vote,
        ) {
            pipeline.send(vote, prev, self.committed, entries.clone());
            // Let the packets go out first. A follower has the longer path to its flush, and with few cores the local
            // writer would occupy the core that the follower needs to wake up on.
            runtime::yield_once().await;
        }
        match self.perform(|done| Op::Append(entries, done)).await {
            Ok(()) => {
                emit_store_event(|| StoreEvent::Appended(summaries.unwrap_or_default()));
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(e) => {
                callback.log_io_completed(Err(invalid(e.chain())));
                Err(storage_error(ErrorSubject::Logs, ErrorVerb::Write, &e))
            }
        }
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        emit_store_event(|| StoreEvent::Truncating(log_id.index));
        let truncated = self.perform(|done| Op::Truncate(log_id.index, done)).await;
        truncated.map_err(|e| storage_error(ErrorSubject::Logs, ErrorVerb::Delete, &e))
    }

    async fn purge(&mut self, mut log_id: LogId) -> Result<(), StorageError> {
        log_id.index += u64::from(is_injected("purge-too-far"));
        let purged = match self.wait_for_snapshot(log_id.index).await {
            Ok(()) => {
                emit_store_event(|| StoreEvent::Purging(log_id.into()));
                self.perform(|done| Op::Purge(log_id, done)).await
            }
            Err(e) => Err(e),
        };
        purged.map_err(|e| storage_error(ErrorSubject::Logs, ErrorVerb::Delete, &e))
    }
}

#[cfg(test)]
mod tests;
