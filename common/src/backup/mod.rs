//! Backup messages from servers to agents, and between an agent and its backup worker process.
//!
//! A server sends a [`BackupRequest`] that names volumes. The agent resolves their paths and gives its worker a
//! [`WorkerJob`]. The worker reads the job as one line of JSON on stdin and writes one line of JSON per
//! [`BackupEvent`], ending with [`BackupEvent::Done`] or [`BackupEvent::Failed`]. The agent and the worker are the same
//! build, so their messages need no version compatibility. Secrets are passed only in the job.

pub mod destination;
pub mod directory;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::{Name, RunId, WorkloadKey};
use crate::secret::SecretValue;
use crate::spec::Io;
use crate::time::{Span, Timestamp};
use crate::units::Millicores;

/// Maximum number of files listed in a failure.
pub const PROBLEMS_MAX: usize = 20;
/// Maximum number of entries in a directory listing.
pub const ENTRIES_MAX: usize = 5000;

/// The hidden `optimus` subcommand that runs the backup worker.
pub const WORKER_SUBCOMMAND: &str = "backup-worker";

/// A server's request to an agent to perform a backup operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupRequest {
    /// Makes the request idempotent: an agent that knows this ID reports the operation's progress instead of starting
    /// it again.
    pub id: RunId,
    /// The run number, used to name what the operation creates.
    pub number: u64,
    pub workload: WorkloadKey,
    /// The repository's [`destination`]. If unset, the agent's default directory is used.
    #[serde(default)]
    pub to: Option<String>,
    /// The means of access, if the destination is not a local directory.
    #[serde(default)]
    pub way: Option<RepositoryAccess>,
    /// The destination of the workload's WAL under its current policy, in the same format as `to`.
    #[serde(default)]
    pub log_to: Option<String>,
    /// Whether this is the first backup to the destination.
    #[serde(default)]
    pub first: bool,
    #[serde(serialize_with = "crate::secret::sent")]
    pub password: SecretValue,
    /// Previous passwords, newest first. A repository switches to the current password when it is next opened.
    #[serde(default)]
    #[serde(serialize_with = "crate::secret::sent")]
    pub former: Vec<SecretValue>,
    #[serde(default)]
    pub recovery: Option<DerivedRecoveryKey>,
    #[serde(default)]
    pub share: BackupLimits,
    /// The workload's runs that were recorded as failed or cancelled. Any snapshot that one of them still created is
    /// removed.
    #[serde(default)]
    pub lost: Vec<RunId>,
    /// Whether the operation was cancelled. An agent that is working on it stops and leaves the existing data in place.
    #[serde(default)]
    pub called_off: bool,
    pub task: BackupOperation,
}

/// Resource limits for backup operations. An unset field means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupLimits {
    /// Upload rate to a remote repository, in bytes per second.
    #[serde(default)]
    pub rate: Option<u64>,
    /// CPU limit on the node. Restores are exempt, because a user is waiting for them or measuring how long they take.
    #[serde(default)]
    pub cpu: Option<Millicores>,
    /// I/O limits on the disk that holds the volumes. Restores are exempt, as for `cpu`.
    #[serde(default)]
    pub io: Io,
}

/// The means by which a node accesses a repository that is not in one of its local directories.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepositoryAccess {
    /// Directly, with this S3 access key.
    Key {
        #[serde(serialize_with = "crate::secret::sent")]
        id: SecretValue,
        #[serde(serialize_with = "crate::secret::sent")]
        secret: SecretValue,
    },
    /// Relayed through the servers to the node that hosts the repository.
    Servers,
    /// Locally, because this node hosts the repository for other nodes.
    Here,
}

