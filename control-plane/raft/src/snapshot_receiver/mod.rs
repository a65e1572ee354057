//! Receives a snapshot: assembles its chunks in one file, which is verified, flushed and passed to openraft.
//!
//! ```text
//! idle --first chunk--> receiving --last byte, hash valid, flushed--> finishing --installed by openraft--> done
//!  ^                       | newer snapshot: restart                     | failed
//!  +---- idle timeout -----+<--------------------------------------------+
//! ```
//! Only one snapshot is received at a time: only the leader sends them, and a newer leader's snapshot replaces an older
//! one's. A chunk is accepted only at the current end of the file. Lost, duplicated and reordered chunks therefore
//! affect only the response, which always gives the next offset. Nothing survives a restart; the sender is then told to
//! start over.

use std::sync::Arc;

use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft::storage::Snapshot;
use optimus_common::disk::{Disk, DiskFile};
use parking_lot::Mutex;

use crate::error::{StoreError, chain};
use crate::fatal::FatalSignal;
use crate::network::{CHUNK_SIZE, PeerError, Reply, SnapshotChunk, SnapshotKey, SnapshotProgress};
use crate::record::HEADER_LEN;
use crate::runtime::Runtime;
use crate::snapshots::{OpenSnapshot, RECEIVING, SnapshotFile};
use crate::tuning::IoMode;
use crate::type_config::Raft;
use crate::types::{LogId, Vote};

/// Largest snapshot file accepted, in bytes. Restoring it requires holding it in memory once.
const MAX_TOTAL: u64 = 4 << 30;
/// A transfer is abandoned, and its file removed, after this many seconds without a chunk.
const IDLE_TIMEOUT_SECS: u32 = 60;
/// Bytes written between flushes, as for a locally created snapshot.
const FLUSH_EVERY: u64 = 8 << 20;

/// One server's snapshot receiver.
pub(crate) struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    state: Mutex<State>,
    fatal: FatalSignal,
    io: IoMode,
}

#[derive(Debug)]
enum State {
    Idle,
    Receiving(Incoming),
    Finishing(SnapshotKey),
    Done(SnapshotKey),
}

#[derive(Debug)]
struct Incoming {
    key: SnapshotKey,
    vote: Vote,
    file: Box<dyn DiskFile>,
    /// Bytes written so far.
    received: u64,
    unflushed: u64,
    /// Seconds since the last chunk.
    idle_secs: u32,
}

/// The result of accepting a chunk.
#[derive(Debug)]
enum Outcome {
    NextOffset(u64),
    /// All bytes are present, verified and flushed, and the snapshot can be installed.
    Complete(Box<OpenSnapshot>),
    Done,
}

#[derive(Debug)]
enum Failure {
    /// The sender is at fault, or the disk is full. This server keeps running.
    Refused(String),
    Disk(StoreError),
}

fn disk_failure(operation: &'static str, e: std::io::Error) -> Failure {
    match e.kind() {
        std::io::ErrorKind::StorageFull => Failure::Refused(format!(
            "no space left on the disk to {operation} {RECEIVING}"
        )),
        _ => Failure::Disk(StoreError::io(operation, RECEIVING, e)),
    }
}

impl SnapshotReceiver {
    pub(crate) fn new(disk: Arc<dyn Disk>, fatal: FatalSignal, io: IoMode) -> Self {
        Self {
            disk,
            state: Mutex::new(State::Idle),
            fatal,
            io,
        }
    }

