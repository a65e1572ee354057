//! The reasons for which a command can be rejected.

use optimus_common::environment::MaximumExceeded;
use optimus_common::join_token::Role;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Kind;
use optimus_common::spec::job::{PARAM_MAX, PAYLOAD_MAX};
use optimus_common::{Name, NodeId, WorkloadKey};
use serde::{Deserialize, Serialize};

use crate::state::{
    AccessChangeError, EnvironmentKey, IngressError, ObjectRef, QuotaKey, SecretKey, SecretScope,
    VolumeKey,
};

/// The reason why a command was rejected. It is stored, so it holds values and is formatted only when read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandError {
    #[error("there is no workload {0}")]
    NoSuchWorkload(WorkloadKey),
    #[error("there is no node {0}")]
    NoSuchNode(NodeId),
    #[error("workload {0} is being removed; wait until its last replica has stopped")]
    BeingRemoved(WorkloadKey),
    #[error("unknown join token")]
    TokenUnknown,
    #[error("the join token has expired")]
    TokenExpired,
    #[error("the join token has been used up")]
    TokenUsedUp,
    /// The text of `what` is stored, and must never change once it has been released.
    #[error("too many {}: the limit is {limit}", limit_name(.what))]
    TooMany { what: String, limit: u64 },
    #[error("the request ID was already used with a different body")]
    RequestReused,
    #[error("{0} has changed since it was read")]
    #[serde(rename = "NotAsSeen")]
    PreconditionFailed(ObjectRef),
    #[error("the cluster already exists")]
    ClusterExists,
    #[error("there is no server {0}")]
    NoSuchServer(u64),
    #[error("the join token is for {is}s, not for {wanted}s")]
    TokenRole { is: Role, wanted: Role },
    #[error(
        "the cluster is at version {cluster}, but this server supports only up to version {server}; upgrade it first"
    )]
    #[serde(rename = "TooOld")]
    ServerTooOld { cluster: u32, server: u32 },
    #[error("cannot remove server {0}: it is the last server")]
    LastServer(u64),
    #[error("cannot perform this action on workload {key}: {why}")]
    #[serde(rename = "CannotSteer")]
    InvalidDeploymentAction {
        key: WorkloadKey,
        why: DeploymentActionError,
    },
    #[error("workload {key} changed at revision {now}, after revision {expected}; plan again")]
    ChangedSince {
        key: WorkloadKey,
        expected: u64,
        now: u64,
    },
    #[error("workload {key} has no release {release}; old releases are deleted automatically")]
    NoSuchRelease { key: WorkloadKey, release: u64 },
    #[error("there is no secret {0}")]
    NoSuchSecret(SecretKey),
    #[error("secret {key} is used by {by}")]
    SecretInUse { key: SecretKey, by: WorkloadKey },
    #[error("the encryption key for the secrets of {0} has changed; try again")]
    #[serde(rename = "OtherVault")]
    DataKeyChanged(SecretScope),
    #[error("there is no environment {0}")]
    NoSuchEnvironment(EnvironmentKey),
    #[error("environment {key} is in use: {by}")]
    EnvironmentInUse {
        key: EnvironmentKey,
        by: Box<ObjectRef>,
    },
    #[error("environment {key} was last changed at revision {now}, not {expected}; read it again")]
    EnvironmentChanged {
        key: EnvironmentKey,
        expected: u64,
        now: u64,
    },
    #[error("{key} exceeds its environment's maximum: {above}")]
    AboveMaximum {
        key: WorkloadKey,
        above: MaximumExceeded,
    },
    #[error("there is no quota for {0}")]
    NoSuchQuota(QuotaKey),
    #[error("there is no pool {0}")]
    NoSuchPool(optimus_common::Name),
    #[error("there is no volume {0}")]
    NoSuchVolume(VolumeKey),
    #[error(
        "the cluster is at version {cluster}, but this requires version {needed}; upgrade the remaining servers first"
    )]
    #[serde(rename = "NotYet")]
    ClusterVersionTooLow { cluster: u32, needed: u32 },
    #[error("the cluster has not been created yet")]
    NoCluster,
    #[error(
        "a CA rotation is already in progress, or the CA or root key was just rotated; check `optimus cluster status` and try again"
    )]
    #[serde(rename = "RotationUnderWay")]
    RotationInProgress,
    #[error("server {0} joined during the rotation and does not have the new root key; try again")]
    RootKeyNotHeld(u64),
    #[error("no CA rotation is in progress")]
    NoRotation,
    #[error(
        "the rotation cannot be aborted because the new CA is already signing; start another rotation after this one completes"
    )]
    RotationPastAbort,
    #[error("{0} is not a job")]
    NotAJob(WorkloadKey),
    #[error("{0} is stopped; deploy or restart it first")]
    Stopped(WorkloadKey),
    #[error("there is no run {1} of {0}")]
    NoSuchRun(WorkloadKey, u64),
    #[error("run {1} of {0} has already finished")]
    #[serde(rename = "RunOver")]
    RunFinished(WorkloadKey, u64),
    #[error(
        "the run queue of {key} is full ({waiting} waiting); try again after a run has started"
    )]
    #[serde(rename = "RunsFull")]
    RunQueueFull { key: WorkloadKey, waiting: u32 },
    #[error("{0}")]
    RunInput(RunInputError),
    #[error("{key} is a {}; remove it before reusing its name for another kind of workload", .is.as_str())]
    KindChanged { key: WorkloadKey, is: Kind },
    #[error("{0} runs on every matching node, so its replica count cannot be set")]
    #[serde(rename = "NoCopies")]
    NotScalable(WorkloadKey),
    #[error("`after` forms a dependency cycle with already deployed workloads: {}", .path.join(" after "))]
    #[serde(rename = "AfterCircle")]
    DependencyCycle { path: Vec<String> },
    #[error("artifact {0} is not stored on a majority of servers; upload it first")]
    ArtifactNotStored(optimus_common::artifact::Digest),
    #[error("volume {volume} is in use by {by}; {}", if *.moving { "it cannot be moved" } else { "it cannot be removed" })]
    VolumeInUse {
        volume: VolumeKey,
        by: String,
        moving: bool,
    },
    #[error("there are no backups of {0}")]
    NoBackups(WorkloadKey),
    #[error("backup run {run} of {key} is in progress")]
    #[serde(rename = "BackupUnderWay")]
    BackupInProgress { key: WorkloadKey, run: u64 },
    #[error("{0}")]
    Access(AccessChangeError),
    #[error("there is no webhook {0}")]
    NoSuchWebhook(Name),
    /// Results of requests with an idempotency key are kept for a day, and the limit has been reached.
    #[error("too many Idempotency-Keys were used in the last 24 hours")]
    #[serde(rename = "KeysUsedUp")]
    TooManyIdempotencyKeys,
    #[error("{0}")]
    Ingress(Box<IngressError>),
    #[error("volume {0} is being moved; wait for the move to end, or cancel it")]
    VolumeMoving(VolumeKey),
    #[error("{0}")]
    Council(crate::state::CouncilError),
    #[error("there is no notification receiver {0}")]
    NoSuchReceiver(Name),
    #[error(
        "{key} is autoscaled between {min} and {max} replicas; change `replicas` in its project file and deploy it"
    )]
    Autoscaled {
        key: WorkloadKey,
        min: u32,
        max: u32,
    },
    #[error("{0}")]
    Pipeline(crate::state::PipelineError),
    #[error("{key} violates its project's security policy: {}", join_violations(.violations))]
    SecurityPolicy {
        key: WorkloadKey,
        violations: Vec<crate::state::PolicyViolation>,
    },
    #[error(
        "{key} changed from release {expected} to release {now} during the edit; review its settings and try again"
    )]
    EditConflict {
        key: WorkloadKey,
        expected: u64,
        now: u64,
    },
    #[error(
        "release {release} of {key} is waiting to be deployed; approve or abort that deployment, or wait until it starts"
    )]
    EditBlocked { key: WorkloadKey, release: u64 },
    #[error("{0}")]
    Database(Box<crate::state::DatabaseError>),
    #[error(
        "{0} must be rebuilt with the changed variables, but its source is no longer stored; deploy the source again first"
    )]
    SourceNotStored(WorkloadKey),
}

