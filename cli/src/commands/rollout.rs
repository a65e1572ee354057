//! Commands that control a deployment: `optimus approve`, `promote`, `pause`, `resume`, `abort`, `retry` and
//! `rollback`.

use optimus_api_types::v1::{ActionResponse, DeploymentActionRequest, DeploymentPhase};

use crate::client::{Session, target};
use crate::commands::scale::resolve_workload;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::change_report;
use crate::ui::confirm::{confirm_if_interactive, is_interactive};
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
  optimus rollback web --to 12   roll back to release 12
  optimus rollback web --dry-run show the target and what would change";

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
    /// Release to roll back to [default: the previous one that was not rejected]
    #[arg(long, value_name = "RELEASE")]
    to: Option<u64>,
    /// Show the target and what would change, without rolling back
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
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
    if args.dry_run || (!args.yes && is_interactive(&terminal)) {
        let session = Session::open(global, &args.args.scope, terminal)?;
        let key = resolve_workload(&session, &args.args.workload, "rollback").await?;
        let path = format!("{}:rollback", target::path(&key));
        let request = DeploymentActionRequest {
            reason: args.args.reason.clone(),
            to: args.to,
        };
        let query = [("dry_run", "true".to_owned())];
        let headline = format!("cannot rollback {key}");
        let preview = session
            .client
            .post_query::<ActionResponse>(&path, &query, &request, &headline)
            .await?
            .value;
        if terminal.json && args.dry_run {
            return Ok(terminal.json_document(&preview)?);
        }
        let target = rollback_target(&preview);
        terminal.note(&format!("{key} would be rolled back{target}"));
        if let Some(report) = preview.report.as_ref().filter(|_| !terminal.json) {
            change_report::print(&terminal, report)?;
        }
        if args.dry_run {
            return Ok(());
        }
        confirm_if_interactive(
            &terminal,
            false,
            &format!("This will roll back {key}{target}."),
        )?;
    }
    send_action("rollback", &args.args, args.to, global, terminal).await
}

/// Returns the words " to release N". A rollout that is cancelled returns to the release that it started from.
fn rollback_target(response: &ActionResponse) -> String {
    let release = response
        .deployment
        .as_ref()
        .and_then(|deployment| match deployment.phase {
            DeploymentPhase::RollingBack => deployment.from_release,
            _ => Some(deployment.release),
        });
    release
        .map(|release| format!(" to release {release}"))
        .unwrap_or_default()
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
        for sentence in change_report::changed_secrets(report) {
            change_report::warn(&terminal, &format!("{key}: {sentence}"));
        }
    }
    let target = rollback_target(&response.value);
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
        _ if args.wait.no_wait || !is_new_rollback => format!("rolling back {key}{target}"),
        _ => format!("rolled back {key}{target}"),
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
