//! `optimus plan`: previews a deploy, and can save the plan for `optimus deploy --plan`.

use std::fs;
use std::path::PathBuf;

use optimus_api_types::v1::{ChangeReport, PlanResponse, PlannedWorkload, PublicAddress};
use serde::{Deserialize, Serialize};

use crate::client::change::Change;
use crate::client::project_request::build_request_from_source;
use crate::client::{Session, existing_stack, imported_secrets, last_deploy, upload};
use crate::commands::{env, prune};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::{ComposeArgs, checkout};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{Terminal, pluralize};
use crate::ui::remote_text::{plain_text, reason_text};
use crate::ui::{change_report, hazards};

pub const EXAMPLES: &str = "Examples:
  optimus plan                      preview a deploy of this directory
  optimus plan --out plan.json      save the plan
  optimus deploy --plan plan.json   apply exactly that plan, or fail";

/// Maximum number of replica changes listed per workload.
const MOVES_SHOWN: usize = 20;

/// The file that `--out` writes: a plan and the text of its project file, which the release stores.
#[derive(Serialize, Deserialize)]
pub struct PlanFile {
    #[serde(flatten)]
    pub plan: PlanResponse,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The identity of the project file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The volume of each mount source of a Compose file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_sources: Option<Vec<optimus_common::spec::VolumeSource>>,
    /// The Compose files that were converted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<optimus_common::spec::ComposeSource>,
    /// The commit of the checkout, and its ancestors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<optimus_common::commit::CommitInfo>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Project directory, project file or Compose file
    #[arg(value_name = "DIR|FILE", default_value = ".")]
    path: PathBuf,
    #[command(flatten)]
    scope: ScopeArgs,
    /// Write the plan to a file, for `optimus deploy --plan`
    #[arg(long, short, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    compose: ComposeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal);
    let cluster = session.as_ref().ok();
    let source = Box::pin(last_deploy::read_project(
        cluster,
        &args.path,
        &args.compose,
    ))
    .await?;
    let (mut request, sources) =
        build_request_from_source(&source, &args.scope, cluster, &terminal, |_| {}).await?;
    let session = session?;
    upload::upload_sources(&session, &mut request.spec, &sources).await?;
    checkout::describe(&sources.base, &mut request).await;
    // A saved plan has no values of secrets, so it must not assume any.
    if args.out.is_none() {
        imported_secrets::preview(&session, &mut request, &sources.secrets).await;
    }
    existing_stack::confirm(&session, &request, existing_stack::Step::Preview).await?;
    let plan = Change::post("/v1/plan", "cannot plan the deploy")
        .query(&[])
        .send::<PlanResponse>(&session, &request)
        .await?
        .value;
    let file = PlanFile {
        plan,
        source: request.source,
        file: request.file,
        volume_sources: request.volume_sources,
        compose: request.compose,
        commit: request.commit,
        history: request.history,
    };
    if let Some(path) = &args.out {
        let failed = |cause: String| {
            Failure::new(
                Exit::Failed,
                format!("cannot write the plan to {}", path.display()),
            )
            .because(cause)
        };
        let text = serde_json::to_vec_pretty(&file).map_err(|error| failed(error.to_string()))?;
        fs::write(path, text).map_err(|error| failed(error.to_string()))?;
    }
    let plan = file.plan;
    if terminal.json {
        terminal.json_document(&plan)?;
        return Ok(());
    }
    print_workloads(&plan, &terminal)?;
    prune::announce(&terminal, &plan.dropped, &plan.kept_running);
    if plan.truncated {
        terminal.note("the plan is truncated; the deploy will make more changes than shown");
    }
    match &args.out {
        Some(path) => terminal.note(&format!(
            "nothing was deployed; apply this plan with `optimus deploy --plan {}`",
            path.display()
        )),
        None => terminal.note(&format!(
            "nothing was deployed; planned at revision {}",
            plan.index
        )),
    }
    Ok(())
}

