//! Stored repository connections, pipeline runs and preview environments. [`super::PipelineChange`] changes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::artifact::Digest;
use optimus_common::commit::CommitInfo;
use optimus_common::model::pipelines::{
    GitRef, PipelineStage, PipelineStatus, PipelineTrigger, PullRequestInfo, RepositoryFailure,
    RepositorySettings, StageStatus,
};
use optimus_common::spec::pipeline::StageKind;
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{SecretKey, SecretScope, SecretVersion, State};

pub const CONNECTIONS_MAX: usize = 1000;
/// Maximum number of unfinished runs per project. Pull requests have a separate allowance of the same size, so that
/// they cannot block pushes.
pub const PIPELINE_RUNS_LIVE_MAX: usize = 50;
/// Number of finished runs kept per project. Pull requests have a separate allowance of the same size.
pub const PIPELINE_RUNS_KEPT: usize = 50;
/// Number of runs kept per project that were skipped, or superseded before their commit was fetched.
pub const SKIPPED_RUNS_KEPT: usize = 10;
/// Number of finished runs per project whose jobs, and therefore logs, are kept.
pub const RUNS_WITH_JOBS_KEPT: usize = 10;
/// Upper limit of a connection's maximum number of previews.
pub const PREVIEWS_MAX: u32 = 100;
/// Maximum number of refs in a polling cursor.
pub const POLLED_REFS_MAX: usize = 2000;
/// Number of closed pull requests that are remembered, so that a late delivery does not recreate a preview.
pub const CLOSED_PULL_REQUESTS_KEPT: usize = 200;
/// Number of comments that are remembered. It exceeds [`PREVIEWS_MAX`], so that every preview can keep its own.
pub const COMMENTS_KEPT: usize = 200;
/// Number of environments per project whose latest run is remembered.
pub const DEPLOYED_ENVIRONMENTS_KEPT: usize = 500;
/// Number of notes kept per stage.
pub const STAGE_NOTES_KEPT: usize = 20;
/// Maximum number of builds, of jobs, of releases and of checkpoints per stage.
pub const STAGE_RECORDS_MAX: usize = 500;
/// Maximum stored length of a reason, note, commit message or other text. Longer text is truncated.
pub const PIPELINE_TEXT_MAX: usize = 500;
/// Maximum length of a branch or tag name.
pub const REF_NAME_MAX: usize = 255;

/// The tables of pipelines.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pipelines {
    /// Connections by project, including those that are being disconnected.
    pub repositories: OrdMap<Name, Arc<Repository>>,
    /// Runs by project and run number.
    pub runs: OrdMap<(Name, u64), Arc<PipelineRun>>,
    /// Previews by project and pull request number.
    pub previews: OrdMap<(Name, u64), Arc<Preview>>,
}

impl Pipelines {
    pub(crate) fn is_empty(&self) -> bool {
        self.repositories.is_empty() && self.runs.is_empty() && self.previews.is_empty()
    }

    /// Returns the tables without reasons and notes, for [`State::without_messages`].
    pub(super) fn without_messages(&self) -> Pipelines {
        let stage = |stage: &PipelineStage| PipelineStage {
            reason: None,
            notes: Vec::new(),
            ..stage.clone()
        };
        let run = |run: &PipelineRun| PipelineRun {
            reason: None,
            stages: run.stages.iter().map(stage).collect(),
            ..run.clone()
        };
        let preview = |row: &Preview| Preview {
            removing: row.removing.as_ref().map(|_| String::new()),
            ..row.clone()
        };
        Pipelines {
            repositories: self.repositories.clone(),
            runs: self
                .runs
                .iter()
                .map(|(key, row)| (key.clone(), Arc::new(run(row))))
                .collect(),
            previews: self
                .previews
                .iter()
                .map(|(key, row)| (key.clone(), Arc::new(preview(row))))
                .collect(),
        }
    }
}