impl From<crate::state::DatabaseError> for CommandError {
    fn from(error: crate::state::DatabaseError) -> Self {
        CommandError::Database(Box::new(error))
    }
}

/// The reason why an action is not possible on a workload's newest deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DeploymentActionError {
    #[error("you requested this deployment; another user must approve it")]
    OwnApproval,
    #[error("it was never deployed")]
    NeverDeployed,
    #[error("no deployment is awaiting approval")]
    #[serde(rename = "NoneHeld")]
    NotAwaitingApproval,
    #[error("no deployment is rolling out")]
    #[serde(rename = "NotForward")]
    NotRollingOut,
    #[error("no deployment is in progress")]
    #[serde(rename = "NoneUnderWay")]
    NotInProgress,
    #[error("the latest deployment did not fail")]
    NotFailed,
    #[error("its newest deploy has no breaking schema to accept")]
    NotStoppedByRehearsal,
    #[error(
        "no other release was deployed successfully, or it was rejected, was rolled back automatically or while failing, had only failed runs or is no longer retained; select one with `--to`"
    )]
    NoOtherRelease,
    #[error("release {0} is already the current release")]
    #[serde(rename = "RunsAlready")]
    AlreadyCurrent(u64),
    #[error("there is nothing to promote")]
    NothingToPromote,
    #[error("the deployment is already promoted")]
    #[serde(rename = "PromotedAlready")]
    AlreadyPromoted,
    #[error("the deployment is in phase `{}`; its replicas have not passed their checks yet", .0.as_str())]
    #[serde(rename = "Unproved")]
    ChecksPending(DeploymentPhase),
    #[error("only {ready} of {wanted} replicas are ready")]
    NotReady { ready: u32, wanted: u32 },
    #[error("a job run keeps the limits it started with; redeploy the job with new limits")]
    #[serde(rename = "LimitsOfRuns")]
    JobNotResizable,
    #[error("a deployment is in progress; resize the replicas after it finishes or is aborted")]
    #[serde(rename = "UnderWay")]
    InProgress,
    #[error(
        "no retained release that worked has other code; to restore earlier settings, roll back without `--code-only`"
    )]
    NoOtherCode,
    #[error(
        "release {0} has the same code as the current release; to restore its settings, roll back without `--code-only`"
    )]
    SameCode(u64),
    #[error("no other release has been deployed successfully")]
    OnlyRelease,
    #[error(
        "no other code has been deployed successfully; to restore earlier settings, roll back without `--code-only`"
    )]
    OnlyCode,
    #[error("the code of release {0} was not restored with the cluster; deploy its source again")]
    CodeGone(u64),
    #[error("release {release} {obstacle}; to roll back to it anyway, pass `--to {release}`")]
    Ineligible {
        release: u64,
        obstacle: crate::state::Obstacle,
    },
}

