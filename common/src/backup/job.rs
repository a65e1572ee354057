//! The job that an agent gives its backup worker process.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::BackupLimits;
use crate::ids::RunId;
use crate::secret::SecretValue;
use crate::time::{Span, Timestamp};

/// The hidden `optimus` subcommand that runs the backup worker.
pub const WORKER_SUBCOMMAND: &str = "backup-worker";

/// The input of the backup worker: one task on one repository.
#[derive(Debug, Serialize, Deserialize)]
pub struct WorkerJob {
    pub repository: RepositoryConfig,
    pub task: WorkerTask,
}

/// The location and credentials of a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryConfig {
    /// The storage location of the repository.
    #[serde(rename = "site")]
    pub storage: RepositoryStorage,
    #[serde(serialize_with = "crate::secret::sent")]
    pub password: SecretValue,
    /// Previous passwords that the repository may still use.
    #[serde(default)]
    #[serde(rename = "former", serialize_with = "crate::secret::sent")]
    pub previous_passwords: Vec<SecretValue>,
    /// Gives the holder of the recovery key access. It is added to the repository if missing.
    #[serde(default)]
    pub recovery: Option<DerivedRecoveryKey>,
    /// See [`AttachedAccess::keys`](super::AttachedAccess::keys).
    #[serde(default)]
    pub attached_keys: Vec<DerivedRecoveryKey>,
    /// Nothing is written to the repository, not even a lock.
    #[serde(default)]
    pub read_only: bool,
    /// The resource limits of the operation.
    #[serde(rename = "share", default)]
    pub limits: BackupLimits,
    /// See [`BackupRequest::lost`](super::BackupRequest::abandoned_runs).
    #[serde(rename = "lost", default)]
    pub abandoned_runs: Vec<RunId>,
}

impl RepositoryConfig {
    pub fn new(storage: RepositoryStorage, password: SecretValue) -> Self {
        RepositoryConfig {
            storage,
            password,
            previous_passwords: vec![],
            recovery: None,
            attached_keys: vec![],
            read_only: false,
            limits: BackupLimits::default(),
            abandoned_runs: vec![],
        }
    }

    pub fn in_directory(directory: impl Into<PathBuf>, password: SecretValue) -> Self {
        RepositoryConfig::new(RepositoryStorage::Directory(directory.into()), password)
    }
}

/// The storage location of a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepositoryStorage {
    /// A directory on this host.
    Directory(PathBuf),
    /// A directory in which this host stores backups for other nodes. Deleted files are retained for a while.
    #[serde(rename = "kept")]
    Hosted(PathBuf),
    S3(S3Location),
    /// Another node, reached through a socket in the directory `socket`.
    Node {
        name: String,
        socket: PathBuf,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct S3Location {
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    /// The key prefix, including the trailing slash.
    pub prefix: String,
    pub credentials: S3Credentials,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum S3Credentials {
    /// An access key, with a session token if it is temporary.
    Key {
        #[serde(serialize_with = "crate::secret::sent")]
        id: SecretValue,
        #[serde(serialize_with = "crate::secret::sent")]
        secret: SecretValue,
        #[serde(serialize_with = "crate::secret::sent")]
        token: Option<SecretValue>,
    },
    /// The temporary credentials of the host's role.
    Role(RoleEndpoint),
}

/// The service that issues the credentials of a host's role.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoleEndpoint {
    /// The base URL of the EC2 instance metadata service (IMDSv2).
    Ec2 { url: String },
    /// A container credentials endpoint and its authorization token. The file takes precedence.
    Container {
        url: String,
        #[serde(serialize_with = "crate::secret::sent")]
        token: Option<SecretValue>,
        token_file: Option<PathBuf>,
    },
}

/// The scrypt hash of the recovery key. It is enough to grant the key's holder access, but does not reveal the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DerivedRecoveryKey {
    /// Base64, 64 bytes.
    pub salt: String,
    /// Base64, 64 bytes.
    #[serde(serialize_with = "crate::secret::sent")]
    pub derived: SecretValue,
}