    /// Accepts one chunk sent under `vote`, and installs the snapshot after the last one.
    ///
    /// # Errors
    /// [`PeerError::Refused`] if the chunk is invalid or the content fails verification. [`PeerError::Stopped`] if this
    /// server's disk or Raft node has failed.
    pub(crate) async fn receive_chunk(
        self: &Arc<Self>,
        raft: &Raft,
        vote: Vote,
        chunk: SnapshotChunk,
    ) -> Result<Bytes, PeerError> {
        let stopped = |e: openraft::error::Fatal<u64>| {
            PeerError::Stopped(self.fatal.get().unwrap_or_else(|| e.to_string()))
        };
        let own_vote = raft
            .with_raft_state(|state| *state.vote_ref())
            .await
            .map_err(stopped)?;
        if own_vote > vote {
            return Ok(Reply::encode_snapshot(&SnapshotProgress {
                vote: own_vote,
                next_offset: 0,
                done: false,
            }));
        }
        let this = self.clone();
        let key = chunk.key.clone();
        // Runs off the runtime's threads, and completes even if the caller is cancelled.
        let accepted = self.io.run(move || Ok(this.accept(vote, &chunk))).await;
        let outcome = match accepted.unwrap_or_else(|e| Err(Failure::Disk(e))) {
            Ok(outcome) => outcome,
            Err(Failure::Refused(why)) => return Err(PeerError::Refused(why)),
            Err(Failure::Disk(e)) => {
                self.fatal.raise(chain(&e));
                return Err(PeerError::Stopped(chain(&e)));
            }
        };
        let response = match outcome {
            Outcome::NextOffset(offset) => SnapshotProgress {
                vote,
                next_offset: offset,
                done: false,
            },
            Outcome::Done => SnapshotProgress {
                vote,
                next_offset: key.total,
                done: true,
            },
            Outcome::Complete(received_snapshot) => {
                // Use a separate task, so that a cancelled caller cannot leave the installation half done.
                let task = Runtime::spawn(self.clone().install(
                    raft.clone(),
                    vote,
                    key.clone(),
                    *received_snapshot,
                ));
                let own_vote = task.await.map_err(|e| {
                    PeerError::Stopped(format!("snapshot installation did not finish: {e}"))
                })?;
                let own_vote = own_vote.map_err(stopped)?;
                SnapshotProgress {
                    vote: own_vote,
                    next_offset: key.total,
                    done: own_vote <= vote,
                }
            }
        };
        Ok(Reply::encode_snapshot(&response))
    }

    async fn install(
        self: Arc<Self>,
        raft: Raft,
        vote: Vote,
        key: SnapshotKey,
        received_snapshot: OpenSnapshot,
    ) -> Result<Vote, openraft::error::Fatal<u64>> {
        let snapshot = Snapshot {
            meta: received_snapshot.meta(),
            snapshot: Box::new(SnapshotFile(Some(Arc::new(received_snapshot)))),
        };
        let installed = raft.install_full_snapshot(vote, snapshot).await;
        let next = match &installed {
            Ok(response) if response.vote <= vote => State::Done(key),
            _ => State::Idle,
        };
        let this = self.clone();
        let cleaned = self.io.run(move || this.reset(next)).await;
        if let Err(e) = cleaned {
            self.fatal.raise(chain(&e));
        }
        installed.map(|response| response.vote)
    }

