//! The commands that can be proposed to the Raft log, and their results.
//!
//! A command fixes every nondeterministic input: IDs, times, ports and resolved defaults.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::api::v1::DeploymentPhase;
use optimus_common::environment::{EnvironmentRules, MaximumExceeded};
use optimus_common::ids::RequestId;
use optimus_common::join_token::Role;
use optimus_common::protocol::{AllocStatus, NodeFingerprint};
use optimus_common::spec::job::{PARAM_MAX, PAYLOAD_MAX};
use optimus_common::spec::{Kind, Resources, WorkloadSpec};
use optimus_common::{
    AllocId, BuildId, Bytes, ClusterId, DeploymentId, Millicores, Name, NodeId, Reason, RunId, Span, Timestamp, TokenId, WorkloadKey,
};
use serde::{Deserialize, Serialize};

use super::ca_rotation::{ClusterMember, RotationPhase};
use crate::deployments::analysis::Sample;

use super::operations::{RunPhase, ScheduledTime, SkipReason};

/// A command with its timestamp and the data that makes a retry idempotent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposer's wall clock, the only clock that the state machine uses.
    pub at: Timestamp,
    /// For user requests, the request ID and the digest of the request body.
    #[serde(default)]
    pub request: Option<(RequestId, Vec<u8>)>,
    pub command: Command,
}