/// The task in a [`WorkerJob`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerTask {
    Backup(BackupParams),
    /// Lists all snapshots.
    Snapshots,
    /// Lists a directory in a snapshot.
    List {
        snapshot: String,
        path: String,
    },
    Restore(RestoreParams),
    /// Checks that all data referenced by the snapshots exists. If `subset` is set, also reads and verifies that subset
    /// of the data.
    Check {
        #[serde(rename = "part")]
        subset: Option<DataSubset>,
        /// ID prefixes of the snapshots that the repository must have.
        #[serde(default)]
        expected: Vec<String>,
    },
    /// Removes snapshots, and eventually the data that only they referenced.
    Forget {
        snapshots: Vec<String>,
        /// How long to retain unreferenced data.
        #[serde(rename = "hold")]
        retain_for: Span,
        /// The name of a WAL archive stored with the snapshots, and the time of the oldest backup that needs it.
        #[serde(rename = "log", default)]
        wal: Option<(String, Timestamp)>,
        /// Whether no snapshot will remain. If so, the last one's data is removed too.
        #[serde(default)]
        last: bool,
    },
    Usage {
        /// The name of a WAL archive stored with the snapshots.
        wal: String,
    },
    Copy(CopyParams),
    /// Collects WAL files that have not been handed to the agent.
    #[serde(rename = "take")]
    CollectWal(CollectWalParams),
    /// Makes the PostgreSQL databases in `volumes` start a timeline that is not in the archive.
    ForkWal {
        volumes: Vec<PathBuf>,
        wal_dir: PathBuf,
        /// See [`ReplayParams::remote_name`].
        remote_name: Option<String>,
    },
    Inspect {
        inspection: super::Inspection,
        /// A directory for temporary files.
        scratch: PathBuf,
    },
    /// Enables archiving into `wal_dir` with the repository's WAL key, without a backup.
    StartWal {
        wal_dir: PathBuf,
        /// See [`BackupParams::may_create`].
        may_create: bool,
    },
    /// Fails unless the WAL beside the repository leads from the workload's newest backup through the promotion of the
    /// primary in `volume`.
    CheckHandover {
        workload: String,
        volume: PathBuf,
    },
}

/// Parameters for collecting WAL files that have not been handed to the agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CollectWalParams {
    /// The directory in which a containerized replica leaves WAL files. Collected files are removed from it.
    #[serde(default)]
    pub inbox: Option<PathBuf>,
    /// Volumes with PostgreSQL data. The WAL that the server has not yet archived is copied and left in place.
    #[serde(default)]
    pub volumes: Vec<PathBuf>,
    /// The WAL archive directory.
    #[serde(rename = "log")]
    pub wal_dir: PathBuf,
    /// The database's system identifier, for files that do not contain it.
    pub system: u64,
    /// Files archived before this time are stored elsewhere and are removed from this archive.
    #[serde(default)]
    pub clear_before: Option<Timestamp>,
}

/// A continuous WAL task that runs until the worker's stdin is closed.
///
/// The worker writes an [`UnarchivedChanges`](super::UnarchivedChanges) as a line of JSON when changes are at risk, and `null` once they are
/// safe.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContinuousTask {
    /// Archives the changes in SQLite databases.
    Sqlite(WalWatchParams),
    /// Archives the WAL that a PostgreSQL server has not yet handed over.
    Postgres(WalWatchParams),
    /// Ships the WAL archive to another destination as it grows. Also writes `null` when it first catches up.
    #[serde(rename = "log")]
    ShipWal(WalShippingParams),
}

/// Parameters for continuously archiving the changes of databases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalWatchParams {
    /// The WAL archive directory.
    #[serde(rename = "log")]
    pub wal_dir: PathBuf,
    /// The volumes to search for databases.
    pub volumes: Vec<BackupSource>,
    /// See [`CollectWalParams::inbox`].
    #[serde(default)]
    pub inbox: Option<PathBuf>,
    /// Whether the archive's key belongs to a repository that is not on this node.
    #[serde(default)]
    pub has_remote_key: bool,
    /// Whether the archive is in a policy's directory, whose disk may be unmounted.
    #[serde(default)]
    pub may_unmount: bool,
    /// Identifies this node in the archive's [`crate::wal::CONFIRMED_FILE`].
    #[serde(default)]
    pub writer: String,
    /// Set for a single look at stopped SQLite databases. It ignores those that have not changed since a restore, and
    /// reports the time of the newest write that it cannot archive.
    #[serde(default)]
    pub is_status_check: bool,
}

/// Parameters for shipping a WAL archive to a repository's location.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WalShippingParams {
    /// The local WAL archive directory.
    #[serde(rename = "log")]
    pub wal_dir: PathBuf,
    /// The archive's name at the destination, which is the name of its workload.
    pub name: String,
    /// The storage location of the destination repository.
    #[serde(rename = "site")]
    pub storage: RepositoryStorage,
    /// Time of the oldest backup at the destination that the WAL continues.
    pub from: Timestamp,
    /// Maximum rate in bytes per second.
    #[serde(default)]
    pub rate: Option<u64>,
}

/// Parameters for copying snapshots to another repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CopyParams {
    pub snapshots: Vec<String>,
    /// The destination repository.
    pub to: RepositoryConfig,
    pub may_create: bool,
    /// See [`BackupParams::workload`]. The workload's WAL since its newest backup is copied too.
    #[serde(default)]
    pub workload: String,
}

/// Subset `number` of a repository's data, out of `total` subsets and counting from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSubset {
    pub number: u32,
    /// The total number of subsets.
    #[serde(rename = "of")]
    pub total: u32,
}

