//! Stores snapshots as separate files.
//!
//! ```text
//! snapshot-<index>-<number>.snap :  record(header: id, last log id, membership, length, BLAKE3) | content
//! ```
//! A snapshot is written under a `.tmp` name, synced and renamed, and then the directory is synced. A file under its
//! final name is therefore complete, and leftovers from a crash are removed at the next start. The newest [`KEEP`] are
//! kept. A snapshot is transferred as the bytes of its file: [`snapshot_receiver`](crate::snapshot_receiver) assembles
//! them in [`RECEIVING`], and [`SnapshotStore::adopt`] renames that file.
//!
//! openraft passes around a [`SnapshotFile`], which is only a handle. The content is in memory only while it is written
//! or restored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use optimus_common::disk::{Disk, DiskFile};
use optimus_common::injected_bugs::is_injected;
use optimus_host::failpoint;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::StoreError;
use crate::record::{self, Damage, Kind};
use crate::runtime::{EntrySummary, StoreEvent, emit_store_event};
use crate::stored::{SnapshotHeadV1, decode, encode};
use crate::types::SnapshotMeta;

/// Snapshots kept; the older one lets a backup in progress finish reading.
pub(crate) const KEEP: usize = 2;
/// File name of the snapshot that is being received, until it is complete.
pub(crate) const RECEIVING: &str = "receiving.part";
/// Maximum header size. The membership has only a few servers, and a corrupt length must not allocate gigabytes.
const HEADER_SIZE_MAX: u64 = 1 << 20;
/// Size of the first read, which covers almost every header.
const HEADER_SIZE_TYPICAL: u64 = 4 << 10;
/// Bytes read or written at a time.
const IO_CHUNK: usize = 1 << 20;
/// Bytes written between flushes. Flushing a gigabyte at once would stall every log flush on the same disk.
const FLUSH_EVERY: u64 = 8 << 20;
const SUFFIX: &str = ".snap";
const TEMPORARY: &str = ".tmp";

/// Index up to which snapshots are durable; the log store waits on it before purging.
pub(crate) type SnapshotGate = watch::Receiver<Option<u64>>;

/// A verified snapshot in memory.
#[derive(Clone, Debug)]
pub(crate) struct LoadedSnapshot {
    pub meta: SnapshotMeta,
    pub content: Bytes,
}

/// A handle to a snapshot. It is empty only until it is filled.
#[derive(Clone, Debug, Default)]
pub struct SnapshotFile(pub(crate) Option<Arc<OpenSnapshot>>);

/// An open snapshot file with a verified header. It stays readable if the file is pruned meanwhile.
#[derive(Debug)]
pub(crate) struct OpenSnapshot {
    name: String,
    file: Box<dyn DiskFile>,
    head: SnapshotHeadV1,
    /// Offset of the content.
    content_offset: u64,
    /// Whether the content has been verified against its hash.
    checked: AtomicBool,
}