/// A change to the replicated state. The large variants are not boxed, because commands are few and short-lived.
#[allow(clippy::large_enum_variant)]
/// New variants must be added at the end, and may be proposed only once the cluster version allows them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Creates the cluster. This is the first command, and a second one changes nothing.
    CreateCluster {
        id: ClusterId,
        ca_certificate: Vec<u8>,
        ca_key_sealed: Vec<u8>,
    },
    CreateToken {
        id: TokenId,
        secret_hash: Vec<u8>,
        expires_at: Timestamp,
        uses: u32,
        #[serde(default, skip_serializing_if = "Role::is_agent")]
        role: Role,
    },
    RevokeToken {
        id: TokenId,
    },
    /// Consumes one use of a join token and admits the node.
    AdmitNode {
        token: TokenId,
        node: NodeId,
        name: String,
        key_fingerprint: Vec<u8>,
        certificate_expires_at: Timestamp,
    },
    /// A node's agent has connected, or its facts have changed.
    NodeUp {
        node: NodeId,
        facts: NodeFingerprint,
    },
    NodeDown {
        node: NodeId,
    },
    NodeCertificate {
        node: NodeId,
        key_fingerprint: Vec<u8>,
        expires_at: Timestamp,
    },
    /// Deploys several workloads of one environment atomically.
    Deploy {
        items: Vec<DeployItem>,
    },
    /// Starts a rolling restart by creating a release with the same spec.
    Restart {
        key: WorkloadKey,
        deployment: DeploymentId,
    },
    Scale {
        key: WorkloadKey,
        copies: u32,
        deployment: DeploymentId,
    },
    /// Stops all replicas. A later deploy or restart starts them again.
    StopWorkload {
        key: WorkloadKey,
    },
    RemoveWorkload {
        key: WorkloadKey,
    },
    /// One batch of the reconciler's decisions.
    Plan(Plan),
    /// A batch of status changes from one node's agent.
    Report {
        node: NodeId,
        statuses: Vec<AllocStatus>,
        gone: Vec<AllocId>,
    },
    /// Consumes one use of a join token, admits a server and assigns its ID. Only a cluster's sole server needs no
    /// token.
    AdmitServer {
        token: Option<TokenId>,
        server: ServerFacts,
        key_fingerprint: Vec<u8>,
    },
    /// A server has started with changed facts.
    ServerUp {
        id: u64,
        server: ServerFacts,
    },
    /// Raises the cluster version to `to`, which all servers support.
    RaiseVersion {
        to: u32,
    },
    /// Starts removing a server. The server first loses its vote.
    RemoveServer {
        id: u64,
    },
    /// Completes the removal of a server that has lost its vote. Peers then reject its key.
    ForgetServer {
        id: u64,
    },
    /// Revokes a node. Its key is rejected, and its allocations count as gone.
    RemoveNode {
        node: NodeId,
    },
    /// Announces CA `number` with its certificate, its encrypted key and a cross certificate from the signing CA.
    RotateCa {
        number: u32,
        certificate: Vec<u8>,
        key_sealed: Vec<u8>,
        cross: Vec<u8>,
        /// Maximum time for which both CAs are trusted.
        overlap: Span,
    },
    /// Lifts the [`RecoveryHold`](super::RecoveryHold) of a restored cluster.
    ResumeCluster,
    /// Aborts the rotation to CA `number`. This is possible only while the old CA signs.
    AbortRotation {
        number: u32,
    },
    /// Lets the current phase of the CA rotation proceed without waiting for nodes.
    ForceRotation,
    /// Ends phase `from` of the rotation to CA `number`.
    StepRotation {
        number: u32,
        from: RotationPhase,
    },
    /// A member reports the newest CA that it trusts, and the CA that signed its certificate.
    MemberCa {
        member: ClusterMember,
        trusted: u32,
        signer: u32,
    },
    /// Records how long the phase of the rotation to CA `number` has lasted, by the leaders' monotonic clocks.
    RotationWaited {
        number: u32,
        phase: RotationPhase,
        waited: Span,
    },
    /// Records that a member's clock is significantly skewed (milliseconds ahead), or is back in sync (`None`).
    MemberClock {
        member: ClusterMember,
        skew_ms: Option<i64>,
    },
    /// A user's action on a workload's newest deployment.
    Steer {
        key: WorkloadKey,
        act: DeploymentAction,
        #[serde(default)]
        why: Option<String>,
        /// ID for the new deployment, if the action starts one.
        deployment: DeploymentId,
    },
    /// Like [`Command::Deploy`], but only if none of the workloads has changed after `revision`.
    DeployIf {
        items: Vec<DeployItem>,
        revision: u64,
    },
    /// A router acknowledges all endpoints up to a generation.
    AckEndpoints {
        router: String,
        generation: u64,
    },
    /// A user requests a run of a job.
    StartRun(JobRunRequest),
    CancelRun {
        key: WorkloadKey,
        number: u64,
    },
    /// The leader's decisions about job runs.
    RunSteps(Vec<RunStep>),
    /// An operator changes a node's settings.
    ChangeNode {
        node: NodeId,
        change: NodeChange,
    },
    /// A draining node has no allocations left.
    NodeDrained {
        node: NodeId,
    },
    /// Configures rebalancing.
    SetRebalance {
        automatic: bool,
        moves: u32,
        every: Span,
    },
    /// Marks allocations for migration to rebalance the nodes, within the budget.
    Rebalance {
        moves: Vec<AllocId>,
    },
    /// Sets the quota of a project or environment. Running replicas are not affected.
    SetQuota {
        key: super::QuotaKey,
        quota: super::Quota,
    },
    RemoveQuota {
        key: super::QuotaKey,
    },
    SetPool {
        pool: super::Pool,
    },
    RemovePool {
        name: Name,
    },
    /// Registers a volume on a node, or moves it there.
    SetVolume {
        volume: super::Volume,
    },
    RemoveVolume {
        key: super::VolumeKey,
    },
    /// Like [`Command::AckEndpoints`], with the router's traffic counts since its last report.
    CountTraffic {
        router: String,
        generation: u64,
        counts: Vec<(AllocId, Sample)>,
    },
    /// Changes a service's resource limits by creating a release that its replicas adopt in place.
    Resize {
        key: WorkloadKey,
        limits: NewLimits,
        /// The new replica count, if it changes too.
        #[serde(default)]
        copies: Option<u32>,
        deployment: DeploymentId,
    },
    /// Replaces the root key.
    Rewrap(super::Rewrap),
    /// Adds a new version of a secret.
    SetSecret {
        key: super::SecretKey,
        sealed: Vec<u8>,
        /// The data key that encrypts the value: the environment's key, or a new one if it has none yet.
        vault: super::WrappedDataKey,
    },
    RemoveSecret {
        key: super::SecretKey,
    },
    /// A named subscriber acknowledges all events up to `seq`.
    AckEvents {
        subscriber: String,
        seq: u64,
    },
    /// Records an event that says who attached to a replica and what they did.
    EnterCopy {
        alloc: AllocId,
        by: String,
        what: String,
    },
    /// Changes which servers hold which artifacts.
    Artifact(super::ArtifactChange),
    /// Applies `then` only if the object's ETag still equals `stamp`.
    If {
        row: super::ObjectRef,
        /// `None` requires that the object does not exist.
        stamp: Option<u64>,
        then: Box<Command>,
    },
    /// Changes a workload's backup state.
    Backup {
        key: WorkloadKey,
        step: super::BackupStep,
    },
    /// Sets an environment's repository key if it has none. Without an environment, sets the key derived from the
    /// recovery key.
    SetBackupKey {
        environment: Option<super::SecretScope>,
        sealed: Vec<u8>,
        /// The data key that encrypts `sealed`.
        vault: super::WrappedDataKey,
        /// Replace an existing key.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        replace: bool,
    },
    /// Sets an environment's rules, creating the environment if necessary.
    SetEnvironment {
        key: super::EnvironmentKey,
        rules: EnvironmentRules,
        /// Requires that the rules were last changed at this index. 0 requires that the environment does not exist.
        if_revision: Option<u64>,
    },
    RemoveEnvironment {
        key: super::EnvironmentKey,
    },
    /// Like [`Command::DeployIf`], for releases promoted from another environment.
    Promote {
        items: Vec<DeployItem>,
        /// The source release of each workload.
        origins: BTreeMap<Name, super::ReleaseOriginRecord>,
        revision: u64,
    },
    /// Changes users, roles or credentials.
    Access(super::AccessChange),
    /// Wraps a command with its actor, so that the change and its audit entry are committed atomically.
    Acted {
        by: Box<super::Actor>,
        command: Box<Command>,
    },
    /// Appends audit entries for requests that were denied or changed no state.
    Audit(Vec<super::AuditEntry>),
    /// Updates a workload to the newest versions of its secrets. Replicas restart only if necessary.
    TakeSecrets {
        key: WorkloadKey,
        deployment: DeploymentId,
    },
    /// Changes a build.
    Build {
        id: BuildId,
        step: super::BuildStep,
    },
    /// Changes a webhook.
    Webhook(super::WebhookChange),
    /// Records that a second host with this node's identity was rejected.
    NodeTwice {
        node: NodeId,
        name: String,
        address: String,
    },
}

