//! API types for backing up and restoring workload data.

use optimus_common::backup::{Finding, Findings, RESTORE_WILL_FAIL, SnapshotEntry, WalReplayEnd};
use optimus_common::ids::{Name, NodeId, WorkloadKey};
pub use optimus_common::model::backups::*;
use optimus_common::spec::BackupPolicy;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::RunTrigger;

/// The backup status of a workload, which may have been removed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Backups)]
pub struct WorkloadBackups {
    pub key: WorkloadKey,
    /// The backup policy of the current release. Unset if there is none or the workload was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<BackupPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_at: Option<Timestamp>,
    /// The number of backups.
    pub count: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<RecoveryPoint>,
    /// The current or most recent backup operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run: Option<BackupRun>,
    /// The status of each additional destination in the policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secondary_destinations: Vec<BackupCopies>,
    /// For a continuous backup, the recovery point of each destination, starting with the primary one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wal_destinations: Vec<WalDestinationStatus>,
    /// The newest backup that passed a restore drill, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<VerifiedBackup>,
    /// A description of the current problem, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concern: Option<String>,
    /// Whether every backup is stored on the node that has the data, and would be lost with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local_only: bool,
    /// Whether the data can be restored after the loss of its host. Unset if no workload has this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
    /// The writable host paths and engine volumes that are neither in the backups nor exempt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected_paths: Vec<String>,
}

/// An administrator's decision about one of a workload's host paths or engine volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostPathRequest {
    /// A writable host path of the workload, or the name of an engine volume.
    pub path: String,
    pub choice: optimus_common::model::backups::HostPathChoice,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostPathResponse {
    /// The path in the spelling that `backup.directories` needs.
    pub path: String,
    /// Whether `backup.directories` lists the path.
    pub listed: bool,
    pub index: u64,
}

/// Whether data can be restored after the loss of its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Protection {
    pub state: ProtectionState,
    /// The longest period of changes that the loss of the host can cost, also just before the next backup. Unset if all
    /// data may be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub possible_loss: Option<Span>,
}

/// Whether data is protected, or else why not, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProtectionState {
    Protected,
    /// The backup was taken while a restore was incomplete.
    Suspect,
    /// The node that stores the backup is down.
    Unreachable,
    /// A check, a restore test or a restore has found the backup's destination damaged.
    Damaged,
    /// The host has the only key that opens the backup.
    NoRecoveryKey,
    /// The workload writes to a host path or an engine volume that its backups do not contain.
    HostPath,
    /// New backups stay on the host.
    LocalOnly,
    /// The current data descends from no backup.
    NoBackup,
    /// There is no backup, because the data belongs to a preview or to a workload with `backup = false`.
    TurnedOff,
}

impl ProtectionState {
    pub fn label(self) -> &'static str {
        match self {
            ProtectionState::Protected => "protected",
            ProtectionState::Suspect => "suspect",
            ProtectionState::Unreachable => "unreachable",
            ProtectionState::Damaged => "damaged",
            ProtectionState::NoRecoveryKey => "no recovery key",
            ProtectionState::HostPath => "host path",
            ProtectionState::LocalOnly => "local only",
            ProtectionState::NoBackup => "no backup",
            ProtectionState::TurnedOff => "turned off",
        }
    }

    /// Returns the command with which a user starts to protect the data.
    pub fn next_step(self) -> Option<&'static str> {
        match self {
            ProtectionState::Protected | ProtectionState::TurnedOff => None,
            ProtectionState::Suspect | ProtectionState::Unreachable | ProtectionState::Damaged => {
                Some("optimus status")
            }
            ProtectionState::NoRecoveryKey
            | ProtectionState::HostPath
            | ProtectionState::LocalOnly
            | ProtectionState::NoBackup => Some("optimus backup setup"),
        }
    }
}

