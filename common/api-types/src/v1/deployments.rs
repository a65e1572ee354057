//! API types for deployments, deployment plans, and the endpoints that deployments shift traffic between.

use std::collections::BTreeMap;

use optimus_common::commit::CommitInfo;
use optimus_common::ids::{AllocId, BuildId, DeploymentId, Name, NodeId, WorkloadKey};
pub use optimus_common::model::deployments::*;
use optimus_common::spec::ProjectSpec;
use optimus_common::text::counted;
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ChangeReport, ReasonView, SettingChange};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Deployment {
    pub id: DeploymentId,
    #[serde(flatten)]
    pub key: WorkloadKey,
    pub release: u64,
    /// The previous release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_release: Option<u64>,
    pub phase: DeploymentPhase,
    /// When the deployment entered the current phase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The number of ready replicas of the new release, out of `desired`.
    pub ready: u32,
    pub desired: u32,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// The deployment fails at this time unless it makes progress. While baking, this is the end of the bake time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_at: Option<Timestamp>,
    /// The reason why the deployment failed or is waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// The cause of the deployment: `deploy`, `restart`, `scale`, `retry` or `rollback`.
    pub trigger: String,
    /// The strategy: `rolling`, `blue-green` or `canary`.
    #[serde(default)]
    pub strategy: String,
    /// The percentage of traffic sent to the new release. If unset, traffic is proportional to the number of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The steps of a canary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<DeploymentStepView>,
    /// Whether a user paused the deployment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Whether the deployment was promoted or needs no promotion.
    #[serde(default)]
    pub promoted: bool,
    /// The allocation that runs or ran the release command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release_step: Option<AllocId>,
    /// Set once the release command has been rehearsed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Box<super::Rehearsal>>,
    /// The build that the deployment depends on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<BuildId>,
    /// The principal that requested the deployment, as named in the audit log: `user ana` or `admin token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub triggered_by: Option<String>,
    /// The principal that approved the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approved_by: Option<String>,
    /// The release in another environment that is being promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_from: Option<ReleaseOrigin>,
    /// The commit that was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitInfo>,
    /// Traffic statistics for the old and new release since the current step began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<TrafficView>,
    /// The history of phase and traffic weight changes, oldest first. Only the first 64 are kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub way: Vec<DeploymentTransition>,
    /// The other workloads of the environment that were rolled back because this deployment failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_rolled_back: Vec<String>,
    /// A sentence for each workload that has not returned with this rollback. Empty once a later deployment has started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_rolled_back: Vec<String>,
    /// Set only in a list that was requested with `changes=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<Box<DeploymentChange>>,
    /// The hazards that have ended the deployment before it started. A retry with their names in `accept` repeats its deploy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
    /// The server's request to the deployed site, with the host name that visitors send.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_visit: Option<Box<FirstVisit>>,
}

/// The change that a deployment made, and the verdict on its release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeploymentChange {
    /// One line without values, such as `a1b2c3d Fix the checkout` or `Changed env.LOG_LEVEL, memory`.
    pub summary: String,
    /// Whether the source or the image changed.
    pub code_changed: bool,
    /// The changed settings. Empty for a first deploy, and if a release is no longer retained.
    pub fields: Vec<SettingChange>,
    /// Unset for a job, and if the release is no longer retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<ReleaseVerdict>,
    /// Whether this deployment put the workload's current release in place.
    pub current: bool,
}

/// The result of requesting a deployed site. A health check can pass while the program refuses every visitor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum FirstVisit {
    /// The server makes the request within seconds. Only the `deployment` of a workload has this result.
    Pending,
    /// The site gave no answer.
    Unknown,
    Answered {
        status: u16,
    },
    /// The answer suggests that visitors cannot use the site.
    Refused {
        summary: String,
        next_step: String,
        /// Whether the deploy counts as failed. An older service without a domain may be used only through its name.
        fails_deploy: bool,
    },
}

impl Deployment {
    /// Returns the role of `release` in a deployment: `canary` or `stable` until a canary is promoted, and otherwise `new`
    /// or `old`. Returns `None` unless the deployment is replacing one release with another.
    pub fn role_of(&self, release: u64) -> Option<&'static str> {
        let started = !matches!(
            self.phase,
            DeploymentPhase::Held | DeploymentPhase::Building
        );
        let from = self
            .from_release
            .filter(|from| *from != self.release && started && !self.phase.is_final())?;
        let (new, old) = if self.strategy == "canary" && !self.promoted {
            ("canary", "stable")
        } else {
            ("new", "old")
        };
        (release == self.release)
            .then_some(new)
            .or((release == from).then_some(old))
    }
}

