//! The source and the phases of a volume move.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Where the data of a moved volume comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeSource {
    /// The volume's current node, which must be up. No data is lost.
    #[default]
    Node,
    /// The latest backup and its archived WAL. The volume's current node must be down or removed.
    Backup,
    /// The files that are already on the new node. Nothing is copied.
    Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeMovePhase {
    /// The replicas that use the volume are stopping, and job runs are finishing.
    Stopping,
    Copying,
    Restoring,
    /// The volume is on the new node, and its replicas are starting there.
    Starting,
    Succeeded,
    /// The move failed or was cancelled, and the volume stays on its node.
    Failed,
}

impl VolumeMovePhase {
    pub fn is_final(self) -> bool {
        matches!(self, VolumeMovePhase::Succeeded | VolumeMovePhase::Failed)
    }
}
