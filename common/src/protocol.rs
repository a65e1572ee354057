//! The QUIC protocol between servers and agents.
//!
//! Each agent has one connection, with ALPN [`ALPN_AGENT`] and mTLS using the cluster CA. The agent opens a
//! bidirectional **control stream** and sends [`Hello`]. The server replies with [`Welcome`], or sends
//! [`PeerRejection`] and closes. The server then sends [`DesiredSetFrame`], [`DesiredSetDelta`] and [`Ping`], and the
//! agent sends [`Report`] and [`Pong`]. For each request to the agent, such as [`LogRequest`], the server opens another
//! bidirectional stream, which also carries the response.
//!
//! Redeeming a join token uses ALPN [`ALPN_JOIN`], where the server is authenticated by its pinned CA and there is no
//! client certificate. One bidirectional stream carries a [`JoinRequest`], then a [`JoinResponse`] or
//! [`PeerRejection`].
//!
//! Frames use the positional bincode encoding of [`crate::codec`]. Values that gain fields over time (spec, status and
//! node fingerprint) are sent as MessagePack inside a [`Blob`], so an agent can be one release behind.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::artifact::{ArtifactHead, ArtifactRequest, Digest};
use crate::codec::{self, DecodeError};
use crate::ids::{AllocId, BuildId, ClusterId, Name, NodeId, RunId, WorkloadKey};
use crate::reason::{Exit, Reason};
use crate::spec::{Resources, WorkloadSpec};
use crate::time::{Span, Timestamp};
use crate::units::{Bytes, Millicores};
use crate::usage::{HistoryRequest, HistoryResponse, UsageInterval, UsageReport};

pub const ALPN_AGENT: &[u8] = b"optimus-agent/1";
pub const ALPN_JOIN: &[u8] = b"optimus-join/1";
pub const ALPN_RAFT: &[u8] = b"optimus-raft/1";
/// The ALPN for relaying requests to agents that are connected to another server.
pub const ALPN_RELAY: &[u8] = b"optimus-relay/1";

/// The oldest and newest agent protocol versions that this build supports.
///
/// - 2: the server sends the addresses of all servers ([`ServerList`]).
/// - 3: the server sends the CAs to trust ([`TrustBundle`]), and pongs carry the agent's clock ([`ClockPong`]).
/// - 4: agents report resource usage ([`UsageReport`]) and serve its history ([`HistoryRequest`]).
/// - 5: agents support attaching to replicas ([`Attach`]), fetching artifacts ([`ArtifactRequest`]), backup and restore
///   ([`BackupRequestFrame`]), builds ([`BuildRequestFrame`]) and leases ([`LeaseRequest`]). The server sends the
///   addresses of services that config files refer to ([`ServiceList`]).
/// - 6: the server sends desired sets as deltas ([`DesiredSetDelta`]).
pub const PROTOCOL: (u16, u16) = (1, 6);
/// First version with [`ServerList`].
pub const VERSION_SERVERS: u16 = 2;
/// First version with [`TrustBundle`], [`TrustBundleAck`] and [`ClockPong`].
pub const VERSION_TRUST: u16 = 3;
/// First version with [`UsageReport`] and [`HistoryRequest`].
pub const VERSION_USAGE: u16 = 4;
/// First version with [`ArtifactRequest`] and [`ServiceList`].
pub const VERSION_ARTIFACTS: u16 = 5;
/// First version with [`DesiredSetDelta`].
pub const VERSION_CHANGES: u16 = 6;
/// Maximum number of CAs in a trust bundle.
pub const ROOTS_MAX: usize = 4;

/// Maximum number of allocations in a desired set.
pub const ALLOCS_PER_NODE_MAX: usize = 4096;
/// Maximum size of an allocation's status as MessagePack. A larger status is neither sent nor accepted.
pub const STATUS_MAX: usize = 64 << 10;
/// Maximum size of workload-supplied text in a reason or status, in bytes.
pub const TEXT_MAX: usize = 512;

/// A MessagePack-encoded value, for types that may gain fields in later releases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob(pub Vec<u8>);

