//! API types for a workload's release history.

use std::collections::BTreeMap;

use optimus_common::commit::CommitInfo;
use optimus_common::ids::WorkloadKey;
use optimus_common::spec::WorkloadSpec;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::v1::{ReleaseOrigin, SpecChange};
pub use super::v1::{ReleaseVerdict, VerdictStatus};

/// An immutable, numbered version of a workload. The newest 20 releases are retained, plus any that are in use.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Release {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub number: u64,
    pub created_at: Timestamp,
    /// Whether this is the workload's desired release.
    pub current: bool,
    /// The number of this release's replicas that have not terminated.
    pub replicas: u32,
    pub spec: WorkloadSpec,
    /// Whether the release has been seen to work. Unset for a job, and before cluster version 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<ReleaseVerdict>,
    /// The other workloads that the deploy of this code changed. Set only for the current release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deployed_with: Vec<optimus_common::Name>,
    /// The versions of the release's secrets, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
    /// The release in another environment that this one was promoted from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_from: Option<ReleaseOrigin>,
    /// The commit that a pipeline deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitInfo>,
    /// The project file that the release was deployed from, including comments. Omitted in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Fields that differ from the project file because the workload was scaled, its limits were changed or its spec
    /// was edited directly. `from` is the file's value, and the next deploy of the file restores it. Set only for the
    /// current release, and omitted in lists. Unset if there is no file or it cannot be parsed any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drift: Option<Vec<SpecChange>>,
}
