//! API types for quotas.

use optimus_common::ids::Name;
pub use optimus_common::model::quotas::*;
use optimus_common::units::{Bytes, Millicores};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The total reservations of all replicas that have not terminated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaUsed {
    pub cpu: Millicores,
    pub memory: Bytes,
    pub disk: Bytes,
    pub replicas: u64,
    pub devices: u64,
}

/// The quota of a project, or of one of its environments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    pub project: Name,
    /// Unset for a project-wide quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    pub limits: QuotaLimits,
    pub used: QuotaUsed,
}
