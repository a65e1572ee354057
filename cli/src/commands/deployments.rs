//! `optimus deployments`: lists deployments or shows one in detail.

use optimus_api_types::v1::{Deployment, DeploymentPhase, Page, TrafficSide, TrafficView};

use crate::client::short_id::IdArg;
use crate::client::{Session, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::Scope;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{ago, local_time, short_id};
use crate::ui::output::{Paint, Terminal, format_age, now, pluralize};
use crate::ui::progress::headline;
use crate::ui::remote_text::{commit_text, escaped_line, reason_text};

pub const EXAMPLES: &str = "Examples:
  optimus deployments                 list the latest deployments
  optimus deployments web             list the deployments of one workload
  optimus deployments show 7f0e4a11   show one deployment";

/// Number of rows shown without `--all`.
const DEFAULT_ROWS: usize = 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<DeploymentsCommand>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, clap::Args)]
struct ListArgs {
    /// `web`, `env/web` or `project/env/web`
    workload: Option<String>,
    /// List all retained deployments, not only the latest 20
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, clap::Subcommand)]
enum DeploymentsCommand {
    /// List deployments, newest first
    #[command(
        after_help = "Examples:\n  optimus deployments list web --all",
        visible_alias = "ls"
    )]
    List(ListArgs),
    /// Show the status, steps, deadline and reason of a deployment
    #[command(after_help = "Examples:\n  optimus deployments show 7f0e4a11")]
    Show {
        /// Deployment ID, short or in full
        id: IdArg,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let outer = &args.list;
    let inner = match &args.what {
        None => outer,
        Some(DeploymentsCommand::List(inner)) => inner,
        Some(DeploymentsCommand::Show { id }) => {
            return show(&Session::open(global, &ScopeArgs::default(), terminal)?, id).await;
        }
    };
    // Filters may come before or after `list`.
    let Scope {
        project,
        environment,
    } = inner.scope.scope().or(&outer.scope.scope());
    let session = Session::open(
        global,
        &ScopeArgs {
            project,
            environment,
        },
        terminal,
    )?;
    list(
        &session,
        inner.workload.as_deref().or(outer.workload.as_deref()),
        inner.all || outer.all,
    )
    .await
}

