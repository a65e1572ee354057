//! Managed databases. Each is also a workload, and is created and removed like one.

use optimus_common::spec::database::{DatabaseDriver, Engine};
use optimus_common::{Name, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::WorkloadPhase;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Database {
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub engine: Engine,
    /// The major version.
    pub version: String,
    pub driver: DatabaseDriver,
    pub phase: WorkloadPhase,
    /// The workloads of the environment that refer to the database in `env`.
    pub clients: Vec<Name>,
    /// The latest moment that a restore can reach. Unset if the database has no backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<Timestamp>,
    /// Whether changes are archived within seconds, so that the recovery point is the present.
    pub archive_up_to_date: bool,
    /// Whether all backups are on the database's own node, and would be lost with it.
    pub backups_local_only: bool,
    /// A problem with the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_concern: Option<String>,
    /// The start of a password rotation that the database has not confirmed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotating_since: Option<Timestamp>,
    /// Figures from the server. Set only for a single database, and only if its server responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<DatabaseUsage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseUsage {
    /// The size of the application's data: on disk, or in memory for Valkey and Redis.
    pub bytes: u64,
    pub connections: u64,
    pub max_connections: u64,
}

/// The connection URL of a database.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct DatabaseUrl {
    /// The URL with its password, as workloads of the same environment use it.
    pub url: String,
}