impl Blob {
    pub fn encode<T: Serialize>(value: &T) -> Self {
        Blob(codec::to_msgpack(value))
    }
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        codec::from_msgpack(&self.0)
    }
}

macro_rules! messages {
    ($(#[$doc:meta])* $vis:vis enum $name:ident { $($variant:ident = $kind:literal v $version:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq)]
        $vis enum $name { $($variant($variant)),+ }
        impl $name {
            /// Encodes the message as a complete frame.
            pub fn encode(&self) -> Vec<u8> {
                match self { $($name::$variant(m) => codec::frame($kind, $version, m)),+ }
            }
            /// Decodes the payload of a frame with the given `kind` and `version`.
            pub fn decode(kind: u16, version: u16, payload: &[u8]) -> Result<Self, DecodeError> {
                match (kind, version) {
                    $(($kind, $version) => Ok($name::$variant(codec::from_wire(payload)?)),)+
                    (kind, version) => Err(DecodeError::Unknown { kind, version }),
                }
            }
        }
        $(impl From<$variant> for $name { fn from(m: $variant) -> Self { $name::$variant(m) } })+
    };
}

messages! {
    /// Every frame of the agent and join protocols. Numbers are never reused.
    pub enum Message {
        Hello = 1 v 1,
        Welcome = 2 v 1,
        PeerRejection = 3 v 1,
        DesiredSetFrame = 4 v 1,
        Report = 5 v 1,
        Ping = 6 v 1,
        Pong = 7 v 1,
        JoinRequest = 8 v 1,
        JoinResponse = 9 v 1,
        LogRequest = 10 v 1,
        LogChunk = 11 v 1,
        RenewRequest = 12 v 1,
        RenewResponse = 13 v 1,
        ServerJoinRequest = 14 v 1,
        ServerJoinResponse = 15 v 1,
        ServerList = 16 v 1,
        TrustBundle = 17 v 1,
        TrustBundleAck = 18 v 1,
        ClockPong = 19 v 1,
        UsageReport = 20 v 1,
        UsageInterval = 21 v 1,
        HistoryRequest = 22 v 1,
        HistoryResponse = 23 v 1,
        Attach = 24 v 1,
        StreamChunk = 25 v 1,
        PrefetchRequestFrame = 26 v 1,
        PrefetchResponseFrame = 27 v 1,
        FingerprintUpdate = 28 v 1,
        ArtifactRequest = 30 v 1,
        ArtifactHead = 31 v 1,
        BackupRequestFrame = 40 v 1,
        BackupEventFrame = 41 v 1,
        RepositoryOpen = 42 v 1,
        RepositoryServe = 43 v 1,
        RepositoryReady = 44 v 1,
        BuildRequestFrame = 50 v 1,
        BuildUpdateFrame = 51 v 1,
        BuildLogRequest = 52 v 1,
        ArtifactOffer = 53 v 1,
        ArtifactAccept = 54 v 1,
        ArtifactAck = 55 v 1,
        ServiceList = 60 v 1,
        LeaseRequest = 64 v 1,
        LeaseGrant = 65 v 1,
        LogSearch = 66 v 1,
        VolumeDeleteRequest = 70 v 1,
        VolumeDeleteResponse = 71 v 1,
        DesiredSetDelta = 72 v 1,
    }
}

/// The first frame that an agent sends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest and newest protocol versions that the agent supports.
    pub versions: (u16, u16),
    /// Must equal the node id in the certificate.
    pub node: NodeId,
    /// Generation of the agent's current desired set, or 0 if it has none.
    pub generation: u64,
    /// An encoded [`NodeFingerprint`].
    pub facts: Blob,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Welcome {
    pub version: u16,
    pub cluster: ClusterId,
    /// The heartbeat interval. The agent must send a report or a pong at least this often.
    pub heartbeat: Span,
}

/// The reason why the peer is rejected. The connection closes after this frame.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerRejection {
    pub code: String,
    pub message: String,
}

