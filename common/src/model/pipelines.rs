//! Repository settings, and the triggers and stages of pipeline runs.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::hazard::{Hazard, HazardNames};
use super::quotas::QuotaLimits;
use crate::artifact::Digest;
use crate::ids::{BuildId, DeploymentId, Name, WorkloadKey};
use crate::spec::WorkloadSpec;
use crate::spec::pipeline::StageSpec;
use crate::time::{Span, Timestamp};

/// The role of a pipeline, unless its connection names another.
pub const DEFAULT_PIPELINE_ROLE: &str = "developer";
/// The environment that a push deploys to if the project file declares no stages.
pub const DEFAULT_PIPELINE_ENVIRONMENT: &str = "prod";
/// The environment of the build and test jobs of branches and tags.
pub const CI_ENVIRONMENT: &str = "ci";
/// The environment of the build and test jobs of refs that may deploy nowhere.
pub const ISOLATED_ENVIRONMENT: &str = "ci-isolated";
/// The environment whose secrets and overlay are used for previews.
pub const PREVIEW_TEMPLATE_ENVIRONMENT: &str = "preview";
/// The label of a pipeline's job. Its value names the workload from which the job was made.
pub const JOB_LABEL: &str = "pipeline.workload";

/// Returns whether a workload is a build, test or check job. Its failure fails a run, but is no problem of the cluster.
pub fn is_pipeline_job(spec: &WorkloadSpec) -> bool {
    spec.labels.contains_key(JOB_LABEL)
}

/// The software that hosts a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum GitHostKind {
    Github,
    /// Gitea or Forgejo.
    Gitea,
    Gitlab,
    /// Any other git server. It is polled, and receives no commit statuses.
    Git,
}

impl GitHostKind {
    pub fn as_str(self) -> &'static str {
        match self {
            GitHostKind::Github => "github",
            GitHostKind::Gitea => "gitea",
            GitHostKind::Gitlab => "gitlab",
            GitHostKind::Git => "git",
        }
    }
}

/// The settings of a project's preview environments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PreviewSettings {
    /// Whether pull requests get preview environments. Off by default.
    pub enabled: bool,
    /// A preview is removed this long after its last run started. The default is 7 days.
    pub expiry: Span,
    /// The maximum number of previews. The default is 10.
    pub max: u32,
    /// The quota of each preview. The default is 10 replicas.
    pub quota: QuotaLimits,
    /// Whether every preview requires login at the ingress, whatever its project file says. A request that omits it gets
    /// `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_login: Option<bool>,
    /// Whether a preview gets the default environment's workers and jobs, empty databases and the references to them.
    /// If a request omits this or one of the next two, a new connection gets `true`, and an existing one keeps its value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherit: Option<bool>,
    /// Whether one comment on the pull request shows the preview's URLs and state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment: Option<bool>,
    /// Whether the web services of an idle preview scale to zero.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_to_zero: Option<bool>,
}

impl Default for PreviewSettings {
    fn default() -> Self {
        let quota = QuotaLimits {
            copies: Some(10),
            ..QuotaLimits::default()
        };
        PreviewSettings {
            enabled: false,
            expiry: Span::secs(7 * 24 * 3600),
            max: 10,
            quota,
            require_login: None,
            inherit: None,
            comment: None,
            scale_to_zero: None,
        }
    }
}

/// The settings of a repository connection. They are stored in the cluster, so a push cannot change them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositorySettings {
    /// The clone URL, without credentials.
    pub url: String,
    pub host: GitHostKind,
    /// The base URL of the host's API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_url: Option<String>,
    /// The project's directory in the repository. Unset for the root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    pub default_branch: String,
    /// The environment that a push deploys to if the project file declares no stages.
    pub environment: Name,
    /// The time between polls. If unset, the repository is only polled every few minutes, for missed webhooks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_interval: Option<Span>,
    /// The role that the pipeline has in the project. It never includes the `approve` permission.
    pub role: Name,
    /// The environments that the pipeline may deploy to. If empty, it may deploy to all of the project's environments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub environments: Vec<Name>,
    pub previews: PreviewSettings,
    /// The URL at which the git host and users reach the cluster, for the webhook and for links in commit statuses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_url: Option<String>,
    /// Patterns of the refs that may deploy to an environment, such as `main`, `release/*` or `tag:v*`. If there are
    /// any, an environment that is listed neither here nor in `environments` accepts only the connection's branch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub allowed_refs: BTreeMap<Name, Vec<String>>,
    /// Users of the git host whose pull requests are treated like forks, in addition to Dependabot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untrusted_authors: Vec<String>,
}

