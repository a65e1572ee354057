//! A common representation of long-running operations, so that clients can wait for any kind in the same way.

use optimus_common::ids::WorkloadKey;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The kind of a long-running operation. The kinds from `backup` onwards act on a workload's backups: `forget` applies
/// the retention policy, and `drill` runs a restore drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    Deployment,
    Build,
    /// A run of a job.
    Run,
    Backup,
    Restore,
    Check,
    Forget,
    Copy,
    Drill,
}

/// The state of an operation. `waiting` means that it has not started. `succeeded`, `failed` and `cancelled` are final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OperationState {
    Waiting,
    Working,
    Succeeded,
    /// Includes deployments that were rolled back.
    Failed,
    /// Cancelled by a user, or superseded by a newer operation.
    Cancelled,
}

/// A long-running operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Operation {
    /// The kind and ID of the underlying object, such as `deployment-018f…`, `build-…` or `backup-…`.
    pub id: String,
    pub kind: OperationKind,
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub state: OperationState,
    /// A human-readable stage, such as `shifting` or `step 2 of 3`.
    pub stage: String,
    /// The percentage completed. Unset if only the node knows the progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 100)]
    pub percent: Option<u8>,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// The reason why the operation is waiting or failed, or its result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The API path with more details, such as `/v1/deployments/…`.
    pub path: String,
}
