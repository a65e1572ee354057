//! The commands that change pipelines, and the reasons for which they are rejected.

use std::collections::BTreeMap;

use optimus_common::Name;
use optimus_common::artifact::Digest;
use optimus_common::commit::CommitInfo;
use optimus_common::model::hazard::{Hazard, HazardNames};
use optimus_common::model::pipelines::{
    GitRef, PipelineTrigger, PullRequestInfo, RepositorySettings, StageBuild, StageJob,
    StageRelease,
};
use optimus_common::spec::pipeline::StageSpec;
use serde::{Deserialize, Serialize};

use super::{PreviewComment, RepositoryCredentials, WrappedDataKey};

/// A change to one project's pipeline, proposed as `Command::Pipeline { project, change }`. Commands are short-lived,
/// so the large variants are not boxed.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PipelineChange {
    /// Creates or replaces the connection. Runs and previews are kept.
    Connect {
        settings: RepositorySettings,
        credentials: RepositoryCredentials,
        /// The data key that encrypts the credentials.
        #[serde(rename = "vault")]
        data_key: Option<WrappedDataKey>,
        hook_id: Option<u64>,
        by: String,
    },
    /// Cancels the runs and marks the previews for removal. The connection and its runs are deleted once the jobs and
    /// previews are gone, or at once by a second `Disconnect`.
    Disconnect,
    /// Records the ID of the webhook that was registered for the connection.
    HookRegistered {
        hook_id: u64,
    },
    /// Trusts the SSH host keys seen on first use, unless the connection already has some.
    PinHostKeys {
        revision: u64,
        known_hosts: String,
    },
    /// Records a successful poll, after its runs have been started. `revision` is that of the connection.
    Polled {
        revision: u64,
        heads: BTreeMap<String, String>,
    },
    PollFailed {
        revision: u64,
        error: String,
    },
    /// Starts a run. The result is `Unchanged` for a duplicate, a closed pull request, or a pull request while previews
    /// are off.
    Start(NewPipelineRun),
    /// Records the runner's progress. The result is `Unchanged` if the attempt or stage is no longer the current one.
    Stage {
        run: u64,
        attempt: u32,
        stage: u32,
        step: StageStep,
    },
    Cancel {
        run: u64,
        by: String,
        reason: Option<String>,
    },
    /// Repeats a failed or cancelled run from a stage, by default the first that did not succeed. A `check` is repeated
    /// from its deployment, which may have been rolled back.
    Retry {
        run: u64,
        stage: Option<String>,
        by: String,
    },
    /// Approves the waiting `approve` stage, which must be `stage` if that is set.
    Approve {
        run: u64,
        stage: Option<String>,
        by: String,
        reason: Option<String>,
    },
    /// Records that the jobs of a finished run have been removed.
    JobsRemoved {
        run: u64,
    },
    /// Advances a run's reporting cursor to `version`, and sets or clears the connection's failure. To record a failure
    /// and try again later, pass the current `reported_version`.
    Reported {
        run: u64,
        version: u64,
        error: Option<String>,
    },
    /// Creates the preview of a pull request's run, with its environment and quota, or extends its expiry.
    OpenPreview {
        run: u64,
    },
    /// Cancels a closed or merged pull request's runs, and marks its preview for removal.
    ClosePullRequest {
        number: u64,
    },
    /// Marks a preview for removal if it has expired and none of its runs is live.
    ExpirePreview {
        number: u64,
    },
    /// Deletes a preview that is marked for removal, with its secrets, quota and environment. The result is `Unchanged`
    /// while the environment has workloads or a stage is being aborted.
    ForgetPreview {
        number: u64,
    },
    /// Records the comment on a pull request, and sets or clears the connection's failure to comment.
    Commented {
        revision: u64,
        number: u64,
        comment: PreviewComment,
        error: Option<String>,
    },
    /// Accepts the hazards that hold a run, all of which must be named. Its stage then requests the change again.
    Accept {
        run: u64,
        names: HazardNames,
        by: String,
    },
}

impl PipelineChange {
    /// Returns whether the change belongs in the audit log.
    pub fn is_user_action(&self) -> bool {
        use PipelineChange::{
            Accept, Approve, Cancel, ClosePullRequest, Connect, Disconnect, Retry, Start,
        };
        matches!(
            self,
            Connect { .. }
                | Disconnect
                | Start(_)
                | Cancel { .. }
                | Retry { .. }
                | Approve { .. }
                | Accept { .. }
                | ClosePullRequest { .. }
        )
    }
}

