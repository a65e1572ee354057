//! Stored backup state: recovery points, backup runs and encrypted repository keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::backup::{Findings, RepositoryUsage, UnarchivedChanges, WalReplayEnd};
use optimus_common::model::backups as model;
use optimus_common::model::backups::HostPathChoice;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::database::Engine;
use optimus_common::{DeploymentId, Name, NodeId, RunId, Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{BackupOutcome, BackupResult, Trigger, scheduled_run_id};

/// Maximum number of workloads with backup state.
pub const BACKUPS_MAX: usize = 100_000;
/// Longest time that a workload is frozen for a backup.
pub const FREEZE_MAX: Span = Span::secs(10);
/// Number of ended runs kept per workload, apart from older failures that are still open.
pub const BACKUP_RUNS_KEPT: usize = 20;
/// Maximum number of recovery points per workload. Retention normally removes them earlier; beyond this limit
/// some are dropped regardless of the policy.
pub const POINTS_MAX: usize = 5000;
/// Maximum number of repositories per workload whose size is recorded.
pub const REPOSITORIES_MAX: usize = 8;
/// Number of previous repository passwords kept. A repository that still uses an older one can be opened with the
/// recovery key.
pub const FORMER_KEYS_MAX: usize = 8;
/// Maximum length of a message from an agent.
pub const BACKUP_MESSAGE_MAX: usize = 512;

/// The backup state of one workload.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BackupRow {
    /// Index at which the row was created. It distinguishes a new workload from a removed one with the same name.
    #[serde(rename = "born", default)]
    pub created_index: u64,
    /// Number of the newest run.
    pub newest: u64,
    /// The release whose schedule `next` follows.
    #[serde(default)]
    pub armed_release: u64,
    /// All scheduled times up to this one have been decided and are never started again.
    #[serde(default)]
    pub decided: Timestamp,
    /// The next scheduled backup time.
    #[serde(default)]
    pub next: Option<Timestamp>,
    /// Backup runs, oldest first.
    #[serde(default)]
    pub runs: Vec<Arc<BackupRun>>,
    /// Recovery points, oldest first. They are ordered by when they were reported, because node clocks differ.
    #[serde(default)]
    pub points: Vec<Arc<RecoveryPoint>>,
    /// Deleted backups whose data has not been freed yet; at most [`POINTS_MAX`].
    #[serde(rename = "let_go", default, skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<DeletedBackup>,
    /// The last known usage of each repository; at most [`REPOSITORIES_MAX`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repositories: Vec<Arc<RepositoryUsageRecord>>,
    /// The history of the data, oldest first. Read it with [`Self::history`], because it is `None` until the row's first
    /// change at cluster version 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epochs: Option<Vec<super::Epoch>>,
    /// With `epochs`: the snapshots whose last restore or drill failed. Read it with [`Self::failed_read`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_reads: BTreeMap<String, super::FailedRead>,
    /// Without `epochs`: the in-place restores, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rewinds: Vec<Rewind>,
    /// The time at which each backed-up volume was last removed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_volumes: BTreeMap<Name, Timestamp>,
    /// The nodes on which those volumes left their files. A new volume of the same name starts with them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_files: BTreeSet<(Name, NodeId)>,
    /// The newest backup that passed a restore drill.
    #[serde(rename = "proof", default, skip_serializing_if = "Option::is_none")]
    pub last_successful_drill: Option<DrillRecord>,
    /// The last restore drill in each destination, whatever its result.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drilled: Vec<VerificationRecord>,
    /// The last part of the data that was checked in each destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checked: Vec<VerificationRecord>,
    /// The newest backup is older than the policy's RPO.
    #[serde(rename = "late", default, skip_serializing_if = "std::ops::Not::not")]
    pub overdue: bool,
    /// Set while more of the WAL is unarchived than the policy allows.
    #[serde(rename = "unsaved", default, skip_serializing_if = "Option::is_none")]
    pub unarchived: Option<UnarchivedChanges>,
    /// The status of the WAL at each destination that has a base backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wal: Vec<super::WalStatus>,
    /// The node, as a destination, that gets copies of the backups while the policy names no destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_copy: Option<String>,
    /// The node from which the volumes were last moved with a backup, because it was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_node: Option<NodeId>,
    /// The moves of a database's primary to another node, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub primary_changes: Vec<PrimaryChange>,
    /// The node of the primary that an unfinished restore has replaced. An undo returns to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_primary: Option<NodeId>,
    /// The other workloads that a restore of a shared volume has stopped, and will start again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped_users: BTreeSet<Name>,
    /// Set if some of the points were attached from another cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached: Option<super::AttachedBackups>,
    /// The policies under which the points were taken, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retention_terms: Vec<super::RetentionTerm>,
    /// The IDs of the originals in which a restore or a drill has found no initialized database.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unusable: BTreeSet<String>,
    /// The IDs of the originals that were taken while a restore was incomplete.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub suspect: BTreeSet<String>,
    /// The snapshots after which a check or a drill could not read all of the WAL.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub broken_wal: BTreeSet<String>,
    /// The log index at which the cluster state was last restored or recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_index: Option<u64>,
    /// Set from then until all repositories have been searched for later backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescan: Option<Vec<super::RescanAttempt>>,
    /// The destinations whose storage node was removed, each with the last error. A node that joins under the same name
    /// may not have the backups.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unconfirmed: BTreeMap<String, Option<String>>,
    /// The server that wrote each backup of a managed database, by the ID of the original.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub origins: BTreeMap<String, Arc<BackupOrigin>>,
    /// The latest periods in which WAL archiving was turned off, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wal_pauses: Vec<WalPause>,
    /// Set by a stack restore, until a restore has replaced the data. Read it with [`super::State::planned_restore`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_restore: Option<super::PlannedRestore>,
    /// When a user accepted the data as complete, or the time of a sound backup that a rescan found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_at: Option<Timestamp>,
    /// The time of a suspect backup that a rescan found as the newest, until the data is restored or accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial_at: Option<Timestamp>,
    /// What administrators have decided about the workload's host paths and engine volumes, by path or name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_paths: BTreeMap<String, HostPathChoice>,
    /// The start of the WAL in each repository in which it has grown too large; at most [`REPOSITORIES_MAX`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wal_horizons: Vec<WalHorizon>,
}

