//! Attaching the backups of another cluster, and checking that the recovery key opens every repository.

use optimus_common::backup::FoundRepository;
use optimus_common::secret::SecretValue;
use optimus_common::{Name, RunId, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::RecoveryKeyRequest;

/// A backup destination and the means to reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DestinationAccess {
    /// The destination, as in `backup.to`.
    pub to: String,
    /// The ID or name of the node that reads it. Required for a directory if the cluster has several nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// A bucket's access key. Without one, the environment's secrets or the node's instance role are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<BucketCredentials>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BucketCredentials {
    #[schema(value_type = String, write_only, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub access_key_id: SecretValue,
    #[schema(value_type = String, write_only, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    pub secret_access_key: SecretValue,
    #[schema(value_type = Option<String>, write_only, format = Password)]
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "optimus_common::secret::sent"
    )]
    pub session_token: Option<SecretValue>,
}

/// The body of `POST /v1/backups/destinations:scan`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScanDestinationRequest {
    pub destination: DestinationAccess,
    /// List only this project's repositories. An instance role needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// The `pending` value of the previous response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<RunId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScanDestinationResponse {
    pub repositories: Vec<FoundRepository>,
    /// Set if the node is still reading. Repeat the request with this value as `resume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<RunId>,
}

/// The body of `POST …/envs/{env}:attach-backups`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachBackupsRequest {
    pub destination: DestinationAccess,
    /// The recovery key, derived with each of the repository's `recovery_salts`.
    pub keys: Vec<RecoveryKeyRequest>,
    /// Never write to the repository, not even after a restore.
    #[serde(default)]
    pub read_only: bool,
    /// The `pending` value of the previous response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<RunId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttachBackupsResponse {
    pub workloads: Vec<AttachedWorkload>,
    /// The number of old backups that were not attached, because the repository has too many.
    pub omitted: u64,
    /// What cannot be restored from the destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Set if the node is still reading, and nothing is attached yet. Repeat the request with this value as `resume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<RunId>,
}

/// The backups of one workload in an attached repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttachedWorkload {
    pub key: WorkloadKey,
    pub backups: u64,
    pub oldest: Timestamp,
    pub newest: Timestamp,
    /// The size of the newest backup.
    pub bytes: u64,
    /// When the newest WAL file was archived. Unset if there is no point-in-time recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_until: Option<Timestamp>,
    /// The workload's backups are paused until it is restored.
    pub awaits_restore: bool,
}

/// The result of opening some of the repositories with the recovery key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryKeyCheck {
    pub repositories: Vec<RepositoryKeyCheck>,
    /// The `offset` of the next repositories, if there are more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_offset: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryKeyCheck {
    pub project: Name,
    pub environment: Name,
    /// The repository's node or destination.
    pub location: String,
    /// The reason why the key did not open the repository. Unset if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The repository is reachable, and the cluster is about to add the key.
    pub pending: bool,
}