/// An action that a user can take on a workload's newest deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeploymentAction {
    /// Promotes the healthy new release.
    Promote,
    /// Stops the rollout. Failed replicas are still replaced.
    Pause,
    Resume,
    /// Cancels the deployment and keeps or restores the previous release.
    Abort,
    /// Deploys the failed release again.
    Retry,
    /// Rolls back to the given release, or to the previous one.
    RollBack {
        to: Option<u64>,
    },
    /// Approves the held deployment.
    Approve {
        by: String,
    },
}

/// Requested resource limits. `None` keeps the current value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLimits {
    #[serde(default)]
    pub cpu: Option<Millicores>,
    #[serde(default)]
    pub memory_request: Option<Bytes>,
    #[serde(default)]
    pub memory_limit: Option<Bytes>,
}

impl NewLimits {
    /// Applies the limits to `now`. If only one of memory request and limit is given, the other is adjusted so that the
    /// request does not exceed the limit.
    pub fn applied_to(self, now: Resources) -> Resources {
        let cpu = self.cpu.unwrap_or(now.cpu);
        let (memory_request, memory_limit) = match (self.memory_request, self.memory_limit) {
            (None, Some(limit)) => (now.memory_request.min(limit), limit),
            (Some(request), None) => (request, now.memory_limit.max(request)),
            (request, limit) => (request.unwrap_or(now.memory_request), limit.unwrap_or(now.memory_limit)),
        };
        Resources { cpu, memory_request, memory_limit, ..now }
    }
}

/// A user's request for a job run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobRunRequest {
    pub key: WorkloadKey,
    pub id: RunId,
    #[serde(default)]
    pub params: BTreeMap<String, String>,
    #[serde(default)]
    pub payload: Option<Arc<Vec<u8>>>,
}

/// One decision of the leader about a job's runs, validated again when it is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RunStep {
    /// Activates the schedule of `release`. Scheduled times up to `decided` are ignored.
    Arm { key: WorkloadKey, release: u64, decided: Timestamp, next: Option<ScheduledTime> },
    /// The scheduled time `due` has come.
    Due { key: WorkloadKey, due: ScheduledTime, start: Result<RunId, SkipReason>, next: Option<ScheduledTime> },
    /// Creates the run that a new release triggers.
    Deploy { key: WorkloadKey, release: u64, id: RunId },
    /// Starts a queued run.
    Begin { key: WorkloadKey, number: u64 },
    /// One of the run's allocations has succeeded.
    Done { key: WorkloadKey, number: u64, alloc: AllocId },
    /// An attempt has failed. The next one may be placed at `retry_at`; without that, the run has failed.
    Tried { key: WorkloadKey, number: u64, alloc: AllocId, retry_at: Option<Timestamp> },
    /// Ends a run for a reason other than its allocations' results.
    End { key: WorkloadKey, number: u64, phase: RunPhase, reason: Option<Reason> },
}

