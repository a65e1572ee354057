//! Commands that control a deployment: `optimus approve`, `promote`, `pause`, `resume`, `abort` and `retry`.

use optimus_api_types::v1::{ActionResponse, DeploymentActionRequest, DeploymentPhase};

use crate::client::change::Change;
use crate::client::{Session, target};
use crate::commands::scale::resolve_workload;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::change_report;
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::Terminal;

pub const APPROVE: &str = "Examples:
  optimus approve web --env prod
  optimus approve web --release 8         only the release that you reviewed
  optimus approve web --reason \"hotfix\"   also works during a freeze";
pub const PAUSE: &str = "Examples:
  optimus pause web --reason \"investigating errors\"";
pub const RESUME: &str = "Examples:
  optimus resume web";
pub const ABORT: &str = "Examples:
  optimus abort web --reason \"wrong branch\"";
pub const RETRY: &str = "Examples:
  optimus retry web
  optimus retry web --accept-breaking     continue a deploy that its rehearsal has stopped";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    pub(super) workload: String,
    /// Reason to record with the action
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
    #[command(flatten)]
    pub(super) scope: ScopeArgs,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub struct ApproveArgs {
    /// Fail if another release than this one is awaiting approval
    #[arg(long, value_name = "RELEASE")]
    release: Option<u64>,
    #[command(flatten)]
    args: Args,
}

#[derive(Debug, clap::Args)]
pub struct RetryArgs {
    /// Repeat a deploy that a rehearsal has stopped, although it drops data or the current release breaks on its schema
    #[arg(long)]
    accept_breaking: bool,
    #[command(flatten)]
    args: Args,
}

impl Args {
    pub fn new(workload: String, reason: Option<String>, scope: ScopeArgs, wait: WaitArgs) -> Self {
        Args {
            workload,
            reason,
            scope,
            wait,
        }
    }
}

/// An action on a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutAction {
    Promote,
    Pause,
    Resume,
    Abort,
}

impl RolloutAction {
    fn as_str(self) -> &'static str {
        match self {
            RolloutAction::Promote => "promote",
            RolloutAction::Pause => "pause",
            RolloutAction::Resume => "resume",
            RolloutAction::Abort => "abort",
        }
    }
}

pub async fn run(
    action: RolloutAction,
    args: &Args,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    send_action(
        action.as_str(),
        args,
        DeploymentActionRequest::default(),
        global,
        terminal,
    )
    .await
}

pub async fn approve(
    args: &ApproveArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let request = DeploymentActionRequest {
        to: args.release,
        ..Default::default()
    };
    send_action("approve", &args.args, request, global, terminal).await
}

pub async fn retry(
    args: &RetryArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let request = DeploymentActionRequest {
        accept_breaking: args.accept_breaking,
        ..Default::default()
    };
    send_action("retry", &args.args, request, global, terminal).await
}

async fn send_action(
    action: &str,
    args: &Args,
    request: DeploymentActionRequest,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let key = resolve_workload(&session, &args.workload, action).await?;
    let path = format!("{}:{action}", target::path(&key));
    let request = DeploymentActionRequest {
        reason: args.reason.clone(),
        ..request
    };
    let response = Change::post(&path, &format!("cannot {action} {key}"))
        .send::<ActionResponse>(&session, &request)
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    if let Some(report) = &response.value.report {
        change_report::announce(&terminal, &key, report);
        for sentence in change_report::changed_secrets(report) {
            change_report::warn(&terminal, &format!("{key}: {sentence}"));
        }
    }
    let message = match action {
        "approve" => format!("approved the deployment of {key}"),
        "promote" => format!("promoted {key}"),
        "pause" => format!("paused the deployment of {key}; continue with `optimus resume {key}`"),
        "resume" => format!("resumed the deployment of {key}"),
        "abort" if !response.value.changed => {
            format!("the deployment of {key} had already failed or been aborted")
        }
        "abort" => format!("aborted the deployment of {key}"),
        _ => format!("retried the deployment of {key}"),
    };
    if matches!(action, "pause" | "abort") {
        if !response.value.changed {
            terminal.note("nothing to do: already in the requested state");
        }
        for note in response
            .value
            .deployment
            .iter()
            .flat_map(|row| &row.not_rolled_back)
        {
            change_report::warn(&terminal, &escape_control(note));
        }
        let returning = response
            .value
            .deployment
            .filter(|row| row.phase == DeploymentPhase::RollingBack);
        if returning.is_some() && !args.wait.no_wait {
            super::rollback::follow_rollbacks(
                &session,
                returning.into_iter().collect(),
                response.value.index,
                &args.wait,
            )
            .await?;
            terminal.note(&message);
            return Ok(());
        }
        terminal.note(&message);
        return session.unfinished();
    }
    session
        .finish_action(
            response.value,
            &args.wait,
            &message,
            response.request_id.as_deref(),
        )
        .await
}
