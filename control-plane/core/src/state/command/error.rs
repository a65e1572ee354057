//! The reasons for which a command can be rejected.

use optimus_common::api::v1::DeploymentPhase;
use optimus_common::environment::MaximumExceeded;
use optimus_common::join_token::Role;
use optimus_common::spec::Kind;
use optimus_common::spec::job::{PARAM_MAX, PAYLOAD_MAX};
use optimus_common::{Name, NodeId, WorkloadKey};
use serde::{Deserialize, Serialize};

use crate::state::{AccessChangeError, EnvironmentKey, ObjectRef, QuotaKey, SecretKey, SecretScope, VolumeKey};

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
    NotAsSeen(ObjectRef),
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
    NoSuchSecret(SecretKey),
    #[error("secret {key} is used by {by}")]
    SecretInUse { key: SecretKey, by: WorkloadKey },
    #[error("the key of {0}'s secrets is another one; try again")]
    OtherVault(SecretScope),
    #[error("there is no environment {0}")]
    NoSuchEnvironment(EnvironmentKey),
    #[error("environment {key} is in use: {by}")]
    EnvironmentInUse { key: EnvironmentKey, by: Box<ObjectRef> },
    #[error("environment {key} was last changed at revision {now}, not {expected}; read it again")]
    EnvironmentChanged { key: EnvironmentKey, expected: u64, now: u64 },
    #[error("{key} asks for more than its environment allows: {above}")]
    AboveMaximum { key: WorkloadKey, above: MaximumExceeded },
    #[error("there is no quota of {0}")]
    NoSuchQuota(QuotaKey),
    #[error("there is no pool {0}")]
    NoSuchPool(optimus_common::Name),
    #[error("there is no volume {0}")]
    NoSuchVolume(VolumeKey),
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
    VolumeInUse { volume: VolumeKey, by: String, moving: bool },
    #[error("there are no backups of {0}")]
    NoBackups(WorkloadKey),
    #[error("a run of {key}'s backups is under way: number {run}")]
    BackupUnderWay { key: WorkloadKey, run: u64 },
    #[error("{0}")]
    Access(AccessChangeError),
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