/// An operator's change to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum NodeChange {
    /// Sets labels, and removes those whose value is `None`.
    Labels(BTreeMap<String, Option<String>>),
    Pool(Option<Name>),
    Cordon,
    /// Also cancels a drain.
    Uncordon,
    Drain {
        deadline: Option<Timestamp>,
        keep_daemons: bool,
    },
    CancelDrain,
    /// Replaces all settings at once. Clearing `cordoned` also cancels a drain.
    Set {
        labels: BTreeMap<String, String>,
        pool: Option<Name>,
        cordoned: bool,
    },
}

/// The highest [`Cluster::version`](super::Cluster::version) that this build supports.
pub const LEVEL: u32 = 4;
/// The cluster version from which commands carry their actor.
pub const AUDIT_SINCE_VERSION: u32 = 4;

impl Command {
    /// Returns whether the command is a user action that belongs in the audit log, rather than internal bookkeeping.
    pub fn is_auditable(&self) -> bool {
        if let Command::If { then, .. } = self {
            return then.is_auditable();
        }
        use super::AccessChange::{AddSigningKey, Refresh, Used};
        !matches!(
            self,
            Command::Access(AddSigningKey { .. } | Refresh { .. } | Used { .. })
                | Command::AckEndpoints { .. }
                | Command::AckEvents { .. }
                | Command::CountTraffic { .. }
                | Command::Audit(_)
                | Command::Acted { .. }
                | Command::Webhook(super::WebhookChange::Told { .. })
        )
    }

    /// Returns the lowest cluster version at which every server can decode this command. It must not be proposed
    /// earlier.
    pub fn level(&self) -> u32 {
        match self {
            Command::AckEvents { .. } | Command::ResumeCluster => 4,
            Command::EnterCopy { .. } | Command::NodeTwice { .. } => 4,
            // An older server would drop the fields that it does not know.
            Command::Deploy { items } | Command::DeployIf { items, .. } if items.iter().any(|item| !item.spec.inside.is_default()) => 4,
            // An older server would start a replacement while the replica is still running.
            Command::Deploy { items } | Command::DeployIf { items, .. } if items.iter().any(|item| item.spec.placement.exclusive) => 4,
            Command::Artifact(_) | Command::ChangeNode { change: NodeChange::Set { .. }, .. } => 4,
            // An older agent would run the workload in a host directory.
            Command::Deploy { items } if items.iter().any(|item| item.spec.artifact.is_some()) => 4,
            Command::If { then, .. } => then.level().max(4),
            Command::Backup { .. } | Command::SetBackupKey { .. } => 4,
            // An older server would drop the backup policy.
            Command::Deploy { items } | Command::DeployIf { items, .. } if items.iter().any(|item| item.spec.backup.is_some()) => 4,
            Command::SetEnvironment { .. } | Command::RemoveEnvironment { .. } | Command::Promote { .. } => 4,
            Command::Steer { act: DeploymentAction::Approve { .. }, .. } => 4,
            Command::Access(_) | Command::Audit(_) | Command::TakeSecrets { .. } | Command::Build { .. } | Command::Webhook(_) => 4,
            Command::Acted { command, .. } => command.level().max(AUDIT_SINCE_VERSION),
            Command::Resize { .. } | Command::CountTraffic { .. } => 3,
            Command::Steer { .. } | Command::AckEndpoints { .. } | Command::DeployIf { .. } => 3,
            Command::Plan(plan) => plan.level(),
            Command::StartRun(_)
            | Command::CancelRun { .. }
            | Command::RunSteps(_)
            | Command::ChangeNode { .. }
            | Command::NodeDrained { .. }
            | Command::SetRebalance { .. }
            | Command::Rebalance { .. } => 3,
            // An older server can decode these specs, but would misinterpret them.
            Command::Deploy { items } if items.iter().any(|i| i.spec.kind != Kind::Service) => 3,
            Command::RemoveServer { .. } | Command::ForgetServer { .. } | Command::RemoveNode { .. } => 2,
            Command::Rewrap(_) => 3,
            Command::RotateCa { .. } | Command::AbortRotation { .. } | Command::ForceRotation | Command::StepRotation { .. } => 3,
            Command::MemberCa { .. } | Command::MemberClock { .. } | Command::RotationWaited { .. } => 3,
            Command::SetQuota { .. }
            | Command::RemoveQuota { .. }
            | Command::SetPool { .. }
            | Command::RemovePool { .. }
            | Command::SetVolume { .. }
            | Command::RemoveVolume { .. }
            | Command::SetSecret { .. }
            | Command::RemoveSecret { .. } => 3,
            // An older server would not deliver the secrets.
            Command::Deploy { items } if items.iter().any(|item| !item.spec.secrets.is_empty()) => 3,
            // An older server would ignore the placement rules.
            Command::Deploy { items } if items.iter().any(|item| !item.spec.placement.is_default()) => 3,
            _ => 1,
        }
    }
}

