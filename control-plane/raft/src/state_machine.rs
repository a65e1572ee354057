//! Adapts a [`Machine`] to openraft: decodes and applies commands, and builds and installs snapshots.
//!
//! The state lives in memory and is rebuilt at startup from the newest snapshot and the log after it. Nothing is
//! flushed on the apply path, and [`applied_state`](RaftStateMachine::applied_state) never reports more than the
//! snapshots and the log hold.

use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    AsyncRuntime, EntryPayload, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder,
    StorageIOError,
};
use optimus_common::injected_bugs::is_injected;
use optimus_host::failpoint;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::IoMode;
use crate::error::StoreError;
use crate::fatal::FatalSignal;
use crate::machine::{Capture, Machine};
use crate::runtime::Runtime;
use crate::snapshots::{LoadedSnapshot, OpenSnapshot, RECEIVING, SnapshotFile, SnapshotStore};
use crate::type_config::{Entry, Types};
use crate::types::{Batch, BatchResponses, LogId, SnapshotMeta, StorageError, StoredMembership};

/// Interval between attempts to write a snapshot to a full disk.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The replicated state and its position in the log.
pub(crate) struct StateMachine<M: Machine> {
    machine: M,
    last: Option<LogId>,
    membership: StoredMembership,
    snapshots: Arc<SnapshotStore>,
    applied: watch::Sender<u64>,
    fatal: FatalSignal,
    io: IoMode,
    /// Counter that makes snapshot ids unique within this run. The log id makes them unique across runs.
    built: u64,
}

impl<M: Machine> StateMachine<M> {
    /// Creates a state machine from the snapshot `newest`, or an empty one.
    ///
    /// # Errors
    /// Returns the machine's error if it refuses the snapshot.
    pub(crate) fn new(
        machine: M,
        newest: Option<LoadedSnapshot>,
        snapshots: Arc<SnapshotStore>,
        applied: watch::Sender<u64>,
        fatal: FatalSignal,
        io: IoMode,
    ) -> Result<Self, String> {
        let mut this = Self {
            machine,
            last: None,
            membership: StoredMembership::default(),
            snapshots,
            applied,
            fatal,
            io,
            built: 0,
        };
        if let Some(loaded) = newest {
            catch_panic("restore a snapshot", || {
                this.machine.restore(&loaded.content)
            })?;
            this.restored(&loaded.meta);
        }
        Ok(this)
    }

    fn restored(&mut self, meta: &SnapshotMeta) {
        self.last = meta.last_log_id;
        if let Some(last) = self
            .last
            .as_mut()
            .filter(|_| is_injected("skip-after-snapshot"))
        {
            last.index += 1;
        }
        self.membership = meta.last_membership.clone();
        self.publish();
    }

    fn publish(&mut self) {
        let index = self.last.map_or(0, |id| id.index);
        self.machine.published(index);
        self.applied.send_replace(index);
    }

    /// Decodes all commands before applying any, so that a batch is applied entirely or not at all.
    fn apply_batch(&mut self, id: LogId, batch: &Batch) -> Result<BatchResponses, StorageError> {
        let mut commands = Vec::with_capacity(batch.0.len());
        for (n, bytes) in batch.0.iter().enumerate() {
            match M::decode_command(&bytes.0) {
                Ok(command) => commands.push(command),
                // Skipping the command would make this server's history diverge from its peers'.
                Err(e) => {
                    let reason = format!(
                        "failed to decode command {n} of log entry {}: {e}; this binary is older than the command, or the command is \
                         corrupt: install the version that the other servers run",
                        id.index
                    );
                    return Err(self.fail(ErrorSubject::Apply(id), ErrorVerb::Write, reason));
                }
            }
        }
        if is_injected("half-batch") && commands.len() > 1 {
            commands.pop();
        }
        // openraft 0.9.25 does not notice a panic here until the next command, and the proposer would wait forever.
        let applied = catch_panic("apply a command", || {
            Ok(commands
                .into_iter()
                .map(|c| self.machine.apply(id.index, c))
                .collect())
        });
        let responses: Vec<M::Response> = applied.map_err(|reason| {
            self.fail(
                ErrorSubject::Apply(id),
                ErrorVerb::Write,
                format!("log entry {} was not applied: {reason}", id.index),
            )
        })?;
        Ok(BatchResponses(Some(Box::new(responses))))
    }

    fn fail(&self, subject: ErrorSubject<u64>, verb: ErrorVerb, reason: String) -> StorageError {
        self.fatal.raise(reason.clone());
        StorageIOError::new(subject, verb, openraft::AnyError::error(reason)).into()
    }
}

/// Runs the machine's code and turns a panic into a fatal error, because the state may be half updated.
fn catch_panic<T>(action: &str, work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        Err(format!(
            "the state machine panicked while trying to {action}: {}",
            message.unwrap_or("no message")
        ))
    })
}

fn snapshot_error(fatal: &FatalSignal, verb: ErrorVerb, e: &StoreError) -> StorageError {
    fatal.raise(e.chain());
    StorageIOError::new(
        ErrorSubject::Snapshot(None),
        verb,
        openraft::AnyError::error(e.chain()),
    )
    .into()
}

