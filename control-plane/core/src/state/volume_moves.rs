//! Stored moves of volumes between nodes.

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::{Name, NodeId, RunId, Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{BackupTask, Placement, VolumeKey};

/// A move of volumes of one environment. It is stored under each of its volumes until their next move.
///
/// ```text
///   Stopping ──► Copying ──► Restoring ──► Starting ──► Succeeded
///      └────────────┴────────────┴──► Failed
/// ```
///
/// A move from a backup skips `Copying`, and one that adopts the target's files also skips `Restoring` unless
/// they have a WAL archive. The volumes belong to `from` until `Starting`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeMove {
    pub id: RunId,
    /// The requested volume, followed by those that must stay on the same node.
    pub volumes: Vec<Name>,
    pub from: NodeId,
    pub to: NodeId,
    pub source: VolumeSource,
    pub phase: VolumeMovePhase,
    /// The restores from existing backups that have not been queued yet.
    #[serde(default)]
    pub restores: Vec<(WorkloadKey, BackupTask)>,
    /// The backup run that the move queued last.
    #[serde(default)]
    pub run: Option<(WorkloadKey, RunId)>,
    /// The runs before that one, which have all succeeded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_runs: Vec<(WorkloadKey, RunId)>,
    /// Describes the data that the move leaves behind, unless it copies from the old node.
    #[serde(default)]
    pub data_loss: Option<String>,
    pub started_at: Timestamp,
    /// Start time of the current phase.
    pub since: Timestamp,
    /// The move fails if the volumes are not on the target by this time.
    pub deadline: Timestamp,
    /// Human-readable result or error.
    #[serde(default)]
    pub result: String,
    /// Set if the leader started the move because of `backup.failover_after`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
}

/// The details of an automatic move from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// Time at which the old node was marked down. It identifies the outage.
    pub lost_at: Timestamp,
    /// The longest period before the outage whose changes may be missing.
    pub loss: Span,
    /// The time that the WAL must reach without a gap, if the backup alone does not meet the RPO.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub must_reach: Option<Timestamp>,
    /// The number of this attempt during the outage, starting at 1.
    pub attempt: u32,
}

impl VolumeMove {
    /// Returns whether no replica may start on the volumes.
    pub fn locks_volumes(&self) -> bool {
        matches!(
            self.phase,
            VolumeMovePhase::Stopping | VolumeMovePhase::Copying | VolumeMovePhase::Restoring
        )
    }

    /// Returns the backup runs that the move has queued.
    pub fn runs(&self) -> impl Iterator<Item = &(WorkloadKey, RunId)> {
        self.earlier_runs.iter().chain(&self.run)
    }

    /// Returns the keys of the volumes. `key` is any volume of the same environment.
    pub fn keys<'a>(&'a self, key: &'a VolumeKey) -> impl Iterator<Item = VolumeKey> + 'a {
        self.volumes.iter().map(|name| VolumeKey {
            name: name.clone(),
            ..key.clone()
        })
    }

    /// Returns the owner of the temporary backup that carries the data. It is not a workload, so that this backup stays
    /// out of the recovery points of the volumes' users.
    pub fn transfer_key(&self, key: &VolumeKey) -> WorkloadKey {
        let workload = Name::new(format!("volume-move-{}", self.id.short()))
            .expect("hex digits are valid in a name");
        WorkloadKey {
            project: key.project.clone(),
            environment: key.environment.clone(),
            workload,
        }
    }
}

/// One change to a move, validated again when it is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum VolumeMoveStep {
    Begin(Box<VolumeMove>),
    /// Queues the backup run `id`, if the move's last run is still `after`.
    Run {
        after: Option<RunId>,
        id: RunId,
        owner: WorkloadKey,
        task: BackupTask,
    },
    /// Assigns the volumes to the target, which now has their data.
    Rebind,
    Succeed {
        result: String,
    },
    /// Leaves the volumes on their node. `resume` restarts their users there even if the node is cordoned.
    Fail {
        why: String,
        resume: Vec<Placement>,
    },
    /// Deletes the temporary backup.
    CleanUp,
    /// Records that a former node has deleted the volume's files. It applies to all moves, so the ID is ignored.
    Erased(NodeId),
}