/// The status of a workload's backup copies at one destination.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupCopies {
    /// The destination, as written in the policy.
    pub to: String,
    /// The point in time of the newest copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<Timestamp>,
    /// The number of backups that have not been copied yet.
    pub missing: u32,
    /// The error from the last copy attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    /// Why the existing copies may not restore: a check, a restore test or a restore has failed in this destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged: Option<String>,
}

/// How far a database can be recovered from one destination.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WalDestinationStatus {
    /// The destination, as written in the policy. Unset for the agent's default directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Whether changes arrive within seconds, so that the recovery point is the present. Checked every 30 seconds.
    pub up_to_date: bool,
    /// For a destination that is behind, the latest time that it is known to cover. Unset if it has no backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<Timestamp>,
    /// Why the destination is behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// A backup repository, as of its last write. The workloads of an environment share one repository per destination.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupRepository {
    pub project: Name,
    pub environment: Name,
    /// The node that stores the repository. Unset for a remote repository; see `to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The destination, as written in the policy. Unset for the agent's default directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    pub at: Timestamp,
    pub backups: u64,
    /// The storage used by the repository.
    pub stored_bytes: u64,
    /// The size of the data after deduplication and before compression.
    pub unique_bytes: u64,
    /// The sum of the restored sizes of all backups.
    pub restored_bytes: u64,
    /// The storage used by the WAL archives, in addition to `stored_bytes`.
    #[serde(default)]
    pub wal_bytes: u64,
}

/// A backup that passed a restore drill: it was fully restored to a temporary location, which was then removed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ProvedBackup)]
pub struct VerifiedBackup {
    pub id: String,
    /// The point in time of the backup.
    pub of: Timestamp,
    /// When the drill ran.
    pub at: Timestamp,
    /// How long the restore took.
    pub took: Span,
    /// Whether the workload's check command also verified the data.
    pub checked: bool,
}

/// A backup that can be restored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryPoint {
    /// The snapshot ID, as shown by restic. A prefix is accepted wherever an ID is expected.
    pub id: String,
    /// The point in time of the data.
    pub at: Timestamp,
    pub node: NodeId,
    pub node_name: String,
    pub volumes: Vec<Name>,
    /// The host directories included in the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    pub files: u64,
    pub bytes: u64,
    /// The bytes that the backup added to the repository.
    pub stored_bytes: u64,
    /// How long the workload was frozen. Unset if it was not frozen or not running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<Span>,
    /// The number of unreadable files that the policy allowed to be skipped. If nonzero, the backup is partial.
    #[serde(default, skip_serializing_if = "is_none")]
    pub missed: u64,
    /// The destination, as written in the policy at the time. Unset for the agent's default directory on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The ID of the original backup, if this is a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<String>,
    /// Whether WAL archiving continues from this backup, which allows point-in-time recovery to any later time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continuous: bool,
    /// Whether the backup was taken while a restore was incomplete, so that it may have partial or mixed data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspect: bool,
    /// Whether a restore has returned to earlier data. Only a restore that names this backup or its time selects it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abandoned: bool,
}

fn is_none(files: &u64) -> bool {
    *files == 0
}

/// The phase of a backup operation. `waiting`: queued or waiting for a node. `stopping`: the workload is being stopped.
/// `working`: in progress, which for an in-place restore lasts until the workload runs on the restored data.
/// `succeeded`, `failed` and `cancelled` (by a user) are final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackupPhase {
    Waiting,
    Stopping,
    Working,
    Succeeded,
    Failed,
    Cancelled,
}

impl BackupPhase {
    pub fn is_final(self) -> bool {
        matches!(
            self,
            BackupPhase::Succeeded | BackupPhase::Failed | BackupPhase::Cancelled
        )
    }
}

/// An operation on a workload's backups, such as a backup, restore or check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupRun {
    pub key: WorkloadKey,
    pub number: u64,
    pub task: BackupTask,
    pub trigger: RunTrigger,
    pub phase: BackupPhase,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// The result, or the reason for failure.
    pub message: String,
    /// Facts about the data, such as `corrupt_data`, `unreadable`, `wal_gap` or `may_not_restore`.
    #[serde(default, skip_serializing_if = "Findings::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub findings: Findings,
    /// The point that a restore's replay of the WAL reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached: Option<WalReplayEnd>,
}