/// The complete set of allocations that a node should have. It replaces any older set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredSetFrame {
    /// The Raft index at which the set was read. The agent rejects a set that is older than its current one.
    pub generation: u64,
    /// The allocations, sorted by ID.
    pub allocs: Vec<DesiredAlloc>,
}

impl DesiredSetFrame {
    /// Applies a delta, which turns this set into the next one.
    pub fn apply_delta(&mut self, change: DesiredSetDelta) {
        let DesiredSetDelta { generation, allocs, gone } = change;
        let outdated: BTreeSet<AllocId> = allocs.iter().map(|alloc| alloc.id).chain(gone).collect();
        self.generation = generation;
        self.allocs.retain(|alloc| !outdated.contains(&alloc.id));
        self.allocs.extend(allocs);
        self.allocs.sort_unstable_by_key(|alloc| alloc.id);
    }
}

/// The difference between a desired set and the previous one sent on the same stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredSetDelta {
    /// Generation of the resulting set.
    pub generation: u64,
    /// Allocations that were added or changed.
    pub allocs: Vec<DesiredAlloc>,
    /// Allocations that were removed.
    pub gone: Vec<AllocId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredAlloc {
    pub id: AllocId,
    pub key: WorkloadKey,
    /// The replica's slot, from 0 to the number of replicas minus 1.
    pub index: u32,
    /// The replica's release number.
    pub release: u64,
    /// If false, the agent stops the allocation but keeps its records until it is removed from the set.
    pub run: bool,
    /// Host port of each port of the spec, in the spec's order.
    pub ports: Vec<(String, u16)>,
    /// An encoded [`WorkloadSpec`].
    pub spec: Blob,
}

impl DesiredAlloc {
    pub fn spec(&self) -> Result<WorkloadSpec, DecodeError> {
        self.spec.decode()
    }
}

/// The changes on a node since its last report. The first report of a session contains the full state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Generation of the desired set that the agent is applying.
    pub generation: u64,
    /// Encoded [`AllocStatus`] values.
    pub statuses: Vec<Blob>,
    /// Allocations the agent has stopped, cleaned up and forgotten.
    pub gone: Vec<AllocId>,
}

/// Reports that the node's fingerprint has changed since [`Hello`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FingerprintUpdate {
    /// An encoded [`NodeFingerprint`].
    pub facts: Blob,
}

/// Asks an agent to download a workload's image or artifact before any replica is placed on its node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrefetchRequestFrame {
    /// An encoded [`WorkloadSpec`].
    pub spec: Blob,
}

/// The response to a [`PrefetchRequestFrame`], sent when the download has completed or failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrefetchResponseFrame {
    /// The reason for a failure, phrased as the end of a sentence about the node.
    pub error: Option<String>,
}

/// Asks an agent to delete a volume and its data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDeleteRequest {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
}

/// The response to a [`VolumeDeleteRequest`], sent when the deletion has completed or failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDeleteResponse {
    /// The reason why the volume was not fully deleted.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    pub n: u64,
}
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    pub n: u64,
}

/// The complete set of CAs that an agent must trust. Sent after [`Welcome`] and on each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustBundle {
    /// Increases with each step of each CA rotation, so that an agent can ignore an older bundle from a lagging server.
    pub progress: u64,
    /// Up to [`ROOTS_MAX`] DER certificates, with the signing CA first. An agent renews its certificate if a different
    /// CA signed it.
    pub roots: Vec<Vec<u8>>,
}

/// Reports the CAs that an agent trusts. Sent after each [`TrustBundle`] and each renewal, once the change is durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustBundleAck {
    /// SHA-256 of each trusted CA certificate.
    pub roots: Vec<[u8; 32]>,
    /// SHA-256 of the CA certificate that signed the agent's certificate.
    pub signer: [u8; 32],
}

/// A pong that carries the agent's clock, from which the server estimates clock skew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockPong {
    pub n: u64,
    /// The agent's wall-clock time when it replied.
    pub at: Timestamp,
}

