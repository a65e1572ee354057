//! The tables and main rows of the replicated state.
//!
//! Everything is stored as MessagePack with field names, so a new field needs `#[serde(default)]`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::api::v1::DeploymentPhase;
use optimus_common::join_token::Role;
use optimus_common::protocol::{AllocStatus, NodeFingerprint};
use optimus_common::spec::{Strategy, WorkloadSpec};
use optimus_common::{AllocId, ClusterId, DeploymentId, Name, NodeId, Reason, Span, Timestamp, TokenId, WorkloadId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::LEVEL;
use crate::deployments::analysis::Traffic;

/// The whole replicated state. A clone copies only a few pointers.
///
/// Rows that change often implement `Eq`, so that an [`Arc`] shared by two states compares equal by pointer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// Raft index of the last command applied.
    pub index: u64,
    pub cluster: Option<Cluster>,
    /// The control plane's servers, by Raft ID.
    #[serde(default)]
    pub servers: OrdMap<u64, Arc<ServerRow>>,
    /// Lower IDs have been used and are never reused, because two servers with one ID could split the cluster.
    #[serde(default)]
    pub next_server: u64,
    pub nodes: OrdMap<NodeId, Arc<Node>>,
    pub tokens: OrdMap<TokenId, Arc<JoinToken>>,
    pub workloads: OrdMap<WorkloadKey, Arc<Workload>>,
    /// The newest [`RELEASES_KEPT`] releases of each workload.
    pub releases: OrdMap<(WorkloadKey, u64), Arc<Release>>,
    pub allocs: OrdMap<AllocId, Arc<Alloc>>,
    pub deployments: OrdMap<DeploymentId, Arc<Deployment>>,
    /// The newest [`EVENTS_KEPT`] events.
    pub events: OrdMap<(u64, u32), Arc<Event>>,
    /// Results of recent requests, so that a retry takes effect only once.
    pub requests: OrdMap<optimus_common::ids::RequestId, Arc<IdempotencyRecord>>,
    /// Slots whose allocations have failed on their nodes. An entry is cleared when a replica becomes ready.
    #[serde(default)]
    pub failures: OrdMap<(WorkloadKey, u32), SlotFailures>,
    /// Each workload's endpoint generation: the index at which its endpoints last changed.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub routes: OrdMap<WorkloadKey, u64>,
    /// Routers, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub routers: OrdMap<String, RouterRow>,
    /// The scheduling state of each job.
    #[serde(default)]
    pub jobs: OrdMap<WorkloadKey, Arc<JobRow>>,
    /// Each job's stored runs, by number.
    #[serde(default)]
    pub runs: OrdMap<(WorkloadKey, u64), Arc<JobRun>>,
    /// Rebalancing settings. `None` means no automatic rebalancing.
    #[serde(default)]
    pub rebalance: Option<RebalanceRow>,
    /// Resource quotas of projects and environments.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub quotas: OrdMap<super::QuotaKey, Arc<super::Quota>>,
    /// Settings of the pools that have any.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub pools: OrdMap<optimus_common::Name, Arc<super::Pool>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub secrets: OrdMap<super::SecretKey, Arc<super::Secret>>,
    /// The data key of each environment that has secrets.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub vaults: OrdMap<super::SecretScope, Arc<super::WrappedDataKey>>,
    /// Environments and their rules.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub environments: OrdMap<super::EnvironmentKey, Arc<super::Environment>>,
    /// Volumes and their nodes.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub volumes: OrdMap<super::VolumeKey, Arc<super::Volume>>,
    /// Positions of named event subscribers.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub subscribers: OrdMap<String, super::Subscriber>,
    /// Metadata of the files that releases run from, or may run from.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub artifacts: OrdMap<optimus_common::artifact::Digest, Arc<super::Artifact>>,
    /// Builds, by ID.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub builds: OrdMap<optimus_common::BuildId, Arc<super::Build>>,
    /// The backup state of each workload, including removed workloads.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub backups: OrdMap<WorkloadKey, Arc<super::BackupRow>>,
    /// The repository password of each environment.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub backup_keys: OrdMap<super::SecretScope, Arc<super::BackupKey>>,
    /// The key that gives the holder of the recovery key access to all repositories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<Arc<super::BackupKey>>,
    /// Webhooks, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub webhooks: OrdMap<Name, Arc<super::Webhook>>,
    /// Users, roles and credentials.
    #[serde(default, skip_serializing_if = "super::Access::is_default")]
    pub access: Arc<super::Access>,
    /// The audit log.
    #[serde(default, skip_serializing_if = "super::Audit::is_default")]
    pub audit: Arc<super::Audit>,
    /// Derived from the tables, and rebuilt when a snapshot is loaded.
    #[serde(skip)]
    pub(crate) indexes: super::indexes::Indexes,
}