/// Traffic statistics reported by routers since the current step began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficView {
    pub new: TrafficSide,
    pub old: TrafficSide,
    /// An assessment of the new release, for example `nothing speaks against the new copies`.
    #[serde(default)]
    pub verdict: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficSide {
    pub requests: u64,
    /// Requests that got a server error or no response.
    pub errors: u64,
    /// Median (p50) latency in milliseconds. `most_within_ms` is the p95. Both are accurate to a factor of two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p50_ms: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p95_ms: Option<u32>,
}

/// Number of requests to each release below which canary analysis detects only large differences.
pub const ANALYSIS_REQUESTS_MIN: u64 = 100;

impl Deployment {
    /// Returns a warning if a canary passed its steps with too little traffic for a full analysis.
    pub fn analysis_warning(&self) -> Option<String> {
        let has_passed = self.phase == DeploymentPhase::Succeeded || self.awaits_promotion();
        let last_step = self.steps.last().filter(|_| has_passed)?;
        let (new, old) = self.traffic.as_ref().map_or((0, 0), |traffic| {
            (traffic.new.requests, traffic.old.requests)
        });
        let fewest = if last_step.weight == 100 {
            new
        } else {
            new.min(old)
        };
        (fewest < ANALYSIS_REQUESTS_MIN).then(|| {
            format!(
                "too little traffic to judge the canary: {} to the new replicas and {old} to the old ones, \
                 of {ANALYSIS_REQUESTS_MIN} needed for each; raise `weight` or `bake` in `update.steps`", counted(new, "request"))
        })
    }

    /// Returns whether the deployment will not progress automatically, because it has ended or is waiting for a user.
    pub fn is_settled(&self) -> bool {
        self.phase.is_final() || self.paused || self.awaits_promotion() || self.is_held()
    }

    /// Returns whether the deployment is waiting for approval or for a freeze to end. A `Held` deployment without a
    /// reason has not been evaluated yet.
    pub fn is_held(&self) -> bool {
        self.phase == DeploymentPhase::Held && self.reason.is_some()
    }

    /// Returns whether the new release is healthy and waiting for a user to promote it.
    pub fn awaits_promotion(&self) -> bool {
        self.phase == DeploymentPhase::Promoting && !self.promoted
    }
}

/// A change in a deployment's phase or traffic weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = DeploymentPassed)]
pub struct DeploymentTransition {
    pub at: Timestamp,
    pub phase: DeploymentPhase,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The measured share of requests, per thousand, that the new release received at this weight. Set once the weight
    /// changes, if routers reported any traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_permille: Option<u32>,
}

/// The verdict on a release, and the evidence from its requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseVerdict {
    pub status: VerdictStatus,
    /// When it was found to work, or was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// Why it was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether its rollout never started, because it is held, was cancelled or failed to build.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub not_started: bool,
    /// Whether it has served requests well.
    pub served_requests: bool,
    /// Set while its latest requests have all failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<Timestamp>,
    /// While it is failing: when that was last confirmed, which happens once for each deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failed_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VerdictStatus {
    /// It has not passed a watch period yet.
    Unverified,
    Working,
    /// It failed. A rollback skips it, and a promotion refuses it.
    Rejected,
}

/// The environment and release that a release was promoted from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseOrigin {
    pub environment: Name,
    pub release: u64,
}

/// One step of a canary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DeploymentStepView {
    pub weight: u32,
    pub bake: Span,
    /// The step's status: `waiting`, `current` or `done`.
    pub status: String,
}

