//! Writes pack files, which hold many blobs each, and the index files that locate each blob.
//!
//! ```text
//! reader ──data blobs──► sealers ──► collector ──packs──► writers ──► storage (packs, then the index)
//!    └──────────tree blobs, sealed inline────────packs──────┘
//! ```
//! Data written after a failure is useless, so all input is dropped after the first one.

use std::io::{self, BufWriter};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{JoinHandle, available_parallelism, spawn};
use std::time::{Duration, Instant};

use bytes::Bytes;
use optimus_common::backup::{BackupFailure, FailureKind};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustic_core::Id;
use rustic_core::repofile::{BlobType, ConfigFile};
use serde::Serialize;

use super::buffer_pool::BufferPool;
use super::chunker::SIZE_MAX;
use super::seal::{COMPRESSION_LEVEL, SealedBlob, Sealer};
use crate::crypt::{Checksum, Cipher, OVERHEAD, id_of};
use crate::storage::{Kind, Storage};

/// Maximum number of sealer threads. One reader cannot keep more busy.
const SEALERS_MAX: usize = 4;
/// Largest chunk buffer that is kept for reuse. Most chunks fit in it.
const POOLED_BUFFER_MAX: usize = 2 << 20;
/// Number of writer threads. Storage is limited by latency, not throughput.
const WRITERS: usize = 2;
/// Small blobs are batched until they total this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// Number of batches queued for the sealers.
const QUEUE_DEPTH: usize = 2;
/// Queue depth while a workload is frozen for the reader. It buffers a few hundred MiB, which the changes seldom
/// exceed.
const QUEUE_DEPTH_FROZEN: usize = 100;
/// Maximum number of blobs in a pack. A pack's header is read in one piece.
const BLOBS_MAX: usize = 10_000;
/// Maximum pack size, not counting its last blob. Several packs are in memory at once.
const PACK_MAX: u64 = 128 << 20;
/// Interval between index writes. A killed backup leaves at most this period's packs unindexed, and the next backup
/// reuses the rest.
const INDEX_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of blobs in an index file, not counting its last pack. Readers hold a whole file in memory. The value
/// is restic's.
const INDEX_MAX: usize = 50_000;

/// Location of a blob in a pack.
#[derive(Clone, Copy)]
pub struct BlobLocation {
    pub pack: Id,
    pub offset: u32,
    pub length: u32,
    pub uncompressed_length: Option<NonZeroU32>,
}

/// Target sizes of data packs and tree packs.
#[derive(Clone, Copy)]
pub struct PackSizes {
    data: usize,
    trees: usize,
}

impl PackSizes {
    /// `stored` holds the bytes of data blobs and of tree blobs already in the repository.
    pub fn new(config: &ConfigFile, stored: [u64; 2]) -> Self {
        let [data_size, trees] =
            [(BlobType::Data, stored[0]), (BlobType::Tree, stored[1])].map(|(kind, stored)| {
                // Same formula as rustic_core, which accepts packs of a third of this size.
                let (min_size, growth, max_size) = config.packsize(kind);
                let size = u64::from(min_size) + stored.isqrt() * u64::from(growth);
                (size.min(u64::from(max_size)) / 2).min(PACK_MAX) as usize
            });
        PackSizes {
            data: data_size,
            trees,
        }
    }
}

/// The data that a [`Packer`] added to a repository.
#[derive(Default)]
pub struct AddedBlobs {
    pub trees: Vec<(Id, BlobLocation)>,
    /// Size before compression and encryption. `stored_bytes` is the size after them.
    pub bytes: u64,
    pub stored_bytes: u64,
}

/// A blob's entry in an index file.
#[derive(Serialize)]
struct IndexedBlob {
    id: Id,
    #[serde(rename = "type")]
    kind: BlobType,
    offset: u32,
    length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    uncompressed_length: Option<NonZeroU32>,
}

#[derive(Serialize)]
struct IndexedPack {
    id: Id,
    blobs: Vec<IndexedBlob>,
}

#[derive(Serialize)]
struct Index {
    packs: Vec<IndexedPack>,
}

/// A buffer that returns to its pool when dropped.
struct PooledBuffer {
    content: Vec<u8>,
    pool: BufferPool,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.release(std::mem::take(&mut self.content));
    }
}

/// A pack that is being filled.
struct Pack {
    kind: BlobType,
    size: usize,
    buffer: PooledBuffer,
    hash: Context,
    /// The pack header, which lists the pack's blobs.
    header: Vec<u8>,
    entries: Vec<IndexedBlob>,
}

