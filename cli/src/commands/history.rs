//! `optimus history`: one timeline of who changed what, and whether it worked.

use optimus_api_types::v1::{Change, ChangeStatus, ChangedWorkload, Deployment, Page};
use optimus_common::Name;

use super::deployments::fetch_latest;
use super::scale::resolve_workload_for;
use crate::client::Session;
use crate::client::target::Purpose;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::Scope;
use crate::ui::change_report::value;
use crate::ui::error::{Exit, Failure};
use crate::ui::format::local_time;
use crate::ui::output::{Paint, Terminal, format_age, now};
use crate::ui::remote_text::{commit_text, escaped_line, reason_text};
use crate::ui::table::truncate;

/// A longer name is shortened, so that a row fits 80 columns.
const AUTHOR_WIDTH_MAX: usize = 12;

pub const EXAMPLES: &str = "Examples:
  optimus history              show the latest changes to this project
  optimus history -e prod      show only one environment
  optimus history web --diff   open each change, with old and new values";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web` [default: the whole project]
    workload: Option<String>,
    /// Show all retained changes, not only the latest 20
    #[arg(long, short)]
    all: bool,
    /// Show each change's workloads, the old and new value of each field, and the reason for each failure
    #[arg(long)]
    diff: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let mut query = vec![];
    let scope = match &args.workload {
        Some(text) => {
            let key = resolve_workload_for(Purpose::Read, &session, text, "history").await?;
            query.push(("workload", key.workload.to_string()));
            Scope {
                project: Some(key.project),
                environment: Some(key.environment),
            }
        }
        None => Scope {
            environment: session.scope.environment.clone(),
            ..session.project_scope()
        },
    };
    query.extend(scope.query());
    let failed = "cannot show the history";
    if terminal.json {
        // Scripts have always got one entry for each deployment.
        query.push(("changes", "true".to_owned()));
        let page: Page<Deployment> =
            fetch_latest(&session, "/v1/deployments", query, args.all, failed).await?;
        return Ok(terminal.json_document(&page)?);
    }
    let changes =
        match fetch_latest::<Change>(&session, "/v1/changes", query, args.all, failed).await {
            Ok(page) => page.items,
            Err(failure) if failure.exit == Exit::NotFound => {
                return Err(failure
                    .hint("the server is too old to list changes; use `optimus deployments`"));
            }
            Err(failure) => return Err(failure),
        };
    if changes.is_empty() {
        let place = scope
            .project
            .map(|project| format!(" in project {project}"))
            .unwrap_or_default();
        terminal.note(&format!(
            "no changes{place}; select a project with --project and --env"
        ));
        return Ok(());
    }
    let paint = terminal.stdout_paint();
    if args.diff {
        for (position, change) in changes.iter().enumerate() {
            if position > 0 {
                terminal.line("")?;
            }
            details(change, paint)
                .iter()
                .try_for_each(|line| terminal.paragraph(line))?;
        }
        return Ok(());
    }
    let now = now();
    let is_shared =
        |part: fn(&Change) -> &Name| changes.iter().all(|it| part(it) == part(&changes[0]));
    let has_one_project = scope.project.is_some() && is_shared(|it| &it.project);
    let has_one_place = has_one_project && is_shared(|it| &it.environment);
    let rows = changes.iter().map(|change| {
        let place = match has_one_project {
            true => change.environment.to_string(),
            false => format!("{}/{}", change.project, change.environment),
        };
        let mut row = vec![format_age(now.since(change.created_at))];
        row.extend((!has_one_place).then_some(place));
        row.extend([
            truncate(&author(change), AUTHOR_WIDTH_MAX),
            status(change.status, paint),
            workload_names(change),
            escaped_line(&change.summary),
        ]);
        row
    });
    let mut header = vec![
        "AGE",
        "ENVIRONMENT",
        "USER",
        "STATUS",
        "WORKLOADS",
        "SUMMARY",
    ];
    header.retain(|name| !has_one_place || *name != "ENVIRONMENT");
    Ok(terminal.table(&header, rows.collect())?)
}

fn author(change: &Change) -> String {
    escaped_line(change.author.as_deref().unwrap_or("-"))
}

/// Names the first workload, which is the one that failed if any did, and counts the others.
fn workload_names(change: &Change) -> String {
    let first = change
        .workloads
        .first()
        .map_or("-", |row| row.workload.as_str());
    match change.workloads.len().saturating_sub(1) + change.workloads_more as usize {
        0 => first.to_owned(),
        more => format!("{first} +{more}"),
    }
}

fn status(status: ChangeStatus, paint: Paint) -> String {
    use ChangeStatus::*;
    match status {
        Live => paint.good(status.label()),
        Deploying | Waiting => paint.busy(status.label()),
        Failed | Failing | RollingBack | RolledBack | PartlyRolledBack => paint.bad(status.label()),
        Cancelled | Replaced | Done => status.label().to_owned(),
    }
}

fn details(change: &Change, paint: Paint) -> Vec<String> {
    let title = paint.bold(&format!(
        "{}/{} change {}",
        change.project, change.environment, change.number
    ));
    let mut lines = vec![
        format!(
            "{title}  {}  {}  {}",
            local_time(change.created_at),
            author(change),
            status(change.status, paint)
        ),
        format!("  {}", escaped_line(&change.summary)),
    ];
    lines.extend(
        (change.commit.iter())
            .filter(|commit| !change.summary.contains(&commit.label()))
            .map(|commit| format!("  commit {}", commit_text(commit))),
    );
    lines.extend(
        change
            .workloads
            .iter()
            .flat_map(|row| workload_details(row, paint)),
    );
    if change.workloads_more > 0 {
        lines.push(format!("  and {} more", change.workloads_more));
    }
    lines
}

fn workload_details(row: &ChangedWorkload, paint: Paint) -> Vec<String> {
    let from = row
        .from_release
        .map(|from| format!("{from} -> "))
        .unwrap_or_default();
    let mut lines = vec![format!(
        "  {}: release {from}{}, {}",
        row.workload,
        row.release,
        status(row.status, paint)
    )];
    lines.extend(row.details.fields.iter().map(|change| {
        format!(
            "    {}: {} -> {}",
            escaped_line(&change.field),
            value(&change.from),
            value(&change.to)
        )
    }));
    let rejection = || {
        row.details
            .verdict
            .as_ref()?
            .reason
            .as_deref()
            .map(escaped_line)
    };
    let reason = row.reason.as_ref().map(reason_text).or_else(rejection);
    lines.extend(reason.map(|reason| format!("    why: {reason}")));
    lines
}