/// Requests a lease for the node's exclusive replicas. Sent every second while there are any. See [`crate::lease`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The agent's clock at the time of the request, in milliseconds. Only the agent interprets it.
    pub at: u64,
}

/// Grants the lease request that was sent at `at`. The node is considered up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    pub at: u64,
}

/// Redeems a join token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub versions: (u16, u16),
    /// The secret part of the token.
    pub token_id: String,
    pub secret: String,
    /// PKCS#10 request in DER; only its public key is used.
    pub csr: Vec<u8>,
    pub name: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinResponse {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The node's certificate, in DER.
    pub certificate: Vec<u8>,
    pub ca: Vec<u8>,
}

/// Redeems a server's join token. It uses the same kind of stream as an agent's [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerJoinRequest {
    /// The oldest and newest supported versions of this exchange.
    pub versions: (u16, u16),
    pub token_id: String,
    pub secret: String,
    /// PKCS#10 request in DER. Only its public key is used, and the server never changes that key.
    pub csr: Vec<u8>,
    /// The joining server's description of itself, as MessagePack.
    pub server: Blob,
}

/// The credentials that a new server needs. It includes the root key, so it is sent only to the holder of a server join
/// token.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerJoinResponse {
    /// The Raft ID assigned to the new server.
    pub server: u64,
    /// The cluster's record as MessagePack, including the encrypted CA key.
    pub cluster: Blob,
    /// The contents of the root key file.
    pub root_key: Vec<u8>,
    /// The admin token.
    pub admin_token: String,
    /// The new server's peers, as MessagePack.
    pub servers: Blob,
}

impl std::fmt::Debug for ServerJoinResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerJoinResponse").field("server", &self.server).finish_non_exhaustive()
    }
}

/// Requests a new certificate for the same node and key, on the control stream. An agent with an expired certificate
/// sends this instead of [`Hello`], as its only message.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewRequest {
    pub csr: Vec<u8>,
}
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewResponse {
    pub certificate: Vec<u8>,
    pub ca: Vec<u8>,
}

/// The addresses of the cluster's servers. Sent after [`Welcome`] and on each change, since [`VERSION_SERVERS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerList {
    /// The `host:port` of each server. Never empty, and at most [`SERVERS_MAX`](crate::join_token::SERVERS_MAX).
    pub addresses: Vec<String>,
}

/// The endpoints of all services that the config files of the agent's replicas refer to. Sent in full before the
/// desired set that needs them, and on each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceList {
    /// An encoded list of [`Service`](crate::template::Service).
    pub services: Blob,
}

/// Requests the logs of one allocation from an agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogRequest {
    pub alloc: AllocId,
    /// Only lines from this time on.
    pub since: Option<Timestamp>,
    /// Return only this many of the most recent existing lines. 0 means none, and unset means all.
    pub tail: Option<u32>,
    pub follow: bool,
    /// Return only lines that match this pattern. It is not serialized here, but sent in [`LogSearch`].
    #[serde(skip)]
    pub grep: Option<String>,
}

/// A [`LogRequest`] with a search pattern. `tail` counts only matching lines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogSearch {
    pub request: LogRequest,
    pub grep: String,
}

impl From<LogSearch> for LogRequest {
    fn from(LogSearch { request, grep }: LogSearch) -> Self {
        LogRequest { grep: Some(grep), ..request }
    }
}

/// Attaches to a replica. [`StreamChunk`]s then flow in both directions. See [`crate::attach`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attach {
    pub alloc: AllocId,
    /// An encoded [`AttachRequest`](crate::attach::AttachRequest).
    pub ask: Blob,
}

/// A chunk of data on one channel of an attach stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamChunk {
    /// One of [`channel`](crate::attach::channel).
    pub channel: u8,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Asks an agent to start a backup operation or report its progress. Requests with the same ID refer to the same
/// operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupRequestFrame {
    /// An encoded [`crate::backup::BackupRequest`].
    pub order: Blob,
}

/// A progress update for a backup operation. The last one is the result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupEventFrame {
    /// An encoded [`crate::backup::BackupEvent`].
    pub line: Blob,
}