/// Fetches the latest deployments that match `query`, or `all` of them.
pub(super) async fn fetch_latest<T: serde::de::DeserializeOwned>(
    session: &Session,
    path: &str,
    mut query: Vec<(&'static str, String)>,
    all: bool,
    headline: &str,
) -> Result<Page<T>, Failure> {
    let client = &session.client;
    if all {
        return client.list(path, &query, headline).await;
    }
    query.push(("page_size", DEFAULT_ROWS.to_string()));
    Ok(client.get(path, &query, headline).await?.value)
}

async fn list(session: &Session, workload: Option<&str>, all: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let mut scope = session.scope.clone();
    let mut name = None;
    if let Some(text) = workload {
        let found =
            target::resolve_to_read(&session.client, text, &session.scope, &session.defaults)
                .await?;
        scope = Scope {
            project: Some(found.key.project),
            environment: Some(found.key.environment),
        };
        name = Some(found.key.workload);
    }
    let mut query = scope.query();
    query.extend(name.map(|name| ("workload", name.to_string())));
    let page: Page<Deployment> = fetch_latest(
        session,
        "/v1/deployments",
        query,
        all,
        "cannot list the deployments",
    )
    .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note("no deployments");
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let has_commits = page.items.iter().any(|d| d.commit.is_some());
    let rows = page
        .items
        .iter()
        .map(|d| {
            let mut row = vec![
                d.key.to_string(),
                d.release.to_string(),
                format_phase(d, paint),
                d.strategy.clone(),
                // The API reports the workload's present counts, which say nothing about a finished deployment.
                if d.phase.is_final() {
                    "-".to_owned()
                } else {
                    format!("{}/{}", d.ready, d.desired)
                },
                d.trigger.clone(),
                format_age(now.since(d.created_at)),
                short_id(d.id),
            ];
            row.extend(has_commits.then(|| {
                d.commit
                    .as_ref()
                    .map_or_else(|| "-".to_owned(), |commit| escaped_line(&commit.label()))
            }));
            row.push(d.reason.as_ref().map(reason_text).unwrap_or_default());
            row
        })
        .collect();
    let mut header = vec![
        "WORKLOAD", "RELEASE", "STATUS", "STRATEGY", "READY", "TRIGGER", "AGE", "ID",
    ];
    header.extend(has_commits.then_some("COMMIT"));
    header.push("REASON");
    terminal.table(&header, rows)?;
    Ok(())
}

pub(super) fn format_phase(deployment: &Deployment, paint: Paint) -> String {
    let label = if deployment.paused {
        format!("{} (paused)", deployment.phase.as_str())
    } else {
        deployment.phase.as_str().to_owned()
    };
    match deployment.phase {
        DeploymentPhase::Succeeded => paint.good(&label),
        DeploymentPhase::Failed | DeploymentPhase::RolledBack | DeploymentPhase::RollingBack => {
            paint.bad(&label)
        }
        DeploymentPhase::Superseded | DeploymentPhase::Cancelled => paint.dim(&label),
        _ => paint.busy(&label),
    }
}

async fn show(session: &Session, id: &IdArg) -> Result<(), Failure> {
    let id = id.resolve(&session.client, "deployments").await?;
    let terminal = session.terminal;
    let deployment: Deployment = session
        .client
        .get(
            &format!("/v1/deployments/{id}"),
            &[],
            "cannot show the deployment",
        )
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&deployment)?;
        return Ok(());
    }
    let now = now();
    terminal.line(&headline(&deployment))?;
    terminal.paragraph(&format!("id        {id}"))?;
    terminal.paragraph(&format!(
        "status    {}",
        format_phase(&deployment, terminal.stdout_paint())
    ))?;
    if let Some(since) = deployment.since {
        terminal.paragraph(&format!(
            "since     {} ({})",
            local_time(since),
            ago(since, now)
        ))?;
    }
    if let Some(deadline) = deployment.deadline_at {
        terminal.paragraph(&format!(
            "deadline  {} ({})",
            local_time(deadline),
            ago(deadline, now)
        ))?;
    }
    terminal.paragraph(&format!("strategy  {}", deployment.strategy))?;
    if let Some(author) = &deployment.triggered_by {
        terminal.paragraph(&format!("author    {}", escape_control(author)))?;
    }
    if let Some(commit) = &deployment.commit {
        terminal.paragraph(&format!("commit    {}", commit_text(commit)))?;
    }
    for (n, step) in deployment.steps.iter().enumerate() {
        terminal.paragraph(&format!(
            "step {}    {}% for {}: {}",
            n + 1,
            step.weight,
            step.bake,
            step.status
        ))?;
    }
    if let Some(TrafficView { new, old, verdict }) = &deployment.traffic {
        let format_side = |side: &TrafficSide| {
            format!(
                "{}, {} failed",
                pluralize(side.requests, "request", "requests"),
                side.errors
            )
        };
        terminal.paragraph(&format!(
            "traffic   new: {}; old: {}",
            format_side(new),
            format_side(old)
        ))?;
        terminal.paragraph(&format!("analysis  {verdict}"))?;
    }
    if let Some(reason) = &deployment.reason {
        terminal.paragraph(&format!(
            "reason    {} ({})",
            reason_text(reason),
            reason.code
        ))?;
    }
    let report = crate::ui::rehearsal::report_lines(&deployment);
    for line in report
        .into_iter()
        .chain(crate::client::deploy_failure::rehearsal_log(&deployment))
    {
        terminal.line(&line)?;
    }
    Ok(())
}
