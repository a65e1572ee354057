//! Request and response types of the `/v1` API. Changes must be additive.
//!
//! Timestamps are RFC 3339, durations are strings such as `"30s"`, sizes are integer bytes, and CPU is in cores. Lists
//! are paginated. Errors are [`Problem`] documents (RFC 9457) with a code from [`crate::reason::CODES`].

mod artifacts;
mod attach;
mod backups;
mod builds;
mod deployments;
mod fleet;
mod operate;
mod operations;
mod placing;
mod secrets;

pub use artifacts::*;
pub use attach::*;
pub use backups::*;
pub use builds::*;
pub use deployments::*;
pub use fleet::*;
pub use operate::*;
pub use operations::*;
pub use placing::*;
pub use secrets::*;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::usage::WorkloadUsage;
use crate::environment::InheritedFields;
use crate::ids::{AllocId, ClusterId, Name, NodeId, TokenId, WorkloadId, WorkloadKey};
use crate::join_token::Role;
use crate::protocol::{NodeCondition, Phase};
use crate::reason::{Exit, Reason};
use crate::secret::SecretValue;
use crate::spec::{ProjectSpec, Resources, WorkloadSpec};
use crate::time::{Span, Timestamp};
use crate::units::{Bytes, Millicores};

/// One page of a collection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Pass this as `page_token` to get the next page. Unset on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
    /// The state index at which the page was read.
    pub index: u64,
    /// The approximate number of items across all pages. It does not affect the page's ETag.
    #[serde(default)]
    pub total_size_estimate: u64,
}

/// Default and maximum page size.
pub const PAGE_DEFAULT: usize = 50;
pub const PAGE_MAX: usize = 1000;

/// An error, as `application/problem+json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// A URI that identifies the problem type, such as `https://optimus.dev/errors/OPT-1104` or a standard one.
    #[serde(rename = "type")]
    pub kind: String,
    pub title: String,
    pub status: u16,
    pub detail: String,
    /// A stable error code. Run `optimus explain CODE` for details.
    pub code: String,
    pub request_id: String,
    /// The request path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The trace ID from the request's `traceparent` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// A link to the documentation of the error code.
    #[serde(default)]
    pub docs_url: String,
    /// The rate limits that were exceeded, by their names in `RateLimit-Policy`.
    #[serde(default, rename = "violated-policies", skip_serializing_if = "Vec::is_empty")]
    pub violated_policies: Vec<String>,
    /// The individual validation errors in the request body.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldError>,
    pub retryable: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FieldError {
    /// JSON pointer into the body.
    pub pointer: String,
    pub message: String,
}

/// A reason, in both human-readable and structured form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReasonView {
    /// A stable code, for example `OPT-2302`.
    pub code: String,
    /// A short title, for example `out of memory`.
    pub title: String,
    pub message: String,
    pub hint: String,
    pub detail: Reason,
}

impl From<&Reason> for ReasonView {
    fn from(reason: &Reason) -> Self {
        // Use the root cause of a crash loop or missed deadline, because that is what the user can fix.
        let code = reason.root_cause().code();
        ReasonView {
            code: code.code.into(),
            title: code.title.into(),
            message: reason.to_string(),
            hint: code.about.into(),
            detail: reason.clone(),
        }
    }
}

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
    pub copies_wanted: u32,
    pub copies_ready: u32,
    /// A one-sentence summary, for example `all 3 copies of 1 workload are ready`.
    pub summary: String,
}

/// The body of `POST /v1/deploy`, which applies a project file and starts a deployment for each changed workload.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DeployRequest {
    #[serde(flatten)]
    pub spec: ProjectSpec,
    /// The text of the project file, stored with the release for reference. At most 256 KiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Deploy only if none of the file's workloads changed after this state index (`revision`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<u64>,
    /// Deploy only if the plan still matches this plan `digest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_plan: Option<String>,
    /// The fields that the file omits, by workload. For these, the environment's defaults override the values in
    /// `spec`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unsaid: BTreeMap<Name, InheritedFields>,
}

/// The body of `POST /v1/project-files:read`: a project file to parse, optionally with its directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadFileRequest {
    /// The text of the project file, at most 256 KiB. If it is empty and `files` is set, it is generated as by `optimus
    /// init`.
    #[serde(default)]
    pub source: String,
    /// The project to use if the file does not name one.
    pub project: Name,
    pub environment: Name,
    /// The project directory, as a bundle of at most 64 MiB uploaded with `PUT /v1/artifacts/{digest}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<crate::artifact::Digest>,
}

/// A parsed project file, ready to plan or deploy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ReadFileAnswer)]
pub struct ReadFileResponse {
    pub request: DeployRequest,
    /// Warnings that do not prevent deploying the file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The project file text that was used, if a directory was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The detected project type if the directory has no project file, for example `Python with Flask`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = DeployAnswer)]
pub struct DeployResponse {
    pub deployments: Vec<Deployment>,
    /// Workloads that already matched the file.
    pub unchanged: Vec<WorkloadKey>,
    /// The changes from the previous release, for each changed workload.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub changes: BTreeMap<Name, Vec<SpecChange>>,
    pub index: u64,
}

/// The overall status of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum WorkloadPhase {
    /// All desired replicas are ready.
    Ready,
    /// A deployment is in progress.
    Deploying,
    /// Some or all replicas are not ready, and no deployment is in progress.
    Degraded,
    /// The workload was stopped by a user.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Workload {
    /// The unique ID. A workload that is removed and recreated with the same name gets a new ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<WorkloadId>,
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// The desired release.
    pub release: u64,
    pub phase: WorkloadPhase,
    pub copies_wanted: u32,
    pub copies_ready: u32,
    pub copies_running: u32,
    pub restarts: u32,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// State index of the last change.
    pub revision: u64,
    /// The spec of the desired release.
    #[schema(value_type = WorkloadSpec)]
    pub spec: Arc<WorkloadSpec>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    /// The reason why the workload is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// The URL (`http://address:port`) of each ready replica's first port.
    pub endpoints: Vec<String>,
    /// The replicas' resource usage. Included only in lists that request it with `fields`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<WorkloadUsage>)]
    pub usage: Option<Arc<WorkloadUsage>>,
}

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
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_lines: Vec<String>,
    /// The limits in effect, as reported by the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Resources>,
    /// The devices assigned exclusively to the replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<AllocationDevice>,
    /// The volumes that the replica uses on its node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Name>,
}