/// An error in the parameters or payload of a job run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RunInputError {
    #[error("the job requires the parameter {0}")]
    Missing(String),
    #[error("the job has no parameter {0:?}")]
    Unknown(String),
    #[error(
        "parameter {name} is longer than {} bytes or contains a NUL byte",
        PARAM_MAX
    )]
    #[serde(rename = "Unfit")]
    InvalidValue { name: String },
    #[error("the job requires a payload")]
    #[serde(rename = "NoPayload")]
    PayloadRequired,
    #[error("the job does not accept a payload")]
    #[serde(rename = "Payload")]
    PayloadForbidden,
    #[error("the payload is {bytes} bytes; the limit is {}", PAYLOAD_MAX)]
    #[serde(rename = "LongPayload")]
    PayloadTooLarge { bytes: u64 },
}

/// Returns the display name for the stored text of [`CommandError::TooMany`].
fn limit_name(stored: &str) -> &str {
    match stored {
        "copies" => "replicas",
        "programs that were let in and have not come" => {
            "approved logins that have not been completed"
        }
        "builds that wait" => "queued builds",
        "runs that wait or are active" => "queued or active runs",
        other => other,
    }
}

fn join_violations(violations: &[crate::state::PolicyViolation]) -> String {
    let texts: Vec<String> = violations.iter().map(ToString::to_string).collect();
    texts.join(". Also, ")
}
