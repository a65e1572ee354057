//! The security policies of projects.

use std::collections::BTreeSet;

use optimus_common::privilege::Privilege;
pub use optimus_common::security_policy::SecurityPolicy;
use optimus_common::{Name, WorkloadKey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A project's security policy, and the deployed workloads that do not satisfy it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecurityPolicyStatus {
    pub project: Name,
    #[serde(flatten)]
    pub policy: SecurityPolicy,
    /// The first 1,000 violations, by workload.
    pub violations: Vec<SecurityViolation>,
    pub violations_total: u32,
    /// The first 1,000 privileges that the project's workloads have, by workload.
    #[serde(default)]
    pub grants: Vec<GrantedPrivilege>,
    #[serde(default)]
    pub grants_total: u32,
}

/// A setting of a release that was deployed before the policy forbade it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecurityViolation {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub release: u64,
    /// False if the release may satisfy the policy, but no node has checked its user.
    pub confirmed: bool,
    /// The cause and the next step.
    pub message: String,
}

/// A privilege that every user and pipeline that may deploy a workload can give it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GrantedPrivilege {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub privilege: String,
    /// Whether the workload's release uses the privilege.
    pub in_use: bool,
    /// Whether `security-policy:grant` has granted it. Otherwise the grant ends with its use.
    pub explicit: bool,
}

/// The privileges to grant to a workload, or to revoke.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GrantRequest {
    pub environment: Name,
    pub workload: Name,
    /// Each is `root`, `user:NAME`, `sandbox-none`, `network:NAME`, `mount:PATH`, `mount-ro:PATH`, `device:PATH`,
    /// `device-ro:PATH`, `backup:PATH`, `capability:NAME`, `privileged`, `host-pid` or `host-root`.
    #[schema(value_type = Vec<String>)]
    pub privileges: BTreeSet<Privilege>,
}
