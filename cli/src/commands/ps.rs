//! `optimus ps`: lists replicas.

use optimus_common::Name;
use optimus_common::api::v1::{Allocation, Page};

use crate::client::{Session, rollouts, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::Scope;
use crate::ui::error::Failure;
use crate::ui::output::{Terminal, format_age, now};
use crate::ui::progress::colored_stage;
use crate::ui::remote_text::reason_text;
use crate::ui::watch::{REFRESH_INTERVAL, clear_screen};

pub const EXAMPLES: &str = "Examples:
  optimus ps             list the replicas of all workloads
  optimus ps web --all   include the ended replicas of web
  optimus ps -w          refresh every two seconds
  optimus ps --env prod";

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
    let (session, _) = Session::open(global, &args.scope, terminal)?.with_stale_fallback(CANNOT_LIST).await?;
    let mut scope = session.scope.clone();
    let (mut workload, mut replica_name) = (None, None);
    if let Some(text) = &args.workload {
        let found = target::resolve(&session.client, text, &session.scope, &session.defaults).await?;
        scope = Scope { project: Some(found.key.project), environment: Some(found.key.environment) };
        (workload, replica_name) = (Some(found.key.workload), found.replica);
    }
    let mut query = scope.query();
    query.extend(workload.map(|workload| ("workload", workload.to_string())));
    query.extend(args.all.then(|| ("all", "true".to_owned())));
    loop {
        show(&session, &scope, &query, replica_name.as_ref(), args.watch).await?;
        if !args.watch {
            return Ok(());
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

async fn show(session: &Session, scope: &Scope, query: &[(&str, String)], replica_name: Option<&Name>, watch: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let Page { mut items, index, total_size_estimate, .. } =
        session.client.list::<Allocation>("/v1/allocations", query, CANNOT_LIST).await?;
    items.retain(|replica| replica_name.is_none_or(|named| replica.name == named.as_str()));
    items.sort_by(|a, b| (&a.key, a.index, a.created_at).cmp(&(&b.key, b.index, b.created_at)));
    if terminal.json {
        let page = Page { items, next_page_token: None, index, total_size_estimate };
        return Ok(if watch { terminal.json_line(&page) } else { terminal.json_document(&page) }?);
    }
    let deployments = rollouts::in_progress(session, scope).await?;
    if watch {
        clear_screen(&terminal)?;
    }
    if items.is_empty() {
        terminal.note("no replicas");
        return Ok(());
    }
    let (now, paint) = (now(), terminal.stdout_paint());
    let rows = items
        .iter()
        .map(|replica| {
            vec![
                replica.name.clone(),
                format!("{}/{}", replica.key.project, replica.key.environment),
                colored_stage(replica, paint),
                rollouts::with_role(replica.release.to_string(), &deployments, &replica.key, replica.release),
                replica.node_name.clone().unwrap_or_else(|| "-".to_owned()),
                replica.endpoint.clone().unwrap_or_else(|| "-".to_owned()),
                replica.restarts.to_string(),
                format_age(now.since(replica.started_at.unwrap_or(replica.created_at))),
                replica.reason.as_ref().filter(|_| !replica.ready).map(reason_text).unwrap_or_default(),
            ]
        })
        .collect();
    terminal.table(&["REPLICA", "ENVIRONMENT", "STATUS", "RELEASE", "NODE", "ENDPOINT", "RESTARTS", "AGE", "REASON"], rows)?;
    for replica in items.iter().filter(|replica| !replica.unenforced.is_empty()).take(3) {
        terminal.note(&format!(
            "{} {}: not enforced: {}",
            terminal.stderr_paint().busy("warning:"),
            replica.name,
            replica.unenforced.join(", ")
        ));
    }
    Ok(())
}
