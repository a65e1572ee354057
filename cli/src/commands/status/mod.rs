//! `optimus status`: prints an overview of the cluster and its workloads, starting with the worst problem.

mod alerts;
mod problems;
mod unschedulable;

use std::cmp::Reverse;

use optimus_api_types::pipelines::is_pipeline_job;
use optimus_api_types::problems::{Problem, ProblemList};
use optimus_api_types::v1::{ClusterStatus, Deployment, Page, Workload, WorkloadPhase};
use optimus_common::spec::Kind;
use optimus_common::{Name, Timestamp};

use self::problems::format_reason;
use crate::client::{Session, rollouts, site_warnings};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::Scope;
use crate::ui::endpoints;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::ago;
use crate::ui::output::{Paint, Terminal, now, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus status         show this directory's project, or else all of them
  optimus status --project shop --env prod
  optimus status --all   show all projects, and more than 100 workloads
  optimus status --json";

/// Maximum number of workloads shown without `--all`. Unhealthy workloads come first.
const SHOWN_MAX: usize = 100;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show all projects, problems and workloads, including the jobs of pipelines [default: the first 100 of this directory's project]
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let headline = "cannot read the status";
    let (mut session, status) = Session::open(global, &args.scope, terminal)?
        .with_stale_fallback(headline)
        .await?;
    if !args.all && !terminal.json && session.scope.project.is_none() {
        session.scope.project = local_project(&session).await;
    }
    let mut query = session.scope.query();
    let workloads: Page<Workload> = if args.all || terminal.json {
        session
            .client
            .list("/v1/workloads", &query, headline)
            .await?
    } else {
        // Phases sort by name, which puts `degraded` and `deploying` first.
        query.extend([
            ("page_size", SHOWN_MAX.to_string()),
            ("order_by", "phase".to_owned()),
        ]);
        let mut first: Page<Workload> = session
            .client
            .get("/v1/workloads", &query, headline)
            .await?
            .value;
        if first.next_page_token.is_none() {
            first.items.sort_by(|a, b| a.key.cmp(&b.key));
        }
        first
    };
    let health = problems::fetch(&session).await;
    let list = health.as_ref().ok();
    if terminal.json {
        let alerts = alerts::firing(&session, SHOWN_MAX).await;
        terminal.json_document(&serde_json::json!({
            "status": status,
            "alerts": alerts,
            "workloads": workloads.items,
            "problems": list.map(|list| &list.problems),
            "problems_more": list.map(|list| list.problems_more),
            "notices": list.map(|list| &list.notices),
            "unverified": list.map(problems::unverified),
        }))?;
        return Ok(());
    }
    let paint = terminal.stdout_paint();
    match &health {
        Ok(list) if list.problems.is_empty() => {}
        Ok(list) => {
            problems::print(terminal, &list.problems, list.problems_more, args.all)?;
            terminal.line("")?;
        }
        Err(why) => {
            terminal.paragraph(&format!(
                "{}: {}",
                paint.bad("health unknown"),
                escape_control(why)
            ))?;
            terminal.line("")?;
        }
    }
    let ClusterStatus {
        servers,
        nodes_up,
        nodes_down,
        leader,
        summary,
        ..
    } = &status;
    let summary = if session.scope == Scope::default() {
        summary.clone()
    } else {
        scoped_summary(&workloads, summary, args.all)
    };
    terminal.paragraph(&paint.bold(&escape_control(&summary)))?;
    let down = if *nodes_down > 0 {
        paint.bad(&format!("{nodes_down} down"))
    } else {
        "0 down".to_owned()
    };
    let leader = leader.map_or_else(
        || paint.bad("no leader"),
        |leader| format!("leader {leader}"),
    );
    terminal.paragraph(&format!(
        "servers {servers} ({leader})   nodes {nodes_up} up, {down}   {}",
        paint.dim(&session.client.url())
    ))?;
    if workloads.items.is_empty() {
        terminal.note("no workloads yet: create a project file with `optimus init`, then run `optimus deploy`");
    } else {
        print_workloads(&session, &workloads, list, args.all).await?;
        site_warnings::maintenance(&session).await;
    }
    if let Some(list) = list.filter(|list| !list.notices.is_empty()) {
        terminal.line("")?;
        problems::print(terminal, &list.notices, list.notices_more, args.all)?;
    }
    Ok(())
}

/// Returns the project of the working directory or the context, if it has been deployed.
async fn local_project(session: &Session) -> Option<Name> {
    let project = session.project_scope().project?;
    let query = [
        ("project", project.to_string()),
        ("page_size", "1".to_owned()),
    ];
    let response =
        session
            .client
            .get::<Page<Workload>>("/v1/workloads", &query, "cannot list the workloads");
    (!response.await.ok()?.value.items.is_empty()).then_some(project)
}

/// Leaves out the jobs of pipelines, unless `all` is set.
fn listed_workloads(workloads: &Page<Workload>, all: bool) -> impl Iterator<Item = &Workload> {
    workloads
        .items
        .iter()
        .filter(move |workload| all || !is_pipeline_job(&workload.spec))
}

/// Prints the table of workloads, those with the worst problems first.
async fn print_workloads(
    session: &Session,
    workloads: &Page<Workload>,
    list: Option<&ProblemList>,
    all: bool,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let paint = terminal.stdout_paint();
    let mut diagnosed: Vec<(&Workload, Option<&Problem>)> = listed_workloads(workloads, all)
        .map(|workload| {
            let worst = list.and_then(|list| problems::worst(list, workload));
            (workload, worst)
        })
        .collect();
    diagnosed.sort_by_key(|(_, problem)| Reverse(problem.map(|problem| problem.severity)));
    let is_list_complete = list.is_some_and(|list| list.problems_more == 0);
    terminal.line("")?;
    let now = now();
    let rows = diagnosed
        .iter()
        .map(|(workload, problem)| row(workload, *problem, is_list_complete, now, paint))
        .collect();
    terminal.table(
        &[
            "WORKLOAD", "STATUS", "READY", "RELEASE", "RESTARTS", "UPDATED", "URL", "REASON",
        ],
        rows,
    )?;
    for canary in workloads
        .items
        .iter()
        .filter_map(|workload| describe_canary(workload.deployment.as_ref()?))
    {
        terminal.line(&format!("\n{canary}"))?;
    }
    unschedulable::print(
        &session.client,
        diagnosed.iter().map(|(workload, _)| *workload),
        terminal,
    )
    .await?;
    if workloads.next_page_token.is_some() {
        let more = workloads
            .total_size_estimate
            .saturating_sub(workloads.items.len() as u64);
        terminal.note(&format!("and about {more} more\n  hint: use `optimus status --all`, or filter with --project and --env"));
    }
    Ok(())
}

/// Summarizes the listed workloads, because the server's summary also covers other projects and environments.
fn scoped_summary(workloads: &Page<Workload>, cluster_summary: &str, all: bool) -> String {
    let listed = || listed_workloads(workloads, all);
    let wanted: u32 = listed().map(|workload| workload.replicas_desired).sum();
    let ready: u32 = listed()
        .map(|workload| workload.replicas_ready.min(workload.replicas_desired))
        .sum();
    let first = if workloads.next_page_token.is_some() {
        "first "
    } else {
        ""
    };
    let counts = format!(
        "{first}{}, {ready}/{wanted} replicas ready",
        pluralize(listed().count() as u64, "workload", "workloads")
    );
    // The hold after a restore affects every project, and a user of one project sees it only in the summary.
    match cluster_summary
        .split("; ")
        .find(|part| part.contains("optimus cluster resume"))
    {
        Some(hold) => format!("{counts}; {hold}"),
        None => counts,
    }
}

fn row(
    workload: &Workload,
    problem: Option<&Problem>,
    is_list_complete: bool,
    now: Timestamp,
    paint: Paint,
) -> Vec<String> {
    let idle_job = workload.spec.kind == Kind::Job && workload.replicas_desired == 0;
    let is_idle = idle_job
        || workload
            .autoscaling
            .as_ref()
            .is_some_and(|status| status.idle);
    let status = match (problem, workload.phase) {
        (Some(problem), _) => problems::status(workload, problem, paint),
        (None, WorkloadPhase::Ready) if !is_list_complete => paint.dim("unknown"),
        (None, WorkloadPhase::Ready) if workload.completed => paint.dim("completed"),
        (None, WorkloadPhase::Ready) => paint.good(if is_idle { "idle" } else { "ready" }),
        (None, WorkloadPhase::Deploying) => paint.busy("deploying"),
        (None, WorkloadPhase::Degraded) => paint.bad("degraded"),
        (None, WorkloadPhase::Stopped) => paint.dim("stopped"),
    };
    let endpoint = match [endpoints::public(workload), endpoints::private(workload)]
        .concat()
        .as_slice()
    {
        [] => "-".to_owned(),
        [one] => one.clone(),
        [first, rest @ ..] => format!("{first} +{}", rest.len()),
    };
    let endpoint = match endpoints::are_cluster_only(workload) {
        true => format!("{endpoint} (cluster only)"),
        false => endpoint,
    };
    let waiting = workload
        .deployment
        .as_ref()
        .filter(|deployment| deployment.phase.is_forward())
        .and_then(|d| d.reason.as_ref());
    let reason = match problem {
        Some(_) => None, // The entry is printed outside the table.
        None => workload.reason.as_ref().or(waiting).map(format_reason),
    };
    vec![
        workload.key.to_string(),
        status,
        if idle_job {
            "-".to_owned()
        } else {
            format!("{}/{}", workload.replicas_ready, workload.replicas_desired)
        },
        rollouts::with_role(
            workload.release.to_string(),
            workload.deployment.as_slice(),
            &workload.key,
            workload.release,
        ),
        workload.restarts.to_string(),
        ago(workload.updated_at, now),
        endpoint,
        reason
            .or_else(|| Some(escape_control(&workload.autoscaling.as_ref()?.summary)))
            .unwrap_or_default(),
    ]
}

/// Describes both sides of a canary deployment, which the workload's row adds up.
fn describe_canary(deployment: &Deployment) -> Option<String> {
    let Deployment {
        key,
        release,
        ready,
        desired: wanted,
        weight,
        phase,
        from_release,
        ..
    } = deployment;
    let stable = from_release
        .filter(|_| phase.is_forward() && deployment.role_of(*release) == Some("canary"))?;
    let traffic = |percent: Option<u32>| {
        percent
            .map(|percent| format!(", {percent}% of traffic"))
            .unwrap_or_default()
    };
    Some(format!(
        "{key}\n  stable: release {stable}{}\n  canary: release {release}{}, {ready}/{wanted} ready",
        traffic(weight.map(|weight| 100u32.saturating_sub(weight))),
        traffic(*weight)
    ))
}
