//! API types for connected repositories, pipeline runs and preview environments.

use std::collections::BTreeMap;

pub use optimus_common::commit::CommitInfo;
use optimus_common::ids::Name;
pub use optimus_common::model::pipelines::*;
use optimus_common::secret::SecretValue;
pub use optimus_common::spec::pipeline::{StageKind, StageSpec};
use optimus_common::time::{Span, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A git repository that is connected to a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Repository {
    pub project: Name,
    #[serde(flatten)]
    pub settings: RepositorySettings,
    /// The pipeline's name in the audit log: `pipeline:<project>`.
    pub identity: String,
    /// Describes whose pushes can deploy to each environment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deploy_access: Vec<String>,
    /// Whether the connection has an access token. The token is never returned.
    pub has_token: bool,
    /// The git host whose stored token the connection uses, because it has none of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub git_host: Option<Name>,
    /// The public half of the deploy key, in OpenSSH format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy_key: Option<String>,
    /// Whether the cluster registered the webhook with the git host.
    pub webhook_registered: bool,
    pub connected_by: String,
    pub changed_at: Timestamp,
    /// Set while polling fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_failure: Option<RepositoryFailure>,
    /// Set while commit statuses cannot be sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report_failure: Option<RepositoryFailure>,
    /// Set if the last comment on a pull request could not be written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment_failure: Option<RepositoryFailure>,
}

/// The request to connect a repository to a project, or to replace the project's connection.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConnectRepositoryRequest {
    /// The clone URL: `https://`, `http://`, `ssh://` or `git@host:path`.
    pub url: String,
    /// By default, the kind of host is derived from the URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<GitHostKind>,
    /// The base URL of the host's API. By default, it is derived from the URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_url: Option<String>,
    /// The project's directory in the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Defaults to the default branch of the remote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_branch: Option<String>,
    /// The environment that a push deploys to if the project file declares no stages. The default is `prod`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    /// Variables to add to the `initial_variables` of `environment`, which its new workloads start with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// The names in `variables` to mark for the build.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub build_variables: Vec<String>,
    /// An access token for fetching, registering the webhook and sending commit statuses. Without one, the connection
    /// uses the stored token of its git host, if that is granted to the project for this repository.
    #[schema(value_type = Option<String>, format = Password)]
    #[serde(serialize_with = "optimus_common::secret::sent")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<SecretValue>,
    /// The host's SSH keys in `known_hosts` format. By default, the key seen on first use is trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_hosts: Option<String>,
    /// Poll the repository at this interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_interval: Option<Span>,
    /// The pipeline's role. The default is `developer`. The caller must hold all of its permissions in the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Name>,
    /// The environments that the pipeline may deploy to. The default is all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub environments: Vec<Name>,
    /// Patterns of the refs that may deploy to an environment, such as `main`, `release/*` or `tag:v*`. If there are
    /// any, an environment that is listed neither here nor in `environments` accepts only the connection's branch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub allowed_refs: BTreeMap<Name, Vec<String>>,
    /// Users of the git host whose pull requests are treated like forks, in addition to Dependabot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untrusted_authors: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previews: Option<PreviewSettings>,
    /// The URL at which the git host reaches the cluster. Defaults to the API domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook_url: Option<String>,
    /// Start a run for the branch's commit now, unless it has had one. By default, the next poll does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deploy_now: bool,
}

/// The response to connecting a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ConnectRepositoryResponse {
    pub repository: Repository,
    /// The URL to which the git host must send deliveries. Only a path if the cluster's URL is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook_url: Option<String>,
    /// The secret to enter at the git host, if the webhook was not registered automatically. No other route returns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook_secret: Option<String>,
    /// Problems that did not prevent the connection, and steps that are left to the user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Those of the warnings that describe access which the replaced connection did not give. A dry run returns them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub widened_access: Vec<String>,
    pub index: u64,
}

/// One run of a project's pipeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PipelineRun {
    pub project: Name,
    /// The run's sequence number within the project, starting at 1.
    pub number: u64,
    /// Starts at 1 and grows with each retry.
    pub attempt: u32,
    #[serde(rename = "ref")]
    pub git_ref: GitRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_request: Option<PullRequestInfo>,
    /// The commit. Until the `source` stage has fetched it, this is unset or has only the hash that the git host sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitInfo>,
    pub trigger: PipelineTrigger,
    /// The principal that started a manual run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_by: Option<String>,
    pub status: PipelineStatus,
    /// The reason why the run is waiting or did not succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Warnings about the source, such as a committed `.env` file or a stage that was left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The stages in order. Those after `source` appear once the project file has been read.
    pub stages: Vec<PipelineStage>,
    /// The URL of a pull request's preview, while it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview_url: Option<String>,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// State index of the last change to the run.
    pub revision: u64,
}

impl PipelineRun {
    /// Returns the hazards that hold the run.
    pub fn hazards(&self) -> &[crate::v1::Hazard] {
        let waiting = self
            .stages
            .iter()
            .find(|stage| stage.status == StageStatus::Waiting);
        waiting.map_or(&[], |stage| &stage.hazards)
    }

    /// Returns the `approve` stage that waits for a decision, if any.
    pub fn pending_approval(&self) -> Option<&PipelineStage> {
        self.stages.iter().find(|stage| {
            stage.spec.kind == StageKind::Approve && stage.status == StageStatus::Waiting
        })
    }
}

/// The request to start a run. At most one field may be set, and the default is the default branch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StartPipelineRequest {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
}

/// The request to cancel, retry or approve a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PipelineActionRequest {
    /// For a retry, the stage to start from; the default is the first that did not succeed. For an approval, the stage
    /// that must be waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<String>,
    /// A reason to record with a cancellation or an approval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The response to starting, cancelling, retrying or approving a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PipelineRunResponse {
    pub index: u64,
    pub run: PipelineRun,
    /// False if the run was already in the requested state.
    pub changed: bool,
}

/// The preview environment of a pull request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Preview {
    pub project: Name,
    /// The environment's name: `pr-<number>`.
    pub environment: Name,
    pub pull_request: PullRequestInfo,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The number of the last run that used the environment.
    pub run: u64,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    /// The reason why the environment is being removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removing: Option<String>,
}