pub const RELEASES_KEPT: usize = 20;
pub const EVENTS_KEPT: usize = 10_000;
/// Number of ended deployments kept per workload.
pub const DEPLOYMENTS_KEPT: usize = 20;
/// Maximum number of live join tokens.
pub const TOKENS_MAX: usize = 1000;
/// Time for which a port is avoided after a foreign process held it.
pub const PORT_BLOCKED_FOR: Span = Span::secs(300);
/// Maximum number of operator labels per node.
pub const NODE_LABELS_MAX: usize = 100;
/// Maximum number of queued and active runs across all jobs.
pub const RUNS_MAX: usize = 2000;
/// The pool of nodes that have no explicit pool.
pub const DEFAULT_POOL: &str = "default";
/// Maximum number of servers: 5 voters, plus their replacements during a changeover.
pub const SERVERS_MAX: usize = 16;
/// Maximum number of routers that acknowledge endpoints.
pub const ROUTERS_MAX: usize = 256;
pub const NODES_MAX: usize = 10_000;
pub const WORKLOADS_MAX: usize = 100_000;
/// Maximum number of replicas per workload.
pub const REPLICAS_MAX: u32 = 10_000;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub created_at: Timestamp,
    /// Certificate of the cluster CA, DER.
    pub ca_certificate: Vec<u8>,
    /// The CA's private key, encrypted with the root key, which is never part of the state.
    pub ca_key_sealed: Vec<u8>,
    /// The cluster version. A new kind of command is proposed only once every server can decode it.
    pub version: u32,
    /// The number of the signing CA, and any rotation in progress.
    #[serde(default)]
    pub authorities: super::ca_rotation::CaRotationState,
    /// Set after a restore, until an operator resumes the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rest: Option<RecoveryHold>,
}

/// Hold after a cluster restore: scheduling and desired-set updates pause, and workloads keep running.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RecoveryHold {
    pub since: Timestamp,
    /// Running allocations that are not in the restored state, with their nodes; at most [`UNKNOWN_ALLOCS_MAX`]. They
    /// will be stopped.
    #[serde(default)]
    pub strangers: BTreeSet<(NodeId, AllocId)>,
}

pub const UNKNOWN_ALLOCS_MAX: usize = 10_000;

impl Cluster {
    /// Returns the row without its recovery hold, for each server's local record. The hold can list thousands of
    /// allocations, and the record must stay small.
    pub fn without_recovery_hold(&self) -> Cluster {
        let Cluster { id, created_at, ca_certificate, ca_key_sealed, version, authorities, rest: _ } = self;
        Cluster {
            id: *id,
            created_at: *created_at,
            ca_certificate: ca_certificate.clone(),
            ca_key_sealed: ca_key_sealed.clone(),
            version: *version,
            authorities: authorities.clone(),
            rest: None,
        }
    }
}

impl State {
    pub fn is_in_recovery_hold(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.rest.is_some())
    }

    /// Checks that this build supports the state's cluster version.
    ///
    /// # Errors
    /// Fails if the cluster version is newer than this build.
    pub fn check_version(&self) -> Result<(), ClusterVersionTooNew> {
        let cluster = self.cluster.as_ref().map_or(0, |cluster| cluster.version);
        if cluster > LEVEL { Err(ClusterVersionTooNew { cluster }) } else { Ok(()) }
    }
}

/// The cluster version is too new. This build would read only part of the commands and rows, and diverge from the other
/// servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cluster is at version {cluster} and this build understands none above {LEVEL}: install the optimus that its servers run")]
pub struct ClusterVersionTooNew {
    cluster: u32,
}