/// The facts that a server reports about itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerFacts {
    pub name: String,
    /// UDP `host:port` for peers and agents.
    pub address: String,
    /// `host:port` of the API.
    pub api: String,
    /// Software version, for display.
    pub version: String,
    /// The server's [`LEVEL`].
    pub level: u32,
}

/// One workload of a deploy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeployItem {
    pub key: WorkloadKey,
    pub spec: Arc<WorkloadSpec>,
    #[serde(default)]
    pub source: Option<Arc<str>>,
    pub deployment: DeploymentId,
}

/// A batch of the reconciler's decisions. Placements are checked again by the same `fits` when the plan is applied.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub place: Vec<Placement>,
    pub stop: Vec<(AllocId, Reason)>,
    /// Ended allocations whose records can be dropped.
    pub forget: Vec<AllocId>,
    pub deployments: Vec<DeploymentStep>,
    /// Workloads marked for removal whose last replica is gone.
    pub remove: Vec<WorkloadKey>,
    /// Allocations to update in place to another release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adopt: Vec<(AllocId, u64)>,
    /// Allocations to remove from routing before they are stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drain: Vec<AllocId>,
    /// Allocations to move to another node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub migrate: Vec<AllocId>,
}

impl DeploymentStep {
    /// See [`Command::level`].
    pub fn level(&self) -> u32 {
        match self {
            DeploymentStep::Hold { .. }
            | DeploymentStep::Admit { .. }
            | DeploymentStep::Lapse { .. }
            | DeploymentStep::Lack { .. }
            | DeploymentStep::Build { .. }
            | DeploymentStep::Enter { excused: true, .. } => 4,
            DeploymentStep::Enter { .. } | DeploymentStep::Promote { .. } => 3,
            _ => 1,
        }
    }
}

impl Plan {
    /// See [`Command::level`]. An older server would drop the fields that it does not know.
    pub fn level(&self) -> u32 {
        let new = !self.adopt.is_empty() || !self.drain.is_empty() || !self.migrate.is_empty();
        self.deployments.iter().map(DeploymentStep::level).chain(new.then_some(3)).max().unwrap_or(1)
    }

    /// Removes the steps that servers at `version` do not support. They are decided again after the upgrade.
    pub fn downgrade_to(&mut self, version: u32) {
        if version < 3 {
            self.adopt.clear();
            self.drain.clear();
            self.migrate.clear();
        }
        if version < 4 {
            // The step itself is still needed, but older servers count it as a relapse.
            for step in &mut self.deployments {
                if let DeploymentStep::Enter { excused, .. } = step {
                    *excused = false;
                }
            }
        }
        self.deployments.retain(|step| step.level() <= version);
    }

    pub fn is_empty(&self) -> bool {
        self == &Plan::default()
    }
}

/// The assignment of a new allocation to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    pub alloc: AllocId,
    pub key: WorkloadKey,
    pub index: u32,
    pub release: u64,
    pub node: NodeId,
    pub ports: Vec<(String, u16)>,
}