impl OpenSnapshot {
    /// Opens an existing file and verifies its header and length, but not its content.
    pub(crate) fn open(disk: &dyn Disk, name: &str) -> Result<Self, StoreError> {
        let io = |e| StoreError::io("read", name, e);
        let damaged = |d| StoreError::damaged(name, "(snapshot)", index_of(name), d);
        let file = disk.open(name).map_err(io)?;
        let length = file.len().map_err(io)?;
        let beginning = |limit: u64| {
            let mut bytes = vec![0; length.min(limit) as usize];
            file.read_at(0, &mut bytes).map(|()| bytes).map_err(io)
        };
        let (head, start) = match split_head(&beginning(HEADER_SIZE_TYPICAL)?) {
            Ok(split) => split,
            Err(_) => split_head(&beginning(HEADER_SIZE_MAX)?).map_err(damaged)?,
        };
        if length != start.saturating_add(head.length) {
            let declared = usize::try_from(head.length).unwrap_or(usize::MAX);
            return Err(damaged(Damage::Length {
                said: declared,
                has: length.saturating_sub(start) as usize,
            }));
        }
        Ok(Self {
            name: name.to_owned(),
            file,
            head,
            content_offset: start,
            checked: AtomicBool::new(false),
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn head(&self) -> &SnapshotHeadV1 {
        &self.head
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        let head = self.head.clone();
        SnapshotMeta {
            last_log_id: head.last.map(Into::into),
            last_membership: head.membership.into(),
            snapshot_id: head.id,
        }
    }

    /// Length of the header in bytes.
    pub(crate) fn header_len(&self) -> u64 {
        self.content_offset
    }

    /// Length of the file, in bytes.
    pub(crate) fn file_len(&self) -> u64 {
        self.content_offset + self.head.length
    }

    /// Reads up to `length` bytes of the file at `offset`.
    pub(crate) fn read(&self, offset: u64, length: usize) -> Result<Bytes, StoreError> {
        let mut bytes = vec![0; length.min(self.file_len().saturating_sub(offset) as usize)];
        self.file
            .read_at(offset, &mut bytes)
            .map_err(|e| StoreError::io("read", &self.name, e))?;
        Ok(bytes.into())
    }

    /// Verifies the content against its hash, once per handle.
    pub(crate) fn verify(&self) -> Result<(), StoreError> {
        if !self.checked.load(Ordering::Relaxed) {
            self.read_verified(|_| ())?;
        }
        Ok(())
    }

    /// Reads and verifies the whole content.
    pub(crate) fn load(&self) -> Result<LoadedSnapshot, StoreError> {
        let mut content = Vec::with_capacity(self.head.length as usize);
        self.read_verified(|chunk| content.extend_from_slice(chunk))?;
        Ok(LoadedSnapshot {
            meta: self.meta(),
            content: content.into(),
        })
    }

    fn read_verified(&self, mut visit: impl FnMut(&[u8])) -> Result<(), StoreError> {
        let mut hash = blake3::Hasher::new();
        let mut at = self.content_offset;
        while at < self.file_len() {
            let chunk = self.read(at, IO_CHUNK)?;
            hash.update(&chunk);
            visit(&chunk);
            at += chunk.len() as u64;
        }
        if hash.finalize().as_bytes() != &self.head.hash {
            return Err(StoreError::damaged(
                &self.name,
                "(snapshot)",
                index_of(&self.name),
                Damage::Checksum,
            ));
        }
        self.checked.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// The snapshots of one server.
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    /// Index of the newest durable snapshot.
    durable: watch::Sender<Option<u64>>,
    /// The newest snapshot, opened once and shared by all senders.
    newest: Mutex<Option<Arc<OpenSnapshot>>>,
    /// Serializes renames, because one snapshot may be built while another is received.
    rename_lock: Mutex<()>,
}

/// Parses `snapshot-<20 digits>-<6 digits>` into a key that sorts by index, then by number.
fn parse(name: &str) -> Option<(u64, u64)> {
    let (index, number) = name
        .strip_suffix(SUFFIX)?
        .strip_prefix("snapshot-")?
        .split_once('-')?;
    Some((index.parse().ok()?, number.parse().ok()?))
}

fn index_of(name: &str) -> u64 {
    parse(name).map_or(0, |p| p.0)
}

/// Whether a file of that name is a finished snapshot.
pub(crate) fn is_finished(name: &str) -> bool {
    parse(name).is_some()
}

impl SnapshotStore {
    /// Cleans up after a crash and loads the newest snapshot.
    ///
    /// # Errors
    /// Fails if the newest snapshot is damaged. An older one does not help, because the log after it has been purged.
    pub(crate) fn open(disk: Arc<dyn Disk>) -> Result<(Self, Option<LoadedSnapshot>), StoreError> {
        let store = Self {
            disk,
            durable: watch::Sender::new(None),
            newest: Mutex::new(None),
            rename_lock: Mutex::new(()),
        };
        let names = store
            .disk
            .list()
            .map_err(|e| StoreError::io("list", "snapshots", e))?;
        let unfinished =
            |n: &str| (n.starts_with("snapshot-") && n.ends_with(TEMPORARY)) || n == RECEIVING;
        for name in names.iter().filter(|n| unfinished(n)) {
            store
                .disk
                .remove(name)
                .map_err(|e| StoreError::io("remove", name, e))?;
        }
        let newest = store
            .newest()?
            .map(|snapshot| snapshot.load())
            .transpose()?;
        store.durable.send_replace(
            newest
                .as_ref()
                .and_then(|s| s.meta.last_log_id)
                .map(|id| id.index),
        );
        store.prune()?;
        Ok((store, newest))
    }

    /// Index up to which snapshots are durable.
    pub(crate) fn gate(&self) -> SnapshotGate {
        self.durable.subscribe()
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    /// Names of finished snapshots, oldest first.
    fn names(&self) -> Result<Vec<String>, StoreError> {
        let mut names = self
            .disk
            .list()
            .map_err(|e| StoreError::io("list", "snapshots", e))?;
        names.retain(|n| parse(n).is_some());
        names.sort_by_key(|n| parse(n));
        Ok(names)
    }

    /// Returns a handle to the newest snapshot. It reads at most the header, so it may be called on the apply path.
    pub(crate) fn newest(&self) -> Result<Option<Arc<OpenSnapshot>>, StoreError> {
        let Some(name) = self.names()?.pop() else {
            return Ok(None);
        };
        let mut newest = self.newest.lock();
        match &*newest {
            Some(cached) if cached.name == name => Ok(Some(cached.clone())),
            _ => Ok(Some(
                newest
                    .insert(Arc::new(OpenSnapshot::open(&*self.disk, &name)?))
                    .clone(),
            )),
        }
    }

    /// Writes a snapshot durably, and allows the entries that it covers to be purged.
    pub(crate) fn save(&self, meta: &SnapshotMeta, content: &[u8]) -> Result<(), StoreError> {
        let temporary = format!(
            "snapshot-{:020}{TEMPORARY}",
            meta.last_log_id.map_or(0, |id| id.index)
        );
        let written = self.write(&temporary, meta, content);
        if matches!(written, Err(StoreError::Full { .. })) {
            // The log needs the space more. The file may not even exist, and the next start removes a leftover.
            let _ = self.disk.remove(&temporary);
        }
        written?;
        self.publish(&temporary, meta)
    }

    /// Writes and flushes a snapshot under a temporary name.
    fn write(
        &self,
        temporary: &str,
        meta: &SnapshotMeta,
        content: &[u8],
    ) -> Result<(), StoreError> {
        let fail = |operation, e| StoreError::io(operation, temporary, e);
        let file = self.disk.open(temporary).map_err(|e| fail("create", e))?;
        file.set_len(0).map_err(|e| fail("empty", e))?;
        let head = seal_head(meta, content);
        file.write_at(0, &head).map_err(|e| fail("write", e))?;
        let mut at = head.len() as u64;
        let mut unflushed = 0;
        for chunk in content.chunks(IO_CHUNK) {
            file.write_at(at, chunk).map_err(|e| fail("write", e))?;
            at += chunk.len() as u64;
            unflushed += chunk.len() as u64;
            if unflushed >= FLUSH_EVERY {
                file.sync_data().map_err(|e| fail("flush", e))?;
                unflushed = 0;
            }
        }
        failpoint::try_hit("snapshot.before_sync").map_err(|e| fail("flush", e))?;
        if !is_injected("rename-before-fsync") {
            file.sync_data().map_err(|e| fail("flush", e))?;
        }
        Ok(())
    }

    /// Makes the complete, flushed file [`RECEIVING`] the newest snapshot, and allows the entries that it covers to be
    /// purged.
    pub(crate) fn adopt(&self, meta: &SnapshotMeta) -> Result<(), StoreError> {
        self.publish(RECEIVING, meta)
    }

    fn publish(&self, from: &str, meta: &SnapshotMeta) -> Result<(), StoreError> {
        let _one = self.rename_lock.lock();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let next_number = self
            .names()?
            .iter()
            .filter_map(|n| parse(n))
            .filter(|p| p.0 == index)
            .map(|p| p.1 + 1)
            .max();
        let name = format!(
            "snapshot-{index:020}-{:06}{SUFFIX}",
            next_number.unwrap_or(0)
        );
        failpoint::hit("snapshot.before_rename");
        self.disk
            .rename(from, &name)
            .map_err(|e| StoreError::io("rename", from, e))?;
        failpoint::hit("snapshot.after_rename");
        self.disk
            .sync_dir()
            .map_err(|e| StoreError::io("flush the directory of", &name, e))?;
        failpoint::hit("snapshot.durable");
        self.durable
            .send_modify(|current| *current = (*current).max(meta.last_log_id.map(|id| id.index)));
        if let Some(last) = snapshot_summary(meta) {
            emit_store_event(|| StoreEvent::Snapshot {
                last,
                installed: from == RECEIVING,
            });
        }
        self.prune()
    }

    fn prune(&self) -> Result<(), StoreError> {
        let names = self.names()?;
        let surplus = names.len().saturating_sub(KEEP);
        for name in &names[..surplus] {
            self.disk
                .remove(name)
                .map_err(|e| StoreError::io("remove", name, e))?;
        }
        if surplus > 0 {
            self.disk
                .sync_dir()
                .map_err(|e| StoreError::io("flush the directory of", "snapshots", e))?;
        }
        Ok(())
    }
}

/// Encodes a snapshot file's header as a record. The content follows it.
pub(crate) fn seal_head(meta: &SnapshotMeta, content: &[u8]) -> Vec<u8> {
    let head = SnapshotHeadV1 {
        id: meta.snapshot_id.clone(),
        last: meta.last_log_id.map(Into::into),
        membership: (&meta.last_membership).into(),
        length: content.len() as u64,
        hash: *blake3::hash(content).as_bytes(),
    };
    encode(Kind::Snapshot, 0, &head)
}

/// Decodes the header at the start of `bytes`, and returns it with its length.
fn split_head(bytes: &[u8]) -> Result<(SnapshotHeadV1, u64), Damage> {
    let length = bytes
        .get(8..12)
        .and_then(|b| b.try_into().ok())
        .map(u32::from_le_bytes)
        .ok_or(Damage::Short(bytes.len()))?;
    let end = record::HEADER_LEN.saturating_add(length as usize);
    let record = bytes.get(..end).ok_or(Damage::Length {
        said: length as usize,
        has: bytes.len(),
    })?;
    Ok((decode(Kind::Snapshot, 0, record)?, end as u64))
}

/// Summarizes a snapshot by its last entry and its membership.
pub(crate) fn snapshot_summary(meta: &SnapshotMeta) -> Option<EntrySummary> {
    let voters = Some(meta.last_membership.membership().get_joint_config().clone());
    meta.last_log_id.map(|id| EntrySummary {
        voters,
        ..id.into()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::disk::{Crash, MemDisk};

    use super::*;
    use crate::types::LogId;

    fn meta(index: u64) -> SnapshotMeta {
        let last = LogId::new(openraft::CommittedLeaderId::new(1, 1), index);
        SnapshotMeta {
            last_log_id: Some(last),
            last_membership: Default::default(),
            snapshot_id: format!("s{index}"),
        }
    }

    fn open(disk: &MemDisk) -> (SnapshotStore, Option<LoadedSnapshot>) {
        SnapshotStore::open(Arc::new(disk.clone())).unwrap()
    }

    #[test]
    fn the_newest_two_are_kept_and_the_newest_is_loaded() {
        let disk = MemDisk::new();
        let (store, none) = open(&disk);
        assert!(none.is_none() && store.gate().borrow().is_none());
        for index in [5, 9, 9, 12] {
            store
                .save(&meta(index), format!("state {index}").as_bytes())
                .unwrap();
            assert_eq!(*store.gate().borrow(), Some(index));
        }
        assert_eq!(disk.list().unwrap().len(), KEEP);
        let (store, newest) = open(&disk);
        let newest = newest.unwrap();
        assert_eq!(
            (newest.meta, &newest.content[..]),
            (meta(12), &b"state 12"[..])
        );
        assert_eq!(*store.gate().borrow(), Some(12));
    }

    #[test]
    fn a_crash_at_any_change_leaves_the_old_or_the_new_snapshot() {
        let first = MemDisk::new();
        open(&first).0.save(&meta(5), b"old").unwrap();
        let steps = {
            let disk = first.fork();
            let before = disk.changes();
            open(&disk).0.save(&meta(9), &[7; 5000]).unwrap();
            disk.changes() - before
        };
        assert!(
            steps >= 6,
            "create, empty, two writes, two syncs and a rename"
        );
        for step in 0..=steps {
            for seed in 0..8 {
                let disk = first.fork();
                disk.power_off_after(step);
                let saved = SnapshotStore::open(Arc::new(disk.clone()))
                    .and_then(|(s, _)| s.save(&meta(9), &[7; 5000]));
                disk.crash(if seed == 0 {
                    Crash::LoseAll
                } else {
                    Crash::Scattered { seed }
                });
                let (_, newest) = open(&disk);
                let index = newest.unwrap().meta.last_log_id.unwrap().index;
                assert!(
                    index == 9 || (index == 5 && saved.is_err()),
                    "step {step} seed {seed}: {index} after {saved:?}"
                );
                assert!(disk.list().unwrap().iter().all(|n| n.ends_with(SUFFIX)));
            }
        }
    }

    #[test]
    fn any_corrupt_byte_is_rejected_with_the_file_name() {
        let disk = MemDisk::new();
        open(&disk).0.save(&meta(5), b"some state").unwrap();
        let name = disk.list().unwrap().remove(0);
        let length = disk.open(&name).unwrap().len().unwrap();
        for at in 0..length {
            let copy = disk.fork();
            copy.corrupt(&name, at, 0x41).unwrap();
            let Err(e) = SnapshotStore::open(Arc::new(copy)) else {
                panic!("byte {at} was accepted")
            };
            let text = e.to_string();
            assert!(
                text.contains(&name) && text.contains("replace this server"),
                "{text}"
            );
        }
        let cut = disk.fork();
        cut.open(&name).unwrap().set_len(length - 1).unwrap();
        assert!(SnapshotStore::open(Arc::new(cut)).is_err());
    }
}