/// The time before which a repository's WAL has expired for lack of space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalHorizon {
    /// The same as [`RecoveryPoint::repository`].
    pub repository: (Option<NodeId>, Option<String>),
    /// The time at which the oldest backup that keeps its WAL was reported.
    pub since: Timestamp,
    pub decided_at: Timestamp,
}

/// The server that can open a backup. The backup may outlive the database and its releases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupOrigin {
    pub engine: Engine,
    pub server: super::DatabaseServer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPause {
    pub from: Timestamp,
    /// `None` while archiving is still off.
    pub until: Option<Timestamp>,
}

/// A failover, a switchover, or a restore on another node than the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryChange {
    pub at: Timestamp,
    pub to: NodeId,
    /// Earlier backups may have commits that the new primary lacks.
    pub forced: bool,
}

/// A backup that a user has deleted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeletedBackup {
    pub point: Arc<RecoveryPoint>,
    /// Time at which the snapshot was removed from its repository, which still holds its data. `None` if it has not
    /// been removed yet.
    #[serde(default)]
    pub removed_at: Option<Timestamp>,
}

/// The usage of a repository at the workload's last write to it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RepositoryUsageRecord {
    pub node: NodeId,
    /// The destination. `None` means the agent's own directory.
    #[serde(default)]
    pub to: Option<String>,
    pub usage: RepositoryUsage,
    pub at: Timestamp,
}

/// An in-place restore at the time `at`, to the data of the time `to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub to: Timestamp,
    pub at: Timestamp,
}

