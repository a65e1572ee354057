//! API types for projects, environments, environment diffs and promotion of releases.

use std::collections::BTreeMap;

use optimus_common::environment::EnvironmentRules;
use optimus_common::ids::{Name, WorkloadKey};
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::v1::{ChangeReport, Deployment, PlanResponse, ReasonView, ReleaseOrigin, SpecChange};

/// A project: the unit of ownership for environments and their workloads, secrets and volumes. It is created with its
/// first environment and removed with its last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Project {
    pub name: Name,
    /// The environments visible to the caller, sorted by name. The counts cover only these.
    pub environments: Vec<Name>,
    /// When the oldest of these environments was created.
    pub created_at: Timestamp,
    pub workloads: u32,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
}

/// An environment of a project.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Environment {
    pub project: Name,
    pub name: Name,
    pub rules: EnvironmentRules,
    pub created_at: Timestamp,
    /// State index of the last change to the rules.
    pub revision: u64,
    /// The environment's workloads, sorted by name. At most 100 are listed.
    pub workloads: Vec<EnvironmentWorkload>,
    /// The total number of workloads.
    pub workload_count: u32,
    pub secret_count: u32,
    /// Set while a freeze blocks new deployments. See `rules` for protection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<ReasonView>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EnvironmentWorkload {
    pub name: Name,
    pub release: u64,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The release in another environment that this one was promoted from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_from: Option<ReleaseOrigin>,
    /// The reason why a pending deployment has not started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<ReasonView>,
}

/// The body of `PUT /v1/projects/{project}/envs/{env}`. It replaces all of the environment's rules.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EnvironmentRequest {
    #[serde(flatten)]
    pub rules: EnvironmentRules,
    /// Apply only if the rules were last changed at this state index. Use 0 to require that the environment does not
    /// exist yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<u64>,
}

/// The differences between two environments, from `GET /v1/projects/{project}/envs/{env}/diff`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EnvironmentDiff {
    pub from: Name,
    pub to: Name,
    pub workloads: Vec<WorkloadDiff>,
    /// Secrets that exist in only one environment or have different versions. Values are never compared.
    pub secrets: Vec<SecretDiff>,
    /// Rules and quotas that differ.
    pub rules: Vec<SpecChange>,
    pub index: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadDiff {
    pub name: Name,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<ReleaseSide>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<ReleaseSide>,
    /// Whether both releases were deployed from identical project files.
    pub same_source: bool,
    pub changes: Vec<SpecChange>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseSide {
    pub release: u64,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_from: Option<ReleaseOrigin>,
    /// The versions of the release's secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretDiff {
    pub name: String,
    /// The newest version in the `from` environment. Unset if the secret does not exist there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

/// The body of `POST /v1/projects/{project}/envs/{env}:promote`, which promotes releases from another environment to
/// this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PromoteRequest {
    /// The environment to promote from.
    pub from: Name,
    /// The workloads to promote. If empty, all workloads in the source environment are promoted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<Name>,
    /// A retained release to promote, for a single workload. Defaults to the last successfully deployed release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u64>,
    /// Retained releases to promote together, by workload. Cannot be combined with `workloads` or `release`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub releases: BTreeMap<Name, u64>,
    /// Promote only if the plan still matches this `digest` from a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_plan: Option<String>,
    /// Promote a release even if it was rejected or is failing in the source environment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// The hashes of the deployed commit and its ancestors: the newest 2,000, with at least 12 digits each. Omit this if the history
    /// is incomplete, as in a shallow clone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = PromoteAnswer)]
pub struct PromoteResponse {
    /// The release that was promoted for each workload.
    pub releases: BTreeMap<Name, ReleaseOrigin>,
    pub deployments: Vec<Deployment>,
    /// Workloads that were already up to date.
    pub unchanged: Vec<WorkloadKey>,
    /// Warnings that did not prevent the promotion.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The plan, for a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanResponse>,
    /// The changed settings, overrides and removals of each workload that existed before.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reports: BTreeMap<Name, ChangeReport>,
    pub index: u64,
}