impl<M: Machine> RaftStateMachine<Types> for StateMachine<M> {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<BatchResponses>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut all = Vec::new();
        failpoint::hit("apply.before");
        for entry in entries {
            let responses = match entry.payload {
                EntryPayload::Blank => BatchResponses::default(),
                EntryPayload::Normal(batch) => self.apply_batch(entry.log_id, &batch)?,
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    BatchResponses::default()
                }
            };
            self.last = Some(entry.log_id);
            all.push(responses);
        }
        if let Some(reason) = self.machine.version_error() {
            return Err(self.fail(ErrorSubject::StateMachine, ErrorVerb::Write, reason));
        }
        self.publish();
        failpoint::hit("apply.after");
        Ok(all)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.built += 1;
        let at = self
            .last
            .map_or_else(|| "start".to_owned(), |id| id.to_string());
        let meta = SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
            snapshot_id: format!("{at}-{}", self.built),
        };
        SnapshotBuilder {
            meta,
            capture: Mutex::new(Some(self.machine.snapshot())),
            snapshots: self.snapshots.clone(),
            fatal: self.fatal.clone(),
            io: self.io,
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        if self.last > meta.last_log_id {
            // Installing it would roll back commands that were already applied and acknowledged.
            tracing::warn!(snapshot = %meta, "ignored a snapshot older than the applied state");
            return Ok(());
        }
        let Some(file) = snapshot.0 else {
            return Err(self.fail(
                ErrorSubject::Snapshot(None),
                ErrorVerb::Read,
                format!("snapshot {} has no file", meta.snapshot_id),
            ));
        };
        let received = file.name() == RECEIVING;
        let loaded = self
            .io
            .run(move || file.load())
            .await
            .map_err(|e| snapshot_error(&self.fatal, ErrorVerb::Read, &e))?;
        // Restore before saving, so that a snapshot the machine refuses never becomes the one that a restart loads.
        if let Err(reason) = catch_panic("restore a snapshot", || {
            self.machine.restore(&loaded.content)
        }) {
            let reason = format!(
                "the state machine rejected snapshot {}: {reason}",
                meta.snapshot_id
            );
            return Err(self.fail(ErrorSubject::Snapshot(None), ErrorVerb::Write, reason));
        }
        let snapshots = self.snapshots.clone();
        let owned_meta = meta.clone();
        let saved = self
            .io
            .run(move || {
                if received {
                    snapshots.adopt(&owned_meta)
                } else {
                    snapshots.save(&owned_meta, &loaded.content)
                }
            })
            .await;
        saved.map_err(|e| snapshot_error(&self.fatal, ErrorVerb::Write, &e))?;
        // Publish only after saving, so that a restart cannot lose state that readers have seen.
        self.restored(meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let snapshots = self.snapshots.clone();
        let newest = self.io.run(move || snapshots.newest()).await;
        let newest = newest.map_err(|e| snapshot_error(&self.fatal, ErrorVerb::Read, &e))?;
        Ok(newest.map(to_snapshot))
    }
}

fn to_snapshot(file: Arc<OpenSnapshot>) -> Snapshot<Types> {
    Snapshot {
        meta: file.meta(),
        snapshot: Box::new(SnapshotFile(Some(file))),
    }
}

/// Writes out a captured state while newer entries are being applied.
pub(crate) struct SnapshotBuilder {
    meta: SnapshotMeta,
    /// In a mutex only because openraft wants the builder to be `Sync`.
    capture: Mutex<Option<Capture>>,
    snapshots: Arc<SnapshotStore>,
    fatal: FatalSignal,
    io: IoMode,
}

impl SnapshotBuilder {
    /// Saves the snapshot and returns the newest one. On a full disk it waits for space, which is safe because the log is
    /// not purged meanwhile. openraft would treat an error as fatal.
    async fn write(&self, capture: Capture) -> Result<Option<Arc<OpenSnapshot>>, StoreError> {
        let content = Arc::new(
            self.io
                .run(move || {
                    catch_panic("write a snapshot", || Ok(capture())).map_err(StoreError::Stopped)
                })
                .await?,
        );
        loop {
            let snapshots = self.snapshots.clone();
            let meta = self.meta.clone();
            let content = content.clone();
            match self
                .io
                .run(move || {
                    snapshots
                        .save(&meta, &content)
                        .and_then(|()| snapshots.newest())
                })
                .await
            {
                Err(StoreError::Full { .. }) if self.fatal.get().is_none() => {
                    tracing::warn!(retry_in = ?FULL_DISK_RETRY_INTERVAL, "not enough disk space for a snapshot");
                    Runtime::sleep(FULL_DISK_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let capture = self.capture.lock().take();
        let Some(capture) = capture else {
            let e = StoreError::Stopped("a snapshot builder was used twice".to_owned());
            return Err(snapshot_error(&self.fatal, ErrorVerb::Write, &e));
        };
        let newest = self
            .write(capture)
            .await
            .map_err(|e| snapshot_error(&self.fatal, ErrorVerb::Write, &e))?;
        // openraft uses only the built snapshot's id. The file may be a newer one that was received meanwhile.
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: Box::new(SnapshotFile(newest)),
        })
    }
}
