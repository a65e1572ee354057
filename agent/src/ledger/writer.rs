//! The single thread that writes the ledger. Changes that arrive during a commit are batched into the next one.
//!
//! Failed writes are kept and retried until disk space is available. Without them, the next agent would stop desired
//! allocations and start undesired ones.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use optimus_common::AllocId;
use optimus_common::protocol::DesiredAlloc;
use parking_lot::{Condvar, Mutex, MutexGuard};
use redb::Database;
use tokio::sync::oneshot;

use super::{
    AllocRecord, DESIRED, GENERATION, KIND_DESIRED, KIND_RECORD, LedgerError, META, RECORD, Sealer,
    error_chain, panic_error, store_error,
};

/// Delay before a failed write is retried, unless new changes arrive first.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Pending writes. Bounded by the number of allocations, because a later value replaces an earlier one.
#[derive(Default)]
struct Queue {
    generation: Option<u64>,
    desired: BTreeMap<AllocId, Option<DesiredAlloc>>,
    records: BTreeMap<AllocId, Option<AllocRecord>>,
    waiting: Vec<oneshot::Sender<bool>>,
    stop: bool,
}

impl Queue {
    fn is_empty(&self) -> bool {
        let Queue {
            generation,
            desired,
            records,
            waiting,
            stop: _,
        } = self;
        generation.is_none() && desired.is_empty() && records.is_empty() && waiting.is_empty()
    }
}

struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }
}

/// Handle that queues changes for the writer thread. Dropping it flushes the queue and joins the thread.
pub struct LedgerWriter {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl LedgerWriter {
    /// Starts the writer thread. `path` is the database file.
    pub(super) fn start(database: Database, path: PathBuf, sealer: Sealer) -> Self {
        let mut open = Some(database);
        Self::spawn(move |batch| {
            // After an I/O error, redb rejects all operations until the file is reopened.
            let database = match open.take() {
                Some(database) => database,
                None => Database::open(&path).map_err(|e| store_error("open")(e.into()))?,
            };
            commit(&database, &sealer, batch)?;
            open = Some(database);
            Ok(())
        })
    }

    fn spawn(write: impl FnMut(&Queue) -> Result<(), LedgerError> + Send + 'static) -> Self {
        let shared = Arc::new(Shared {
            queue: Mutex::new(Queue::default()),
            wake: Condvar::new(),
        });
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("ledger".into())
            .spawn(move || run(&thread_shared, write));
        let thread = thread.map_err(|error| tracing::error!(%error, "failed to start the ledger thread; no state will be persisted")).ok();
        LedgerWriter { shared, thread }
    }

    /// Writes a change to the desired set. Returns true once it is durable, or false if the write failed.
    pub async fn write_desired(
        &self,
        generation: u64,
        put: Vec<DesiredAlloc>,
        remove: Vec<AllocId>,
    ) -> bool {
        let (done, written) = oneshot::channel();
        {
            let mut queue = self.shared.lock();
            queue.generation = Some(generation);
            queue
                .desired
                .extend(put.into_iter().map(|a| (a.id, Some(a))));
            queue
                .desired
                .extend(remove.into_iter().map(|id| (id, None)));
            queue.waiting.push(done);
        }
        self.shared.wake.notify_one();
        self.thread.is_some() && written.await.unwrap_or(false)
    }

    /// Queues an allocation's progress, or its deletion for `None`. Does not wait, because the run directories hold the
    /// essential state.
    pub fn record(&self, alloc: AllocId, record: Option<AllocRecord>) {
        self.shared.lock().records.insert(alloc, record);
        self.shared.wake.notify_one();
    }

    /// Writes progress that the run directories do not capture. Returns true once it is durable, or false if the write
    /// failed.
    pub async fn record_durably(&self, alloc: AllocId, record: AllocRecord) -> bool {
        let (done, written) = oneshot::channel();
        {
            let mut queue = self.shared.lock();
            queue.records.insert(alloc, Some(record));
            queue.waiting.push(done);
        }
        self.shared.wake.notify_one();
        self.thread.is_some() && written.await.unwrap_or(false)
    }
}

impl Drop for LedgerWriter {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // the thread has logged any error
        }
    }
}