/// A failure that persists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryFailure {
    pub since: Timestamp,
    /// The most recent error.
    pub error: String,
}

/// The branch, tag or pull request that a run is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum GitRef {
    Branch { name: String },
    Tag { name: String },
    PullRequest { number: u64 },
}

impl fmt::Display for GitRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GitRef::Branch { name } => write!(f, "branch {name}"),
            GitRef::Tag { name } => write!(f, "tag {name}"),
            GitRef::PullRequest { number } => write!(f, "pull request #{number}"),
        }
    }
}

/// A pull request, or a GitLab merge request. Its text comes from the git host and is untrusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PullRequestInfo {
    pub number: u64,
    pub title: String,
    pub author: String,
    /// The branch that holds the changes.
    pub branch: String,
    /// Whether the branch is in another repository.
    pub fork: bool,
}

/// The cause of a pipeline run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PipelineTrigger {
    Webhook,
    Poll,
    Manual,
}

/// The status of a pipeline run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PipelineStatus {
    /// No stage has started yet.
    Queued,
    Running,
    /// Waiting for approval, for the acceptance of a hazard, or for a protected or frozen environment.
    Waiting,
    Succeeded,
    Failed,
    Cancelled,
    /// Replaced by a later run.
    Superseded,
    /// No trigger matched, or the commit already has a run.
    Skipped,
}

impl PipelineStatus {
    /// Returns whether the run has ended.
    pub fn is_final(self) -> bool {
        !matches!(
            self,
            PipelineStatus::Queued | PipelineStatus::Running | PipelineStatus::Waiting
        )
    }

    pub fn as_str(self) -> &'static str {
        match self {
            PipelineStatus::Queued => "queued",
            PipelineStatus::Running => "running",
            PipelineStatus::Waiting => "waiting",
            PipelineStatus::Succeeded => "succeeded",
            PipelineStatus::Failed => "failed",
            PipelineStatus::Cancelled => "cancelled",
            PipelineStatus::Superseded => "superseded",
            PipelineStatus::Skipped => "skipped",
        }
    }
}

/// The status of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StageStatus {
    Pending,
    Running,
    /// Waiting for approval, for the acceptance of a hazard, or for a protected or frozen environment.
    Waiting,
    Succeeded,
    Failed,
    Cancelled,
    /// The run ended before the stage started.
    Skipped,
}

impl StageStatus {
    /// Returns whether the stage has started and has not ended.
    pub fn is_active(self) -> bool {
        matches!(self, StageStatus::Running | StageStatus::Waiting)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            StageStatus::Pending => "pending",
            StageStatus::Running => "running",
            StageStatus::Waiting => "waiting",
            StageStatus::Succeeded => "succeeded",
            StageStatus::Failed => "failed",
            StageStatus::Cancelled => "cancelled",
            StageStatus::Skipped => "skipped",
        }
    }
}

/// A line of a stage's own log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StageNote {
    pub at: Timestamp,
    pub text: String,
}

/// A build that a stage waits or waited for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StageBuild {
    /// The workload's name in the project file.
    pub workload: Name,
    pub id: BuildId,
    /// The output, once the build has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<Digest>,
}

/// A job that a stage created. Its logs are those of the workload `key`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StageJob {
    pub key: WorkloadKey,
    /// The number of the job's run, once it has been requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u64>,
}

/// A release that a stage deployed or promoted to its environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StageRelease {
    pub workload: Name,
    pub release: u64,
    /// The release that ran before this stage, to which a failed check rolls back. Unset for a new workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<u64>,
    /// Unset if the workload was already up to date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<DeploymentId>,
    /// The artifact that the release runs. Unset for an image from a registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<Digest>,
}

/// One stage of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PipelineStage {
    #[serde(flatten)]
    pub spec: StageSpec,
    pub status: StageStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// The stage fails at this time. Set while it is running or waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// The reason why the stage is waiting or did not succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The principal that approved an `approve` stage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approved_by: Option<String>,
    /// The hazards that hold the stage's change, until a user accepts them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<Hazard>,
    /// The hazards that a user has accepted for this attempt at the stage.
    #[serde(default, skip_serializing_if = "HazardNames::is_empty")]
    #[schema(value_type = Vec<super::hazard::HazardName>)]
    pub accepted: HazardNames,
    /// The stage's own log: the newest 20 lines. Its builds and jobs have separate logs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<StageNote>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<StageBuild>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<StageJob>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releases: Vec<StageRelease>,
    /// The URL of the deployed application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
}
