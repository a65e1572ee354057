//! A view of a repository that changes nothing in it, so that read-only credentials are enough.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::Id;

use super::{Kind, Storage, WalFile};

/// Refuses all writes. Locks exist only in memory, so those of a lost cluster do not delay a restore.
#[derive(Debug)]
pub struct ReadOnlyStorage {
    inner: Arc<dyn Storage>,
    locks: Mutex<BTreeMap<Id, Bytes>>,
}

impl ReadOnlyStorage {
    pub fn wrap(inner: Arc<dyn Storage>) -> Arc<dyn Storage> {
        Arc::new(ReadOnlyStorage {
            inner,
            locks: Mutex::default(),
        })
    }

    fn refuse(&self) -> io::Result<()> {
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("{} is attached read-only", self.location()),
        ))
    }
}

impl Storage for ReadOnlyStorage {
    fn location(&self) -> String {
        self.inner.location()
    }

    fn create(&self) -> io::Result<()> {
        self.refuse()
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        if kind != Kind::Lock {
            return self.inner.list(kind);
        }
        let locks = self.locks.lock();
        let sized = locks.iter().map(|(id, lock)| (*id, lock.len() as u64));
        Ok(sized.collect())
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        if kind != Kind::Lock {
            return self.inner.read(kind, id);
        }
        let lock = self.locks.lock().get(id).cloned();
        lock.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        self.inner.read_part(kind, id, offset, length)
    }

    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        if kind != Kind::Lock {
            return self.refuse();
        }
        self.locks.lock().insert(*id, content.concat().into());
        Ok(())
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        if kind != Kind::Lock {
            return self.refuse();
        }
        self.locks.lock().remove(id);
        Ok(())
    }

    fn sweep(&self) -> io::Result<()> {
        self.refuse()
    }

    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        self.inner.list_wal(name)
    }

    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        self.inner.read_wal(name, file)
    }

    fn write_wal(&self, _: &str, _: &WalFile, _: Bytes) -> io::Result<()> {
        self.refuse()
    }

    fn remove_wal(&self, _: &str, _: &WalFile) -> io::Result<()> {
        self.refuse()
    }
}
