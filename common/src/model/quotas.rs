//! The limits of a quota.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::units::{Bytes, Millicores};

/// The maximum total reservations of a project or environment. Set them with `PUT /v1/projects/{project}/quota` or its
/// equivalent for an environment. Omitted resources are unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaLimits {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    /// The maximum total of memory requests. Memory limits are not counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Bytes>,
    #[serde(default, alias = "replicas", skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices: Option<u32>,
}
