//! API types for the cluster: version, status, servers, leadership transfer, CA rotation and snapshots.

use optimus_common::ids::ClusterId;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response of `GET /v1/version`, which needs no authentication.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Version {
    pub version: String,
    pub api: Vec<String>,
    /// The oldest CLI version that works with this server.
    #[serde(default)]
    pub min_client: String,
    pub cluster: Option<ClusterId>,
}

/// A summary of the cluster, from `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    pub cluster: ClusterId,
    pub index: u64,
    pub leader: Option<u64>,
    pub term: u64,
    pub servers: u32,
    pub nodes_up: u32,
    pub nodes_down: u32,
    pub workloads: u32,
    pub replicas_desired: u32,
    pub replicas_ready: u32,
    /// A one-sentence summary, for example `all 3 replicas of 1 workload are ready`.
    pub summary: String,
}

/// A digest of the responding server's local state, from `GET /v1/cluster/digest`. Servers at the same index have the
/// same digest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StateDigest {
    /// The Raft ID of the responding server.
    pub server: u64,
    /// The last log index applied to the server's state.
    pub index: u64,
    /// BLAKE3 of the whole state, in hex.
    pub digest: String,
}

/// The control plane's servers, from `GET /v1/cluster`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    pub cluster: ClusterId,
    /// The Raft ID of the leader, or null if there is none. Without a leader, `servers` shows the responding server's
    /// view.
    pub leader: Option<u64>,
    pub term: u64,
    /// The last log index of the leader, or of the responding server if there is no leader.
    pub last_log: u64,
    /// The cluster version: the command format that all servers support.
    pub version: u32,
    pub servers: Vec<ServerView>,
    /// The number of the signing CA, starting at 0.
    #[serde(default)]
    pub ca: u32,
    /// The currently trusted CA certificates in PEM, for HTTPS clients. The signing CA comes first.
    #[serde(default)]
    pub ca_pem: String,
    /// The CA rotation in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<CaRotation>,
    /// Human-readable warnings for operators.
    pub warnings: Vec<String>,
}

/// A CA rotation in progress.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CaRotation {
    /// The number of the old CA.
    pub from: u32,
    /// The number of the new CA.
    pub to: u32,
    pub phase: CaPhase,
    pub started_at: Timestamp,
    pub phase_since: Timestamp,
    /// How long the current phase has lasted, counting only time with a leader.
    pub waited: Span,
    /// The time left until the announce phase is aborted, or until the old CA is dropped without waiting for offline
    /// nodes.
    pub left: Span,
    /// The maximum time that both CAs are trusted after the new one starts signing.
    pub overlap: Span,
    /// Human-readable descriptions of what the phase is waiting for.
    pub waits_for: Vec<String>,
    /// A one-sentence summary of the rotation.
    pub text: String,
}

/// The phase of a CA rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CaPhase {
    /// The new CA is being distributed, and the old one still signs. The rotation can be aborted.
    Announce,
    /// The new CA signs; the old one is still trusted.
    Sign,
}

/// One server of the control plane.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServerView {
    pub id: u64,
    pub name: String,
    /// The UDP address (`host:port`) for other servers and agents.
    pub address: String,
    /// The API address (`host:port`).
    pub api: String,
    pub version: String,
    /// The highest cluster version that the server supports.
    pub level: u32,
    pub role: ServerRole,
    /// Whether the leader can reach the server.
    pub alive: bool,
    /// Milliseconds since the leader last heard from the server. Unset if it has not since becoming leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// The number of log entries by which the server lags the leader. Unset if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<u64>,
    pub joined_at: Timestamp,
    /// How far the server's clock is ahead of the leader's, in milliseconds (negative if behind). Set only if the skew
    /// exceeds 1 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<i64>,
}

/// A server's role in the Raft cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServerRole {
    Leader,
    Voter,
    /// Replicates the log but does not vote yet.
    Learner,
    /// Admitted to the cluster but not yet contacted.
    Joining,
    Leaving,
}

/// The body of `POST /v1/cluster:transfer-leader`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TransferRequest {
    /// The Raft ID of the new leader. Defaults to the server with the most complete log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = TransferAnswer)]
pub struct TransferResponse {
    /// The Raft ID of the current leader.
    pub leader: u64,
}

/// The body of `POST /v1/cluster:rotate-ca`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateCaRequest {
    /// Stop waiting for nodes in the current phase of the rotation in progress.
    #[serde(default)]
    pub force: bool,
    /// Abort the rotation in progress. This is possible until the new CA starts signing.
    #[serde(default)]
    pub abort: bool,
    /// For a new rotation, the maximum time to trust both CAs, from `1m` to `90d`. Defaults to 7 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap: Option<Span>,
}

/// The body of `POST /v1/cluster/snapshot`, which selects how to encrypt the export. Set exactly one of the fields.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotRequest {
    /// Up to 32 age recipients (`age1...`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// A passphrase of at least 12 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<String>,
}

impl std::fmt::Debug for SnapshotRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Keep the passphrase out of logs.
        f.debug_struct("SnapshotRequest")
            .field("recipients", &self.recipients)
            .finish_non_exhaustive()
    }
}