/// Identifies one of a connection's encrypted values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepositorySecret {
    Token,
    DeployKey,
    WebhookSecret,
}

/// A connection's credentials. Secrets are encrypted with the data key of [`SecretScope::cluster`], under
/// [`Repository::secret_key`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryCredentials {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Arc<SecretVersion>>,
    /// The private half of the deploy key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy_key: Option<Arc<SecretVersion>>,
    /// The public half of the deploy key, in OpenSSH format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook_secret: Option<Arc<SecretVersion>>,
    /// The host's trusted SSH keys, in `known_hosts` format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_hosts: Option<String>,
}

/// A project's connection to a git repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    pub project: Name,
    pub settings: RepositorySettings,
    pub credentials: RepositoryCredentials,
    /// The git host's ID of the webhook, if the cluster registered it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hook_id: Option<u64>,
    pub connected_by: String,
    pub changed_at: Timestamp,
    /// Index at which the connection was configured. Results for an earlier revision are ignored.
    pub revision: u64,
    /// The highest run number assigned so far.
    pub newest_run: u64,
    /// The polling cursor: the commit of each ref, by full ref name. `None` before the first poll.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heads: Option<Arc<BTreeMap<String, String>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_failure: Option<RepositoryFailure>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report_failure: Option<RepositoryFailure>,
    /// The comments on pull requests, by the request's number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub comments: BTreeMap<u64, PreviewComment>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment_failure: Option<RepositoryFailure>,
    /// The latest run that has started to deploy to each environment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deployed: BTreeMap<Name, u64>,
    /// Recently closed pull requests, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<u64>,
    /// The repository was disconnected. The row remains until its jobs and previews have been removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disconnecting: bool,
}

/// The last attempt to write the comment about a preview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewComment {
    /// The git host's ID of the comment, once it exists.
    pub id: Option<u64>,
    /// The digest of the text.
    pub digest: Digest,
}

impl Repository {
    /// Returns the key under which a secret is encrypted. It cannot collide with a workload's secret, whose name has no
    /// spaces.
    pub fn secret_key(project: &Name, secret: RepositorySecret) -> SecretKey {
        let kind = match secret {
            RepositorySecret::Token => "token",
            RepositorySecret::DeployKey => "deploy key",
            RepositorySecret::WebhookSecret => "webhook secret",
        };
        SecretKey {
            scope: SecretScope::cluster(),
            name: format!("repository {project} {kind}"),
        }
    }

    /// Returns one of the encrypted values, with the key under which it is encrypted.
    pub fn sealed(&self, secret: RepositorySecret) -> Option<(SecretKey, &Arc<SecretVersion>)> {
        let version = match secret {
            RepositorySecret::Token => &self.credentials.token,
            RepositorySecret::DeployKey => &self.credentials.deploy_key,
            RepositorySecret::WebhookSecret => &self.credentials.webhook_secret,
        };
        Some((
            Repository::secret_key(&self.project, secret),
            version.as_ref()?,
        ))
    }

    /// Returns the pipeline's name in the audit log.
    pub fn identity(&self) -> String {
        format!("pipeline:{}", self.project)
    }
}

/// One run of a project's pipeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineRun {
    pub project: Name,
    pub number: u64,
    /// Starts at 1 and grows with each retry.
    pub attempt: u32,
    pub git_ref: GitRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_request: Option<PullRequestInfo>,
    /// The hash that the webhook or poll announced. It is only a hint, except for a fork, where it is what a user
    /// approves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<String>,
    /// The fetched commit. Once it is set, a retry must fetch this commit rather than the ref's head.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitInfo>,
    /// The packed checkout, once the `source` stage has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Digest>,
    pub trigger: PipelineTrigger,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_by: Option<String>,
    /// The principal that started the current attempt, if that is a retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retried_by: Option<String>,
    pub status: PipelineStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A new run has only `source`, preceded by `approve-fork` for a fork.
    pub stages: Vec<PipelineStage>,
    /// The runner's own progress markers, by stage position and name. A retry drops those of the repeated stages.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<u32, BTreeMap<String, String>>,
    /// The position of a stage that was cancelled, superseded or timed out, until the runner has aborted its work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aborting: Option<u32>,
    /// The run may have created jobs that have not been removed yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_jobs: bool,
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    /// Index at which the run was created.
    pub created_index: u64,
    /// Index of the last change.
    pub revision: u64,
    /// Counts the changes to the status of the run and its stages.
    pub status_version: u64,
    /// The reporting cursor: the last `status_version` that was sent to the git host.
    pub reported_version: u64,
}