struct FinishedPack {
    id: Id,
    content: Bytes,
    entries: Vec<IndexedBlob>,
}

impl Pack {
    fn new(kind: BlobType, size: usize, buffer_pool: &BufferPool) -> Self {
        // The last blob may exceed the target size. Pages that are never written cost no memory.
        let mut content = buffer_pool.take(size + SIZE_MAX + OVERHEAD);
        content.clear();
        let pooled = PooledBuffer {
            content,
            pool: buffer_pool.clone(),
        };
        Pack {
            kind,
            size,
            buffer: pooled,
            hash: Context::new(&SHA256),
            header: vec![],
            entries: vec![],
        }
    }

    fn add(&mut self, checksum: &Checksum, blob: &SealedBlob) -> Result<(), BackupFailure> {
        let too_large = |_| {
            BackupFailure::new(
                FailureKind::Refused,
                "a directory has too many files to back up",
            )
        };
        let offset = self.buffer.content.len();
        let length = u32::try_from(blob.bytes.len()).map_err(too_large)?;
        let offset = u32::try_from(offset + blob.bytes.len()).map_err(too_large)? - length;
        let kind = match self.kind {
            BlobType::Data => 0,
            BlobType::Tree => 1,
        };
        self.header.push(
            kind | if blob.uncompressed_length.is_some() {
                2
            } else {
                0
            },
        );
        self.header.extend_from_slice(&length.to_le_bytes());
        self.header.extend(
            blob.uncompressed_length
                .iter()
                .flat_map(|length| length.get().to_le_bytes()),
        );
        self.header.extend_from_slice(checksum);
        self.hash.update(&blob.bytes);
        self.buffer.content.extend_from_slice(&blob.bytes);
        self.entries.push(IndexedBlob {
            id: Id::new(*checksum),
            kind: self.kind,
            offset,
            length,
            uncompressed_length: blob.uncompressed_length,
        });
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.buffer.content.len() >= self.size || self.entries.len() >= BLOBS_MAX
    }

    fn close(self, cipher: &Cipher) -> FinishedPack {
        let Pack {
            buffer: mut pooled,
            mut hash,
            header: plain_header,
            entries,
            ..
        } = self;
        let mut trailer = cipher.seal(&plain_header);
        let length = u32::try_from(trailer.len()).expect("a pack has a bounded number of blobs");
        trailer.extend_from_slice(&length.to_le_bytes());
        hash.update(&trailer);
        pooled.content.extend_from_slice(&trailer);
        let id = Id::new(
            hash.finish()
                .as_ref()
                .try_into()
                .expect("SHA-256 has 32 bytes"),
        );
        FinishedPack {
            id,
            content: Bytes::from_owner(pooled),
            entries,
        }
    }
}

struct Shared {
    storage: Arc<dyn Storage>,
    cipher: Arc<Cipher>,
    cancelled: Arc<AtomicBool>,
    failed: Mutex<Option<BackupFailure>>,
    written: Mutex<WriteState>,
}

struct WriteState {
    added: AddedBlobs,
    /// Packs that are not in an index file yet. The oldest was written at `since`.
    packs: Vec<IndexedPack>,
    since: Instant,
}

fn thread_failure() -> BackupFailure {
    BackupFailure::new(FailureKind::Storage, "a backup thread failed")
}

fn storage_failed(error: io::Error) -> BackupFailure {
    BackupFailure::new(
        FailureKind::Storage,
        format!("repository storage error: {error}"),
    )
}

/// Compresses, encrypts and writes a file other than a pack: an index or a snapshot.
pub fn save(
    storage: &dyn Storage,
    cipher: &Cipher,
    kind: Kind,
    value: &impl Serialize,
) -> Result<Id, BackupFailure> {
    let compress = || {
        // A leading 2 marks the rest as compressed. Compress as a stream, because an index may be large.
        let mut encoder = BufWriter::new(zstd::Encoder::new(vec![2u8], COMPRESSION_LEVEL)?);
        serde_json::to_writer(&mut encoder, value)?;
        encoder.into_inner()?.finish()
    };
    let sealed = cipher.seal(&compress().map_err(storage_failed)?);
    let id = id_of(&sealed);
    storage
        .write(kind, &id, vec![sealed.into()])
        .map_err(storage_failed)?;
    Ok(id)
}

impl Shared {
    fn fail(&self, failure: BackupFailure) {
        self.failed.lock().get_or_insert(failure);
    }