impl BackupRun {
    /// Also works for the runs of an older server, which sends only the message.
    pub fn has_found(&self, finding: Finding) -> bool {
        Finding::of_result(&self.findings, &self.message).contains(&finding)
    }

    /// Returns whether this restore delivered less than its preview promised.
    pub fn falls_short_of(&self, previewed: &WalReplayEnd) -> bool {
        let reached = (self.reached.clone()).or_else(|| WalReplayEnd::from_message(&self.message));
        previewed.exceeds(
            reached.as_ref(),
            &Finding::of_result(&self.findings, &self.message),
        )
    }
}

/// The progress of a backup operation. Empty while the operation is waiting and after it ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupProgress {
    pub files: u64,
    pub bytes: u64,
    /// The total bytes to process. For a backup, this is estimated from the previous backup's size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
}

/// The body of `POST …/workloads/{workload}:backup`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = BackupRequest)]
pub struct CreateBackupRequest {
    /// Absolute paths of host directories to back up, for data that belongs to no workload. The backups are stored
    /// under a name that no workload uses. The node's operator controls which directories a project may back up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    /// The ID or name of the node that has the `directories`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// Accept the current data although attached backups were not restored, or a restore is incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The body of `POST …/workloads/{workload}:restore`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The backup ID, or a prefix of it. With `at`, it selects the copy, and so the destination whose WAL is replayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// An alternative to `backup`: restore the newest backup before this time. A database with WAL archiving is then
    /// replayed to this exact time. If neither is set, the newest backup is restored. With WAL archiving, a copy then gets
    /// the latest state, and a restore in place is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// For managed PostgreSQL, restore exactly the commits before this transaction from the database's history. `at`
    /// defaults to its time, and may be no other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub before: Option<optimus_common::backup::TransactionId>,
    /// Restore only these paths in the backup, such as `/data/reports`. In place, each must be a whole volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Restore into new volumes named `VOLUME-restored-NUMBER` and leave the workload running. Otherwise the workload
    /// is stopped, its volumes are replaced with the backup, and it is restarted.
    #[serde(default, alias = "to_new_volume")]
    pub beside: bool,
    /// Restore a managed database as a new database with this name, which gets its own password and backups. This implies
    /// `to_new_volume`, and also needs the `deploy` permission. The operation ends when the new database is ready, or
    /// when its deployment is held.
    #[serde(rename = "as", default, skip_serializing_if = "Option::is_none")]
    pub new_database: Option<Name>,
    /// With `as`, replace the database of that name once the backup has been restored and verified. This also needs the
    /// `remove` and `volumes` permissions. The replaced data is kept as after a restore in place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// With `as`, the new database is for rehearsing an upgrade, and gets no backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rehearsal: bool,
    /// With `to_new_volume`, the environment of the same project to restore into.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub into: Option<Name>,
    /// With `to_new_volume`, the ID or name of the node to restore on. The node must be able to reach the backups, so
    /// `backup.to` cannot be a node-local directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
}

/// The body of `POST …/workloads/{workload}:download-backup`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DownloadBackupRequest {
    /// The backup ID, or a prefix of it.
    pub backup: String,
    /// A file or directory in the backup, such as `/data/reports`.
    pub path: String,
}

/// The backup operation that a request started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = BackupAnswer)]
pub struct BackupRunResponse {
    pub index: u64,
    pub run: BackupRun,
    /// The backup being restored or tested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<RecoveryPoint>,
}

