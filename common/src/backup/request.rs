//! A server's request to an agent for a backup operation.

use serde::{Deserialize, Serialize};

use super::{AttachedAccess, DataSubset, DerivedRecoveryKey, Inspection};
use crate::ids::{Name, RunId, WorkloadKey};
use crate::secret::SecretValue;
use crate::spec::Io;
use crate::time::{Span, Timestamp};
use crate::units::Millicores;

/// Node attribute of an agent that honours [`BackupRequest::fetch_only`], and stops a recovery at a WAL position.
pub const EXACT_RESTORES_ATTRIBUTE: &str = "agent.exact_restores";
/// The start of the error of a check that has found corrupt data.
pub const CORRUPT_REPOSITORY: &str = "the repository is corrupt";
/// Part of the error of a restore or a drill that has read corrupt data. It must not match the output of a user's command.
pub const CORRUPT_BACKUP: &str = "the backup's stored data is corrupt";
/// Part of the error of a restore or a drill whose destination failed to deliver data, perhaps only for a moment.
pub const UNREADABLE_BACKUP: &str = "the backup's stored data cannot be read";
/// The start of the result of a backup in a corrupt repository.
pub const MAY_NOT_RESTORE: &str = "it may not restore, because its repository is corrupt; ";
/// Part of the error of a restore whose load command did not succeed.
pub const PARTLY_LOADED: &str = "the backup may be partly loaded";
/// The start of a preview's warning that the restore cannot run.
pub const RESTORE_WILL_FAIL: &str = "the restore will fail: ";
/// The start of the error of a restore or a drill whose backup was taken before its database was created.
pub const NO_DATABASE: &str = "the backup does not contain an initialized database";
/// The start of the error for a destination that has lost its repository.
pub const NO_REPOSITORY: &str = "no repository found";
/// The start of the error of a check, a drill or a volume move that has found a gap in the WAL.
pub const WAL_GAP: &str = "the changes from WAL segment";
/// The start of the error for an archived file whose content has changed.
pub const CORRUPT_WAL: &str = "the archived WAL is corrupt";
/// Part of the error for a policy's directory or a WAL archive that is missing.
pub const NOT_MOUNTED: &str = "does not exist on this node; check that its disk is mounted";
/// Part of the result of a restore that could not collect the WAL from the data directory.
pub const WAL_NOT_COLLECTED: &str =
    "changes that the database had not archived yet are not included";
/// The start of the error for WAL that cannot be decrypted.
pub const NO_WAL_KEY: &str = "the repository has no WAL key";

/// A server's request to an agent to perform a backup operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupRequest {
    /// Makes the request idempotent: an agent that knows this ID reports the operation's progress instead of starting
    /// it again.
    pub id: RunId,
    /// The run number, used to name what the operation creates.
    pub number: u64,
    pub workload: WorkloadKey,
    /// The repository's [`crate::spec::backup::destination`]. If unset, the agent's default directory is used.
    #[serde(default)]
    pub to: Option<String>,
    /// The means of access, if the destination is not a local directory.
    #[serde(rename = "way", default)]
    pub access: Option<RepositoryAccess>,
    /// The destination of the workload's WAL under its current policy, in the same format as `to`.
    #[serde(rename = "log_to", default)]
    pub wal_destination: Option<String>,
    /// Whether this is the first backup to the destination.
    #[serde(default)]
    pub first: bool,
    #[serde(serialize_with = "crate::secret::sent")]
    pub password: SecretValue,
    /// Previous passwords, newest first. A repository switches to the current password when it is next opened.
    #[serde(default)]
    #[serde(rename = "former", serialize_with = "crate::secret::sent")]
    pub previous_passwords: Vec<SecretValue>,
    #[serde(default)]
    pub recovery: Option<DerivedRecoveryKey>,
    #[serde(default)]
    pub attached: AttachedAccess,
    /// The resource limits of the operation.
    #[serde(rename = "share", default)]
    pub limits: BackupLimits,
    /// The workload's runs that were recorded as failed or cancelled. Any snapshot that one of them still created is
    /// removed.
    #[serde(rename = "lost", default)]
    pub abandoned_runs: Vec<RunId>,
    /// Whether the operation was cancelled. An agent that is working on it stops and leaves the existing data in place.
    #[serde(rename = "called_off", default)]
    pub cancelled: bool,
    /// Only fetch and verify the data of an in-place restore. The same request without this flag then swaps it in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fetch_only: bool,
    /// Set if a restore creates a managed database. The backup's only volume gets this name. Only agents with
    /// [`RESTORE_AS_ATTRIBUTE`](crate::spec::database::RESTORE_AS_ATTRIBUTE) read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_database_volume: Option<Name>,
    /// The host directories that a cluster administrator has allowed, in addition to those of `node.toml`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub granted_directories: Vec<String>,
    /// The database that has the volume `new_database_volume` now. Its data is swapped as in an in-place restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_database: Option<Name>,
    /// A restore fails, and changes nothing, if a gap in the WAL ends its replay before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub must_reach: Option<Timestamp>,
    /// A file that the destination has had. If a replay's WAL ends earlier, that counts as a gap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_wal: Option<super::ArchivedWal>,
    /// Set if the workload's SQLite databases are on another node, so that a WAL archive of this node is from an earlier stay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_moved_away: bool,
    /// A replay stops just before this transaction. Only agents with [`TIMELINE_ATTRIBUTE`](super::TIMELINE_ATTRIBUTE) read
    /// it, or `timeline`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<super::TransactionId>,
    /// The preview of a replay also lists these transactions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Box<super::TimelineQuery>>,
    /// Set if a backup must be skipped rather than fill the disk: the size of the data that its repository has already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spares_disk: Option<u64>,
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