    fn is_aborted(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed) || self.failed.lock().is_some()
    }

    /// Fails if the packer was cancelled or has failed.
    fn check(&self) -> Result<(), BackupFailure> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(BackupFailure::new(FailureKind::Cancelled, "cancelled"));
        }
        self.failed.lock().clone().map_or(Ok(()), Err)
    }

    fn write_index(&self, packs: Vec<IndexedPack>) -> Result<(), BackupFailure> {
        if packs.is_empty() {
            return Ok(());
        }
        save(&*self.storage, &self.cipher, Kind::Index, &Index { packs }).map(drop)
    }

    fn write(
        &self,
        FinishedPack {
            id,
            content,
            entries,
        }: FinishedPack,
    ) -> Result<(), BackupFailure> {
        self.storage
            .write(Kind::Pack, &id, vec![content])
            .map_err(storage_failed)?;
        let mut written = self.written.lock();
        for IndexedBlob {
            id: blob,
            kind,
            offset,
            length,
            uncompressed_length: plain_length,
        } in &entries
        {
            let AddedBlobs {
                trees,
                bytes,
                stored_bytes,
            } = &mut written.added;
            if *kind == BlobType::Tree {
                trees.push((
                    *blob,
                    BlobLocation {
                        pack: id,
                        offset: *offset,
                        length: *length,
                        uncompressed_length: *plain_length,
                    },
                ));
            }
            *bytes += plain_length.map_or(u64::from(*length) - OVERHEAD as u64, |length| {
                u64::from(length.get())
            });
            *stored_bytes += u64::from(*length);
        }
        if written.packs.is_empty() {
            written.since = Instant::now();
        }
        written.packs.push(IndexedPack { id, blobs: entries });
        let blob_count: usize = written.packs.iter().map(|pack| pack.blobs.len()).sum();
        let due = blob_count >= INDEX_MAX || written.since.elapsed() >= INDEX_INTERVAL;
        let packs = if due {
            std::mem::take(&mut written.packs)
        } else {
            vec![]
        };
        drop(written);
        self.write_index(packs)
    }
}

/// Receives from a channel shared by several threads. Returns `None` once it is closed and empty.
fn recv_shared<T>(mutex: &Mutex<Receiver<T>>) -> Option<T> {
    mutex.lock().recv().ok()
}

type Batch = Vec<(Checksum, Vec<u8>)>;

/// Seals, packs and writes new blobs. Dropping it before [`Packer::finish`] leaves some unreferenced packs behind.
pub struct Packer {
    /// Buffers of chunks that have been sealed, for reuse.
    pub pool: BufferPool,
    shared: Arc<Shared>,
    batch: Batch,
    batch_bytes: usize,
    batches: Option<SyncSender<Batch>>,
    sealer: Sealer,
    trees: Pack,
    /// Finished tree packs that have not been sent to a writer yet.
    finished_tree_packs: Vec<FinishedPack>,
    /// Whether a workload is frozen while the reader runs. If so, tree packs are held in memory until `finish`, so that
    /// the reader does not wait for storage.
    is_workload_frozen: bool,
    packs: Option<SyncSender<FinishedPack>>,
    threads: Vec<JoinHandle<()>>,
}