    /// Moves to state `next` and removes the file, unless it has been renamed to become the newest snapshot.
    fn reset(&self, next: State) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        *state = next;
        self.remove()
    }

    fn remove(&self) -> Result<(), StoreError> {
        match self.disk.exists(RECEIVING).and_then(|is_present| {
            if is_present {
                self.disk.remove(RECEIVING)
            } else {
                Ok(())
            }
        }) {
            Ok(()) => Ok(()),
            Err(e) => Err(StoreError::io("remove", RECEIVING, e)),
        }
    }

    /// Abandons a transfer whose sender has gone away. Called once per second.
    pub(crate) async fn tick(self: &Arc<Self>) {
        // The lock is held only while a chunk is being written, which is not idle time.
        let abandoned = match self.state.try_lock().as_deref_mut() {
            Some(State::Receiving(incoming)) => {
                incoming.idle_secs += 1;
                incoming.idle_secs >= IDLE_TIMEOUT_SECS
            }
            _ => false,
        };
        if abandoned {
            let this = self.clone();
            if let Err(e) = self.io.run(move || this.abandon()).await {
                self.fatal.raise(chain(&e));
            }
        }
    }

    fn abandon(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        match &*state {
            State::Receiving(incoming) if incoming.idle_secs >= IDLE_TIMEOUT_SECS => {
                tracing::info!(
                    snapshot = incoming.key.id,
                    received = incoming.received,
                    "abandoned an incoming snapshot because its sender stopped responding"
                );
                *state = State::Idle;
                self.remove()
            }
            _ => Ok(()), // a chunk arrived meanwhile
        }
    }

    fn accept(&self, vote: Vote, chunk: &SnapshotChunk) -> Result<Outcome, Failure> {
        let mut state = self.state.lock();
        match &mut *state {
            State::Done(key) if *key == chunk.key => return Ok(Outcome::Done),
            State::Finishing(key) if *key == chunk.key => {
                return Ok(Outcome::NextOffset(chunk.key.total));
            }
            State::Finishing(key) => {
                return Err(Failure::Refused(format!(
                    "snapshot {} is being installed",
                    key.id
                )));
            }
            State::Receiving(incoming) if incoming.key == chunk.key => incoming.vote = vote,
            State::Receiving(incoming)
                if is_newer((incoming.vote, incoming.key.last), (vote, chunk.key.last)) =>
            {
                return Err(Failure::Refused(format!(
                    "the newer snapshot {} is being received",
                    incoming.key.id
                )));
            }
            _ if chunk.offset != 0 => return Ok(Outcome::NextOffset(0)),
            _ => {
                *state = State::Idle;
                *state = State::Receiving(self.begin(vote, &chunk.key)?);
            }
        }
        let State::Receiving(incoming) = &mut *state else {
            return Ok(Outcome::NextOffset(0));
        };
        incoming.idle_secs = 0;
        let written = incoming.write(chunk);
        let at = incoming.received;
        if written.is_ok() && at < chunk.key.total {
            return Ok(Outcome::NextOffset(at));
        }
        // Either way this transfer is over.
        match written.and_then(|()| self.check(incoming)) {
            Ok(received_snapshot) => {
                *state = State::Finishing(chunk.key.clone());
                Ok(Outcome::Complete(Box::new(received_snapshot)))
            }
            Err(e) => {
                *state = State::Idle;
                self.remove().map_err(Failure::Disk)?;
                Err(e)
            }
        }
    }

    /// Accepts a chunk and returns whether the snapshot is now complete.
    #[cfg(test)]
    pub(crate) fn accepts_for_test(&self, vote: Vote, chunk: &SnapshotChunk) -> bool {
        matches!(self.accept(vote, chunk), Ok(Outcome::Complete(_)))
    }

    #[cfg(test)]
    pub(crate) fn installed_for_test(&self) {
        self.reset(State::Idle)
            .expect("removing an existing file from the simulated disk succeeds");
    }

    fn begin(&self, vote: Vote, key: &SnapshotKey) -> Result<Incoming, Failure> {
        if key.total <= HEADER_LEN as u64 || key.total > MAX_TOTAL {
            return Err(Failure::Refused(format!(
                "invalid snapshot size of {} bytes; the limit is {MAX_TOTAL}",
                key.total
            )));
        }
        let file = self
            .disk
            .open(RECEIVING)
            .map_err(|e| disk_failure("create", e))?;
        file.set_len(0).map_err(|e| disk_failure("empty", e))?;
        Ok(Incoming {
            key: key.clone(),
            vote,
            file,
            received: 0,
            unflushed: 0,
            idle_secs: 0,
        })
    }

    /// Flushes the file and compares it with what was announced.
    fn check(&self, incoming: &Incoming) -> Result<OpenSnapshot, Failure> {
        incoming
            .file
            .sync_data()
            .map_err(|e| Failure::Disk(StoreError::io("flush", RECEIVING, e)))?;
        let key = &incoming.key;
        let refused = |e: StoreError| match e {
            StoreError::Damaged { reason, .. } => {
                Failure::Refused(format!("received snapshot {} is corrupt: {reason}", key.id))
            }
            e => Failure::Disk(e),
        };
        let received_snapshot = OpenSnapshot::open(&*self.disk, RECEIVING).map_err(refused)?;
        let head = received_snapshot.head();
        if head.id != key.id || head.hash != key.hash || head.last.map(LogId::from) != key.last {
            return Err(Failure::Refused(format!(
                "expected snapshot {}, received {}",
                key.id, head.id
            )));
        }
        received_snapshot.verify().map_err(refused)?;
        Ok(received_snapshot)
    }
}

/// Whether `current` is newer than `offered`: from a later leader, or from the same leader at a later index.
fn is_newer(current: (Vote, Option<LogId>), offered: (Vote, Option<LogId>)) -> bool {
    current.0 > offered.0 || (current.0 == offered.0 && current.1 > offered.1)
}

impl Incoming {
    fn write(&mut self, chunk: &SnapshotChunk) -> Result<(), Failure> {
        let end = chunk.offset.saturating_add(chunk.bytes.len() as u64);
        if end > self.key.total || chunk.bytes.len() > CHUNK_SIZE {
            return Err(Failure::Refused(format!(
                "invalid chunk ending at byte {end} of a snapshot of {} bytes",
                self.key.total
            )));
        }
        if chunk.offset != self.received || chunk.bytes.is_empty() {
            return Ok(());
        }
        self.file
            .write_at(self.received, &chunk.bytes)
            .map_err(|e| disk_failure("write", e))?;
        self.received = end;
        self.unflushed += chunk.bytes.len() as u64;
        if self.unflushed >= FLUSH_EVERY {
            self.file
                .sync_data()
                .map_err(|e| Failure::Disk(StoreError::io("flush", RECEIVING, e)))?;
            self.unflushed = 0;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