pub fn print_workloads(plan: &PlanResponse, terminal: &Terminal) -> Result<(), Failure> {
    for workload in &plan.workloads {
        print_workload_plan(workload, plan.reports.get(&workload.key.workload), terminal)?;
    }
    hazards::announce(terminal, &plan.hazards);
    print_public(&plan.public, terminal)
}

/// Lists the URLs and ports that will be reachable from outside the cluster.
pub fn print_public(addresses: &[PublicAddress], terminal: &Terminal) -> Result<(), Failure> {
    for PublicAddress {
        workload,
        address,
        restrictions,
        is_new,
    } in addresses
    {
        let visitors = match restrictions.is_empty() {
            true => "open to everyone".to_owned(),
            false => restrictions.join(", "),
        };
        let text = escape_control(&format!(
            "{workload}: {address} ({visitors}{})",
            if *is_new { "; new" } else { "" }
        ));
        terminal.line(&format!(
            "{} {text}",
            terminal.stdout_paint().bold("public")
        ))?;
    }
    Ok(())
}

fn print_workload_plan(
    workload: &PlannedWorkload,
    report: Option<&ChangeReport>,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let paint = terminal.stdout_paint();
    let PlannedWorkload {
        key,
        action,
        release,
        strategy,
        changes,
        placed,
        stopped,
        in_place,
        moves,
        waits,
        unplaced,
        unmet_need,
        downloads,
        ..
    } = workload;
    let action = action.replace('_', " ");
    if action == "unchanged" {
        terminal.line(&format!("{} {key}", paint.dim(&action)))?;
        if let Some(report) = report {
            change_report::print(terminal, report)?;
        }
        return Ok(());
    }
    let replicas = |n: &u32| pluralize(u64::from(*n), "replica", "replicas");
    let mut summary = vec![format!("release {release}, {strategy}")];
    summary.extend(
        workload
            .replica_range
            .as_ref()
            .map(|range| format!("autoscales within {} replicas", escape_control(range))),
    );
    summary.extend((*placed > 0).then(|| format!("places {}", replicas(placed))));
    summary.extend((*stopped > 0).then(|| format!("stops {}", replicas(stopped))));
    summary.extend((*in_place > 0).then(|| format!("changes {} in place", replicas(in_place))));
    terminal.line(&format!(
        "{} {key}: {}",
        paint.bold(&action),
        summary.join("; ")
    ))?;
    match report {
        Some(report) => change_report::print(terminal, report)?,
        None => env::print_changes(terminal, changes)?,
    }
    if let Some(need) = unmet_need {
        // The need is also the reason why the replicas would wait, or fail where they are placed.
        let message = plain_text(&need.message);
        terminal.line(&format!("  {} {message}", paint.bad("cannot run:")))?;
        let hint = plain_text(&need.hint);
        terminal.line(&format!("  {} {hint}", paint.good("hint:")))?;
        return Ok(());
    }
    if !downloads.is_empty() {
        let tools = plain_text(&downloads.join(", "));
        terminal.line(&format!("  download {tools} (availability not checked)"))?;
    }
    for step in moves.iter().take(MOVES_SHOWN) {
        let node = step
            .node_name
            .clone()
            .unwrap_or_else(|| step.node.to_string());
        let reason = step
            .reason
            .as_ref()
            .map(|reason| format!(" ({reason})"))
            .unwrap_or_default();
        terminal.line(&format!(
            "  {} {} (release {}) on {node}{reason}",
            step.action.replace('_', " "),
            step.replica,
            step.release
        ))?;
    }
    if moves.len() > MOVES_SHOWN {
        terminal.line(&format!("  and {} more", moves.len() - MOVES_SHOWN))?;
    }
    if let Some(reason) = waits {
        terminal.line(&format!(
            "  {} {}",
            paint.busy("waiting:"),
            reason_text(reason)
        ))?;
    }
    for reason in unplaced {
        terminal.line(&format!(
            "  {} {}",
            paint.bad("cannot place:"),
            escape_control(reason)
        ))?;
    }
    Ok(())
}