impl Packer {
    /// Starts the threads. Nothing is written once `cancelled` is set. With `workload_frozen`, input is buffered so
    /// that the reader does not wait for storage.
    pub fn start(
        storage: Arc<dyn Storage>,
        cipher: Arc<Cipher>,
        cancelled: Arc<AtomicBool>,
        sizes: PackSizes,
        workload_frozen: bool,
    ) -> Result<Packer, BackupFailure> {
        let written = WriteState {
            added: AddedBlobs::default(),
            packs: vec![],
            since: Instant::now(),
        };
        let shared = Arc::new(Shared {
            storage,
            cipher,
            cancelled,
            failed: Mutex::default(),
            written: Mutex::new(written),
        });
        let (batches, batch_receiver) = sync_channel::<Batch>(if workload_frozen {
            QUEUE_DEPTH_FROZEN
        } else {
            QUEUE_DEPTH
        });
        let (sealed_sender, sealed) = sync_channel::<Vec<(Checksum, SealedBlob)>>(QUEUE_DEPTH);
        let (packs, pack_receiver) = sync_channel::<FinishedPack>(0);
        let batch_receiver = Arc::new(Mutex::new(batch_receiver));
        let pack_receiver = Arc::new(Mutex::new(pack_receiver));
        let new_sealer = |buffer_pool: &BufferPool| {
            Sealer::new(shared.cipher.clone(), buffer_pool.clone()).map_err(storage_failed)
        };
        let buffer_pool = BufferPool::new(POOLED_BUFFER_MAX);
        let sealed_pool = BufferPool::new(POOLED_BUFFER_MAX);
        let mut threads = Vec::new();
        for _ in 0..available_parallelism().map_or(1, |cores| cores.get().min(SEALERS_MAX)) {
            let mut sealer = new_sealer(&sealed_pool)?;
            let buffer_pool = buffer_pool.clone();
            let shared = shared.clone();
            let batch_receiver = batch_receiver.clone();
            let sealed_sender = sealed_sender.clone();
            threads.push(spawn(move || {
                while let Some(batch) = recv_shared(&batch_receiver) {
                    if shared.is_aborted() {
                        continue;
                    }
                    let sealed = batch.into_iter().map(|(checksum, blob)| {
                        let sealed = sealer.seal(&blob, false)?;
                        buffer_pool.release(blob);
                        Ok((checksum, sealed))
                    });
                    match sealed.collect::<io::Result<Vec<_>>>() {
                        // If the collector is gone, joining it reports the failure.
                        Ok(sealed) => drop(sealed_sender.send(sealed)),
                        Err(error) => {
                            shared.fail(BackupFailure::new(FailureKind::Storage, error.to_string()))
                        }
                    }
                }
            }));
        }
        threads.push(spawn({
            let shared = shared.clone();
            let packs = packs.clone();
            move || {
                let buffer_pool = BufferPool::new(usize::MAX);
                let new_pack = || Pack::new(BlobType::Data, sizes.data, &buffer_pool);
                let mut pack = new_pack();
                for (checksum, blob) in sealed.into_iter().flatten() {
                    if let Err(failure) = pack.add(&checksum, &blob) {
                        shared.fail(failure);
                    }
                    sealed_pool.release(blob.bytes);
                    if pack.is_full() {
                        let _ = packs.send(pack.close(&shared.cipher)); // joining the writers reports a failure
                        pack = new_pack(); // after the send, so that it can reuse the buffer that the receiving writer has released
                    }
                }
                if !pack.entries.is_empty() {
                    let _ = packs.send(pack.close(&shared.cipher)); // joining the writers reports a failure
                }
            }
        }));
        for _ in 0..WRITERS {
            let shared = shared.clone();
            let pack_receiver = pack_receiver.clone();
            threads.push(spawn(move || {
                while let Some(pack) = recv_shared(&pack_receiver) {
                    if !shared.is_aborted()
                        && let Err(failure) = shared.write(pack)
                    {
                        shared.fail(failure);
                    }
                }
            }));
        }
        let sealer = new_sealer(&BufferPool::new(0))?;
        let trees = Pack::new(BlobType::Tree, sizes.trees, &BufferPool::new(usize::MAX));
        let batches = Some(batches);
        let packs = Some(packs);
        Ok(Packer {
            pool: buffer_pool,
            shared,
            batch: vec![],
            batch_bytes: 0,
            batches,
            sealer,
            trees,
            finished_tree_packs: vec![],
            is_workload_frozen: workload_frozen,
            packs,
            threads,
        })
    }

    /// Adds a data blob.
    pub fn add(&mut self, checksum: Checksum, blob: Vec<u8>) -> Result<(), BackupFailure> {
        self.batch_bytes += blob.len();
        self.batch.push((checksum, blob));
        if self.batch_bytes >= BATCH_BYTES {
            self.send_batch()
        } else {
            Ok(())
        }
    }

    fn send_batch(&mut self) -> Result<(), BackupFailure> {
        self.batch_bytes = 0;
        let batch = std::mem::take(&mut self.batch);
        let sent = self
            .batches
            .as_ref()
            .is_some_and(|batches| batches.send(batch).is_ok());
        self.shared
            .check()
            .and(if sent { Ok(()) } else { Err(thread_failure()) })
    }

    /// Adds a tree blob and returns it in sealed form.
    pub fn add_tree(
        &mut self,
        checksum: &Checksum,
        json: &[u8],
    ) -> Result<SealedBlob, BackupFailure> {
        let sealed = self
            .sealer
            .seal(json, true)
            .map_err(|error| BackupFailure::new(FailureKind::Storage, error.to_string()))?;
        self.trees.add(checksum, &sealed)?;
        if self.trees.is_full() {
            self.close_trees();
        }
        if !self.is_workload_frozen {
            self.send_trees()?;
        }
        Ok(sealed)
    }

    fn close_trees(&mut self) {
        let next = Pack::new(BlobType::Tree, self.trees.size, &self.trees.buffer.pool);
        self.finished_tree_packs
            .push(std::mem::replace(&mut self.trees, next).close(&self.shared.cipher));
    }