/// The means by which a node accesses a repository that is not in one of its local directories. A bucket without one
/// is accessed with the instance role, if the node allows that.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepositoryAccess {
    /// Directly, with this S3 access key.
    Key {
        #[serde(serialize_with = "crate::secret::sent")]
        id: SecretValue,
        #[serde(serialize_with = "crate::secret::sent")]
        secret: SecretValue,
        /// The session token, if the key is temporary.
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            serialize_with = "crate::secret::sent"
        )]
        token: Option<SecretValue>,
    },
    /// Relayed through the servers to the node that hosts the repository.
    Servers,
    /// Locally, because this node hosts the repository for other nodes.
    #[serde(rename = "here")]
    Local,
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
        /// See [`BackupParams::tolerate`](super::BackupParams::tolerate).
        #[serde(default)]
        tolerate: Vec<String>,
        #[serde(default)]
        exclude: Vec<String>,
        /// See [`BackupParams::suspect`](super::BackupParams::suspect).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        suspect: bool,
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
    /// Gives the database in volumes that a move adopts a history of its own. The WAL archive may continue these files
    /// with the changes of another node.
    Adopt {
        volumes: Vec<Name>,
    },
    /// Reverts an in-place restore. The workload must be stopped.
    Undo {
        restore: RunId,
        #[serde(default)]
        directories: Vec<String>,
    },
    Check {
        /// The subset of the data to read and verify, if any.
        #[serde(rename = "part")]
        subset: Option<DataSubset>,
        /// ID prefixes of the snapshots that the repository must have.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        expected: Vec<String>,
        /// A snapshot, and the time up to which the destination's WAL must continue it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        wal: Option<(String, Timestamp)>,
        /// With `wal`: read the content of the files that were archived after this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        read_wal_since: Option<Timestamp>,
        /// With `wal`: the database's volumes, if they are on this node.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        volumes: Vec<Name>,
    },
    Forget {
        snapshots: Vec<String>,
        /// How long to retain unreferenced data.
        #[serde(rename = "hold")]
        retain_for: Span,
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
        /// The means of access, if the destination is not a local directory.
        #[serde(rename = "way", default)]
        access: Option<RepositoryAccess>,
        /// Whether this is the first copy to the destination.
        first: bool,
    },
    /// Ships a database's WAL to its backup destinations, and reports whether all changes are archived.
    #[serde(rename = "log")]
    ShipWal {
        volumes: Vec<Name>,
        /// The destinations to ship the WAL to.
        #[serde(rename = "places")]
        destinations: Vec<WalDestination>,
        /// The destinations that have no backup of the new primary yet. Its WAL continues their older backups, with the
        /// key in the request's repository.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        handover: Vec<WalDestination>,
    },
    Drill(DrillParams),
    /// Streams an archive of `path` as [`BackupEvent::Piece`](super::BackupEvent::Chunk) events.
    Fetch {
        snapshot: String,
        path: String,
    },
    Inspect(Inspection),
    /// Only agents with [`REHEARSAL_ATTRIBUTE`](super::REHEARSAL_ATTRIBUTE) know this operation.
    Rehearse(Box<super::RehearsalParams>),
}

/// A destination for a database's WAL, which is stored next to the backups that it continues.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WalDestination {
    /// The destination, as written in the policy.
    pub to: String,
    /// The means of access, if the destination is not a local directory.
    #[serde(rename = "way", default)]
    pub access: Option<RepositoryAccess>,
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
    #[serde(rename = "within")]
    pub timeout: Span,
}
