//! Commands that control a deployment: `optimus approve`, `promote`, `pause`, `resume`, `abort`, `retry` and
//! `rollback`.

use optimus_api_types::v1::{ActionResponse, DeploymentActionRequest, DeploymentPhase};

use crate::client::{Session, target};
use crate::commands::scale::resolve_workload;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::change_report;
use crate::ui::error::Failure;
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
  optimus retry web";
pub const ROLLBACK: &str = "Examples:
  optimus rollback web           roll back to the previous release
  optimus rollback web --to 12   roll back to release 12";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    workload: String,
    /// Reason to record with the action
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub struct RollbackArgs {
    /// Release to roll back to [default: the previous one]
    #[arg(long, value_name = "RELEASE")]
    to: Option<u64>,
    #[command(flatten)]
    args: Args,
}

#[derive(Debug, clap::Args)]
pub struct ApproveArgs {
    /// Fail if another release than this one is awaiting approval
    #[arg(long, value_name = "RELEASE")]
    release: Option<u64>,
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
    Retry,
}

impl RolloutAction {
    fn as_str(self) -> &'static str {
        match self {
            RolloutAction::Promote => "promote",
            RolloutAction::Pause => "pause",
            RolloutAction::Resume => "resume",
            RolloutAction::Abort => "abort",
            RolloutAction::Retry => "retry",
        }
    }
}

pub async fn run(
    action: RolloutAction,
    args: &Args,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    send_action(action.as_str(), args, None, global, terminal).await
}

pub async fn approve(
    args: &ApproveArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    send_action("approve", &args.args, args.release, global, terminal).await
}

pub async fn rollback(
    args: &RollbackArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    send_action("rollback", &args.args, args.to, global, terminal).await
}

async fn send_action(
    action: &str,
    args: &Args,
    to: Option<u64>,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let key = resolve_workload(&session, &args.workload, action).await?;
    let path = format!("{}:{action}", target::path(&key));
    let request = DeploymentActionRequest {
        reason: args.reason.clone(),
        to,
    };
    let response = session
        .client
        .post::<ActionResponse>(&path, &request, &format!("cannot {action} {key}"))
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    if let Some(report) = &response.value.report {
        change_report::announce(&terminal, &key, report);
    }
    let is_new_rollback = response.value.deployment.as_ref().is_some_and(|d| {
        d.trigger == "rollback" || (action == "rollback" && d.phase == DeploymentPhase::Held)
    });
    let message = match action {
        "approve" => format!("approved the deployment of {key}"),
        "promote" => format!("promoted {key}"),
        "pause" => format!("paused the deployment of {key}; continue with `optimus resume {key}`"),
        "resume" => format!("resumed the deployment of {key}"),
        "abort" => format!("aborted the deployment of {key}"),
        "retry" => format!("retried the deployment of {key}"),
        _ if args.wait.no_wait || !is_new_rollback => format!("rolling back {key}"),
        _ => format!("rolled back {key}"),
    };
    // Do not wait after a pause, which has no end, or for a deployment that is aborted or rolled back, which never
    // succeeds.
    let can_succeed =
        matches!(action, "approve" | "promote" | "resume" | "retry") || is_new_rollback;
    if action == "pause" || !can_succeed {
        if !response.value.changed {
            terminal.note("nothing to do: already in the requested state");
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
