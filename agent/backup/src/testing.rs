//! Test helpers shared by several modules.

use std::fmt::{self, Debug, Formatter};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use optimus_common::backup::{Backup, Failure, Freeze, Made, Repository, Source};
use optimus_common::secret::SecretValue;
use rustic_core::Id;

use crate::engine::Engine as _;
use crate::restic::Restic;
use crate::storage::local::Local;
use crate::storage::{Kind, LogFile, Storage};

pub fn open(repository: &Path, storage: Arc<dyn Storage>) -> Result<Restic, Failure> {
    let at = Repository::in_directory(repository, SecretValue::new("secret".to_owned()).expect("it is a word"));
    Restic::open(&at, storage, true, Arc::default())
}

/// Backs up a directory as `/data`.
pub fn back_up(data: PathBuf, repository: &Path, storage: Arc<dyn Storage>, freeze: Option<Freeze>) -> Result<Made, Failure> {
    open(repository, storage)?.backup(&Backup {
        id: String::new(),
        workload: "shop/prod/db".into(),
        host: "host-1".into(),
        sources: vec![Source { name: "data".into(), path: data }],
        may_create: true,
        freeze,
        wal: None,
        tolerate: vec![],
        exclude: vec![],
    })
}

struct Watched<F> {
    there: Local,
    hear: F,
    list: Option<Box<dyn Fn() + Send + Sync>>,
}

/// Local storage that calls `hook` before each write or partial read. The hook may block or panic.
pub fn watched(directory: &Path, hear: impl Fn(Kind) + Send + Sync + 'static) -> Arc<dyn Storage> {
    Arc::new(Watched { there: Local::new(directory), hear, list: None })
}

/// Local storage that calls `list` before listing a WAL archive. The hook may block.
pub fn slow_to_list(directory: &Path, list: impl Fn() + Send + Sync + 'static) -> Arc<dyn Storage> {
    Arc::new(Watched { there: Local::new(directory), hear: |_: Kind| (), list: Some(Box::new(list)) })
}

impl<F> Debug for Watched<F> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.there.fmt(f)
    }
}

impl<F: Fn(Kind) + Send + Sync + 'static> Storage for Watched<F> {
    fn location(&self) -> String {
        self.there.location()
    }

    fn create(&self) -> io::Result<()> {
        self.there.create()
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        self.there.list(kind)
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        self.there.read(kind, id)
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        (self.hear)(kind);
        self.there.read_part(kind, id, offset, length)
    }

    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        (self.hear)(kind);
        self.there.write(kind, id, content)
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.there.remove(kind, id)
    }

    fn sweep(&self) -> io::Result<()> {
        self.there.sweep()
    }

    fn log(&self, name: &str) -> io::Result<Vec<LogFile>> {
        if let Some(list) = &self.list {
            list();
        }
        self.there.log(name)
    }

    fn read_log(&self, name: &str, file: &LogFile) -> io::Result<Bytes> {
        self.there.read_log(name, file)
    }

    fn write_log(&self, name: &str, file: &LogFile, content: Bytes) -> io::Result<()> {
        self.there.write_log(name, file, content)
    }

    fn remove_log(&self, name: &str, file: &LogFile) -> io::Result<()> {
        self.there.remove_log(name, file)
    }
}