/// Parameters for creating a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupParams {
    /// An idempotency key. If a snapshot with this ID exists, it is returned instead of creating another.
    #[serde(default)]
    pub id: String,
    /// The workload that owns the data, such as `shop/prod/db`. Stored as the snapshot's tag.
    pub workload: String,
    /// The snapshot's host.
    pub host: String,
    pub sources: Vec<BackupSource>,
    /// Create the repository if it is missing. This must be false once it has existed, because an unmounted disk looks
    /// the same.
    #[serde(default)]
    pub may_create: bool,
    /// The cgroups to freeze during the final pass.
    #[serde(default)]
    pub freeze: Option<FreezeParams>,
    /// The WAL archive directory that continues this backup. Files that arrive there from now on are retained.
    #[serde(default)]
    pub wal: Option<PathBuf>,
    /// Snapshot paths under which unreadable files may be skipped.
    #[serde(default)]
    pub tolerate: Vec<String>,
    /// Files to exclude. An excluded directory is stored empty.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Set if the first source is a managed database that keeps running.
    #[serde(default)]
    pub online: Option<OnlineMethod>,
    /// Set if a restore is incomplete. The snapshot records this for clusters that have no record of the backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspect: bool,
}

/// How the backup of a running database becomes consistent without a freeze.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnlineMethod {
    /// The files are read in PostgreSQL's backup mode. A connection to the socket `session` is a `psql` session.
    Postgres { session: PathBuf },
    /// MariaDB's own backup replaces the data directory. It is read from the socket `stream`, in chunks that each start
    /// with their length (u32, little endian). An empty chunk ends a complete backup.
    Mariadb { stream: PathBuf },
}

/// A directory to back up, and its top-level name in the snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSource {
    pub name: String,
    pub path: PathBuf,
}

/// Parameters for freezing a workload during a backup's final pass.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreezeParams {
    pub switches: Vec<FreezeSwitch>,
    /// After this time, the cgroups are thawed and the backup fails.
    #[serde(rename = "at_most")]
    pub timeout: Span,
    /// A path through which the worker requests the current set of cgroups, since replicas come and go during hours of
    /// reading. The worker creates an empty file, and the agent replaces it with the switches or the reason why there
    /// are none.
    #[serde(rename = "now", default)]
    pub refresh_path: Option<PathBuf>,
}

/// A cgroup control file that freezes and thaws the group, or that lifts one of the worker's limits during the freeze.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreezeSwitch {
    pub file: PathBuf,
    /// The value to write to `file` to freeze.
    pub frozen: String,
    /// The value to write to `file` to thaw.
    pub thawed: String,
    /// The file that reports the state. It contains `reached` once the whole group is frozen. If empty, the worker does
    /// not wait.
    pub state: PathBuf,
    pub reached: String,
}

/// Parameters for restoring a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreParams {
    pub snapshot: String,
    /// The snapshot paths to restore. If empty, everything is restored.
    #[serde(default)]
    pub paths: Vec<String>,
    /// The directory to restore into. It is created if missing and must be empty.
    pub target: PathBuf,
    /// Report what would be restored without writing anything.
    #[serde(default)]
    pub dry_run: bool,
    #[serde(default)]
    pub replay: Option<ReplayParams>,
    /// Sync all data to disk before finishing. For temporary data this would only slow down other I/O.
    #[serde(default)]
    pub durable: bool,
}

/// Parameters for replaying the WAL on top of a restored database.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplayParams {
    /// The local WAL archive directory. Files fetched from a remote archive are stored here.
    pub wal: PathBuf,
    pub until: Timestamp,
    /// The archive's name at the repository's location, if that is remote.
    #[serde(rename = "far", default)]
    pub remote_name: Option<String>,
    /// Whether the restored database will continue to archive into this directory.
    #[serde(rename = "goes_on", default)]
    pub continues_archiving: bool,
    /// The target already has the snapshot's files, so only the replay is prepared.
    #[serde(default)]
    pub is_data_restored: bool,
    /// Also read every file that was archived after this time, and fail if one is damaged.
    #[serde(default)]
    pub verify_since: Option<Timestamp>,
    /// Report a gap if the archive ends before this file.
    #[serde(default)]
    pub expected_end: Option<super::ArchivedWal>,
    /// The last time at which a SQLite database was known to have changes that could not be archived.
    #[serde(default)]
    pub unarchived_at: Option<Timestamp>,
    /// Stop just before this transaction. `until` is then the time of its commit.
    #[serde(default)]
    pub before: Option<super::TransactionId>,
    /// In a dry run, list these transactions.
    #[serde(default)]
    pub timeline: Option<Box<super::TimelineQuery>>,
}

impl ReplayParams {
    /// Returns the parameters for a database that will not archive into `wal`.
    pub fn new(wal: PathBuf, remote_name: Option<String>, until: Timestamp) -> Self {
        ReplayParams {
            wal,
            until,
            remote_name,
            continues_archiving: false,
            is_data_restored: false,
            verify_since: None,
            expected_end: None,
            unarchived_at: None,
            before: None,
            timeline: None,
        }
    }
}
