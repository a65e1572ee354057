//! `optimus deployments`: lists deployments or shows one in detail.

use optimus_common::DeploymentId;
use optimus_common::api::v1::{Deployment, DeploymentPhase, Page, TrafficSide, TrafficView};

use crate::args::GlobalArgs;
use crate::commands::{ScopeArgs, Session};
use crate::error::{Failure, escape_control};
use crate::output::{Paint, Terminal, format_age, now};
use crate::progress::headline;
use crate::target::{self, Scope};

pub const EXAMPLES: &str = "Examples:
  optimus deployments                 the newest of all workloads
  optimus deployments list web        of one
  optimus deployments show 0198c1f2-7e1e-7bb4-8b1a-3c0d7f0e4a11";

/// Number of rows shown without `--all`.
const DEFAULT_ROWS: usize = 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<DeploymentsCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum DeploymentsCommand {
    /// List deployments, newest first
    #[command(before_help = "Examples:\n  optimus deployments list web --all")]
    List {
        /// `web`, `env/web` or `project/env/web`
        workload: Option<String>,
        /// List all retained deployments, not only the newest 20
        #[arg(long, short)]
        all: bool,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Show the phase, steps, deadline and reason of a deployment
    #[command(before_help = "Examples:\n  optimus deployments show 0198c1f2-7e1e-7bb4-8b1a-3c0d7f0e4a11")]
    Show { id: DeploymentId },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    match &args.what {
        None => list(&Session::open(global, &ScopeArgs::default(), terminal)?, None, false).await,
        Some(DeploymentsCommand::List { workload, all, scope }) => {
            list(&Session::open(global, scope, terminal)?, workload.as_deref(), *all).await
        }
        Some(DeploymentsCommand::Show { id }) => show(&Session::open(global, &ScopeArgs::default(), terminal)?, *id).await,
    }
}

async fn list(session: &Session, workload: Option<&str>, all: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let mut scope = session.scope.clone();
    let mut name = None;
    if let Some(text) = workload {
        let found = target::resolve(&session.client, text, &session.scope, &session.defaults).await?;
        scope = Scope { project: Some(found.key.project), environment: Some(found.key.environment) };
        name = Some(found.key.workload);
    }
    let mut query = scope.query();
    query.extend(name.map(|name| ("workload", name.to_string())));
    let what = "cannot list the deployments";
    let page: Page<Deployment> = if all {
        session.client.list("/v1/deployments", &query, what).await?
    } else {
        query.push(("page_size", DEFAULT_ROWS.to_string()));
        session.client.get("/v1/deployments", &query, what).await?.value
    };
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note("no deployments");
        return Ok(());
    }
    let (now, paint) = (now(), terminal.stdout_paint());
    let rows = page
        .items
        .iter()
        .map(|d| {
            vec![
                d.key.to_string(),
                d.release.to_string(),
                format_phase(d, paint),
                d.strategy.clone(),
                format!("{}/{}", d.ready, d.wanted),
                d.trigger.clone(),
                format_age(now.since(d.created_at)),
                d.id.to_string(),
                d.reason.as_ref().map(|r| escape_control(&r.message)).unwrap_or_default(),
            ]
        })
        .collect();
    terminal.table(&["WORKLOAD", "RELEASE", "PHASE", "STRATEGY", "READY", "BY", "AGE", "ID", "REASON"], rows)?;
    Ok(())
}

fn format_phase(deployment: &Deployment, paint: Paint) -> String {
    let label = if deployment.paused { format!("{} (paused)", deployment.phase.as_str()) } else { deployment.phase.as_str().to_owned() };
    match deployment.phase {
        DeploymentPhase::Succeeded => paint.good(&label),
        DeploymentPhase::Failed | DeploymentPhase::RolledBack | DeploymentPhase::RollingBack => paint.bad(&label),
        DeploymentPhase::Superseded | DeploymentPhase::Cancelled => paint.dim(&label),
        _ => paint.busy(&label),
    }
}

async fn show(session: &Session, id: DeploymentId) -> Result<(), Failure> {
    let terminal = session.terminal;
    let deployment: Deployment = session.client.get(&format!("/v1/deployments/{id}"), &[], "cannot show the deployment").await?.value;
    if terminal.json {
        terminal.json_document(&deployment)?;
        return Ok(());
    }
    let now = now();
    terminal.line(&headline(&deployment))?;
    terminal.line(&format!("phase     {}", format_phase(&deployment, terminal.stdout_paint())))?;
    if let Some(since) = deployment.since {
        terminal.line(&format!("since     {since} ({} ago)", format_age(now.since(since))))?;
    }
    if let Some(deadline) = deployment.deadline_at {
        terminal.line(&format!("until     {deadline} at most"))?;
    }
    terminal.line(&format!("strategy  {}", deployment.strategy))?;
    if let Some(who) = &deployment.asked_by {
        terminal.line(&format!("asked by  {}", escape_control(who)))?;
    }
    for (n, step) in deployment.steps.iter().enumerate() {
        terminal.line(&format!("step {}    {} % for {}: {}", n + 1, step.weight, step.bake, step.status))?;
    }
    if let Some(TrafficView { new, old, verdict }) = &deployment.traffic {
        let format_side = |side: &TrafficSide| format!("{} requests, {} failed", side.requests, side.errors);
        terminal.line(&format!("traffic   new: {}; old: {}", format_side(new), format_side(old)))?;
        terminal.line(&format!("verdict   {verdict}"))?;
    }
    if let Some(reason) = &deployment.reason {
        terminal.line(&format!("reason    {} ({})", escape_control(&reason.message), reason.code))?;
    }
    Ok(())
}