/// The request for a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPipelineRun {
    pub git_ref: GitRef,
    /// The hash that the webhook or poll announced. Required for a fork.
    pub sha: Option<String>,
    /// Required exactly if `git_ref` is a pull request.
    pub pull_request: Option<PullRequestInfo>,
    /// The delivery reports that the pull request was reopened. Other deliveries for a closed one are ignored.
    pub reopened: bool,
    pub trigger: PipelineTrigger,
    /// The principal that starts a manual run.
    pub by: Option<String>,
}

/// The runner's progress in one stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StageStep {
    /// Starts a pending stage. Depending on [`crate::pipelines::stage_gate`], the stage may instead stay pending or the
    /// run may be superseded, so read the run again. An `approve` stage starts to wait without this step.
    Begin,
    /// Adds to the stage's record. This is also accepted while the stage is being aborted.
    Record(StageRecord),
    /// Marks the stage as waiting for a protected or frozen environment, which suspends its timeout. `None` resumes it.
    Hold { reason: Option<String> },
    /// Completes the `source` stage. `stages` are those that follow it, from [`crate::pipelines::plan_stages`]. The run
    /// is skipped if the ref's previous run has the same commit, and superseded if a fork's commit is not the approved
    /// one.
    Fetched {
        commit: CommitInfo,
        source: Digest,
        stages: Vec<StageSpec>,
    },
    /// Ends the run as skipped, in the `source` stage.
    Skip {
        commit: Option<CommitInfo>,
        reason: String,
    },
    /// Completes a stage other than `source` and `approve`.
    Succeed,
    /// Fails the stage and the run. Any rollback must be complete.
    Fail { reason: String },
    /// Fails the stage if its deadline has passed, and sets [`super::PipelineRun::aborting`].
    TimeOut,
    /// Clears [`super::PipelineRun::aborting`].
    Aborted,
    /// Supersedes a run whose commit its ref has dropped or reverted, and starts a run for the ref's `head`.
    Withdraw {
        reason: String,
        head: Option<String>,
    },
    /// Makes the stage wait until a user accepts these hazards.
    Hazards(Vec<Hazard>),
}

/// Additions to a stage's record. Builds and releases replace those of the same workload, and jobs those with the same
/// key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StageRecord {
    /// Lines for the stage's log. A line that equals the last one is dropped.
    pub notes: Vec<String>,
    pub builds: Vec<StageBuild>,
    pub jobs: Vec<StageJob>,
    /// Those that have a deployment are labelled with the run's commit.
    pub releases: Vec<StageRelease>,
    /// The URL of the deployed application. For a pull request, it becomes the preview's URL.
    pub url: Option<String>,
    pub checkpoints: BTreeMap<String, String>,
    /// In the `source` stage, the fetched commit, so that a later failure of the stage is reported for it.
    pub commit: Option<CommitInfo>,
}

/// The reason why a change to a pipeline was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PipelineError {
    #[error("project {0} has no connected repository; connect one with `optimus repo connect`")]
    NoRepository(Name),
    #[error("there is no pipeline run {run} in project {project}")]
    NoSuchRun { project: Name, run: u64 },
    #[error("pipeline run {run} has no stage {stage:?}")]
    NoSuchStage { run: u64, stage: String },
    #[error("a run needs a valid branch, tag or pull request, and a full commit hash")]
    InvalidRef,
    #[error("pipeline run {0} has already finished")]
    Finished(u64),
    #[error(
        "pipeline run {0} is not waiting for this approval; approve a held deployment with `optimus approve`"
    )]
    NoApprovalPending(u64),
    #[error("pipeline run {0} did not fail and was not cancelled; start a new run instead")]
    NotRetryable(u64),
    #[error("pipeline run {0} is still stopping; try again shortly")]
    Aborting(u64),
    #[error(
        "stage {stage:?} of pipeline run {run} did not succeed; retry from that stage or an earlier one"
    )]
    EarlierStageIncomplete { run: u64, stage: String },
    #[error("pipeline run {run} was superseded by run {by}; start a new run instead")]
    Superseded { run: u64, by: u64 },
    #[error("pull request #{0} is closed, or previews are turned off")]
    PreviewClosed(u64),
    #[error("environment {0} already exists and is not a preview; remove it to get a preview")]
    EnvironmentTaken(Name),
    #[error("the previous preview environment {0} is still being removed")]
    PreviewRemoving(Name),
    #[error(
        "the project already has {0} previews; close a pull request or raise the connection's maximum"
    )]
    TooManyPreviews(u32),
    #[error("pipeline run {0} is not held by a hazard")]
    NotHeld(u64),
    #[error("pipeline run {run} is held for {names}; accept it by naming that")]
    OtherHazards { run: u64, names: String },
}