/// A change to a deployment, decided by the reconciler.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DeploymentStep {
    /// More replicas are ready than at any earlier time in this deployment.
    Progress {
        id: DeploymentId,
        ready: u32,
    },
    Succeed {
        id: DeploymentId,
    },
    /// Rolls back if there is a stable release. Otherwise the replicas are left for inspection.
    Fail {
        id: DeploymentId,
        reason: Reason,
    },
    /// All replicas of the previous release are running again.
    RolledBack {
        id: DeploymentId,
    },
    /// Moves the deployment to another phase.
    Enter {
        id: DeploymentId,
        from: DeploymentPhase,
        to: DeploymentPhase,
        step: u32,
        weight: Option<u32>,
        /// The return to an earlier phase is not a relapse, because a replica is migrating, was lost with its node, or
        /// was added.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        excused: bool,
    },
    /// Promotes the healthy new release.
    Promote {
        id: DeploymentId,
    },
    /// Records why the deployment may not start yet.
    Hold {
        id: DeploymentId,
        reason: Reason,
    },
    /// Starts a held deployment.
    Admit {
        id: DeploymentId,
    },
    /// Ends a held deployment that timed out or whose build failed.
    Lapse {
        id: DeploymentId,
        reason: Reason,
    },
    /// Records that nodes do not have the image or artifact yet.
    Lack {
        id: DeploymentId,
        reason: Reason,
    },
    /// The held deployment now waits only for its build.
    Build {
        id: DeploymentId,
    },
}

/// The result of applying a command. A rejection is an ordinary value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyResult {
    /// The command took effect at `index`.
    Done {
        index: u64,
    },
    /// The state was already as requested.
    Unchanged {
        index: u64,
    },
    Deployed {
        index: u64,
        deployments: Vec<DeploymentId>,
        unchanged: Vec<WorkloadKey>,
    },
    /// The command was rejected and had no effect.
    Refused(CommandError),
}

/// The reason why a command was rejected. It is stored, so it holds values and is formatted only when read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandError {
    #[error("there is no workload {0}")]
    NoSuchWorkload(WorkloadKey),
    #[error("there is no node {0}")]
    NoSuchNode(NodeId),
    #[error("workload {0} is being removed; wait until its last copy is gone")]
    BeingRemoved(WorkloadKey),
    #[error("the join token is not known")]
    TokenUnknown,
    #[error("the join token has expired")]
    TokenExpired,
    #[error("the join token has been used up")]
    TokenUsedUp,
    /// The text of `what` is stored, and must never change once it has been released.
    #[error("too many {what}: the limit is {limit}")]
    TooMany { what: String, limit: u64 },
    #[error("the request id was used before with another body")]
    RequestReused,
    #[error("{0} has changed since")]
    NotAsSeen(super::ObjectRef),
    #[error("the cluster exists already")]
    ClusterExists,
    #[error("there is no server {0}")]
    NoSuchServer(u64),
    #[error("the join token is for {is}s, not for {wanted}s")]
    TokenRole { is: Role, wanted: Role },
    #[error("the cluster is at version {cluster}, this server understands up to {server}; upgrade it first")]
    TooOld { cluster: u32, server: u32 },
    #[error("server {0} is the last one; it cannot leave")]
    LastServer(u64),
    #[error("workload {key} has no deployment this could be done to: {why}")]
    CannotSteer { key: WorkloadKey, why: DeploymentActionError },
    #[error("workload {key} changed at revision {now}, after revision {expected}; plan again")]
    ChangedSince { key: WorkloadKey, expected: u64, now: u64 },
    #[error("workload {key} has no release {release}; releases are kept for a while only")]
    NoSuchRelease { key: WorkloadKey, release: u64 },
    #[error("there is no secret {0}")]
    NoSuchSecret(super::SecretKey),
    #[error("secret {key} is used by {by}")]
    SecretInUse { key: super::SecretKey, by: WorkloadKey },
    #[error("the key of {0}'s secrets is another one; try again")]
    OtherVault(super::SecretScope),
    #[error("there is no environment {0}")]
    NoSuchEnvironment(super::EnvironmentKey),
    #[error("environment {key} is in use: {by}")]
    EnvironmentInUse { key: super::EnvironmentKey, by: Box<super::ObjectRef> },
    #[error("environment {key} was last changed at revision {now}, not {expected}; read it again")]
    EnvironmentChanged { key: super::EnvironmentKey, expected: u64, now: u64 },
    #[error("{key} asks for more than its environment allows: {above}")]
    AboveMaximum { key: WorkloadKey, above: MaximumExceeded },
    #[error("there is no quota of {0}")]
    NoSuchQuota(super::QuotaKey),
    #[error("there is no pool {0}")]
    NoSuchPool(optimus_common::Name),
    #[error("there is no volume {0}")]
    NoSuchVolume(super::VolumeKey),
    #[error("the cluster is at version {cluster}; this needs {needed}: upgrade the remaining servers first")]
    NotYet { cluster: u32, needed: u32 },
    #[error("the cluster has not been created yet")]
    NoCluster,
    #[error("a CA rotation is under way already, or the CA or root key has just been replaced; see `optimus cluster status` and try again")]
    RotationUnderWay,
    #[error("server {0} does not hold the new root key; it joined meanwhile: try again")]
    RootKeyNotHeld(u64),
    #[error("no CA rotation is under way")]
    NoRotation,
    #[error("the new CA signs already, so the rotation can only go on; another one can begin once it is over")]
    RotationPastAbort,
    #[error("{0} is no job")]
    NotAJob(WorkloadKey),
    #[error("{0} is stopped; deploy or restart it first")]
    Stopped(WorkloadKey),
    #[error("there is no run {1} of {0}")]
    NoSuchRun(WorkloadKey, u64),
    #[error("run {1} of {0} is over")]
    RunOver(WorkloadKey, u64),
    #[error("{waiting} runs of {key} wait already, as many as may; try again when one has begun")]
    RunsFull { key: WorkloadKey, waiting: u32 },
    #[error("{0}")]
    RunInput(RunInputError),
    #[error("{key} is a {}; remove it before another kind of workload takes its name", .is.as_str())]
    KindChanged { key: WorkloadKey, is: Kind },
    #[error("{0} runs on every matching node; it has no number of copies to set")]
    NoCopies(WorkloadKey),
    #[error("`after` goes in a circle, with what is deployed already: {}", .path.join(" after "))]
    AfterCircle { path: Vec<String> },
    #[error("artifact {0} is not stored on most servers; upload it first")]
    ArtifactNotStored(optimus_common::artifact::Digest),
    #[error("volume {volume} is used by {by}; {}", if *.moving { "it cannot move" } else { "it is not removed" })]
    VolumeInUse { volume: super::VolumeKey, by: String, moving: bool },
    #[error("there are no backups of {0}")]
    NoBackups(WorkloadKey),
    #[error("a run of {key}'s backups is under way: number {run}")]
    BackupUnderWay { key: WorkloadKey, run: u64 },
    #[error("{0}")]
    Access(super::AccessChangeError),
    #[error("there is no webhook {0}")]
    NoSuchWebhook(Name),
    /// Results of requests with an idempotency key are kept for a day, and the limit has been reached.
    #[error("this is one Idempotency-Key too many for a day")]
    KeysUsedUp,
}

