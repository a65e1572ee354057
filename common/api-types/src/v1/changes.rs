//! The history of an environment: one change for each command that altered it.

use optimus_common::commit::CommitInfo;
use optimus_common::ids::{DeploymentId, Name};
pub use optimus_common::model::changes::ChangeKind;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{DeploymentChange, ReasonView};

/// A deploy, an edit, a rollback or another command, with all the workloads that it altered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = EnvironmentChange)]
pub struct Change {
    pub project: Name,
    pub environment: Name,
    /// Counts the changes of the environment.
    pub number: u64,
    pub kind: ChangeKind,
    pub created_at: Timestamp,
    /// The principal that made the request, as named in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_by: Option<String>,
    /// The author of a pushed commit, and otherwise the requester.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The commit that a deploy, a retry or a rollback put in place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitInfo>,
    /// The pipeline run that made the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipeline_run: Option<u64>,
    /// One line without values, such as `a1b2c3d Fix the checkout` or `Changed env.LOG_LEVEL`.
    pub summary: String,
    pub status: ChangeStatus,
    /// The workloads, with those that failed first. At most 100 are listed.
    pub workloads: Vec<ChangedWorkload>,
    /// The number of workloads that are not listed.
    pub workloads_more: u32,
}

/// The part of a change that concerns one workload.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ChangedWorkload {
    pub workload: Name,
    /// The release that it had before. Unset for a new workload, and for a scale.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_release: Option<u64>,
    pub release: u64,
    pub status: ChangeStatus,
    /// Whether this workload's own failure ended the change. The others only followed it.
    pub failed: bool,
    /// Why it did not succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// Unset if the deployment is no longer retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<DeploymentId>,
    pub details: DeploymentChange,
    /// Set once the release command has been rehearsed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Box<super::Rehearsal>>,
}

/// The state of a change, or of one of its workloads. A change has the first of these that any of its workloads has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeStatus {
    RollingBack,
    Deploying,
    /// It waits for a build, an approval or the end of a freeze.
    Waiting,
    Failed,
    /// Some workloads were rolled back, and others still run the change.
    PartlyRolledBack,
    RolledBack,
    Cancelled,
    /// It is live, and its latest requests have all failed.
    Failing,
    Live,
    /// A later change has taken its place.
    Replaced,
    /// A restart or a scale has finished.
    Done,
}

impl ChangeStatus {
    pub fn label(self) -> &'static str {
        match self {
            Self::RollingBack => "rolling back",
            Self::Deploying => "deploying",
            Self::Waiting => "waiting",
            Self::Failed => "failed",
            Self::PartlyRolledBack => "partly live",
            Self::RolledBack => "rolled back",
            Self::Cancelled => "cancelled",
            Self::Failing => "failing",
            Self::Live => "live",
            Self::Replaced => "replaced",
            Self::Done => "done",
        }
    }
}