/// The operation in a [`BackupRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupOperation {
    Backup {
        volumes: Vec<Name>,
        /// Absolute paths of host directories.
        #[serde(default)]
        directories: Vec<String>,
        /// Hook commands to run in a replica before and after the backup. Empty means no hook.
        #[serde(default)]
        pre: Vec<String>,
        #[serde(default)]
        post: Vec<String>,
        /// If set, the workload's replicas are frozen for at most this long while the final changes are read.
        #[serde(default)]
        freeze: Option<Span>,
        /// Archive the database's WAL from this backup onwards, for point-in-time recovery.
        #[serde(default)]
        continuous: bool,
        /// Back up the output of this command, run in a replica, instead of volumes.
        #[serde(default)]
        dump: Vec<String>,
        /// See [`BackupParams::tolerate`].
        #[serde(default)]
        tolerate: Vec<String>,
        #[serde(default)]
        exclude: Vec<String>,
    },
    List {
        snapshot: String,
        path: String,
    },
    Restore {
        snapshot: String,
        paths: Vec<String>,
        /// The volumes in the backup.
        #[serde(default)]
        volumes: Vec<Name>,
        #[serde(default)]
        directories: Vec<String>,
        /// Replace the data in the existing volumes. The workload must be stopped.
        in_place: bool,
        dry_run: bool,
        /// Replay the database's WAL up to this time.
        #[serde(default)]
        until: Option<Timestamp>,
        /// Feed the backup to a command in a replica instead of restoring volumes.
        #[serde(default)]
        load: Option<DumpCommands>,
        /// The environment in which to create the new volumes, if not in place. Defaults to the workload's own.
        #[serde(default)]
        into: Option<Name>,
    },
    /// Reverts an in-place restore. The workload must be stopped.
    Undo {
        restore: RunId,
        #[serde(default)]
        directories: Vec<String>,
    },
    Check {
        part: Option<DataSubset>,
    },
    Forget {
        snapshots: Vec<String>,
        hold: Span,
        /// Time of the oldest backup that remains at the destination. Older WAL there is removed too.
        #[serde(default)]
        oldest: Option<Timestamp>,
        /// Whether the repository will be left without backups of any workload.
        #[serde(default)]
        last: bool,
    },
    Usage,
    /// Copies snapshots to another destination.
    Copy {
        snapshots: Vec<String>,
        to: String,
        #[serde(default)]
        way: Option<RepositoryAccess>,
        /// Whether this is the first copy to the destination.
        first: bool,
    },
    /// Ships a database's WAL to its backup destinations, and reports whether all changes are archived.
    Log {
        volumes: Vec<Name>,
        places: Vec<WalDestination>,
    },
    Drill(DrillParams),
    /// Streams an archive of `path` as [`BackupEvent::Piece`] events.
    Fetch {
        snapshot: String,
        path: String,
    },
}

/// A destination for a database's WAL, which is stored next to the backups that it continues.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WalDestination {
    /// The destination, as written in the policy.
    pub to: String,
    #[serde(default)]
    pub way: Option<RepositoryAccess>,
    /// Time of the oldest backup at the destination that the WAL continues.
    pub from: Timestamp,
}

/// A workload's commands for dumping all of its data to stdout and loading it again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DumpCommands {
    pub dump: Vec<String>,
    pub load: Vec<String>,
}

/// Parameters of a restore drill, which restores a backup to an isolated location, checks it and removes it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrillParams {
    pub snapshot: String,
    /// For a database, also replay the WAL up to this time.
    #[serde(default)]
    pub until: Option<Timestamp>,
    /// A command to run on the restored data, in the same way as a replica of the workload. Empty means no check.
    #[serde(default)]
    pub check: Vec<String>,
    /// The timeout.
    pub within: Span,
}

/// The input of the backup worker: one task on one repository.
#[derive(Debug, Serialize, Deserialize)]
pub struct WorkerJob {
    pub repository: RepositoryConfig,
    pub task: WorkerTask,
}

/// The location and credentials of a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryConfig {
    pub site: RepositoryStorage,
    #[serde(serialize_with = "crate::secret::sent")]
    pub password: SecretValue,
    /// Previous passwords that the repository may still use.
    #[serde(default)]
    #[serde(serialize_with = "crate::secret::sent")]
    pub former: Vec<SecretValue>,
    /// Gives the holder of the recovery key access. It is added to the repository if missing.
    #[serde(default)]
    pub recovery: Option<DerivedRecoveryKey>,
    #[serde(default)]
    pub share: BackupLimits,
    /// See [`BackupRequest::lost`].
    #[serde(default)]
    pub lost: Vec<RunId>,
}

