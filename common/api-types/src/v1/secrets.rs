//! API types for secrets. Responses contain only metadata.

use optimus_common::ids::Name;
use optimus_common::secret::SecretValue;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of `PUT /v1/projects/{project}/envs/{env}/secrets/{secret}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretRequest {
    /// Text of 1 to 65536 bytes, without NUL. The API never returns it.
    #[schema(value_type = String, min_length = 1, write_only, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub value: SecretValue,
    /// Roll out the new version to all workloads that use the secret, a few replicas at a time. Replicas are restarted
    /// unless they read the secret from files that can be updated in place.
    #[serde(default)]
    pub restart: bool,
}

/// A secret without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Secret {
    pub project: Name,
    pub environment: Name,
    pub name: String,
    /// The newest version.
    pub version: u64,
    pub created_at: Timestamp,
    /// All retained versions, oldest first.
    pub versions: Vec<SecretVersion>,
    pub readers: Vec<SecretReader>,
    /// The workloads whose backups are in a bucket that this secret opens. They may have been removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<Name>,
    /// Send this in `If-Match` to write only if nobody else has changed the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretVersion {
    pub version: u64,
    pub created_at: Timestamp,
}

/// A workload that uses a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretReader {
    pub workload: Name,
    /// The version that the current release was deployed with. Unset if the workload is waiting for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// The response to setting a secret.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = SecretAnswer)]
pub struct SecretResponse {
    pub index: u64,
    /// False if the newest version already had this value.
    pub changed: bool,
    pub secret: Secret,
    /// The workloads that are being restarted to use the new version.
    pub restarted: Vec<Name>,
    /// The workloads whose replicas receive the new version in their files without a restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refreshed: Vec<Name>,
    /// The deployments that roll the new version out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deployments: Vec<super::Deployment>,
    /// In a dry run, the hazards that would hold the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
}
