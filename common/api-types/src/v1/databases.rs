//! Managed databases. Each is also a workload, and is created and removed like one.

use optimus_common::spec::database::{DatabaseDriver, Engine};
use optimus_common::{AllocId, Name, Timestamp, WorkloadKey};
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
    /// Whether the data can be restored after the loss of the database's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<super::Protection>,
    /// Whether the database should run, but no instance serves clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_down: bool,
    /// A problem with the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_concern: Option<String>,
    /// The start of a password rotation that the database has not confirmed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotating_since: Option<Timestamp>,
    /// Figures from the server. Set only for a single database, and only if its server responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<DatabaseUsage>,
    /// The roles of the instances. Set only for a database with a standby, unless it is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<DatabaseReplication>,
    /// The release that the server reports, such as `17.5`. Set together with `usage`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_version: Option<String>,
    /// Whether the application cannot log in or write, although the server may be ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_clients: bool,
    /// What keeps the application from writing, or soon will. The workload's problems have the next steps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
    /// The current or the last change of the major version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<DatabaseUpgrade>,
    /// Whether this is a temporary copy on which an upgrade is rehearsed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseUpgrade {
    pub phase: DatabaseUpgradePhase,
    /// The start of the phase.
    pub since: Timestamp,
    pub from: String,
    /// The new major version. For a revert, it is lower than `from`.
    pub to: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The other major version whose data is still in the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_data: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DatabaseUpgradePhase {
    /// The database still serves, until its backup operations have ended.
    Waiting,
    Dumping,
    /// The new version loads the dump, and the result is compared with the old data.
    Loading,
    Reverting,
    /// The new version is deployed.
    Succeeded,
    /// The previous version is deployed again, on unchanged data.
    Failed,
}

/// The body of `POST …/databases/{workload}:upgrade`. Without a field, the database gets the newest minor release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UpgradeDatabaseRequest {
    /// A later major version of PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The image of that version. It is needed unless the database runs the default image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// With `to`, also require the disk space for a rehearsal on a copy.
    pub rehearse: bool,
    /// Cancel an upgrade that is in progress. Otherwise return to the old data, which lacks all writes since the upgrade.
    pub revert: bool,
    /// Delete the data of the other version, after which a revert is not possible.
    pub remove_old_data: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseUsage {
    /// The size of the application's data: on disk, or in memory for Valkey and Redis.
    pub bytes: u64,
    pub connections: u64,
    pub max_connections: u64,
    /// The amount of WAL that the standby has not replayed. Set only while a standby is streaming.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,
}

/// The connection URL of a database.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct DatabaseUrl {
    /// The URL with its password, as workloads of the same environment use it.
    pub url: String,
}

/// The primary and the synchronous standby of a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseReplication {
    pub state: ReplicationState,
    /// The index at which the primary was last confirmed. It rises with every promotion, even an abandoned one.
    pub epoch: u64,
    pub primary: DatabaseInstance,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<DatabaseInstance>,
    /// Whether the standby is in sync and runs on a node that is up, so that it could take over without losing a commit.
    pub failover_safe: bool,
    /// Why a failover is not safe, or else the limits of its guarantee.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concern: Option<String>,
    /// Whether there are unlogged tables, which a switchover or a failover empties.
    pub has_unlogged_tables: bool,
    /// Whether the standby lacks a logical replication slot, which a switchover or a failover loses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unsynced_slots: bool,
    /// What a forced promotion would lose. Set only while one is possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion_risk: Option<String>,
    /// The current or the last attempt to change the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_handover: Option<DatabaseHandover>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationState {
    /// The first primary is starting.
    Starting,
    /// The standby is missing, or may lack acknowledged commits.
    Behind,
    /// The standby has every acknowledged commit.
    InSync,
    /// A switchover or a failover is in progress.
    Switching,
    /// The cluster state was restored, and the instances have not confirmed their roles yet.
    Recovering,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DatabaseRole {
    Primary,
    /// It accepts no connections.
    Standby,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseInstance {
    /// The replica name, for example `db-1`.
    pub replica: String,
    /// Unset while the replica is not placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alloc: Option<AllocId>,
    pub node_name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A switchover or a failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseHandover {
    pub cause: DatabaseHandoverCause,
    /// The name of the old primary's node.
    pub from: String,
    /// The name of the new primary's node.
    pub to: String,
    pub at: Timestamp,
    /// Unset while it is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DatabaseHandoverCause {
    Switchover,
    NodeLost,
    ServerDown,
    Forced,
}