/// An explanation of a replica's state, from `GET /v1/.../allocations/{name}:explain`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// A one-sentence summary.
    pub summary: String,
    pub allocation: Option<Allocation>,
    pub workload: Workload,
    /// The facts that were considered, in order, one sentence each.
    pub evidence: Vec<String>,
    /// The replica's recent events, oldest first.
    pub events: Vec<Event>,
    /// A suggested next step. Unset if the replica is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodePhase {
    Up,
    Down,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    pub phase: NodePhase,
    pub address: String,
    pub version: String,
    pub arch: String,
    pub kernel: String,
    pub cgroup: String,
    pub unenforced: Vec<String>,
    pub drivers: Vec<String>,
    pub cpu: Millicores,
    pub cpu_reserved: Millicores,
    pub memory: Bytes,
    pub memory_reserved: Bytes,
    pub copies: u32,
    pub joined_at: Timestamp,
    pub last_seen: Timestamp,
    pub certificate_expires_at: Timestamp,
    /// How far the node's clock is ahead of the servers', in milliseconds (negative if behind). Set only if the skew
    /// exceeds 1 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<i64>,
    /// Problems reported by the agent, such as a nearly full disk, memory pressure or a clock jump.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<NodeCondition>,
    /// The node's labels. Labels set by operators override those from the agent.
    pub labels: BTreeMap<String, String>,
    pub pool: String,
    /// Whether the node is cordoned, so that no new replicas are placed on it.
    pub cordoned: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
    /// The size of the disk that holds the agent's data. `disk_reserved` is the amount reserved by replicas, and
    /// `disk_free` is the current free space.
    #[serde(default)]
    pub disk: Bytes,
    #[serde(default)]
    pub disk_reserved: Bytes,
    #[serde(default)]
    pub disk_free: Bytes,
    /// Resources reserved for the host itself. The rest is available to replicas.
    #[serde(default)]
    pub host_reserve: NodeReserve,
    /// Attributes detected by the agent, for use in placement constraints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// The node's devices. At most 1000 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<NodeDevice>,
    /// The volumes on the node, such as `shop/prod/data`. At most 100 are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// A cluster event. Events are identified and ordered by `index` and `n`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    pub index: u64,
    pub n: u32,
    pub at: Timestamp,
    /// The event kind, such as `deployment_started`, `copy_ready`, `copy_exited` or `node_joined`.
    pub kind: String,
    /// The object that the event is about, such as `shop/prod/web` or `node/host-1`.
    pub subject: String,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
}

/// The body of `POST .../workloads/{name}:scale`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ScaleRequest {
    /// The number of replicas. If unset, the number is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// The CPU limit per replica, in cores. Like the other limits, it is applied without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_request: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit: Option<Bytes>,
}

/// The response to a scale, restart, stop or remove request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ActionAnswer)]
pub struct ActionResponse {
    pub index: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    /// False if the workload was already in the requested state.
    pub changed: bool,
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

/// The body of `POST /v1/join-tokens`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenRequest {
    /// How long the token is valid. Defaults to 1 hour, and can be at most 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// The role to join as: `agent` (default) or `server`. A joining server receives the cluster's root key.
    #[serde(default, skip_serializing_if = "Role::is_agent")]
    pub role: Role,
    /// How many times the token can be used. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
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
        f.debug_struct("SnapshotRequest").field("recipients", &self.recipients).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = JoinTokenAnswer)]
pub struct JoinTokenResponse {
    /// The join token. It is returned only once.
    pub token: String,
    pub id: String,
    pub expires_at: Timestamp,
    pub uses: u32,
}

/// A join token that is still valid. The token itself is not stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = LiveJoinToken)]
pub struct ActiveJoinToken {
    pub id: TokenId,
    /// The role that the token's holder can join as.
    pub role: Role,
    pub uses_left: u32,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
}

/// A one-time code that opens a browser session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = LoginCodeAnswer)]
pub struct LoginCodeResponse {
    /// Append this to the console URL after `#code=`. It is returned only once.
    pub code: String,
    pub expires_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The code from a login link, or the authorization code from an identity provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The user name, for password login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password, for password login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "crate::secret::sent")]
    pub password: Option<SecretValue>,
    /// The `state` from an identity provider's redirect. If set, `code` is that provider's authorization code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The `iss` from an identity provider's redirect, if present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iss: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = SessionAnswer)]
pub struct SessionResponse {
    /// When the session expires.
    pub expires_at: Timestamp,
}

/// One line of `GET .../logs` (NDJSON).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LogRecord {
    pub at: Timestamp,
    /// The replica name, for example `web-0`.
    pub copy: String,
    /// Either `stdout` or `stderr`.
    pub stream: String,
    pub text: String,
}
