//! The commands that can be proposed to the Raft log, and their results.
//!
//! A command fixes every nondeterministic input: IDs, times, ports and resolved defaults.

mod admitted;
mod error;
mod level;
mod params;
mod plan;
mod result;

pub use admitted::*;
pub use error::*;
pub use params::*;
pub use plan::*;
pub use result::*;

use std::collections::BTreeMap;

use optimus_common::environment::EnvironmentRules;
use optimus_common::ids::RequestId;
use optimus_common::join_token::Role;
use optimus_common::model::rehearsal::RehearsalMode;
use optimus_common::protocol::{AllocStatus, NodeFingerprint};
use optimus_common::{
    AllocId, BuildId, ClusterId, DeploymentId, Name, NodeId, Span, Timestamp, TokenId, WorkloadKey,
};
use serde::{Deserialize, Serialize};

use super::ca_rotation::{ClusterMember, RotationPhase};
use super::{
    AccessChange, Actor, ArtifactChange, AuditEntry, BackupStep, BuildStep, EnvironmentKey,
    IngressChange, ObjectRef, Pool, Quota, QuotaKey, ReleaseOriginRecord, Rewrap, Sample,
    SecretKey, SecretScope, Volume, VolumeKey, VolumeMoveStep, WebhookChange, WrappedDataKey,
};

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
        #[serde(rename = "copies")]
        replicas: u32,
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
        /// Allocations that the agent has no record of.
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
    #[serde(rename = "Steer")]
    ControlDeployment {
        key: WorkloadKey,
        #[serde(rename = "act")]
        action: DeploymentAction,
        #[serde(rename = "why", default)]
        reason: Option<String>,
        /// ID for the new deployment, if the action starts one.
        deployment: DeploymentId,
    },
    /// Like [`Command::Deploy`], but only if none of the workloads has changed after `revision`.
    DeployIf {
        items: Vec<DeployItem>,
        revision: u64,
        #[serde(default, skip_serializing_if = "RehearsalMode::is_default")]
        rehearsal: RehearsalMode,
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
        key: QuotaKey,
        quota: Quota,
    },
    RemoveQuota {
        key: QuotaKey,
    },
    SetPool {
        pool: Pool,
    },
    RemovePool {
        name: Name,
    },
    /// Registers a volume on a node, or moves it there.
    SetVolume {
        volume: Volume,
    },
    RemoveVolume {
        key: VolumeKey,
        /// The files stay on the node.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_files: bool,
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
        #[serde(rename = "copies", default)]
        replicas: Option<u32>,
        deployment: DeploymentId,
    },
    /// Replaces the root key.
    Rewrap(Rewrap),
    /// Adds a new version of a secret.
    SetSecret {
        key: SecretKey,
        sealed: Vec<u8>,
        /// The data key that encrypts the value: the environment's key, or a new one if it has none yet.
        #[serde(rename = "vault")]
        data_key: WrappedDataKey,
    },
    RemoveSecret {
        key: SecretKey,
    },
    /// A named subscriber acknowledges all events up to `seq`.
    AckEvents {
        subscriber: String,
        seq: u64,
    },
    /// Records an event that says who attached to a replica and what they did.
    #[serde(rename = "EnterCopy")]
    RecordAttach {
        alloc: AllocId,
        by: String,
        #[serde(rename = "what")]
        action: String,
    },
    /// Changes which servers hold which artifacts.
    Artifact(ArtifactChange),
    /// Applies `then` only if the object's ETag still equals `etag`.
    If {
        #[serde(rename = "row")]
        object: ObjectRef,
        /// `None` requires that the object does not exist.
        #[serde(rename = "stamp")]
        etag: Option<u64>,
        then: Box<Command>,
    },
    /// Changes a workload's backup state.
    Backup {
        key: WorkloadKey,
        step: BackupStep,
    },
    /// Sets an environment's repository key if it has none. Without an environment, sets the key derived from the
    /// recovery key.
    SetBackupKey {
        environment: Option<SecretScope>,
        sealed: Vec<u8>,
        /// The data key that encrypts `sealed`.
        #[serde(rename = "vault")]
        data_key: WrappedDataKey,
        /// Replace an existing key.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        replace: bool,
    },
    /// Sets an environment's rules, creating the environment if necessary.
    SetEnvironment {
        key: EnvironmentKey,
        rules: EnvironmentRules,
        /// Requires that the rules were last changed at this index. 0 requires that the environment does not exist.
        if_revision: Option<u64>,
    },
    RemoveEnvironment {
        key: EnvironmentKey,
    },
    /// Like [`Command::DeployIf`], for releases promoted from another environment.
    Promote {
        items: Vec<DeployItem>,
        /// The source release of each workload.
        origins: BTreeMap<Name, ReleaseOriginRecord>,
        revision: u64,
    },
    /// Changes users, roles or credentials.
    Access(AccessChange),
    /// Wraps a command with its actor, so that the change and its audit entry are committed atomically.
    #[serde(rename = "Acted")]
    Audited {
        #[serde(rename = "by")]
        actor: Box<Actor>,
        command: Box<Command>,
    },
    /// Appends audit entries for requests that were denied or changed no state.
    Audit(Vec<AuditEntry>),
    /// Updates a workload to the newest versions of its secrets. Replicas restart only if necessary.
    #[serde(rename = "TakeSecrets")]
    RefreshSecrets {
        key: WorkloadKey,
        deployment: DeploymentId,
    },
    /// Changes a build.
    Build {
        id: BuildId,
        step: BuildStep,
    },
    /// Changes a webhook.
    Webhook(WebhookChange),
    /// Records that a second host with this node's identity was rejected.
    #[serde(rename = "NodeTwice")]
    RecordDuplicateNode {
        node: NodeId,
        name: String,
        address: String,
    },
    /// Changes ingress settings, certificates or ACME orders.
    Ingress(IngressChange),
    /// Starts or advances the move `id` of a volume.
    MoveVolume {
        key: VolumeKey,
        id: optimus_common::RunId,
        step: VolumeMoveStep,
    },
    /// Records the counted repeats of these allocations' events.
    FlushEvents {
        allocs: Vec<optimus_common::AllocId>,
    },
    /// Changes the replica count or the status of an autoscaled service.
    Autoscale(super::AutoscaleChange),
    /// Changes alerts, alert rules or silences.
    Alerts(super::AlertChange),
    /// Changes a notification receiver.
    Receiver(super::ReceiverChange),
    /// Changes recommendations or self-healing settings.
    Council(super::CouncilChange),
    /// Changes the OTLP export.
    Otlp(super::OtlpChange),
    /// Changes a project's repository connection, pipeline runs or previews.
    Pipeline {
        project: Name,
        change: super::PipelineChange,
    },
    SetSecurityPolicy {
        project: Name,
        policy: optimus_common::security_policy::SecurityPolicy,
    },
    /// Sets and resets overrides, if the release that an edit starts from is still `based_on`.
    Override {
        key: WorkloadKey,
        based_on: u64,
        change: Box<optimus_common::spec::overrides::Change>,
        deployment: DeploymentId,
    },
    /// Replaces a workload's spec until the next deploy of its project file.
    Patch {
        item: DeployItem,
    },
    /// Turns a workload's maintenance mode on or off.
    SetMaintenance {
        key: WorkloadKey,
        enabled: bool,
        page: Option<String>,
    },
    /// Creates a one-off replica, and records that `by` did `action` in it.
    StartOneOff {
        placement: Placement,
        one_off: super::OneOff,
        by: String,
        action: String,
    },
    /// Like [`Command::SetSecret`], but has no effect if the secret exists.
    GenerateSecret {
        key: SecretKey,
        sealed: Vec<u8>,
        data_key: WrappedDataKey,
    },
    /// Rotates or reveals a database's password, or changes the roles of its instances.
    Database {
        key: WorkloadKey,
        change: super::DatabaseChange,
    },
    /// Applies all commands in order, or none of them if one is refused.
    Batch(Vec<Command>),
    /// Changes a template source.
    TemplateSource {
        name: Name,
        change: super::TemplateSourceChange,
    },
    /// Records the volumes that the mount sources of a deployed Compose file got.
    RecordVolumeSources {
        environment: super::EnvironmentKey,
        sources: Vec<optimus_common::spec::VolumeSource>,
    },
    /// Gives an environment access to a repository that another cluster created.
    AttachRepository {
        environment: SecretScope,
        repository: super::AttachedRepository,
        data_key: WrappedDataKey,
    },
    /// Hides a range of an environment's logs, and has every server erase it.
    PurgeLogs {
        environment: super::EnvironmentKey,
        workload: Option<Name>,
        from: Timestamp,
        to: Timestamp,
    },
    /// Stops a running workload for the restore of its stack. A deployment that has not started is kept.
    SuspendWorkload {
        key: WorkloadKey,
    },
    /// Records the backup that the restore of a stack will use for a workload.
    PlanRestore {
        key: WorkloadKey,
        snapshot: String,
        until: Option<Timestamp>,
    },
    /// Changes the cluster's bucket.
    Bucket(super::BucketChange),
    /// Records the Compose files of an environment, or the result of checking one of its images.
    RecordStack {
        environment: super::EnvironmentKey,
        change: super::StackChange,
    },
    /// Changes the stored token of a git host, or a grant of it.
    GitHost {
        name: Name,
        change: super::GitHostChange,
    },
    /// Applies a change with everything that belongs to it, or nothing if a part is refused.
    Admitted(Box<Admitted>),
    /// Adds privileges to a workload's stored grant, or removes them. The workload need not exist yet.
    ChangeGrant {
        key: WorkloadKey,
        privileges: std::collections::BTreeSet<optimus_common::privilege::Privilege>,
        is_granted: bool,
    },
}

