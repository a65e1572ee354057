//! `optimus ps`: lists replicas.

use optimus_common::api::v1::{Allocation, Page};

use crate::args::GlobalArgs;
use crate::commands::{ScopeArgs, Session};
use crate::error::{Failure, escape_control};
use crate::output::{Terminal, format_age, now};
use crate::progress::colored_stage;
use crate::target::{self, Scope};

pub const EXAMPLES: &str = "Examples:
  optimus ps                  copies of all workloads
  optimus ps web --all        of one, with those that have ended
  optimus ps --env prod";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web`, `project/env/web`, or a replica such as `web-0`
    workload: Option<String>,
    /// Include replicas that have ended
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let what = "cannot list the copies";
    let (session, _) = Session::open(global, &args.scope, terminal)?.with_stale_fallback(what).await?;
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
    let Page { mut items, index, total_size_estimate, .. } = session.client.list::<Allocation>("/v1/allocations", &query, what).await?;
    items.retain(|replica| replica_name.as_ref().is_none_or(|named| replica.name == named.as_str()));
    items.sort_by(|a, b| (&a.key, a.index, a.created_at).cmp(&(&b.key, b.index, b.created_at)));
    if terminal.json {
        terminal.json_document(&Page { items, next_page_token: None, index, total_size_estimate })?;
        return Ok(());
    }
    if items.is_empty() {
        terminal.note("no copies");
        return Ok(());
    }
    let (now, paint) = (now(), terminal.stdout_paint());
    let rows = items
        .iter()
        .map(|replica| {
            vec![
                replica.name.clone(),
                format!("{}/{}", replica.key.project, replica.key.environment),
                colored_stage(replica, paint, 0),
                replica.release.to_string(),
                replica.node_name.clone().unwrap_or_else(|| "-".to_owned()),
                replica.endpoint.clone().unwrap_or_else(|| "-".to_owned()),
                replica.restarts.to_string(),
                format_age(now.since(replica.started_at.unwrap_or(replica.created_at))),
                replica.reason.as_ref().filter(|_| !replica.ready).map(|reason| escape_control(&reason.message)).unwrap_or_default(),
            ]
        })
        .collect();
    terminal.table(&["COPY", "IN", "STAGE", "RELEASE", "NODE", "ENDPOINT", "RESTARTS", "AGE", "WHY"], rows)?;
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
