//! The kinds of backup runs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackupTask {
    Backup,
    Restore,
    Check,
    /// Removes backups that have expired under the retention policy or were deleted by a user.
    Forget,
    /// Copies backups to an additional destination.
    Copy,
    /// Runs a restore drill: restores the newest backup to an isolated location.
    Drill,
}

/// An administrator's decision about data that a workload keeps in a host path or an engine volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostPathChoice {
    /// The workload's backups may read and restore the directory, without an entry in `node.toml`.
    Include,
    /// The data needs no backup.
    Exempt,
}