/// One server of the control plane.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerRow {
    pub id: u64,
    /// The server's host name.
    pub name: String,
    /// UDP `host:port` for peers and agents.
    pub address: String,
    /// `host:port` of the API.
    pub api: String,
    /// SHA-256 of the server's public key. Peers reject any other key for its ID.
    pub key_fingerprint: Vec<u8>,
    /// Software version, for display.
    pub version: String,
    /// The highest [`Cluster::version`] that the server supports.
    pub level: u32,
    pub joined_at: Timestamp,
    /// The server is being removed: it first loses its vote, then its row.
    #[serde(default)]
    pub leaving: bool,
    /// Number of the newest CA that the server reports trusting. `ca_signer` is the CA that signed its certificate.
    #[serde(default)]
    pub ca_trusted: u32,
    #[serde(default)]
    pub ca_signer: u32,
    /// Milliseconds by which the server's clock is ahead of the leader's. Set only while the skew is significant.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub facts: NodeFingerprint,
    pub joined_at: Timestamp,
    pub up: bool,
    /// Time at which `up` last changed.
    pub changed_at: Timestamp,
    pub certificate_expires_at: Timestamp,
    /// SHA-256 of the public key the node was certified with.
    pub key_fingerprint: Vec<u8>,
    #[serde(default)]
    pub cordoned: bool,
    /// Ports that a foreign process held when an allocation needed them, each with the time until which it is avoided.
    #[serde(default)]
    pub blocked_ports: OrdMap<u16, Timestamp>,
    /// Number of the newest CA that the node reports trusting. `ca_signer` is the CA that signed its certificate.
    #[serde(default)]
    pub ca_trusted: u32,
    #[serde(default)]
    pub ca_signer: u32,
    /// Milliseconds by which the node's clock is ahead of the servers'. Set only while the skew is significant.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
    /// Labels set by operators. They override the labels in `facts`.
    #[serde(default)]
    pub labels: OrdMap<String, String>,
    /// Pool set by an operator. It overrides the pool in `facts`; without either, the pool is [`DEFAULT_POOL`].
    #[serde(default)]
    pub pool: Option<Name>,
    /// The node's current or completed drain.
    #[serde(default)]
    pub drain: Option<Drain>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinToken {
    pub id: TokenId,
    /// SHA-256 of the secret part.
    pub secret_hash: Vec<u8>,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    pub uses_left: u32,
    /// The role that the token's holder can join as.
    #[serde(default, skip_serializing_if = "Role::is_agent")]
    pub role: Role,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub key: WorkloadKey,
    /// The target release, which should be running.
    pub release: u64,
    /// The highest release number assigned so far.
    pub newest: u64,
    /// The last release that was deployed successfully.
    #[serde(default)]
    pub stable: Option<u64>,
    pub copies: u32,
    pub stopped: bool,
    /// The workload is removed once its last replica is gone.
    pub removing: bool,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub revision: u64,
    /// The newest deployment that has started.
    #[serde(default)]
    pub deployment: Option<DeploymentId>,
    /// A deployment that may not start yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<DeploymentId>,
}

impl Workload {
    /// Derives the workload's ID from its immutable fields.
    pub fn id(&self) -> WorkloadId {
        let hash = blake3::hash(format!("workload {}\0{}", self.key, self.created_at.0).as_bytes());
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&hash.as_bytes()[..16]);
        WorkloadId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
    }
}

/// An immutable version of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub key: WorkloadKey,
    pub number: u64,
    pub spec: Arc<WorkloadSpec>,
    #[serde(default)]
    pub source: Option<Arc<str>>,
    pub created_at: Timestamp,
    /// Replicas must restart for this release, even if the spec would allow an in-place update.
    #[serde(default, skip_serializing_if = "is_false")]
    pub fresh: bool,
    /// Pinned versions of the release's secrets, so that a rollback restores them too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
    /// The environment has not admitted this release yet, so anything that starts it must wait for that.
    #[serde(default, skip_serializing_if = "is_false")]
    pub held: bool,
    /// The release of another environment from which this one was promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<super::ReleaseOriginRecord>,
}

impl Release {
    /// Returns whether both releases have the same spec and secret versions.
    pub fn is_equivalent_to(&self, other: &Release) -> bool {
        self.spec == other.spec && self.secrets == other.secrets
    }