/// A preview of the data that a restore would write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RestorePreview {
    pub backup: RecoveryPoint,
    pub files: u64,
    pub bytes: u64,
    /// The time to restore: the request's, or that of the latest state for a copy that names no backup or time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// The point that WAL replay would reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached: Option<WalReplayEnd>,
    /// Set if the workload has backups of a removed volume. It states which volume this backup is from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// What the restored data will lack, as sentences for the user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loses: Vec<String>,
}

impl RestorePreview {
    /// Splits [`Self::loses`] into the reasons why the restore would fail, and the warnings. Every released server marks
    /// the former with a prefix.
    pub fn obstacles_and_warnings(&self) -> (Vec<&str>, Vec<&str>) {
        let (mut obstacles, mut warnings) = (vec![], Vec::from_iter(self.warning.as_deref()));
        for note in &self.loses {
            match note.strip_prefix(RESTORE_WILL_FAIL) {
                Some(cause) => obstacles.push(cause),
                None => warnings.push(note.as_str()),
            }
        }
        (obstacles, warnings)
    }
}

/// The body of `POST …/workloads/{workload}:check-backups`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckBackupsRequest {
    /// Also read all data and verify its integrity.
    #[serde(default)]
    pub read_data: bool,
    /// Check the copies at this destination from `secondary_destinations` instead of the originals. A bucket's options can be
    /// omitted.
    #[serde(
        default,
        alias = "secondary_destination",
        skip_serializing_if = "Option::is_none"
    )]
    pub copies_in: Option<String>,
}

/// The body of `POST …/workloads/{workload}:drill-backup`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillBackupRequest {
    /// Use the newest copy at this destination from `secondary_destinations` instead of the newest original. A bucket's options can
    /// be omitted.
    #[serde(
        default,
        alias = "secondary_destination",
        skip_serializing_if = "Option::is_none"
    )]
    pub copies_in: Option<String>,
}

/// The body of `POST …/workloads/{workload}:remove-backups`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveBackupsRequest {
    /// Backup IDs or prefixes. Naming a backup or any of its copies removes the backup and all of its copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<String>,
    /// Remove all backups. An alternative to `backups`.
    #[serde(default)]
    pub all: bool,
    /// Proceed even if the workload would lose more than these backups. Otherwise the request fails, and the error
    /// explains what would be lost.
    #[serde(default, alias = "force")]
    pub anyway: bool,
    /// Remove only the snapshots in `backups`, and keep the same backups in the other destinations.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_copies: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RemoveBackupsAnswer)]
pub struct RemoveBackupsResponse {
    pub index: u64,
    /// False for a dry run.
    pub changed: bool,
    /// For a dry run, the IDs of the backups that would be removed. Copies are listed only with `keep_copies`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<String>,
    /// For a dry run, what the workload would lose in addition to these backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loses: Vec<String>,
}

/// The contents of a directory in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupFiles {
    pub entries: Vec<SnapshotEntry>,
    /// Whether the list was truncated.
    pub more: bool,
}

/// The storage usage of a repository. The workloads of an environment share one repository per node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupUsage {
    pub stored_bytes: u64,
    pub backups: u64,
    /// The sum of the restored sizes of all backups.
    pub restored_bytes: u64,
    /// The size of the data after deduplication and before compression.
    pub unique_bytes: u64,
    /// The storage used by the workload's WAL archive, in addition to `stored_bytes`.
    #[serde(default)]
    pub wal_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = BackupKeyAnswer)]
pub struct BackupKeyResponse {
    pub index: u64,
    /// When the repository password was created.
    pub created_at: Timestamp,
}

/// A value derived from the recovery key by the client that generated it. The key itself is never sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryKeyRequest {
    /// Base64, 64 bytes.
    pub salt: String,
    /// The scrypt hash of the key and the salt: 64 bytes, in base64.
    #[schema(value_type = String, write_only, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub derived: optimus_common::secret::SecretValue,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryKey {
    pub created_at: Timestamp,
    pub salt: String,
    /// The SHA-256 of the scrypt hash of the key and the salt, in hex. Use it to verify a recovery key.
    pub check: String,
}