/// The reason why an action is not possible on a workload's newest deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DeploymentActionError {
    #[error("you asked for it; somebody else must approve it")]
    OwnApproval,
    #[error("it was never deployed")]
    NeverDeployed,
    #[error("none waits for an approval")]
    NoneHeld,
    #[error("none is on its way forward")]
    NotForward,
    #[error("none is under way")]
    NoneUnderWay,
    #[error("the newest did not fail")]
    NotFailed,
    #[error("no other release was ever deployed with success, or it is no longer kept")]
    NoOtherRelease,
    #[error("release {0} is what runs")]
    RunsAlready(u64),
    #[error("it has nothing to promote")]
    NothingToPromote,
    #[error("it is promoted already")]
    PromotedAlready,
    #[error("it is {}; its copies have not proved themselves", .0.as_str())]
    Unproved(DeploymentPhase),
    #[error("only {ready} of its {wanted} copies are ready")]
    NotReady { ready: u32, wanted: u32 },
    #[error("each run of a job has the limits it began with; deploy it with others")]
    LimitsOfRuns,
    #[error("one is under way; when it has ended, or was aborted, its copies can be resized")]
    UnderWay,
}

/// An error in the parameters or payload of a job run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RunInputError {
    #[error("the job needs the parameter {0}")]
    Missing(String),
    #[error("the job has no parameter {0:?}")]
    Unknown(String),
    #[error("the parameter {name} is longer than {} bytes or holds a NUL", PARAM_MAX)]
    Unfit { name: String },
    #[error("the job needs a payload")]
    NoPayload,
    #[error("the job takes no payload")]
    Payload,
    #[error("the payload has {bytes} bytes; at most {} are taken", PAYLOAD_MAX)]
    LongPayload { bytes: u64 },
}