    /// Returns whether a replica of this release must restart to get the secret versions `secrets` of `spec`.
    pub fn secrets_require_restart(&self, spec: &WorkloadSpec, secrets: &BTreeMap<String, u64>) -> bool {
        let needs = |name: &String| self.spec.restarts_for_secret(name) || spec.restarts_for_secret(name);
        self.secrets.keys().chain(secrets.keys()).any(|name| self.secrets.get(name) != secrets.get(name) && needs(name))
    }
}

fn is_false(given: &bool) -> bool {
    !given
}

/// An allocation: the scheduler's record of one replica placed on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alloc {
    pub id: AllocId,
    pub key: WorkloadKey,
    pub index: u32,
    pub release: u64,
    pub node: NodeId,
    /// The host port for each of the spec's ports, in spec order.
    pub ports: Vec<(String, u16)>,
    /// Kind and ID of each assigned device.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<(String, String)>,
    /// Desired state; `false` means stop. Only the reconciler writes it.
    pub run: bool,
    /// The reason why the allocation should stop.
    #[serde(default)]
    pub stop_reason: Option<Reason>,
    pub created_at: Timestamp,
    /// Observed state: the agent's last report. Only reports write it. `ready_since` is replaced by the report's commit
    /// time, because node clocks differ and `min_ready` is measured by the leader's clock.
    #[serde(default)]
    pub status: Option<Arc<AllocStatus>>,
    /// Marked for migration. It is replaced like a replica of an older release, and does not count as a failure.
    #[serde(default, skip_serializing_if = "is_false")]
    pub migrate: bool,
    /// Time since which the allocation gets no new requests, before it is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining_since: Option<Timestamp>,
    /// The first endpoint generation without this allocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unrouted_at: Option<u64>,
}

pub use super::operations::*;

/// Consecutive failures of a slot's allocations on their nodes. Determines the backoff before the next placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotFailures {
    pub release: u64,
    pub count: u32,
    pub last_at: Timestamp,
    /// Nodes on which the failures occurred, newest last; at most [`FAILED_NODES_KEPT`]. Other nodes are tried first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// The record for a second release, when two run side by side.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other: Option<Box<SlotFailures>>,
}

impl SlotFailures {
    /// Returns the record for one release.
    pub fn for_release(&self, release: u64) -> Option<&SlotFailures> {
        if self.release == release { Some(self) } else { self.other.as_deref().filter(|other| other.release == release) }
    }

    /// Returns the record without the failures of `release`.
    pub fn without(mut self, release: u64) -> Option<SlotFailures> {
        let other = self.other.take().filter(|other| other.release != release);
        if self.release == release { other.map(|other| *other) } else { Some(SlotFailures { other, ..self }) }
    }
}

pub const FAILED_NODES_KEPT: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub id: DeploymentId,
    pub key: WorkloadKey,
    pub release: u64,
    #[serde(default)]
    pub from_release: Option<u64>,
    pub trigger: String,
    pub phase: DeploymentPhase,
    pub created_at: Timestamp,
    #[serde(default)]
    pub ended_at: Option<Timestamp>,
    /// Maximum time without progress.
    pub deadline: Span,
    /// The highest number of replicas that were ready at once. `progress_at` is when it last grew.
    pub progress: u32,
    pub progress_at: Timestamp,
    #[serde(default)]
    pub reason: Option<Reason>,
    /// Start time of the current phase.
    #[serde(default)]
    pub since: Option<Timestamp>,
    #[serde(default = "rolling")]
    pub strategy: Strategy,
    /// Index of the current canary step. For blue-green, 1 once the old replicas may stop.
    #[serde(default)]
    pub step: u32,
    /// Percentage of traffic sent to the new release. `None` weights all replicas equally.
    #[serde(default)]
    pub weight: Option<u32>,
    #[serde(default)]
    pub paused: Option<Pause>,
    /// The canaries were promoted, so the remaining replicas may be replaced.
    #[serde(default)]
    pub promoted: bool,
    /// A user aborted the deployment. It ends as cancelled once the previous release runs again.
    #[serde(default)]
    pub called_off: bool,
    /// The replica count before the deployment, which a rollback restores.
    #[serde(default)]
    pub from_copies: Option<u32>,
    /// Number of times that healthy replicas became unready again.
    #[serde(default)]
    pub relapses: u32,
    /// The deployment has passed its preflight checks.
    #[serde(default)]
    pub prepared: bool,
    /// The reason why nodes do not have the image or artifact yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks: Option<Reason>,
    /// The allocation that runs or ran the release command. Set only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release_step: Option<AllocId>,
    /// The approval that admitted the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approval: Option<super::Approval>,
    /// The routers' counts since the current step began.
    #[serde(default, skip_serializing_if = "is_nothing")]
    pub traffic: Traffic,
    /// History of phases and traffic weights. Empty if the deployment began before all servers supported it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub way: Vec<PhaseHistoryEntry>,
    /// The requester, as named in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_by: Option<String>,
    /// The build that the deployment waits or waited for before starting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<optimus_common::BuildId>,
}