/// The result of a successful restore drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRecord {
    pub snapshot: String,
    /// The point in time that the backup captured.
    #[serde(rename = "of")]
    pub backup_at: Timestamp,
    /// Time at which the drill ended.
    pub at: Timestamp,
    /// How long the restore took.
    pub took: Span,
    /// The workload's check command verified the data.
    pub checked: bool,
}

/// The last drill or check in one destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationRecord {
    /// The secondary destination, or `None` for the primary one.
    #[serde(rename = "copies_in", default, skip_serializing_if = "Option::is_none")]
    pub secondary_destination: Option<String>,
    pub at: Timestamp,
    /// The part of the data that the check read. Always 0 for a drill.
    #[serde(default)]
    pub part: u32,
    /// The number of the last drill that failed, until one has passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_run: Option<u64>,
}

/// A backup that can be restored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// Snapshot ID in the repository, as restic shows it.
    pub snapshot: String,
    /// The point in time captured, by the node's clock.
    pub at: Timestamp,
    /// Time at which the backup was reported, by the leader's clock. Retention uses this time.
    #[serde(rename = "known_at")]
    pub reported_at: Timestamp,
    pub node: NodeId,
    /// The destination from the policy. `None` means the agent's own directory.
    #[serde(default)]
    pub to: Option<String>,
    pub volumes: Vec<Name>,
    /// Absolute paths of the directories backed up on that node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    pub files: u64,
    pub bytes: u64,
    /// Bytes that this backup added to the repository.
    pub stored_bytes: u64,
    /// How long the workload was frozen.
    #[serde(default)]
    pub frozen: Option<Span>,
    /// Number of files that could not be read and may be missing.
    #[serde(rename = "missed", default, skip_serializing_if = "is_none")]
    pub skipped_files: u64,
    /// This is a base backup that the archived WAL continues from.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continuous: bool,
    /// ID of the original snapshot, if this is a copy in a secondary destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<String>,
}

fn is_none(files: &u64) -> bool {
    *files == 0
}

impl RecoveryPoint {
    /// Returns the destination if this point is a copy.
    pub fn copy_destination(&self) -> Option<&str> {
        self.copy_of.as_ref().and(self.to.as_deref())
    }
    /// Returns the ID of the original snapshot, which is this point's own ID unless it is a copy.
    pub fn original(&self) -> &str {
        self.copy_of.as_ref().unwrap_or(&self.snapshot)
    }
    /// Returns whether the repository is on a disk of the node that wrote the backup.
    pub fn is_local(&self) -> bool {
        BackupDestination::is_local(self.to.as_deref())
    }
    /// Identifies the repository within an environment: its node, if it is on a local disk, and its destination.
    pub fn repository(&self) -> (Option<NodeId>, Option<String>) {
        (self.is_local().then_some(self.node), self.to.clone())
    }
    /// Returns whether the point may be in the destination `to`, however that is spelled.
    pub fn is_in(&self, to: &str) -> bool {
        let own = self.to.as_deref();
        own.is_some_and(|own| BackupDestination::is_same_repository(own, to))
    }
    /// Returns whether both points are in the same repository.
    pub fn same_repository(&self, other: &RecoveryPoint) -> bool {
        self.repository() == other.repository()
    }
}

