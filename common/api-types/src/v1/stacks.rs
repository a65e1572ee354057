//! API types for a stack: everything that runs in one environment of a project.

use std::collections::BTreeMap;

use optimus_common::Timestamp;
use optimus_common::ids::Name;
use optimus_common::spec::{ComposeSource, MountedVolume, OpenRoutes, StackStorage, VolumeSource};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Deployment;

/// The workloads, volumes and secrets of an environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Stack {
    pub project: Name,
    pub environment: Name,
    /// Whether stopping or removing the stack also needs the `approve` permission.
    pub protected: bool,
    pub workloads: Vec<StackWorkload>,
    pub volumes: Vec<Name>,
    /// The container engine's volumes that the workloads use. Optimus never deletes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engine_volumes: Vec<String>,
    /// The names of the secrets, without the passwords of managed databases.
    pub secrets: Vec<String>,
    /// The volume that each mount source of a Compose file got.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_sources: Vec<VolumeSource>,
    /// The volumes that the current releases mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<MountedVolume>,
    /// The routes without authentication or an allow-list, by workload. A conversion of Compose files keeps them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub open_routes: BTreeMap<Name, OpenRoutes>,
    /// The workloads with a backup policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with_backups: Vec<Name>,
    /// The workloads with data that no backup policy covers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_backups: Vec<Name>,
    /// Whether the project's connected repository deploys here, so that a push would recreate a removed stack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deployed_by_push: bool,
}

impl Stack {
    pub fn storage(&self) -> StackStorage {
        StackStorage {
            volumes: self.volumes.clone(),
            sources: self.volume_sources.clone(),
            mounts: self.mounts.clone(),
            open_routes: self.open_routes.clone(),
            secret_users: self
                .workloads
                .iter()
                .filter(|workload| !workload.removing)
                .map(|workload| (workload.name.clone(), workload.secrets.clone()))
                .collect(),
        }
    }
}

/// An environment that was last deployed from Compose files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeStack {
    pub project: Name,
    pub environment: Name,
    pub source: ComposeSource,
}

/// The optional body of `stack:stop`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StopStackRequest {
    /// Mark the running workloads as `suspended`, for a restore after which the client starts them again. This keeps held
    /// deployments, and is refused during a rollout. A later stop removes the mark.
    #[serde(default)]
    pub suspend: bool,
    /// The restores that will follow, which need the `backup` permission. Until one has succeeded, its workload has the
    /// problem `restore_incomplete`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restores: Vec<PlannedRestore>,
}

/// One step of the restore of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlannedRestore {
    pub workload: Name,
    /// The ID of the backup.
    pub backup: String,
    /// The point in time, for a continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
}

/// The optional body of `stack:start`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StartStackRequest {
    /// The workloads to start. If empty, all stopped workloads start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<Name>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackWorkload {
    pub name: Name,
    pub stopped: bool,
    /// The workload is stopped only for a backup or a restore, which will start it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    pub removing: bool,
    /// The number of replicas that have not been reported as ended.
    pub running: u32,
    /// The names of the nodes that are down and may still run some of these replicas.
    pub down_nodes: Vec<String>,
    /// Identifies the project file that last declared the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The names of the secrets that the current release uses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

/// The result of stopping, starting, restarting or removing a stack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StackActionResponse {
    pub index: u64,
    pub changed: bool,
    /// After a start or restart, the deployments of the stack that are in progress.
    pub deployments: Vec<Deployment>,
    /// The workloads that are now stopped only for a backup or a restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspended: Vec<Name>,
    /// A sentence for each rollout that a stop has cancelled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// In a dry run, the hazards that would hold the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
}

/// The steps that together restore the data of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackRestorePlan {
    /// The steps in order. Of several backups of one volume, the last is the most trustworthy.
    pub steps: Vec<StackRestoreStep>,
    /// Set if the newest backups were taken during an incomplete restore: the time of the last backup before them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_incomplete_restore: Option<Timestamp>,
}

/// An in-place restore of one workload's backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackRestoreStep {
    pub workload: Name,
    /// The volumes that the step replaces.
    pub volumes: Vec<Name>,
    /// The `paths` of the restore request.
    pub paths: Vec<String>,
    /// The workload no longer exists, and another one has its volumes.
    pub removed: bool,
    /// The backup is a dump, which only a running replica can load.
    pub dump: bool,
}