/// An entry in a deployment's history: a new phase or traffic weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseHistoryEntry {
    pub at: Timestamp,
    pub phase: DeploymentPhase,
    pub weight: Option<u32>,
    /// Requests per 1000 that went to the new release at this weight, as counted by routers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<u32>,
}

/// Maximum number of history entries per deployment. Later entries are dropped.
const PHASE_HISTORY_MAX: usize = 64;

impl Deployment {
    /// Appends the current phase and weight to the history if they have changed.
    pub(super) fn record_phase(&mut self, at: Timestamp) {
        let now = (self.phase, self.weight);
        if self.way.len() < PHASE_HISTORY_MAX && self.way.last().is_none_or(|last| (last.phase, last.weight) != now) {
            self.way.push(PhaseHistoryEntry { at, phase: now.0, weight: now.1, counted: None });
        }
    }

    /// Stores the measured traffic share in the history and resets the counts, before the weight changes.
    pub(super) fn finish_traffic_sample(&mut self) {
        let (new, old) = (u128::from(self.traffic.new.requests), u128::from(self.traffic.old.requests));
        let weight = self.weight;
        if let Some(last) = self.way.last_mut().filter(|last| last.weight == weight && new + old > 0) {
            last.counted = Some((new * 1000 / (new + old)) as u32);
        }
        self.traffic = Traffic::default();
    }
}

fn is_nothing(traffic: &Traffic) -> bool {
    *traffic == Traffic::default()
}

fn rolling() -> Strategy {
    Strategy::Rolling
}

/// A router, which sends requests to replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterRow {
    /// The router has acknowledged all endpoints up to this index.
    pub generation: u64,
    pub heard_at: Timestamp,
}

/// A user's pause of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub since: Timestamp,
    #[serde(default)]
    pub why: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub index: u64,
    pub n: u32,
    pub at: Timestamp,
    pub kind: EventKind,
    /// The object that the event is about, such as `shop/prod/web`, `shop/prod/web-0` or `node/host-1`.
    pub subject: String,
    /// The message text, used if not all servers supported structured details when the event occurred.
    pub message: String,
    #[serde(default)]
    pub reason: Option<Reason>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub what: Option<super::EventDetail>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    ClusterCreated,
    ClusterUpgraded,
    ServerJoined,
    ServerLeaving,
    ServerLeft,
    NodeJoined,
    NodeUp,
    NodeDown,
    NodeRemoved,
    CaRotation,
    ClockSkew,
    TokenCreated,
    TokenRefused,
    DeploymentStarted,
    DeploymentEnded,
    WorkloadScaled,
    WorkloadStopped,
    WorkloadRemoved,
    CopyPlaced,
    CopyStarted,
    CopyReady,
    CopyNotReady,
    CopyExited,
    CopyStopped,
    CopyFailed,
    DeploymentShifted,
    DeploymentPromoted,
    DeploymentPaused,
    CopyUpdated,
    RunStarted,
    RunEnded,
    RunSkipped,
    NodeChanged,
    NodeDraining,
    NodeDrained,
    Rebalanced,
    SecretSet,
    /// A user attached to a replica.
    CopyEntered,
    Backup,
    EnvironmentChanged,
    DeploymentHeld,
    DeploymentApproved,
    AccessChanged,
    Build,
}

/// The stored result of a request, returned for its retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    pub at: Timestamp,
    pub index: u64,
    /// Digest of the request body, to detect a different body under the same key.
    pub digest: Vec<u8>,
    pub answer: super::ApplyResult,
}