/// One backup task of a workload. A workload's runs execute one at a time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupRun {
    pub id: RunId,
    /// Sequence number within the workload, starting at 1.
    pub number: u64,
    pub task: BackupTask,
    pub trigger: Trigger,
    pub phase: BackupPhase,
    #[serde(default)]
    pub node: Option<NodeId>,
    /// The workload was stopped for this run and is started again afterwards.
    #[serde(default)]
    pub stopped: bool,
    /// The deployment that starts the workload on the restored data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<DeploymentId>,
    /// The reason why the workload failed to start on the restored data. If set, the previous data is being put back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    /// The run was cancelled, and its agent is asked to stop.
    #[serde(
        rename = "called_off",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub cancelled: bool,
    /// The database that this restore creates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_database: Option<Arc<super::NewDatabase>>,
    pub created_at: Timestamp,
    /// Start time of the current phase.
    pub since: Timestamp,
    #[serde(default)]
    pub ended_at: Option<Timestamp>,
    /// Human-readable result or error.
    #[serde(rename = "said", default)]
    pub message: String,
    /// Older runs lack these two fields, so read them with [`Self::has_found`] and [`Self::reached`].
    #[serde(default, skip_serializing_if = "Findings::is_empty")]
    pub findings: Findings,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_end: Option<WalReplayEnd>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupTask {
    Backup,
    /// Backs up directories of a node that belong to no workload.
    #[serde(rename = "save")]
    BackupDirectories {
        node: NodeId,
        directories: Vec<String>,
    },
    Restore {
        snapshot: String,
        #[serde(default)]
        paths: Vec<String>,
        in_place: bool,
        /// Replays the WAL up to this time (point-in-time recovery).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        until: Option<Timestamp>,
        /// For a side-by-side restore, the target environment in the project. Defaults to the workload's own.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        into: Option<Name>,
        /// For a side-by-side restore, the target node. Defaults to the node that made the backup.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        on: Option<NodeId>,
        /// Stops just before this transaction, whose time is `until`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        before: Option<optimus_common::backup::TransactionId>,
    },
    /// Checks a repository. With `part = (n, total)`, also reads the nth part of its data.
    Check {
        #[serde(default)]
        part: Option<(u32, u32)>,
        /// The secondary destination to check, if any.
        #[serde(rename = "copies_in", default, skip_serializing_if = "Option::is_none")]
        secondary_destination: Option<String>,
    },
    /// Removes snapshots from a repository, and the WAL that has expired. Without snapshots, the repository is that of
    /// the newest backup.
    Forget {
        snapshots: Vec<String>,
        /// The secondary destination, if the snapshots are copies.
        #[serde(rename = "copies_in", default, skip_serializing_if = "Option::is_none")]
        secondary_destination: Option<String>,
    },
    /// Replicates missing backups to a secondary destination.
    Copy {
        to: String,
    },
    /// Runs a restore drill.
    Drill {
        snapshot: String,
    },
    /// Backs up whole volumes of `node` to the destination `to`, for a volume move.
    Transfer {
        node: NodeId,
        volumes: Vec<Name>,
        to: String,
    },
}

impl BackupTask {
    /// Returns the task that restores volumes on the target of a move.
    pub fn restore_for_move(
        point: &RecoveryPoint,
        paths: Vec<String>,
        until: Option<Timestamp>,
        to: NodeId,
    ) -> Self {
        BackupTask::Restore {
            snapshot: point.snapshot.clone(),
            paths,
            in_place: true,
            until,
            into: None,
            on: Some(to),
            before: None,
        }
    }

    /// Returns whether the task restores volumes on the target of a move. No other in-place restore names a node.
    pub fn is_restore_for_move(&self) -> bool {
        matches!(self, Self::Restore { in_place, on, .. } if *in_place && on.is_some())
    }

    /// Returns whether a move takes the files on its target instead of restoring any. The age of those files is unknown,
    /// so the task is a restore to time zero, which removes all backups from their history. Its backup only names the
    /// destination.
    pub fn is_adoption(&self) -> bool {
        matches!(self, Self::Restore { until, .. } if *until == Some(Timestamp(0)))
            && self.is_restore_for_move()
    }

    pub fn kind(&self) -> model::BackupTask {
        match self {
            BackupTask::Backup
            | BackupTask::BackupDirectories { .. }
            | BackupTask::Transfer { .. } => model::BackupTask::Backup,
            BackupTask::Restore { .. } => model::BackupTask::Restore,
            BackupTask::Check { .. } => model::BackupTask::Check,
            BackupTask::Forget { .. } => model::BackupTask::Forget,
            BackupTask::Copy { .. } => model::BackupTask::Copy,
            BackupTask::Drill { .. } => model::BackupTask::Drill,
        }
    }
}

