//! `optimus stop`: stops all replicas of a workload.

use std::collections::BTreeSet;
use std::fmt::Display;

use optimus_api_types::v1::{ActionResponse, Allocation, Workload};
use optimus_common::WorkloadKey;

use crate::client::change::Change;
use crate::client::{Session, target};
use crate::commands::scale::resolve_workload;
use crate::commands::stack::join;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::change_report;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus stop web   start it again with `optimus restart web`
  optimus stop shop/prod/web";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    workload: String,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let key = resolve_workload(&session, &args.workload, "stop").await?;
    let path = target::path(&key);
    let response = Change::post(&format!("{path}:stop"), &format!("cannot stop {key}"))
        .send::<ActionResponse>(&session, &serde_json::json!({}))
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    let ActionResponse {
        changed, report, ..
    } = response.value;
    for warning in report.unwrap_or_default().warnings() {
        change_report::warn(&terminal, &format!("stopping {key} {warning}"));
    }
    if !changed {
        terminal.note(&format!("nothing to do: {key} was already stopped"));
    }
    if let Some(limit) = args.wait.limit() {
        let replicas = session
            .wait_until_gone(&path, limit, &format!("optimus ps {key}"))
            .await?;
        check_stopped(&session, &key, &replicas).await?;
    }
    terminal.note(&if args.wait.no_wait {
        format!("stopping {key}")
    } else {
        format!("stopped {key}")
    });
    Ok(())
}

/// Fails if a replica has not ended, because its node is down. An exclusive one stops when its lease expires.
pub(super) async fn check_stopped(
    session: &Session,
    key: &WorkloadKey,
    replicas: &[Allocation],
) -> Result<(), Failure> {
    let lost =
        || (replicas.iter()).filter(|replica| !replica.current && !replica.phase.is_terminal());
    let nodes: BTreeSet<&String> = lost()
        .filter_map(|replica| replica.node_name.as_ref())
        .collect();
    if nodes.is_empty() {
        return Ok(());
    }
    let headline = format!("cannot read {key}");
    let workload = session
        .client
        .get::<Workload>(&target::path(key), &[], &headline)
        .await;
    let is_exclusive = workload.is_ok_and(|response| {
        let value = response.value;
        // The runs of a job have no lease, and an earlier release may not have been exclusive.
        value.spec.placement.exclusive
            && lost().all(|replica| replica.run.is_none() && replica.release == value.release)
    });
    match is_exclusive {
        true => Ok(()),
        false => Err(may_still_run(key, nodes)),
    }
}

/// Returns the failure for workloads that have replicas on the down `nodes`.
pub(super) fn may_still_run(names: impl Display, nodes: BTreeSet<&String>) -> Failure {
    Failure::new(Exit::Conflict, format!("{names} may still be running"))
        .because(format!("these nodes are down: {}", escape_control(&join(nodes))))
        .hint("the replicas will stop when their nodes return; remove a node that will not return with `optimus nodes rm`")
}