/// An agent's request to open a repository hosted by another node. After [`RepositoryReady`], the stream connects the
/// two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryOpen {
    pub workload: WorkloadKey,
    /// The backup operation that needs the repository. It must be assigned to this agent.
    pub run: RunId,
    /// The destination, as written in the policy: `node:NAME`.
    pub to: String,
}

/// A server's request to an agent to serve one of its hosted repositories on this stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryServe {
    pub project: Name,
    pub environment: Name,
}

/// Confirms that the repository is open. The rest of the stream carries the hosting node's storage protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryReady {}

/// Asks an agent to start or cancel a build, or report its progress. Requests with the same ID refer to the same build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildRequestFrame {
    /// An encoded [`crate::build::BuildRequest`].
    pub ask: Blob,
}

/// A progress update for a build. The last one is the result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildUpdateFrame {
    /// An encoded [`crate::build::BuildUpdate`].
    pub word: Blob,
}

/// Like [`LogRequest`], for the output of a build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildLogRequest {
    pub build: BuildId,
    pub tail: Option<u32>,
    pub follow: bool,
}

/// An agent's offer to upload a build's artifact, sent on a dedicated stream. The server replies with
/// [`ArtifactAccept`], and the agent sends the file from that offset to the end of the stream. The server sends
/// [`ArtifactAck`] once a majority of servers store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactOffer {
    pub build: BuildId,
    pub digest: Digest,
    pub size: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactAccept {
    pub offset: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactAck {}

/// A batch of log lines. The response ends when the stream ends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogChunk {
    pub lines: Vec<LogLine>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    pub at: Timestamp,
    /// True for stderr, false for stdout.
    pub stderr: bool,
    pub text: String,
}

// ---- values inside blobs ------------------------------------------------------------------------

/// A node's fingerprint: the facts that its agent reports about the host. Stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default, utoipa::ToSchema)]
#[schema(as = NodeFacts)]
pub struct NodeFingerprint {
    /// Host name.
    pub name: String,
    pub version: String,
    pub cpu: Millicores,
    pub memory: Bytes,
    pub arch: String,
    pub kernel: String,
    /// The cgroup version: `v1`, `v2`, `hybrid` or `none`.
    pub cgroup: String,
    /// The limits that this node cannot enforce, with the reasons.
    #[serde(default)]
    pub unenforced: Vec<String>,
    /// Names of usable drivers.
    #[serde(default)]
    pub drivers: Vec<String>,
    /// First and last port of the dynamic range.
    pub ports: (u16, u16),
    /// The address at which other hosts and users reach the node's workloads.
    pub address: String,
    /// Changes at each boot of the host.
    pub boot_id: String,
    #[serde(default)]
    pub labels: std::collections::BTreeMap<String, String>,
    /// Other detected attributes, such as `kernel.version`, `os.name` and `driver.nvidia`.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub attributes: std::collections::BTreeMap<String, String>,
    /// The node's pool. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<crate::Name>,
    /// Size of the disk that workloads use.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: Bytes,
    /// Free disk space when the agent connected. For display only: scheduling uses reservations.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk_free: Bytes,
    /// Resources reserved for the host itself.
    #[serde(default, skip_serializing_if = "HostReserve::is_none")]
    pub reserved: HostReserve,
    /// Devices that can be assigned to replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceGroup>,
    /// CPU utilization when the agent connected, in thousandths, rounded to steps of 250 (`LOAD_STEP`).
    #[serde(default, skip_serializing_if = "is_idle")]
    pub load: u16,
    /// The node's current problems.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<NodeCondition>,
}

/// A problem with a host. Its text does not change while the problem lasts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeCondition {
    /// One of `disk_full`, `memory_pressure`, `clock_jump` or `engine_down`.
    pub kind: String,
    pub what: String,
}

/// The granularity of the reported load. It is coarse so that the fingerprint does not change on every connection.
pub const LOAD_STEP: u16 = 250;

