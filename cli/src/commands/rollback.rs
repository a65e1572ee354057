//! `optimus rollback`: returns a workload, its code or a whole deploy to an earlier release.

use optimus_api_types::v1::{
    ActionResponse, ChangeReport, Deployment, DeploymentActionRequest, DeploymentPhase,
};
use optimus_common::WorkloadKey;

use super::rollout;
use super::scale::resolve_workload;
use crate::client::change::Change;
use crate::client::{Session, deploy_check, follow, target};
use crate::flags::{GlobalArgs, WaitArgs};
use crate::ui::change_report;
use crate::ui::confirm::{confirm_if_interactive, is_interactive};
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::Terminal;
use crate::ui::progress::headline;
use crate::ui::remote_text::commit_text;

pub const EXAMPLES: &str = "Examples:
  optimus rollback web               roll back to the previous release
  optimus rollback web --to 12       roll back to release 12
  optimus rollback web --code-only   keep the current variables, secrets and settings
  optimus rollback web --all         roll back everything that was deployed with web
  optimus rollback web --dry-run     show the target and what would change";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Release to roll back to [default: the previous one that was not rejected]
    #[arg(long, value_name = "RELEASE")]
    to: Option<u64>,
    /// Restore only the code, and keep the current variables, secrets and other settings
    #[arg(long)]
    code_only: bool,
    /// Roll back the whole deploy: also the workloads that were built from the same upload or commit
    #[arg(long, conflicts_with = "to")]
    all: bool,
    /// Show the target and what would change, without rolling back
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    common: rollout::Args,
}

/// One workload that a rollback changes.
struct Step<'a> {
    key: &'a WorkloadKey,
    deployment: Option<&'a Deployment>,
    report: Option<&'a ChangeReport>,
}

impl Step<'_> {
    /// Returns "KEY to release N". A rollout that is cancelled returns to the release that it started from.
    fn describe(&self) -> String {
        let release = self
            .deployment
            .and_then(|deployment| match deployment.phase {
                phase if is_reversed(phase) => deployment.from_release,
                _ => Some(deployment.release),
            });
        let key = self.key;
        match (release, self.report.and_then(|report| report.restored_from)) {
            (Some(new), Some(old)) => format!(
                "{key} to release {old} (as release {new}, with the settings that are kept)"
            ),
            (Some(release), None) => format!("{key} to release {release}"),
            (None, _) => key.to_string(),
        }
    }
}

/// With `--all`, the named workload may have returned before the command.
fn is_reversed(phase: DeploymentPhase) -> bool {
    matches!(
        phase,
        DeploymentPhase::RollingBack | DeploymentPhase::RolledBack
    )
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.common.scope, terminal)?;
    let key = resolve_workload(&session, &args.common.workload, "rollback").await?;
    let path = format!("{}:rollback", target::path(&key));
    let failed = format!("cannot rollback {key}");
    let request = DeploymentActionRequest {
        reason: args.common.reason.clone(),
        to: args.to,
        code_only: args.code_only,
        whole_deploy: args.all,
        reject: None,
        accept_breaking: false,
    };
    if args.dry_run || (!args.yes && !terminal.json && is_interactive(&terminal)) {
        let query = [("dry_run", "true".to_owned())];
        let preview = Change::post(&path, &failed)
            .query(&query)
            .send::<ActionResponse>(&session, &request)
            .await?
            .value;
        if terminal.json {
            return Ok(terminal.json_document(&preview)?);
        }
        if args.dry_run {
            crate::ui::hazards::announce(&terminal, &preview.hazards);
        }
        for step in steps(&key, &preview) {
            terminal.line(&format!("would roll back {}", step.describe()))?;
            let target = step.deployment.filter(|row| !is_reversed(row.phase));
            if let Some(commit) = target.and_then(|row| row.commit.as_ref()) {
                terminal.line(&format!("  commit {}", commit_text(commit)))?;
            }
            if let Some(report) = step.report {
                change_report::print(&terminal, report)?;
            }
        }
        print_what_stays(&terminal, &preview);
        if args.dry_run {
            return Ok(());
        }
        confirm_if_interactive(
            &terminal,
            false,
            &format!("This will roll back {}.", describe(&key, &preview)),
        )?;
    }
    let response = Change::post(&path, &failed)
        .send::<ActionResponse>(&session, &request)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    }
    if !response.changed {
        terminal.note("nothing to do: already in the requested state");
    }
    for step in steps(&key, &response) {
        let Some(report) = step.report else { continue };
        change_report::announce(&terminal, step.key, report);
        for sentence in change_report::changed_secrets(report) {
            change_report::warn(&terminal, &format!("{}: {sentence}", step.key));
        }
    }
    print_what_stays(&terminal, &response);
    let deployments: Vec<Deployment> = steps(&key, &response)
        .filter_map(|step| step.deployment.cloned())
        .collect();
    if args.common.wait.no_wait || deployments.is_empty() {
        terminal.note(&format!("rolling back {}", describe(&key, &response)));
        return session.unfinished();
    }
    if !follow_rollbacks(&session, deployments, response.index, &args.common.wait).await? {
        return session.unfinished();
    }
    terminal.note(&format!("rolled back {}", describe(&key, &response)));
    Ok(())
}

