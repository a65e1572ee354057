//! API types for allocations (replicas) and their logs.

use std::collections::BTreeMap;

use optimus_common::ids::{AllocId, Name, NodeId, WorkloadKey};
use optimus_common::protocol::Phase;
use optimus_common::reason::Exit;
use optimus_common::spec::Resources;
use optimus_common::time::Timestamp;
use optimus_common::workload_text::WorkloadText;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{DatabaseRole, ReasonView};

/// An allocation: one replica of a workload, as tracked by the scheduler.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Allocation {
    pub id: AllocId,
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// The replica name, for example `web-0`.
    pub name: String,
    pub index: u32,
    pub release: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// Whether the replica should be running.
    pub desired_run: bool,
    pub phase: Phase,
    pub ready: bool,
    /// Whether the node is reachable. If false, this is the last known state.
    pub current: bool,
    pub restarts: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    pub ports: BTreeMap<String, u16>,
    /// `address:port` of the first port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<Exit>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unenforced: Vec<String>,
    /// The last log lines before a failure. Without the `logs` permission, one placeholder stands for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub last_lines: Vec<WorkloadText>,
    /// The limits in effect, as reported by the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Resources>,
    /// The devices assigned exclusively to the replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<AllocationDevice>,
    /// The volumes that the replica uses on its node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Name>,
    /// For a job, the number of the run that the replica belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u64>,
    /// For a database with a standby, the replica's current role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database_role: Option<DatabaseRole>,
}

/// One line of `GET .../logs` (NDJSON).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LogRecord {
    pub at: Timestamp,
    /// The replica name, for example `web-0`.
    pub replica: String,
    /// Either `stdout` or `stderr`.
    pub stream: String,
    pub text: String,
    /// The replica's id. During a deployment, the old and the new replica have the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation: Option<AllocId>,
    /// The replica's release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u64>,
    /// `canary`, `stable`, `new` or `old`, while a deployment replaces one release with another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// For a job, the number of the run that the replica belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u64>,
    /// For a request in an access log: `client`, `method`, `host`, `path`, `status`, `duration_ms`, `replica`,
    /// `request_id` and `release`.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub fields: std::collections::BTreeMap<String, String>,
}

/// A device assigned exclusively to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AllocationDevice {
    /// The device type, for example `nvidia/gpu/a100`.
    pub kind: String,
    pub id: String,
}