impl RepositoryConfig {
    pub fn new(site: RepositoryStorage, password: SecretValue) -> Self {
        RepositoryConfig { site, password, former: vec![], recovery: None, share: BackupLimits::default(), lost: vec![] }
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
    Kept(PathBuf),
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
    #[serde(serialize_with = "crate::secret::sent")]
    pub key_id: SecretValue,
    #[serde(serialize_with = "crate::secret::sent")]
    pub secret: SecretValue,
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
    /// Checks that all data referenced by the snapshots exists. If `part` is set, also reads and verifies that subset
    /// of the data.
    Check {
        part: Option<DataSubset>,
    },
    /// Removes snapshots, and eventually the data that only they referenced.
    Forget {
        snapshots: Vec<String>,
        /// How long to retain unreferenced data.
        hold: Span,
        /// The name of a WAL archive stored with the snapshots, and the time of the oldest backup that needs it.
        #[serde(default)]
        log: Option<(String, Timestamp)>,
        /// Whether no snapshot will remain. If so, the last one's data is removed too.
        #[serde(default)]
        last: bool,
    },
    Usage,
    Copy(CopyParams),
    Take(CollectWalParams),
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
    pub log: PathBuf,
    /// The database's system identifier, for files that do not contain it.
    pub system: u64,
    /// Files archived before this time are stored elsewhere and are removed from this archive.
    #[serde(default)]
    pub clear_before: Option<Timestamp>,
}

/// A continuous WAL task that runs until the worker's stdin is closed.
///
/// The worker writes an [`UnarchivedChanges`] as a line of JSON when changes are at risk, and `null` once they are
/// safe.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContinuousTask {
    /// Archives the changes in SQLite databases.
    Sqlite(WalWatchParams),
    /// Archives the WAL that a PostgreSQL server has not yet handed over.
    Postgres(WalWatchParams),
    /// Ships the WAL archive to another destination as it grows. Also writes `null` when it first catches up.
    Log(WalShippingParams),
}

/// Parameters for continuously archiving the changes of databases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalWatchParams {
    /// The WAL archive directory.
    pub log: PathBuf,
    /// The volumes to search for databases.
    pub volumes: Vec<BackupSource>,
    /// See [`CollectWalParams::inbox`].
    #[serde(default)]
    pub inbox: Option<PathBuf>,
}

/// Parameters for shipping a WAL archive to a repository's location.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WalShippingParams {
    /// The local WAL archive directory.
    pub log: PathBuf,
    /// The archive's name at the destination, which is the name of its workload.
    pub name: String,
    pub site: RepositoryStorage,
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
    pub to: RepositoryConfig,
    pub may_create: bool,
    /// See [`BackupParams::workload`]. The workload's WAL since its newest backup is copied too.
    #[serde(default)]
    pub workload: String,
}

/// Subset `number` of a repository's data, out of `of` subsets and counting from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSubset {
    pub number: u32,
    pub of: u32,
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
    pub at_most: Span,
    /// A path through which the worker requests the current set of cgroups, since replicas come and go during hours of
    /// reading. The worker creates an empty file, and the agent replaces it with the switches or the reason why there
    /// are none.
    #[serde(default)]
    pub now: Option<PathBuf>,
}

/// A cgroup control file that freezes and thaws the group, or that lifts one of the worker's limits during the freeze.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreezeSwitch {
    pub file: PathBuf,
    pub frozen: String,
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
    #[serde(default)]
    pub far: Option<String>,
    /// Whether the restored database will continue to archive into this directory.
    #[serde(default)]
    pub goes_on: bool,
}

/// A progress update or final result from the backup worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupEvent {
    Progress(Progress),
    /// A chunk of a requested archive. Only the agent sends this, never the worker.
    Piece(#[serde(with = "serde_bytes")] Vec<u8>),
    Done(BackupTaskOutput),
    Failed(BackupFailure),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub files: u64,
    pub bytes: u64,
    /// The total size, if known.
    #[serde(default)]
    pub total_bytes: Option<u64>,
}

/// The result of a successful backup operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupTaskOutput {
    Backup(CreatedSnapshot),
    Snapshots(Vec<SnapshotInfo>),
    Entries {
        entries: Vec<SnapshotEntry>,
        more: bool,
    },
    Restored(RestoreSummary),
    Checked {
        files: u64,
        bytes: u64,
    },
    Forgotten {
        snapshots: u64,
        freed_bytes: u64,
        held_bytes: u64,
    },
    Usage(RepositoryUsage),
    Copied {
        snapshots: Vec<CopiedSnapshot>,
        usage: RepositoryUsage,
    },
    Drilled(DrillSummary),
    /// The number of WAL files that were newly shipped.
    Shipped {
        files: u64,
    },
    /// The state of a WAL archive. Only the agent sends this.
    Logged {
        unsaved: Option<UnarchivedChanges>,
        /// The WAL has no gaps since this time, so only later backups can be replayed to the present. If unset, all
        /// can.
        #[serde(default)]
        begins: Option<Timestamp>,
    },
}