fn is_zero(bytes: &Bytes) -> bool {
    bytes.0 == 0
}
fn is_idle(load: &u16) -> bool {
    *load == 0
}

impl NodeFingerprint {
    /// Removes the fields that are newer than cluster version `version`, because all servers must store identical rows.
    pub fn at_version(mut self, version: u32) -> NodeFingerprint {
        if version < 3 {
            self.attributes.clear();
            self.pool = None;
            (self.disk, self.disk_free) = (Bytes(0), Bytes(0));
            self.reserved = HostReserve::default();
            self.devices.clear();
            self.load = 0;
        }
        if version < 4 {
            self.conditions.clear();
        }
        self
    }
}

/// The resources that a node reserves for the host itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostReserve {
    pub cpu: Millicores,
    pub memory: Bytes,
    #[serde(default)]
    pub disk: Bytes,
}

impl HostReserve {
    pub fn is_none(&self) -> bool {
        *self == HostReserve::default()
    }
}

/// Devices of one kind with the same attributes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DeviceGroup {
    /// The vendor, for example `nvidia`.
    pub vendor: String,
    /// The device type, for example `gpu`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The model, for example `a100`.
    pub name: String,
    /// The ID of each device, unique on the node.
    pub ids: Vec<String>,
    /// The character device paths for each ID, if any.
    #[serde(default)]
    pub paths: std::collections::BTreeMap<String, Vec<String>>,
    #[serde(default)]
    pub attributes: std::collections::BTreeMap<String, String>,
}

/// The phase of a replica, as last reported by its agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Placed, but not yet picked up by the agent.
    Pending,
    /// Being prepared or started.
    Starting,
    /// The process is running.
    Running,
    /// Exited and waiting to be restarted.
    Backoff,
    /// Being stopped.
    Stopping,
    /// Stopped as requested. Terminal.
    Stopped,
    /// Cannot run on this node, so the control plane must place a replacement. Terminal.
    Failed,
}

impl Phase {
    /// All phases, ordered so that `ALL[phase as usize]` is `phase`.
    pub const ALL: [Phase; 7] =
        [Phase::Pending, Phase::Starting, Phase::Running, Phase::Backoff, Phase::Stopping, Phase::Stopped, Phase::Failed];

    pub fn is_terminal(self) -> bool {
        matches!(self, Phase::Stopped | Phase::Failed)
    }
}

/// The status of an allocation, as observed by its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocStatus {
    pub id: AllocId,
    /// Incremented by the node on each change. A status with an older number is ignored.
    pub seq: u64,
    pub phase: Phase,
    /// Whether the readiness check passes. Without a check, whether the replica is running.
    pub ready: bool,
    /// When the replica became ready.
    #[serde(default)]
    pub ready_since: Option<Timestamp>,
    /// The reason why the replica is not running and ready, if any.
    #[serde(default)]
    pub reason: Option<Reason>,
    /// The number of starts after the first.
    pub restarts: u32,
    #[serde(default)]
    pub pid: Option<u32>,
    #[serde(default)]
    pub started_at: Option<Timestamp>,
    #[serde(default)]
    pub last_exit: Option<Exit>,
    /// Requested limits that this node does not enforce. This only happens in an unprivileged `optimus dev`.
    #[serde(default)]
    pub unenforced: Vec<String>,
    /// The last lines of output, sent with failures only. At most [`LAST_LINES_MAX`], each at most [`TEXT_MAX`] bytes.
    #[serde(default)]
    pub last_lines: Vec<String>,
    /// The limits currently applied. Unset if the agent is too old to report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Resources>,
    /// The usage of the replica's volumes, measured periodically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeUsage>,
}

/// The space used by a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUsage {
    pub name: Name,
    /// Rounded to steps of about a sixteenth, because every status change is replicated to all servers.
    pub used: Bytes,
    /// The size limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// Whether the file system enforces the limit.
    #[serde(default)]
    pub enforced: bool,
}

