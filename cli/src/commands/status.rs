//! `optimus status`: prints an overview of the cluster and its workloads.

use optimus_common::api::v1::{ClusterStatus, Page, ReasonView, Workload, WorkloadPhase};

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::{Paint, Terminal, format_age, now};

pub const EXAMPLES: &str = "Examples:
  optimus status
  optimus status --project shop --env prod
  optimus status --all            every workload, however many there are
  optimus status --json";

/// Maximum number of workloads shown without `--all`. Unhealthy workloads come first.
const SHOWN_MAX: usize = 100;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show all workloads [default: the first 100, unhealthy ones first]
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let what = "cannot read the status";
    let (session, status) = Session::open(global, &args.scope, terminal)?.with_stale_fallback(what).await?;
    let mut query = session.scope.query();
    let workloads: Page<Workload> = if args.all || terminal.json {
        session.client.list("/v1/workloads", &query, what).await?
    } else {
        // Phases sort by name, which puts `degraded` and `deploying` first.
        query.extend([("page_size", SHOWN_MAX.to_string()), ("order_by", "phase".to_owned())]);
        let mut first: Page<Workload> = session.client.get("/v1/workloads", &query, what).await?.value;
        if first.next_page_token.is_none() {
            first.items.sort_by(|a, b| a.key.cmp(&b.key));
        }
        first
    };
    if terminal.json {
        terminal.json_document(&serde_json::json!({ "status": status, "workloads": workloads.items }))?;
        return Ok(());
    }
    let paint = terminal.stdout_paint();
    let ClusterStatus { servers, nodes_up, nodes_down, leader, summary, .. } = &status;
    terminal.line(&paint.bold(&escape_control(summary)))?;
    let down = if *nodes_down > 0 { paint.bad(&format!("{nodes_down} down")) } else { "0 down".to_owned() };
    let leader = leader.map_or_else(|| paint.bad("no leader"), |leader| format!("leader {leader}"));
    terminal.line(&format!("servers {servers} ({leader})   nodes {nodes_up} up, {down}   {}", paint.dim(session.client.url())))?;
    if workloads.items.is_empty() {
        terminal.note("no workloads yet: write a project file with `optimus init`, then `optimus deploy`");
        return Ok(());
    }
    terminal.line("")?;
    let now = now();
    let rows = workloads.items.iter().map(|workload| row(workload, format_age(now.since(workload.updated_at)), paint)).collect();
    terminal.table(&["WORKLOAD", "PHASE", "READY", "RELEASE", "RESTARTS", "CHANGED", "ENDPOINT", "WHY"], rows)?;
    if workloads.next_page_token.is_some() {
        let more = workloads.total_size_estimate.saturating_sub(workloads.items.len() as u64);
        terminal.note(&format!("and about {more} more\n  hint: `optimus status --all`, or narrow it with --project and --env"));
    }
    super::unschedulable::print(&session.client, &workloads.items, terminal).await?;
    Ok(())
}

fn row(workload: &Workload, changed: String, paint: Paint) -> Vec<String> {
    let phase = match workload.phase {
        WorkloadPhase::Ready => paint.good("ready"),
        WorkloadPhase::Deploying => paint.busy("deploying"),
        WorkloadPhase::Degraded => paint.bad("degraded"),
        WorkloadPhase::Stopped => paint.dim("stopped"),
    };
    let endpoint = match workload.endpoints.as_slice() {
        [] => "-".to_owned(),
        [one] => one.clone(),
        [first, rest @ ..] => format!("{first} +{}", rest.len()),
    };
    vec![
        workload.key.to_string(),
        phase,
        format!("{}/{}", workload.copies_ready, workload.copies_wanted),
        workload.release.to_string(),
        workload.restarts.to_string(),
        changed,
        endpoint,
        workload.reason.as_ref().map(format_reason).unwrap_or_default(),
    ]
}

/// Formats a reason. A problem starts with its code, which `optimus explain` accepts.
fn format_reason(reason: &ReasonView) -> String {
    if reason.detail.is_benign() {
        escape_control(&reason.message)
    } else {
        format!("{}: {}", escape_control(&reason.code), escape_control(&reason.message))
    }
}
