//! Test helpers shared by several modules.

use std::fmt::{self, Debug, Formatter};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use optimus_common::backup::{
    BackupFailure, BackupParams, BackupSource, CreatedSnapshot, FreezeParams, RepositoryConfig,
};
use optimus_common::secret::SecretValue;
use rustic_core::Id;

use crate::engine::Engine as _;
use crate::restic::Restic;
use crate::storage::local::LocalStorage;
use crate::storage::{Kind, Storage, WalFile};

pub fn open(repository: &Path, storage: Arc<dyn Storage>) -> Result<Restic, BackupFailure> {
    let config = RepositoryConfig::in_directory(
        repository,
        SecretValue::new("secret".to_owned()).expect("the password is a valid secret value"),
    );
    Restic::open(&config, storage, true, Arc::default())
}

/// Backs up a directory as `/data`.
pub fn back_up(
    data: PathBuf,
    repository: &Path,
    storage: Arc<dyn Storage>,
    freeze: Option<FreezeParams>,
) -> Result<CreatedSnapshot, BackupFailure> {
    open(repository, storage)?.backup(&params(data, freeze))
}

pub fn params(data: PathBuf, freeze: Option<FreezeParams>) -> BackupParams {
    BackupParams {
        id: String::new(),
        workload: "shop/prod/db".into(),
        host: "host-1".into(),
        sources: vec![BackupSource {
            name: "data".into(),
            path: data,
        }],
        may_create: true,
        freeze,
        wal: None,
        tolerate: vec![],
        suspect: false,
        exclude: vec![],
        online: None,
    }
}

/// The storage calls that a test can observe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// A write or a partial read is about to begin.
    Transfer(Kind),
    Read(Kind),
    /// A listing has been made, and is about to be returned.
    Listed(Kind),
    ListWal,
}

struct HookedStorage<F> {
    inner: LocalStorage,
    on_access: F,
}

/// Local storage that calls `hook` for each access. The hook may block or panic.
pub fn observed_storage(
    directory: &Path,
    hook: impl Fn(Access) + Send + Sync + 'static,
) -> Arc<dyn Storage> {
    Arc::new(HookedStorage {
        inner: LocalStorage::new(directory),
        on_access: hook,
    })
}

/// Local storage that calls `hook` before each write or partial read.
pub fn hooked_storage(
    directory: &Path,
    hook: impl Fn(Kind) + Send + Sync + 'static,
) -> Arc<dyn Storage> {
    observed_storage(directory, move |access| {
        if let Access::Transfer(kind) = access {
            hook(kind);
        }
    })
}

/// Local storage that calls `list` before listing a WAL archive.
pub fn slow_to_list(directory: &Path, list: impl Fn() + Send + Sync + 'static) -> Arc<dyn Storage> {
    observed_storage(directory, move |access| {
        if access == Access::ListWal {
            list();
        }
    })
}

impl<F> Debug for HookedStorage<F> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<F: Fn(Access) + Send + Sync + 'static> Storage for HookedStorage<F> {
    fn location(&self) -> String {
        self.inner.location()
    }

    fn create(&self) -> io::Result<()> {
        self.inner.create()
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        let files = self.inner.list(kind);
        (self.on_access)(Access::Listed(kind));
        files
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        (self.on_access)(Access::Read(kind));
        self.inner.read(kind, id)
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        (self.on_access)(Access::Transfer(kind));
        self.inner.read_part(kind, id, offset, length)
    }

    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        (self.on_access)(Access::Transfer(kind));
        self.inner.write(kind, id, content)
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.inner.remove(kind, id)
    }

    fn sweep(&self) -> io::Result<()> {
        self.inner.sweep()
    }

    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        (self.on_access)(Access::ListWal);
        self.inner.list_wal(name)
    }

    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        self.inner.read_wal(name, file)
    }

    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()> {
        self.inner.write_wal(name, file, content)
    }

    fn remove_wal(&self, name: &str, file: &WalFile) -> io::Result<()> {
        self.inner.remove_wal(name, file)
    }
}