/// The phase of a backup run.
///
/// ```text
///   Waiting ─────────────► Working ─────────────► Succeeded, Failed, or Cancelled
///      ├───────────────┐     ▲ └───► Starting ──────┘
///      └─► Fetching ─► Stopping ◄───────┘
/// ```
///
/// An in-place restore fetches its data, stops the workload's replicas, and starts them on the restored data. If they do
/// not become ready, the previous data is put back. Some backups also stop the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupPhase {
    Waiting,
    Stopping,
    Working,
    Starting,
    Succeeded,
    Failed,
    /// A user cancelled the run before it finished.
    Cancelled,
    Fetching,
}

impl BackupPhase {
    /// Returns whether the run's agent is working on it.
    pub fn is_on_agent(self) -> bool {
        matches!(self, BackupPhase::Fetching | BackupPhase::Working)
    }

    pub fn is_final(self) -> bool {
        matches!(
            self,
            BackupPhase::Succeeded | BackupPhase::Failed | BackupPhase::Cancelled
        )
    }
}

impl BackupRun {
    /// Returns whether the run can be cancelled. It cannot once the restored data is in place, or while the previous
    /// data is being put back.
    pub fn is_cancellable(&self) -> bool {
        matches!(
            self.phase,
            BackupPhase::Waiting
                | BackupPhase::Fetching
                | BackupPhase::Stopping
                | BackupPhase::Working
        ) && self.undo.is_none()
            && !self.has_removed_database()
    }

    /// Returns the existing database whose place the restored one takes.
    pub fn replaced_database(&self) -> Option<&WorkloadKey> {
        let database = self.new_database.as_ref()?;
        database.replaces.then_some(&database.key)
    }

    /// Returns whether the database to replace has been removed, and its successor is not deployed yet.
    pub fn has_removed_database(&self) -> bool {
        self.replaced_database().is_some()
            && matches!(self.phase, BackupPhase::Stopping | BackupPhase::Working)
    }

    pub fn enter(&self, phase: BackupPhase, node: NodeId) -> BackupStep {
        BackupStep::EnterPhase {
            number: self.number,
            phase,
            node,
        }
    }

    pub fn end(&self, outcome: BackupResult, start: Option<DeploymentId>) -> BackupStep {
        BackupStep::End {
            number: self.number,
            outcome,
            start,
        }
    }

    /// Returns the result that the agent has reported, for a run that then waits for a workload to start.
    pub(crate) fn outcome(&self) -> BackupOutcome {
        BackupOutcome {
            message: self.message.clone(),
            findings: self.findings.clone(),
            replay_end: self.replay_end.clone(),
            ..BackupOutcome::default()
        }
    }
}

