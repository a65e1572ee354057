//! A rustic_core backend that restricts what the library may do to the storage.
//!
//! rustic_core copies snapshots even if some of their data was not copied. The guard therefore keeps snapshot files in
//! memory until they are verified as complete and [`StorageGuard::allow_snapshots`] is called. Only a prune may remove
//! files. Storage errors are recorded, because the library only logs some of them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::{
    BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend,
};

use crate::storage::{Kind, Storage};

/// Size limit of the pack cache. The most recent pack is always kept.
const PACK_CACHE_MAX: usize = 32 << 20;

#[derive(Debug)]
pub struct StorageGuard {
    storage: Arc<dyn Storage>,
    pending_snapshots: Mutex<BTreeMap<Id, Bytes>>,
    /// Cache of tree packs, most recently read last.
    packs: Mutex<VecDeque<(Id, Bytes)>>,
    snapshots_allowed: AtomicBool,
    removals_allowed: AtomicBool,
    /// ID of the last snapshot written to the storage.
    last_snapshot_id: Mutex<Option<Id>>,
    first_failure: Mutex<Option<String>>,
    cancelled: Arc<AtomicBool>,
}

fn kind(file_type: FileType) -> Kind {
    match file_type {
        FileType::Config => Kind::Config,
        FileType::Index => Kind::Index,
        FileType::Key => Kind::Key,
        FileType::Snapshot => Kind::Snapshot,
        FileType::Pack => Kind::Pack,
    }
}

/// Formats a library error as one line, without the library's advice to report a bug.
pub(crate) fn one_line(error: &RusticError) -> String {
    shorten(&error.display_log())
}

/// Does the same for the text of an error.
pub(crate) fn shorten(text: &str) -> String {
    let text = text.split("For more information").next().unwrap_or(text);
    let lines = text.strip_prefix("Error: ").unwrap_or(text).lines();
    let lines = lines.map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(" ")
}

impl StorageGuard {
    /// Creates a guard that refuses reads and writes once `cancelled` is set. The library has no other way to be
    /// cancelled.
    pub fn new(storage: Arc<dyn Storage>, cancelled: Arc<AtomicBool>) -> Arc<Self> {
        Arc::new(StorageGuard {
            storage,
            pending_snapshots: Mutex::default(),
            packs: Mutex::default(),
            snapshots_allowed: AtomicBool::new(false),
            removals_allowed: AtomicBool::new(false),
            last_snapshot_id: Mutex::default(),
            first_failure: Mutex::default(),
            cancelled,
        })
    }

    /// Lets later snapshot writes reach the storage, and drops the pending ones.
    pub fn allow_snapshots(&self) {
        self.pending_snapshots.lock().clear();
        self.snapshots_allowed.store(true, Ordering::Release);
    }

    pub fn allow_removals(&self) {
        self.removals_allowed.store(true, Ordering::Release);
    }

    /// Returns the ID of the last snapshot written.
    pub fn last_snapshot(&self) -> Option<Id> {
        *self.last_snapshot_id.lock()
    }

    /// Returns the first storage error, if any.
    pub fn first_error(&self) -> Option<String> {
        self.first_failure.lock().clone()
    }

    /// Reads a sealed tree blob. The whole pack is read and cached, because its neighbours are usually needed next and
    /// the storage may be remote.
    pub fn read_tree(&self, pack: &Id, offset: u32, length: u32) -> io::Result<Bytes> {
        let from = offset as usize;
        let to = offset as usize + length as usize;
        let mut packs = self.packs.lock(); // held during the read: other threads want the same pack
        let cached = packs
            .iter()
            .position(|(id, _)| id == pack)
            .and_then(|at| packs.remove(at));
        let content = match cached {
            Some((_, content)) => Ok(content),
            None if to > PACK_CACHE_MAX => Err(io::ErrorKind::FileTooLarge.into()),
            None => self.storage.read(Kind::Pack, pack),
        };
        let Some(content) = content.ok().filter(|content| content.len() >= to) else {
            drop(packs);
            return self
                .storage
                .read_part(Kind::Pack, pack, offset.into(), length as usize); // yields the blob or the real error
        };
        let tree = content.slice(from..to);
        packs.push_back((*pack, content));
        while packs.len() > 1
            && packs
                .iter()
                .map(|(_, content)| content.len())
                .sum::<usize>()
                > PACK_CACHE_MAX
        {
            packs.pop_front();
        }
        Ok(tree)
    }