/// A preview of a deploy, from `POST /v1/plan`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = PlanAnswer)]
pub struct PlanResponse {
    /// The state index that the plan is based on.
    pub index: u64,
    /// Identifies the plan. A deploy that passes this as `if_plan` either follows the plan or is rejected.
    pub digest: String,
    /// Whether the simulation was truncated before the end of the rollout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
    pub workloads: Vec<PlannedWorkload>,
    /// Workloads that the project file used to declare and no longer does. They keep running until they are removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<WorkloadKey>,
    /// The changed settings, overrides and removals of each workload that existed before.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reports: BTreeMap<Name, ChangeReport>,
    /// The URLs and ports that will be reachable from outside the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public: Vec<PublicAddress>,
    /// The planned spec, so that the plan can be deployed without the project file.
    pub spec: ProjectSpec,
    /// Those of `dropped` that would keep running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_running: Vec<optimus_common::Name>,
    /// The hazards that would hold the change. Those of a rehearsal or a backup are found only by the deploy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlannedWorkload {
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// The action: `create`, `update`, `in_place` or `unchanged`.
    pub action: String,
    /// The release that would run.
    pub release: u64,
    /// State index of the workload's last change. Unset for a new workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    pub strategy: String,
    /// The range of an autoscaled service, such as `2..10`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_range: Option<String>,
    pub changes: Vec<SpecChange>,
    /// The number of replicas that would be placed. `stopped` and `in_place` count those that would be stopped or
    /// updated in place.
    pub placed: u32,
    pub stopped: u32,
    pub in_place: u32,
    /// The planned replica changes, in order. At most 1000 are listed.
    pub moves: Vec<PlannedMove>,
    /// The reason why the deployment would wait before changing anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<ReasonView>,
    /// The replicas that could not be placed, with the reasons.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unplaced: Vec<String>,
    /// What the workload needs and no node can provide.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet_need: Option<super::NeedView>,
    /// The tools that a node must download first. The plan does not check that their source has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub downloads: Vec<String>,
}

/// A changed field in a spec.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SpecChange {
    /// The path of the field, for example `update.parallel`.
    pub field: String,
    /// The old value as JSON. Unset if the field was absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

/// A planned change to one replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlannedMove {
    /// The replica name, for example `web-0`.
    pub replica: String,
    /// The action: `place`, `stop`, `in_place` or `release_command`.
    pub action: String,
    pub release: u64,
    pub node: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The body of `POST .../workloads/{name}:promote`, `:pause`, `:resume`, `:abort`, `:retry` and `:rollback`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = SteerRequest)]
pub struct DeploymentActionRequest {
    /// A reason to record with the action: one line of at most 500 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For a rollback, the release to roll back to. Defaults to the previous release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// For a rollback: restore only the code, and keep the current variables, secrets and other settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub code_only: bool,
    /// For a rollback: also roll back the workloads that were built from the same upload or commit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub whole_deploy: bool,
    /// For a rollback: reject this release, because a check has found it to be broken. If it is still the current one,
    /// it is rolled back as after a failure, together with the workloads that were deployed with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reject: Option<u64>,
    /// For a retry: request the deploy again that a rehearsal has stopped, although the current release breaks on its schema.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_breaking: bool,
}

/// The effect of the rollback of a whole deploy on another of its workloads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct OtherRollback {
    pub key: WorkloadKey,
    /// The release that it had before the rollback.
    pub release: u64,
    /// The release that it returns to. Unset if it is left alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// Why it is not rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_alone: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<ChangeReport>,
}

/// The addresses of a workload's replicas, for routers. Returned by `GET /v1/endpoints`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EndpointSet {
    #[serde(flatten)]
    pub key: WorkloadKey,
    /// State index of the last change to the set.
    pub generation: u64,
    pub endpoints: Vec<Endpoint>,
}

/// A replica that can receive requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Endpoint {
    pub alloc: AllocId,
    /// The replica name, for example `web-0`.
    pub name: String,
    pub release: u64,
    pub address: String,
    /// The host port for each port in the spec.
    pub ports: BTreeMap<String, u16>,
    /// The endpoint's relative share of traffic within the set. An endpoint with weight 0 currently gets none.
    pub weight: u32,
}

/// The body of `POST /v1/endpoints/acks`, with which a router confirms that it has applied all endpoints up to a
/// generation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EndpointAck {
    /// The router's unique name, 1 to 100 bytes.
    pub router: String,
    /// The `index` of the response that the endpoints came from.
    pub generation: u64,
    /// Traffic per replica since the router's previous report. At most 1000 entries.
    #[serde(default)]
    pub traffic: Vec<ReplicaTraffic>,
}

/// Statistics of the requests that a router sent to one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = CopyTraffic)]
pub struct ReplicaTraffic {
    pub alloc: AllocId,
    pub requests: u64,
    /// Requests that got a status of 500 or above, or no response.
    #[serde(default)]
    pub errors: u64,
    /// A latency histogram of completed requests, with at most 32 buckets: below 1 ms, below 2 ms, below 4 ms, and so
    /// on.
    #[serde(default)]
    pub latency: Vec<u64>,
}

/// A URL or port that a planned deploy makes reachable from outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublicAddress {
    pub workload: Name,
    /// A URL, or a description such as `host port 8080/tcp`.
    pub address: String,
    /// The limits on who is admitted, such as `login`. If empty, everyone is.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restrictions: Vec<String>,
    /// Whether the current release lacks the address, or restricts it differently.
    pub is_new: bool,
}