    fn send_trees(&mut self) -> Result<(), BackupFailure> {
        for pack in self.finished_tree_packs.drain(..) {
            let sent = self
                .packs
                .as_ref()
                .is_some_and(|packs| packs.send(pack).is_ok());
            self.shared
                .check()
                .and(if sent { Ok(()) } else { Err(thread_failure()) })?;
        }
        Ok(())
    }

    /// Waits until all blobs are written and indexed.
    pub fn finish(mut self) -> Result<AddedBlobs, BackupFailure> {
        if !self.batch.is_empty() {
            self.send_batch()?;
        }
        if !self.trees.entries.is_empty() {
            self.close_trees();
        }
        self.send_trees()?;
        self.join();
        self.shared.check()?;
        let (packs, added) = {
            let mut written = self.shared.written.lock();
            (
                std::mem::take(&mut written.packs),
                std::mem::take(&mut written.added),
            )
        };
        self.shared.write_index(packs)?;
        Ok(added)
    }

    fn join(&mut self) {
        drop((self.batches.take(), self.packs.take()));
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                self.shared.fail(thread_failure());
            }
        }
    }
}

impl Drop for Packer {
    fn drop(&mut self) {
        self.shared.fail(BackupFailure::new(
            FailureKind::Cancelled,
            "the backup was aborted",
        ));
        self.join();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::crypt::sha256;
    use crate::storage::local::LocalStorage;
    use crate::testing::hooked_storage;

    #[test]
    fn packer_does_not_block_on_storage_while_workload_is_frozen() {
        let dir = tempfile::tempdir().unwrap();
        let (unblock, unblocked) = mpsc::channel::<()>();
        let unblocked = Mutex::new(unblocked);
        let storage = hooked_storage(dir.path(), move |_| {
            let _ = unblocked.lock().recv(); // blocks until the sender is dropped
        });
        storage.create().unwrap();
        let sizes = PackSizes { data: 1, trees: 1 };
        let mut packer = Packer::start(
            storage,
            Arc::new(Cipher::new([7; 64])),
            Arc::default(),
            sizes,
            true,
        )
        .unwrap();
        let (done_sender, done_receiver) = mpsc::channel();
        let reader = spawn(move || {
            for n in 0..40u8 {
                let blob = vec![n; BATCH_BYTES];
                let json = [n];
                packer.add(sha256(&blob), blob).unwrap();
                packer.add_tree(&sha256(&json), &json).unwrap();
            }
            done_sender.send(()).unwrap();
            packer.finish().unwrap()
        });
        let has_read = done_receiver.recv_timeout(Duration::from_secs(60));
        drop(unblock);
        let added = reader.join().unwrap();
        assert!(has_read.is_ok(), "the reader must not block on storage");
        assert_eq!(
            (added.trees.len(), added.bytes),
            (40, 40 * (BATCH_BYTES as u64 + 1))
        );
    }

    #[test]
    fn next_pack_reuses_the_buffer_of_a_written_one() {
        let pool = BufferPool::new(usize::MAX);
        let new = || Pack::new(BlobType::Data, 1 << 20, &pool);
        let first = new().close(&Cipher::new([7; 64]));
        let second = new();
        let address = first.content.as_ptr();
        assert_ne!(
            second.buffer.content.as_ptr(),
            address,
            "a buffer that is still in use must not be reused"
        );
        drop(first);
        assert_eq!(new().buffer.content.as_ptr(), address);
    }

    #[test]
    fn index_files_hold_no_more_blobs_than_restic_allows() {
        let dir = tempfile::tempdir().unwrap();
        let storage: Arc<dyn Storage> = Arc::new(LocalStorage::new(dir.path()));
        storage.create().unwrap();
        let written = Mutex::new(WriteState {
            added: AddedBlobs::default(),
            packs: vec![],
            since: Instant::now(),
        });
        let cipher = Arc::new(Cipher::new([7; 64]));
        let shared = Shared {
            storage: storage.clone(),
            cipher,
            cancelled: Arc::default(),
            failed: Mutex::default(),
            written,
        };
        let entry = |offset| IndexedBlob {
            id: Id::default(),
            kind: BlobType::Data,
            offset,
            length: 40,
            uncompressed_length: None,
        };
        for n in 0..12u8 {
            let entries = (0..10_000).map(entry).collect();
            shared
                .write(FinishedPack {
                    id: id_of(&[n]),
                    content: vec![n].into(),
                    entries,
                })
                .unwrap();
        }
        assert_eq!(
            (
                storage.list(Kind::Index).unwrap().len(),
                shared.written.lock().packs.len()
            ),
            (2, 2)
        );
    }
}