impl PipelineRun {
    /// The checkpoint of a run whose builds and jobs have a preview's isolation, because its ref may deploy nowhere.
    pub const ISOLATED: &str = "isolated";
    /// The checkpoint of a run that failed because the git host did not deliver its commit.
    pub const UNREACHABLE: &str = "unreachable";
    /// The checkpoint of a run that [`super::StageStep::Withdraw`] ended.
    pub const WITHDRAWN: &str = "withdrawn";
    /// The checkpoint of a stage that had succeeded when one of its releases was rolled back.
    pub const ROLLED_BACK: &str = "rolled back";

    /// Returns whether any stage has a checkpoint of this name.
    pub fn has_checkpoint(&self, name: &str) -> bool {
        self.checkpoints.values().any(|all| all.contains_key(name))
    }

    pub fn is_isolated(&self) -> bool {
        self.has_checkpoint(Self::ISOLATED)
    }

    /// Returns the user who started the run, or else retried it, as the audit log names users.
    pub fn requester(&self) -> Option<String> {
        let mut principals = self.started_by.iter().chain(&self.retried_by);
        let user = principals.find_map(|principal| principal.strip_prefix("user:"))?;
        Some(format!("user {user}"))
    }

    /// Returns the position and record of the first stage that has not succeeded. `None` once the run has ended.
    pub fn current_stage(&self) -> Option<(u32, &PipelineStage)> {
        (0..)
            .zip(&self.stages)
            .find(|(_, stage)| stage.status != StageStatus::Succeeded)
            .filter(|_| !self.status.is_final())
    }

    /// Returns the hazards that hold the run.
    pub fn hazards(&self) -> &[optimus_common::model::hazard::Hazard] {
        self.current_stage()
            .map_or(&[], |(_, stage)| &stage.hazards)
    }

    /// Returns when the run has ended, or else when the stage that is held began.
    pub fn stopped_at(&self) -> Option<Timestamp> {
        self.ended_at.or_else(|| self.current_stage()?.1.started_at)
    }