impl Command {
    /// Returns whether the command is a user action that belongs in the audit log, rather than internal bookkeeping.
    pub fn is_auditable(&self) -> bool {
        if let Command::If { then, .. } = self {
            return then.is_auditable();
        }
        if let Command::Ingress(change) = self {
            return change.is_user_action();
        }
        if let Command::Pipeline { change, .. } = self {
            return change.is_user_action();
        }
        // A wrong code is applied successfully too, so the API audits it as a denial instead.
        if let Command::Access(AccessChange::TwoFactor(change)) = self {
            return !matches!(change, super::two_factor::TwoFactorChange::UseCode { .. });
        }
        use AccessChange::{AddSigningKey, Refresh, Used};
        !matches!(
            self,
            Command::Access(AddSigningKey { .. } | Refresh { .. } | Used { .. })
                | Command::AckEndpoints { .. }
                | Command::AckEvents { .. }
                | Command::FlushEvents { .. }
                | Command::Alerts(super::AlertChange::Evaluated { .. })
                | Command::CountTraffic { .. }
                | Command::Autoscale(_)
                | Command::RecordVolumeSources { .. }
                | Command::RecordStack { .. }
                | Command::Audit(_)
                | Command::Council(super::CouncilChange::Record { .. })
                | Command::Audited { .. }
                | Command::Webhook(WebhookChange::Progress { .. } | WebhookChange::Dropped { .. })
                | Command::Receiver(super::ReceiverChange::Progress { .. })
        )
    }
}
