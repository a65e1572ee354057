//! Queries about a destination and its repositories, including those that another cluster wrote.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::DerivedRecoveryKey;
use crate::ids::Name;
use crate::time::Timestamp;

/// Maximum number of snapshots in a [`Catalog`]. The oldest are omitted beyond it.
pub const CATALOG_MAX: usize = 10_000;
/// Maximum number of recovery keys that are tried on one repository.
pub const RECOVERY_KEYS_MAX: usize = 32;

/// The access to repositories that were attached from another cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AttachedAccess {
    /// These keys open a repository that does not have the environment's password yet.
    pub keys: Vec<DerivedRecoveryKey>,
    /// The destinations that must not be written to.
    pub read_only: Vec<String>,
    /// The workload's own destination is attached read-only, so its restored data is not part of that history.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
}

/// A query about a repository. Only `AddRecoveryKey` writes to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Inspection {
    /// Lists the repositories of all environments in the destination.
    Repositories,
    /// Opens the repository with the environment's password.
    Password,
    /// Opens the repository with the recovery key alone.
    RecoveryKey,
    /// Adds the recovery key to the repository, unless it is there.
    AddRecoveryKey,
    /// Opens the repository with one of the attached keys, and lists its backups.
    Catalog,
}

/// The result of an [`Inspection`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InspectionResult {
    Repositories(Vec<FoundRepository>),
    Opened,
    Catalog(Catalog),
}

/// A repository in a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FoundRepository {
    pub project: Name,
    pub environment: Name,
    /// The salt of each recovery key that opens the repository, in base64.
    pub recovery_salts: Vec<String>,
}

/// The backups in a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Catalog {
    /// The salt of the key that opened the repository.
    pub salt: String,
    pub workloads: BTreeMap<Name, WorkloadCatalog>,
    /// The number of snapshots beyond [`CATALOG_MAX`].
    pub omitted: u64,
    /// The key of the WAL archive is corrupt, so the catalog has only the backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_wal_unreadable: bool,
}

/// The backups and the WAL archive of one workload.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkloadCatalog {
    /// Newest first.
    pub snapshots: Vec<CatalogSnapshot>,
    /// The time at which the newest WAL file was archived, if there is an archive.
    pub wal_until: Option<Timestamp>,
    /// The in-place restores that the archive records.
    pub restores: Vec<CatalogRestore>,
    /// The highest run number in the name of a restore marker.
    pub last_restore_number: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CatalogSnapshot {
    pub id: String,
    pub at: Timestamp,
    /// The top-level entries: volumes and host directories.
    pub entries: Vec<String>,
    pub files: u64,
    pub bytes: u64,
    pub stored_bytes: u64,
    /// The ID of the original, if the snapshot is a copy from another destination.
    pub copy_of: Option<String>,
    /// Whether the snapshot was taken while a restore was incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspect: bool,
}

/// A restore at `at` that returned the data to `to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogRestore {
    pub to: Timestamp,
    pub at: Timestamp,
}
