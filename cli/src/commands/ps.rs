//! `optimus ps`: lists replicas.

use std::collections::BTreeSet;

use optimus_api_types::v1::{Allocation, Page, Workload};
use optimus_common::Name;
use optimus_common::spec::Kind;

use crate::client::{Session, rollouts, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::Scope;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{Paint, Terminal, format_age, now};
use crate::ui::progress::colored_stage;
use crate::ui::remote_text::reason_text;
use crate::ui::watch::{REFRESH_INTERVAL, clear_screen};

pub const EXAMPLES: &str = "Examples:
  optimus ps             list the replicas of all workloads
  optimus ps web --all   include the ended replicas of web
  optimus ps -w          refresh every two seconds
  optimus ps --env prod";

/// Maximum number of autoscaled services that are described below the table.
const AUTOSCALED_SHOWN: usize = 20;
const CANNOT_LIST: &str = "cannot list the replicas";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web`, `project/env/web`, or a replica such as `web-0`
    workload: Option<String>,
    /// Include replicas that have ended
    #[arg(long, short)]
    all: bool,
    /// Refresh every two seconds until Ctrl-C
    #[arg(long, short)]
    watch: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let (session, _) = Session::open(global, &args.scope, terminal)?
        .with_stale_fallback(CANNOT_LIST)
        .await?;
    let mut scope = session.scope.clone();
    let mut workload = None;
    let mut replica_name = None;
    if let Some(text) = &args.workload {
        let found =
            target::resolve_to_read(&session.client, text, &session.scope, &session.defaults)
                .await?;
        scope = Scope {
            project: Some(found.key.project),
            environment: Some(found.key.environment),
        };
        workload = Some(found.key.workload);
        replica_name = found.replica;
    }
    let mut query = scope.query();
    query.extend(
        workload
            .as_ref()
            .map(|workload| ("workload", workload.to_string())),
    );
    query.extend(args.all.then(|| ("all", "true".to_owned())));
    loop {
        show(
            &session,
            &scope,
            &query,
            workload.as_ref(),
            replica_name.as_ref(),
            args.watch,
        )
        .await?;
        if !args.watch {
            return Ok(());
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

async fn show(
    session: &Session,
    scope: &Scope,
    query: &[(&str, String)],
    workload: Option<&Name>,
    replica_name: Option<&Name>,
    watch: bool,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let Page {
        mut items,
        index,
        total_size_estimate,
        ..
    } = session
        .client
        .list::<Allocation>("/v1/allocations", query, CANNOT_LIST)
        .await?;
    items.retain(|replica| replica_name.is_none_or(|named| replica.name == named.as_str()));
    items.sort_by(|a, b| (&a.key, a.index, a.created_at).cmp(&(&b.key, b.index, b.created_at)));
    if terminal.json {
        let page = Page {
            items,
            next_page_token: None,
            index,
            total_size_estimate,
        };
        return Ok(if watch {
            terminal.json_line(&page)
        } else {
            terminal.json_document(&page)
        }?);
    }
    let deployments = rollouts::in_progress(session, scope).await?;
    let now = now();
    let paint = terminal.stdout_paint();
    let mut pending = unschedulable_services(session, scope).await?;
    pending.retain(|service| {
        replica_name.is_none() && workload.is_none_or(|named| service.key.workload == *named)
    });
    let mut autoscaled = autoscaled_services(session, scope).await;
    autoscaled.retain(|service| {
        replica_name.is_none() && workload.is_none_or(|named| service.key.workload == *named)
    });
    if watch {
        clear_screen(&terminal)?;
    }
    if items.is_empty() && pending.is_empty() {
        terminal.note("no replicas");
        print_autoscaling(&autoscaled, terminal);
        return Ok(());
    }
    let rows = items
        .iter()
        .map(|replica| {
            vec![
                match replica.run.filter(|_| terminal.stdout_tty) {
                    Some(run) => format!("{} (run {run})", replica.name),
                    None => replica.name.clone(),
                },
                format!("{}/{}", replica.key.project, replica.key.environment),
                colored_stage(replica, paint),
                rollouts::with_role(
                    replica.release.to_string(),
                    &deployments,
                    &replica.key,
                    replica.release,
                ),
                replica.node_name.clone().unwrap_or_else(|| "-".to_owned()),
                replica.endpoint.clone().unwrap_or_else(|| "-".to_owned()),
                replica.restarts.to_string(),
                format_age(now.since(replica.started_at.unwrap_or(replica.created_at))),
                replica
                    .reason
                    .as_ref()
                    .filter(|_| !replica.ready)
                    .map(reason_text)
                    .unwrap_or_default(),
            ]
        })
        .chain(
            pending
                .iter()
                .flat_map(|service| pending_rows(service, &items, paint)),
        )
        .collect();
    terminal.table(
        &[
            "REPLICA",
            "ENVIRONMENT",
            "STATUS",
            "RELEASE",
            "NODE",
            "ENDPOINT",
            "RESTARTS",
            "AGE",
            "REASON",
        ],
        rows,
    )?;
    print_autoscaling(&autoscaled, terminal);
    for replica in items
        .iter()
        .filter(|replica| !replica.unenforced.is_empty())
        .take(3)
    {
        terminal.note(&format!(
            "{} {}: not enforced: {}",
            terminal.stderr_paint().busy("warning:"),
            replica.name,
            replica.unenforced.join(", ")
        ));
    }
    Ok(())
}

/// Lists the services in `scope` that have a replica which fits on no node. They only add rows to the table, so a user
/// who may not read them gets an empty list.
async fn unschedulable_services(
    session: &Session,
    scope: &Scope,
) -> Result<Vec<Workload>, Failure> {
    let mut query = scope.query();
    query.push((
        "filter",
        r#"phase != "ready" AND phase != "stopped""#.to_owned(),
    ));
    match session
        .client
        .list::<Workload>("/v1/workloads", &query, CANNOT_LIST)
        .await
    {
        Ok(page) => Ok(page
            .items
            .into_iter()
            .filter(|row| row.spec.kind == Kind::Service && row.is_unschedulable())
            .collect()),
        Err(failure) if matches!(failure.exit, Exit::Denied | Exit::NotFound) => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

/// Lists the autoscaled services in `scope`. They only add notes, so a denied request yields none.
async fn autoscaled_services(session: &Session, scope: &Scope) -> Vec<Workload> {
    let mut query = scope.query();
    query.push(("filter", "autoscaling:*".to_owned()));
    session
        .client
        .list::<Workload>("/v1/workloads", &query, CANNOT_LIST)
        .await
        .map(|page| page.items)
        .unwrap_or_default()
}

fn print_autoscaling(services: &[Workload], terminal: Terminal) {
    for (key, status) in services
        .iter()
        .filter_map(|service| Some((&service.key, service.autoscaling.as_ref()?)))
        .take(AUTOSCALED_SHOWN)
    {
        terminal.note(&format!("{key}: {}", escape_control(&status.summary)));
    }
}

/// Returns a row for each replica of `service` that has no allocation yet.
fn pending_rows(service: &Workload, allocations: &[Allocation], paint: Paint) -> Vec<Vec<String>> {
    let key = &service.key;
    let placed: BTreeSet<u32> = allocations
        .iter()
        .filter(|row| row.key == *key && row.desired_run)
        .map(|row| row.index)
        .collect();
    let reason = service
        .reason
        .as_ref()
        .or_else(|| service.deployment.as_ref()?.reason.as_ref())
        .map(reason_text)
        .unwrap_or_default();
    let row = |index: u32| {
        let name = format!("{}-{index}", key.workload);
        let identity = [
            name,
            format!("{}/{}", key.project, key.environment),
            paint.bad("pending"),
            service.release.to_string(),
        ];
        identity
            .into_iter()
            .chain(["-"; 4].map(String::from))
            .chain([reason.clone()])
            .collect()
    };
    (0..service.replicas_desired)
        .filter(|index| !placed.contains(index))
        .map(row)
        .collect()
}