impl AllocStatus {
    /// Returns the initial status of an allocation that has not been reported yet.
    pub fn unknown(id: AllocId) -> Self {
        AllocStatus {
            id,
            seq: 0,
            phase: Phase::Pending,
            ready: false,
            ready_since: None,
            reason: None,
            restarts: 0,
            pid: None,
            started_at: None,
            last_exit: None,
            unenforced: vec![],
            last_lines: vec![],
            limits: None,
            volumes: vec![],
        }
    }

    /// Returns the reason for the last exit, if it was a failure and the replica has not been ready since.
    fn crash_reason(&self) -> Option<Reason> {
        let exit = self.last_exit.clone().filter(|exit| !self.ready && self.restarts > 0 && exit.code != Some(0))?;
        Some(match exit.oom {
            Some(oom) => Reason::OutOfMemory { exit, oom },
            None => Reason::Exited { exit },
        })
    }

    /// Returns the status's reason. If that is only "starting" or absent, the last crash is preferred.
    pub fn effective_reason(&self) -> Option<Reason> {
        let starts = matches!(self.reason, None | Some(Reason::Starting));
        self.crash_reason().filter(|_| starts).or_else(|| self.reason.clone())
    }

    /// Like [`Self::effective_reason`], with the last log line attached to a failure.
    pub fn diagnosis(&self) -> Option<Reason> {
        let reason = match &self.reason {
            // Right after a restart, the crash is more informative than a failing readiness check.
            Some(Reason::NotReady { .. }) => self.crash_reason().or_else(|| self.reason.clone())?,
            _ => self.effective_reason()?,
        };
        match self.last_lines.iter().rev().find(|line| !line.trim().is_empty()) {
            Some(line) if !reason.is_benign() => {
                let line = line.trim().chars().take(LAST_LINE_MAX).collect();
                Some(Reason::LastLine { reason: Box::new(reason), line })
            }
            _ => Some(reason),
        }
    }
}

/// The slot of a release command. Its replica runs once, like a job's, and has a name such as `web-release`.
pub const RELEASE_SLOT: u32 = u32::MAX;
/// Maximum length of the log line in a reason, in characters.
const LAST_LINE_MAX: usize = 200;
/// Maximum number of log lines sent with a failure.
pub const LAST_LINES_MAX: usize = 20;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn phase_all_is_indexed_by_discriminant() {
        assert!(Phase::ALL.into_iter().enumerate().all(|(n, phase)| phase as usize == n));
    }

    #[test]
    fn a_message_survives_the_round_trip() {
        let message = Message::Ping(Ping { n: 300 });
        let bytes = message.encode();
        let (kind, version, length) = codec::frame_head(bytes[..8].try_into().unwrap()).unwrap();
        assert_eq!(length, bytes.len() - codec::FRAME_HEAD);
        assert_eq!(Message::decode(kind, version, &bytes[8..]).unwrap(), message);
        assert!(Message::decode(999, 1, &[]).is_err());
    }

    #[test]
    fn v1_bytes_still_decode() {
        // Ping { n: 300 } as release 0.1 wrote it.
        assert_eq!(Message::Ping(Ping { n: 300 }).encode(), [7, 0, 0, 0, 6, 0, 1, 0, 251, 44, 1]);
    }

    #[test]
    fn a_status_with_a_nested_reason_survives_msgpack() {
        let exit = Exit { code: Some(1), signal: None, oom: None, at: Timestamp(5), ran_for: Span(7) };
        let status = AllocStatus {
            id: AllocId(uuid::Uuid::from_u128(7)),
            seq: 1,
            phase: Phase::Backoff,
            ready: false,
            ready_since: None,
            reason: Some(Reason::CrashLoop {
                restarts: 3,
                next_start: Timestamp(9),
                last: Box::new(Reason::Exited { exit: exit.clone() }),
            }),
            restarts: 3,
            pid: None,
            started_at: None,
            last_exit: Some(exit),
            unenforced: vec![],
            last_lines: vec!["boom".into()],
            limits: None,
            volumes: vec![],
        };
        assert_eq!(Blob::encode(&status).decode::<AllocStatus>().unwrap(), status);
    }
}
