//! The cluster's bucket, which has everything that is needed after the loss of all hosts.

use optimus_common::secret::SecretValue;
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::BucketCredentials;

/// The cluster's bucket, and the volumes that it covers or would cover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketOverview {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketStatus>,
    /// Whether the cluster has a recovery key.
    pub has_recovery_key: bool,
    /// Whether a setup must include that key, because the bucket's copy of the state cannot be opened with it yet.
    pub needs_recovery_key: bool,
    /// At most 1000 volumes, beginning with those that a restore can still bring back.
    pub volumes: Vec<BucketVolume>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketStatus {
    /// The destination, as in `backup.to`.
    pub to: String,
    pub phase: BucketPhase,
    /// The time of the newest copy of the cluster's state. Unset until one was uploaded after the last setup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_at: Option<Timestamp>,
    /// The error of the last upload, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BucketPhase {
    /// The cluster owns the bucket and writes to it.
    Active,
    /// The cluster is being restored from the bucket, and starts no application yet.
    Restoring,
    /// The cluster is a test restore. It never writes to the bucket or starts an application.
    Testing,
    /// Another cluster has taken the bucket over.
    Superseded,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketVolume {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
    pub coverage: BucketCoverage,
    /// Whether the volume's node was removed from the cluster, so that its data must be restored.
    pub lost: bool,
    /// The backup that would restore the volume after the loss of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BucketBackup>,
    /// Whether the first backup is under way, or a restored cluster is still reading a destination.
    pub pending: bool,
    /// The reason why that has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl BucketVolume {
    /// Returns `project/environment/name`.
    pub fn address(&self) -> String {
        format!("{}/{}/{}", self.project, self.environment, self.name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketBackup {
    /// The workload that the backup belongs to.
    pub workload: Name,
    pub at: Timestamp,
    pub bytes: u64,
    /// Whether archived WAL continues the backup.
    pub continuous: bool,
    /// The secondary destination, if the backup is a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secondary_destination: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BucketCoverage {
    /// The backups of the workload's policy are copied to the bucket.
    Copied,
    /// The workload has no policy, so it is backed up to the bucket every hour.
    Hourly,
    /// The workload's policy has another destination off the host.
    OwnDestination,
    /// The backups have the output of `backup.dump` instead of the volume's files.
    Dump,
    /// The volume belongs to a preview, or the project file excludes it from backups.
    Exempt,
    /// No workload uses the volume.
    Unused,
}

/// The body of `PUT /v1/backups/bucket`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetBucketRequest {
    /// The bucket, as `s3://BUCKET/PREFIX` with the options of `backup.to`.
    pub to: String,
    /// Required, unless `to` is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<BucketCredentials>,
    /// The cluster's recovery key, if `needs_recovery_key` is set. It is not stored.
    #[schema(value_type = Option<String>, write_only, format = Password)]
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "optimus_common::secret::sent"
    )]
    pub recovery_key: Option<SecretValue>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetBucketResponse {
    /// The new recovery key, if the cluster had none. It is never returned again.
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "optimus_common::secret::sent"
    )]
    pub recovery_key: Option<SecretValue>,
    /// Settings of the bucket that put the backups at risk.
    pub warnings: Vec<String>,
}