/// Waits for rollbacks, and fails if one does. Returns false if one waits for a user.
pub(super) async fn follow_rollbacks(
    session: &Session,
    deployments: Vec<Deployment>,
    index: u64,
    wait: &WaitArgs,
) -> Result<bool, Failure> {
    let is_returning = |row: &&Deployment| is_reversed(row.phase);
    let cancelled: Vec<_> = deployments
        .iter()
        .filter(is_returning)
        .map(|row| row.id)
        .collect();
    let ended = follow::until_finished(session, deployments, index, wait.limit()).await?;
    let mut failure: Option<Failure> = None;
    let mut has_finished = true;
    for (id, mut progress) in ended {
        // A rollout that was cancelled never succeeds. It ends in one of these phases once the old release is back.
        let has_returned = matches!(
            progress.deployment.phase,
            DeploymentPhase::RolledBack | DeploymentPhase::Cancelled
        );
        if has_returned && cancelled.contains(&id) {
            continue;
        }
        if let Err(next) = deploy_check::check_deployment(session, &mut progress, None).await {
            if let Some(earlier) = failure.replace(next) {
                earlier.print(&session.terminal);
            }
        } else if !progress.deployment.phase.is_final() {
            session.terminal.note(&headline(&progress.deployment));
            session.print_next_step(&progress.deployment);
            has_finished = false;
        }
    }
    failure.map_or(Ok(has_finished), Err)
}

fn steps<'a>(key: &'a WorkloadKey, response: &'a ActionResponse) -> impl Iterator<Item = Step<'a>> {
    let first = Step {
        key,
        deployment: response.deployment.as_ref(),
        report: response.report.as_ref(),
    };
    let others = response.others.iter().filter(|other| other.to.is_some());
    std::iter::once(first).chain(others.map(|other| Step {
        key: &other.key,
        deployment: other.deployment.as_ref(),
        report: other.report.as_ref(),
    }))
}

fn describe(key: &WorkloadKey, response: &ActionResponse) -> String {
    steps(key, response)
        .map(|step| step.describe())
        .collect::<Vec<_>>()
        .join(", ")
}

fn print_what_stays(terminal: &Terminal, response: &ActionResponse) {
    for other in &response.others {
        if let Some(reason) = &other.left_alone {
            terminal.note(&format!(
                "{} stays at release {}: {}",
                other.key,
                other.release,
                escape_control(reason)
            ));
        }
    }
    terminal.note("data is not rolled back: a migration that has run stays applied");
}
