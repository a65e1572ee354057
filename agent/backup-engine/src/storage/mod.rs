//! Storage backends for repository files. They treat the contents as opaque.
//!
//! A repository has six kinds of file. All but `config` and the locks are named by the SHA-256 of their content and
//! never change, so a backend only has to list, read, create and remove. It must report every failure: an incomplete
//! listing makes `prune` delete data that is needed.

pub mod append_only_server;
pub(crate) mod discovery;
pub mod local;
mod node;
pub(crate) mod read_only;
mod s3;
pub mod ship;
pub(crate) mod stale_writers;
pub mod throttle;
pub mod wal_files;
mod wire;

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use optimus_common::backoff::Backoff;
use optimus_common::backup::{BackupFailure, FailureKind, RepositoryStorage};
use optimus_common::time::{Span, Timestamp};
use rand::RngExt as _;
use rustic_core::Id;
use serde::{Deserialize, Serialize};

pub use self::s3::objects::{BucketRisks, ObjectStore};
use self::throttle::Throttle;

/// Attempts per network request, spanning about 90 seconds.
const MAX_ATTEMPTS: u32 = 10;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(15));

/// The kinds of file in a restic repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Config,
    Key,
    Snapshot,
    Index,
    Pack,
    Lock,
}

impl Kind {
    /// All kinds except locks.
    pub const PERSISTENT: [Kind; 5] = [
        Kind::Config,
        Kind::Key,
        Kind::Snapshot,
        Kind::Index,
        Kind::Pack,
    ];

    pub fn dir(self) -> &'static str {
        match self {
            Kind::Config => "config",
            Kind::Key => "keys",
            Kind::Snapshot => "snapshots",
            Kind::Index => "index",
            Kind::Pack => "data",
            Kind::Lock => "locks",
        }
    }

    /// Returns a file's path in restic's repository layout.
    fn path(self, id: &Id) -> String {
        let name = id.to_hex();
        match self {
            Kind::Config => "config".to_owned(),
            Kind::Pack => format!("data/{}/{}", &name[..2], &*name),
            kind => format!("{}/{}", kind.dir(), &*name),
        }
    }
}

/// A file in a WAL archive. Archives are stored beside a repository, not in it. [`optimus_common::wal`] describes the
/// layout.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WalFile {
    /// Time of archiving, by the clock of the database's node.
    pub at: Timestamp,
    pub path: String,
    pub size: u64,
}

/// Describes a destination whose repository is missing.
pub(crate) fn no_repository(storage: &dyn Storage) -> String {
    let location = storage.location();
    let advice = match location.starts_with("s3://") {
        true => "check its address, and whether its objects were deleted",
        false => "check that its disk is mounted, or use a new directory if it was erased",
    };
    format!(
        "{} in {location}; {advice}",
        optimus_common::backup::NO_REPOSITORY
    )
}

/// Storage for one repository.
pub trait Storage: Debug + Send + Sync + 'static {
    /// Human-readable location.
    fn location(&self) -> String;
    /// Prepares the storage for a new repository.
    fn create(&self) -> io::Result<()>;
    /// Lists every file of a kind with its size. Fails rather than return a partial list.
    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>>;
    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes>;
    /// Reads exactly `length` bytes.
    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes>;
    /// Creates a file atomically and durably. An existing file is left unchanged, which is an error for `config`.
    /// `content` is taken by value so that its buffers can be reused while the disk syncs.
    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()>;
    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()>;
    /// Removes temporary files left by dead writers. Must not run concurrently with writes.
    fn sweep(&self) -> io::Result<()>;
    /// Minimum time for which unneeded data is retained, whatever a prune requests.
    fn min_retention(&self) -> Span {
        Span(0)
    }

    /// Lists all files of a workload's WAL archive, which need not exist. Fails rather than return a partial list.
    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>>;
    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes>;
    /// Like [`Storage::write`], but fails if the file exists with different content.
    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()>;
    fn remove_wal(&self, name: &str, file: &WalFile) -> io::Result<()>;
}

/// Opens the storage of a backup destination.
pub fn open(destination: &RepositoryStorage) -> io::Result<Arc<dyn Storage>> {
    open_throttled(destination, None)
}

/// Like [`open`], but limits uploads to remote storage to `rate` bytes per second.
pub fn open_throttled(
    destination: &RepositoryStorage,
    rate: Option<u64>,
) -> io::Result<Arc<dyn Storage>> {
    let throttle = Throttle::new(rate);
    Ok(match destination {
        RepositoryStorage::Directory(path) => Arc::new(local::LocalStorage::new(path)),
        RepositoryStorage::Hosted(path) => Arc::new(local::LocalStorage::with_trash(path)),
        RepositoryStorage::S3(destination) => Arc::new(s3::S3Storage::new(destination, throttle)?),
        RepositoryStorage::Node { name, socket } => {
            Arc::new(node::NodeStorage::new(name, socket, throttle))
        }
    })
}

/// Retry delays: exponential backoff with jitter.
fn retry_delays() -> impl Iterator<Item = Duration> {
    (0..MAX_ATTEMPTS - 1).map(|n| BACKOFF.delay(n).mul_f64(rand::rng().random_range(0.7..1.3)))
}

/// Converts a storage error to the failure that is reported to the requester.
pub(crate) fn storage_failed(error: impl std::fmt::Display) -> BackupFailure {
    BackupFailure::new(
        FailureKind::Storage,
        format!("repository storage error: {error}"),
    )
}