fn run(shared: &Shared, mut write: impl FnMut(&Queue) -> Result<(), LedgerError>) {
    let mut refused = false;
    loop {
        let batch = {
            let mut queue = shared.lock();
            if refused && !queue.stop && queue.waiting.is_empty() {
                shared.wake.wait_for(&mut queue, RETRY_DELAY);
            }
            loop {
                if !queue.is_empty() {
                    break;
                }
                if queue.stop {
                    return;
                }
                shared.wake.wait(&mut queue);
            }
            let stop = queue.stop;
            std::mem::replace(
                &mut *queue,
                Queue {
                    stop,
                    ..Queue::default()
                },
            )
        };
        // Survive a panic: without this thread, callers would wait forever.
        let written = catch_unwind(AssertUnwindSafe(|| write(&batch)))
            .unwrap_or_else(|panic| Err(panic_error(&*panic)));
        match &written {
            Err(error) if !refused => {
                tracing::error!(error = %error_chain(error), "failed to write the ledger; retrying (a restarted agent may see an outdated desired set)");
            }
            Ok(()) if refused => tracing::info!("ledger writes have recovered"),
            _ => {}
        }
        refused = written.is_err();
        let Queue {
            generation,
            desired,
            records,
            waiting,
            stop,
        } = batch;
        for done in waiting {
            let _ = done.send(!refused); // the caller may be gone
        }
        if refused && stop {
            return; // that was the final attempt
        }
        if refused {
            let mut queue = shared.lock();
            queue.generation = queue.generation.or(generation);
            for (id, change) in desired {
                queue.desired.entry(id).or_insert(change); // a newer change takes precedence
            }
            for (id, record) in records {
                queue.records.entry(id).or_insert(record);
            }
        }
    }
}

fn commit(database: &Database, sealer: &Sealer, batch: &Queue) -> Result<(), LedgerError> {
    let writing = store_error("write");
    let write = database.begin_write().map_err(|e| writing(e.into()))?;
    {
        let mut table = write.open_table(DESIRED).map_err(|e| writing(e.into()))?;
        for (id, alloc) in &batch.desired {
            match alloc {
                Some(alloc) => table
                    .insert(
                        id.0.into_bytes(),
                        sealer.seal(KIND_DESIRED, *id, alloc).as_slice(),
                    )
                    .map(drop),
                None => table.remove(id.0.into_bytes()).map(drop),
            }
            .map_err(|e| writing(e.into()))?;
        }
        let mut table = write.open_table(RECORD).map_err(|e| writing(e.into()))?;
        for (id, record) in &batch.records {
            match record {
                Some(record) => table
                    .insert(
                        id.0.into_bytes(),
                        sealer.seal(KIND_RECORD, *id, record).as_slice(),
                    )
                    .map(drop),
                None => table.remove(id.0.into_bytes()).map(drop),
            }
            .map_err(|e| writing(e.into()))?;
        }
        if let Some(generation) = batch.generation {
            let mut meta = write.open_table(META).map_err(|e| writing(e.into()))?;
            meta.insert(GENERATION, generation)
                .map_err(|e| writing(e.into()))?;
        }
    }
    write.commit().map_err(|e| writing(e.into()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn failed_write_is_retried_with_next_batch() {
        let (sender, receiver) = mpsc::channel();
        let mut full = true;
        let writer = LedgerWriter::spawn(move |batch| {
            let ids: BTreeSet<AllocId> = batch.desired.keys().copied().collect();
            let _ = sender.send((batch.generation, ids)); // read below
            if std::mem::take(&mut full) {
                Err(LedgerError::Panicked("it is full".into()))
            } else {
                Ok(())
            }
        });
        let [one, other] = [1, 2].map(|n| AllocId(uuid::Uuid::from_u128(n)));
        assert!(!writer.write_desired(1, vec![], vec![one]).await);
        assert!(writer.write_desired(2, vec![], vec![other]).await);
        drop(writer);
        let writes: Vec<_> = receiver.iter().collect();
        let retried: BTreeSet<AllocId> = writes
            .iter()
            .skip(1)
            .flat_map(|(_, ids)| ids.clone())
            .collect();
        assert_eq!(
            (retried, writes.last().map(|(generation, _)| *generation)),
            (BTreeSet::from([one, other]), Some(Some(2)))
        );
    }

    #[test]
    fn failed_write_is_retried_once_at_shutdown() {
        let (sender, receiver) = mpsc::channel();
        let writer = LedgerWriter::spawn(move |batch| {
            let _ = sender.send(batch.records.len()); // read below
            Err(LedgerError::Panicked("it is full".into()))
        });
        writer.record(AllocId(uuid::Uuid::from_u128(1)), None);
        assert_eq!(receiver.recv(), Ok(1));
        drop(writer);
        assert_eq!(receiver.recv(), Ok(1));
    }

    #[tokio::test]
    async fn storage_panic_does_not_block_callers() {
        let mut writes = 0;
        let writer = LedgerWriter::spawn(move |_| {
            writes += 1;
            assert!(writes > 1, "simulated storage panic");
            Ok(())
        });
        assert!(!writer.write_desired(1, vec![], vec![]).await);
        assert!(writer.write_desired(2, vec![], vec![]).await);
    }
}
