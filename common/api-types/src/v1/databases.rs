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