/// One change to a workload's backup state, validated again when it is applied. Steps are short-lived, so their size
/// does not matter.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BackupStep {
    /// Activates the schedule of `release`.
    Arm {
        release: u64,
        decided: Timestamp,
        next: Option<Timestamp>,
    },
    /// The scheduled time `at` has come. `start` is false if the backup is skipped, for example because another one is
    /// active.
    Due {
        at: Timestamp,
        id: RunId,
        start: bool,
        next: Option<Timestamp>,
    },
    /// Queues a task requested by a user or by the policy.
    #[serde(rename = "Ask")]
    Request {
        id: RunId,
        task: BackupTask,
        trigger: Trigger,
    },
    /// Moves a run to its next phase, when its turn has come or the replicas have stopped.
    #[serde(rename = "Enter")]
    EnterPhase {
        number: u64,
        phase: BackupPhase,
        node: NodeId,
    },
    /// Records a run's result. `start` is the ID for the deployment that restarts a stopped workload.
    End {
        number: u64,
        outcome: BackupResult,
        start: Option<DeploymentId>,
    },
    /// Cancels a run. `start` is used as in `End` if the workload has been stopped.
    Cancel { number: u64, start: DeploymentId },
    /// Records whether the newest backup is older than the RPO.
    #[serde(rename = "Late")]
    SetOverdue {
        #[serde(rename = "late")]
        overdue: bool,
    },
    /// Records whether WAL archiving lags more than the policy allows.
    #[serde(rename = "Log")]
    SetUnarchived {
        #[serde(rename = "unsaved")]
        unarchived: Option<UnarchivedChanges>,
    },
    /// Records which destinations of the WAL are up to date.
    WalStatus { statuses: Vec<super::WalStatus> },
    /// Deletes these backups and their copies.
    #[serde(rename = "LetGo")]
    Delete { snapshots: Vec<String> },
    /// Deletes these snapshots, and keeps the same backups in other destinations.
    DeleteSnapshots { snapshots: Vec<String> },
    /// Accepts the current data as complete despite an incomplete restore, and queues its backup.
    AcceptData { id: RunId },
    /// Queues a restore into a new volume, on which `database` is then deployed.
    RestoreAs {
        id: RunId,
        task: BackupTask,
        database: super::NewDatabase,
    },
    /// Adds backups that another cluster created.
    Import(super::BackupImport),
    /// Records the search for backups after a restore of the cluster state.
    Rescan(super::RescanStep),
    /// Records corruption that a read outside a run has found, such as a preview.
    RecordDamage { snapshot: String, damage: Damage },
    /// Sets [`BackupRow::default_copy`].
    SetDefaultCopy { to: Option<String> },
    /// Records an administrator's decision about a host path or an engine volume.
    ChooseHostPath {
        path: String,
        choice: HostPathChoice,
    },
    /// Lets the next removal delete the oldest WAL of a repository.
    ExpireWal(WalHorizon),
}

/// The part of a backup that is corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    Data,
    Wal,
}

/// An encrypted repository password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupKey {
    pub sealed: Vec<u8>,
    pub created_at: Timestamp,
    /// Previous passwords, newest first. A repository switches to the new password at its next write.
    #[serde(rename = "former", default, skip_serializing_if = "Vec::is_empty")]
    pub previous_passwords: Vec<Vec<u8>>,
    /// The environment's repositories that another cluster created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached: Vec<super::AttachedRepository>,
    /// The environment's repositories in which a check or a restore has found corrupt data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub corrupt: Vec<CorruptRepository>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptRepository {
    /// The same as [`RecoveryPoint::repository`].
    pub repository: (Option<NodeId>, Option<String>),
    /// The part of the data that the failed check read, if any.
    pub part: Option<(u32, u32)>,
}