/// Database changes that exist only on the database's own disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnarchivedChanges {
    /// Changes before this time would survive the loss of the disk.
    pub since: Timestamp,
    /// A human-readable reason.
    pub why: String,
}

/// A snapshot that was copied to another repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedSnapshot {
    pub of: String,
    /// The snapshot's ID in the target repository.
    pub snapshot: String,
}

/// The result of a restore drill.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillSummary {
    pub restored: RestoreSummary,
    /// Whether the workload's check command also verified the data.
    pub checked: bool,
}

/// A summary of a newly created snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedSnapshot {
    pub snapshot: String,
    /// The point in time of the data.
    pub at: Timestamp,
    pub files: u64,
    pub bytes: u64,
    /// The size of the new data. `stored_bytes` is its size after compression.
    pub added_bytes: u64,
    pub stored_bytes: u64,
    pub took: Span,
    /// How long the workload was frozen.
    #[serde(default)]
    pub frozen: Option<Span>,
    /// The number of unreadable files that were allowed to be skipped.
    #[serde(default)]
    pub missed: u64,
    /// An additional human-readable note.
    #[serde(default)]
    pub note: String,
    /// The repository's usage, including this snapshot.
    #[serde(default)]
    pub usage: Option<RepositoryUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    pub id: String,
    pub workload: String,
    pub host: String,
    pub at: Timestamp,
    pub files: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = Entry)]
pub struct SnapshotEntry {
    pub name: String,
    /// The entry type, such as `file`, `dir` or `symlink`.
    #[serde(rename = "type")]
    pub kind: String,
    pub size: u64,
    #[serde(default)]
    pub modified_at: Option<Timestamp>,
}

/// The result of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSummary {
    pub files: u64,
    pub bytes: u64,
    pub took: Span,
    /// A human-readable location of the restored data, set by the agent.
    #[serde(default)]
    pub place: String,
    /// The point that WAL replay reached.
    #[serde(default)]
    pub reached: Option<WalReplayEnd>,
}

/// The point that a database reaches when its WAL is replayed on top of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = Reached)]
pub struct WalReplayEnd {
    /// The time of the last replayed change. Unset if there is none after the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Timestamp>,
    /// The time of the first change that is not replayed. Unset if the WAL ends first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Timestamp>,
    /// The number of WAL files replayed. Always 0 in a preview.
    #[serde(default)]
    pub files: u64,
    /// A missing WAL file that ends the replay early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// Changes since this time may not be archived yet. They are not counted here, but a restore includes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<Timestamp>,
}

impl std::fmt::Display for WalReplayEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.last {
            Some(last) => write!(f, "the last change in it is of {last}")?,
            None => f.write_str("no change was handed over since the backup")?,
        }
        match (&self.next, &self.missing) {
            (Some(next), _) => write!(f, ", the first one left out of {next}")?,
            (None, Some(missing)) => write!(f, "; later ones are lost, as {missing} is missing in the log")?,
            (None, None) => f.write_str("; the log ends there")?,
        }
        match self.pending {
            Some(since) => write!(f, "; what its database may have written since {since} is not handed over yet, and comes on top"),
            None => Ok(()),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryUsage {
    /// Size of the repository.
    pub stored_bytes: u64,
    pub snapshots: u64,
    /// The sum of the restored sizes of all snapshots.
    pub restored_bytes: u64,
    /// The size of the data after deduplication and before compression.
    #[serde(default)]
    pub unique_bytes: u64,
}

/// The error from a failed backup operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct BackupFailure {
    pub kind: FailureKind,
    pub message: String,
    /// The affected files, at most [`PROBLEMS_MAX`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<FileProblem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// Some data could not be read or restored.
    Incomplete,
    /// Another process has locked the repository.
    Locked,
    WrongKey,
    NoRepository,
    NoSuchSnapshot,
    /// The repository has missing or corrupt data.
    Damaged,
    Cancelled,
    /// The disk or other storage backend failed.
    Storage,
    /// The job is invalid as requested.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileProblem {
    pub path: String,
    pub error: String,
}

impl BackupFailure {
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        BackupFailure { kind, message: message.into(), problems: vec![] }
    }
}