    fn record_error<T>(&self, result: io::Result<T>) -> RusticResult<T> {
        result.map_err(|error| {
            self.first_failure
                .lock()
                .get_or_insert_with(|| error.to_string());
            RusticError::with_source(ErrorKind::Backend, "repository storage error", error)
        })
    }

    fn refuse<T>(&self, reason: &str) -> RusticResult<T> {
        self.record_error(Err(io::Error::other(reason.to_owned())))
    }

    fn check_cancelled(&self) -> RusticResult<()> {
        if self.cancelled.load(Ordering::Relaxed) {
            self.refuse("cancelled")
        } else {
            Ok(())
        }
    }
}

impl ReadBackend for StorageGuard {
    fn location(&self) -> String {
        self.storage.location()
    }

    fn list_with_size(&self, tpe: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let mut found = self.record_error(self.storage.list(kind(tpe)))?;
        if tpe == FileType::Snapshot {
            found.extend(
                self.pending_snapshots
                    .lock()
                    .iter()
                    .map(|(id, content)| (*id, content.len() as u64)),
            );
        }
        let sized = |(id, size): (Id, u64)| match u32::try_from(size) {
            Ok(size) => Ok((id, size)),
            Err(_) => self.refuse(&format!(
                "{}/{} is too large to be a repository file",
                tpe.dirname(),
                id.to_hex().as_str()
            )),
        };
        found.into_iter().map(sized).collect()
    }

    fn read_full(&self, tpe: FileType, id: &Id) -> RusticResult<Bytes> {
        if tpe == FileType::Snapshot
            && let Some(pending) = self.pending_snapshots.lock().get(id)
        {
            return Ok(pending.clone());
        }
        self.check_cancelled()?;
        self.record_error(self.storage.read(kind(tpe), id))
    }

    fn read_partial(
        &self,
        tpe: FileType,
        id: &Id,
        cacheable: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        self.check_cancelled()?;
        self.record_error(match kind(tpe) {
            Kind::Pack if cacheable => self.read_tree(id, offset, length), // only tree blobs are marked cacheable
            kind => self
                .storage
                .read_part(kind, id, u64::from(offset), length as usize),
        })
    }

    fn warmup_path(&self, tpe: FileType, id: &Id) -> String {
        format!("{}/{}", tpe.dirname(), id.to_hex().as_str())
    }
}

impl WriteBackend for StorageGuard {
    fn create(&self) -> RusticResult<()> {
        self.record_error(self.storage.create())
    }

    fn write_bytes(
        &self,
        tpe: FileType,
        id: &Id,
        _cacheable: bool,
        content: BytesList,
    ) -> RusticResult<()> {
        self.check_cancelled()?;
        let parts = content.into_vec();
        if tpe == FileType::Snapshot {
            if !self.snapshots_allowed.load(Ordering::Acquire) {
                self.pending_snapshots
                    .lock()
                    .insert(*id, parts.concat().into());
                return Ok(());
            }
            self.record_error(self.storage.write(Kind::Snapshot, id, parts))?;
            *self.last_snapshot_id.lock() = Some(*id);
            return Ok(());
        }
        self.record_error(self.storage.write(kind(tpe), id, parts))
    }

    fn remove(&self, tpe: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        if !self.removals_allowed.load(Ordering::Acquire) {
            return self.refuse("only a prune can delete data from a repository");
        }
        self.record_error(self.storage.remove(kind(tpe), id))
    }
}