    /// Returns the warnings in the log of the `source` stage, such as those about stages that were left out.
    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.stages
            .iter()
            .filter(|stage| stage.spec.kind == StageKind::Source)
            .flat_map(|stage| &stage.notes)
            .filter_map(|note| note.text.strip_prefix("Warning: "))
    }

    /// Returns the last `deploy` or `promote` stage before position `stage`, which a `check` or `promote` refers to.
    pub fn deploy_before(&self, stage: u32) -> Option<(u32, &PipelineStage)> {
        (0..stage)
            .zip(&self.stages)
            .rfind(|(_, stage)| stage.spec.kind.deploys())
    }

    pub fn checkpoint(&self, stage: u32, name: &str) -> Option<&str> {
        self.checkpoints.get(&stage)?.get(name).map(String::as_str)
    }

    /// Returns the hash of the fetched commit, or else the announced one.
    pub fn sha(&self) -> Option<&str> {
        self.commit
            .as_ref()
            .map(|commit| commit.sha.as_str())
            .or(self.announced.as_deref())
    }

    pub fn is_fork(&self) -> bool {
        self.pull_request
            .as_ref()
            .is_some_and(|request| request.fork)
    }

    /// Returns whether the run may use a commit. A fork's run is limited to the one that a user approves.
    pub fn may_use_commit(&self, sha: &str) -> bool {
        !self.is_fork() || self.announced.as_deref() == Some(sha)
    }

    /// Returns whether a user started or retried the run, so that it is never dropped as a duplicate.
    pub fn is_requested(&self) -> bool {
        self.trigger == PipelineTrigger::Manual || self.attempt > 1
    }

    /// Returns whether the run was skipped, or superseded before it had fetched its commit.
    pub fn did_nothing(&self) -> bool {
        matches!(
            self.status,
            PipelineStatus::Skipped | PipelineStatus::Superseded
        ) && self.source.is_none()
    }

    /// Returns the preview environment of a pull request's run.
    pub fn preview_environment(&self) -> Option<Name> {
        self.pull_request
            .as_ref()
            .map(|request| preview_environment(request.number))
    }

    /// Returns whether the run has not ended, or its interrupted stage has not been aborted yet.
    pub fn is_live(&self) -> bool {
        !self.status.is_final() || self.aborting.is_some()
    }

    /// Returns whether a commit status is due. A run reports nothing until it is known not to be skipped or a
    /// duplicate, except that a fork reports that it awaits approval.
    pub fn needs_report(&self) -> bool {
        let is_reportable = self.source.is_some()
            || self.is_fork()
            || self.status == PipelineStatus::Failed
            || self.reported_version > 0;
        self.reported_version < self.status_version
            && (self.status != PipelineStatus::Skipped || self.reported_version > 0)
            && is_reportable
            && self.sha().is_some()
    }
}

/// A preview environment that the pipeline created. Only environments with such a row are ever removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    pub project: Name,
    pub environment: Name,
    pub pull_request: PullRequestInfo,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The last run that used the environment.
    pub run: u64,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    /// The reason why the environment must be removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removing: Option<String>,
}

/// Returns the name of a pull request's preview environment.
pub fn preview_environment(pull_request: u64) -> Name {
    Name::new(format!("pr-{pull_request}")).expect("a prefix and a number form a valid name")
}

impl State {
    /// Returns a project's connection, unless it is being disconnected.
    pub fn repository(&self, project: &Name) -> Option<&Arc<Repository>> {
        self.pipelines
            .repositories
            .get(project)
            .filter(|row| !row.disconnecting)
    }

    pub fn pipeline_run(&self, project: &Name, number: u64) -> Option<&Arc<PipelineRun>> {
        self.pipelines.runs.get(&(project.clone(), number))
    }

    /// Returns a project's runs, oldest first.
    pub fn pipeline_runs<'s>(
        &'s self,
        project: &Name,
    ) -> impl DoubleEndedIterator<Item = &'s Arc<PipelineRun>> + use<'s> {
        self.pipelines
            .runs
            .range((project.clone(), 0)..=(project.clone(), u64::MAX))
            .map(|(_, run)| run)
    }

    /// Returns the run that a [`super::PipelineChange::Start`] created at `index`, or else the ref's newest run.
    pub fn started_run(
        &self,
        project: &Name,
        git_ref: &GitRef,
        index: u64,
    ) -> Option<&Arc<PipelineRun>> {
        let newest_first = || {
            self.pipeline_runs(project)
                .rev()
                .filter(|run| run.git_ref == *git_ref)
        };
        newest_first()
            .find(|run| run.created_index == index)
            .or_else(|| newest_first().next())
    }

    pub fn preview(&self, project: &Name, pull_request: u64) -> Option<&Arc<Preview>> {
        self.pipelines
            .previews
            .get(&(project.clone(), pull_request))
    }

    /// Returns a project's previews, by pull request number.
    pub fn previews<'s>(
        &'s self,
        project: &Name,
    ) -> impl Iterator<Item = &'s Arc<Preview>> + use<'s> {
        self.pipelines
            .previews
            .range((project.clone(), 0)..=(project.clone(), u64::MAX))
            .map(|(_, preview)| preview)
    }
}