impl BackupRow {
    /// Returns the ID for the next automatic run. It is deterministic and cannot collide with the ID of a scheduled
    /// time. Agents identify runs by their ID.
    pub fn next_id(&self, key: &WorkloadKey) -> RunId {
        self.id_after(key, self.newest)
    }
    /// Returns the step that queues an automatic run.
    pub fn request(&self, key: &WorkloadKey, task: BackupTask, trigger: Trigger) -> BackupStep {
        let id = self.next_id(key);
        BackupStep::Request { id, task, trigger }
    }
    /// Returns whether the run was started by neither a user nor a scheduled time.
    pub(crate) fn is_automatic(&self, key: &WorkloadKey, run: &BackupRun) -> bool {
        run.id == self.id_after(key, run.number.saturating_sub(1))
    }
    /// Returns the ID of an automatic run that follows run `number`.
    fn id_after(&self, key: &WorkloadKey, number: u64) -> RunId {
        // Snapshots are identified by these IDs, and another cluster has counted its runs in the same way.
        let offset = self.attached.as_ref().map_or(0, |attached| attached.at.0);
        // A restored state must not repeat the IDs of the runs that it has lost.
        let position = u64::MAX - self.restored_index.unwrap_or(self.created_index) - number;
        scheduled_run_id(key, Timestamp(position.saturating_sub(offset)))
    }
    pub fn run(&self, number: u64) -> Option<&Arc<BackupRun>> {
        self.runs.iter().rev().find(|run| run.number == number)
    }
    /// Returns the queued and active runs, oldest first.
    pub fn live(&self) -> impl Iterator<Item = &Arc<BackupRun>> {
        self.runs.iter().filter(|run| !run.phase.is_final())
    }
    pub fn is_idle(&self) -> bool {
        self.live().next().is_none()
    }
    /// Returns the runs that take a backup of the workload, oldest first.
    pub fn backup_runs(&self) -> impl DoubleEndedIterator<Item = &Arc<BackupRun>> {
        self.runs
            .iter()
            .filter(|run| run.task == BackupTask::Backup)
    }
    pub fn has_backup_of(&self, volume: &Name) -> bool {
        (self.points.iter()).any(|point| point.volumes.contains(volume))
    }
    /// Returns whether the backup was taken while a restore was incomplete.
    pub fn is_suspect(&self, point: &RecoveryPoint) -> bool {
        self.suspect.contains(point.original())
    }
    /// Returns the runs recorded as failed or cancelled. They may in fact have completed, if their agent was
    /// disconnected or killed just then.
    pub fn lost(&self) -> Vec<RunId> {
        let is_lost = |run: &&Arc<BackupRun>| {
            matches!(run.phase, BackupPhase::Failed | BackupPhase::Cancelled)
        };
        self.runs.iter().filter(is_lost).map(|run| run.id).collect()
    }
    /// Finds a point by its full ID, including deleted points.
    pub fn known_point(&self, snapshot: &str) -> Option<&Arc<RecoveryPoint>> {
        let deleted_points = self.deleted.iter().map(|deleted| &deleted.point);
        self.points
            .iter()
            .chain(deleted_points)
            .find(|point| point.snapshot == snapshot)
    }
    /// Returns the points that are not copies, oldest first.
    pub fn originals(&self) -> impl DoubleEndedIterator<Item = &Arc<RecoveryPoint>> {
        self.points.iter().filter(|point| point.copy_of.is_none())
    }
    /// Returns whether two snapshots are the same backup, perhaps in different destinations.
    pub fn is_same_backup(&self, first: &str, second: &str) -> bool {
        let original = |id| self.known_point(id).map_or(id, |point| point.original());
        original(first) == original(second)
    }
    /// Counts each backup once, even if only its copies are left.
    pub fn backup_count(&self) -> usize {
        let ids = self.points.iter().map(|point| point.original());
        ids.collect::<BTreeSet<_>>().len()
    }
    /// Returns whether the point is on the disk of the lost node or of a former primary. No automatic task uses it,
    /// because a run that waits for that node would block the next backups.
    pub fn is_left_behind(&self, point: &RecoveryPoint) -> bool {
        let is_former = (self.primary_changes.last())
            .is_some_and(|change| change.to != point.node && point.reported_at <= change.at);
        (is_former || self.lost_node == Some(point.node)) && point.is_local()
    }
    /// Returns whether the destination `to` has a backup that was made after a change of the primary.
    pub fn has_backup_after(&self, change: &PrimaryChange, to: Option<&str>) -> bool {
        let mut points = self.points.iter().rev();
        points.any(|point| point.to.as_deref() == to && point.reported_at > change.at)
    }
    /// Returns the last change of the primary, unless the destination `to` has a later backup.
    pub fn change_without_backup(&self, to: Option<&str>) -> Option<&PrimaryChange> {
        self.primary_changes
            .last()
            .filter(|change| !self.has_backup_after(change, to))
    }
    /// Returns the newest original, or the newest copy in the given destination.
    pub fn newest_in(&self, copies_in: Option<&str>) -> Option<&Arc<RecoveryPoint>> {
        (self.points.iter()).rfind(|point| point.copy_destination() == copies_in)
    }
    /// Finds a point by a unique ID prefix of at least 6 characters.
    pub fn point_by_prefix(&self, id: &str) -> Option<&Arc<RecoveryPoint>> {
        let mut found = self
            .points
            .iter()
            .filter(|point| id.len() >= 6 && point.snapshot.starts_with(id));
        found.next().filter(|_| found.next().is_none())
    }
}
