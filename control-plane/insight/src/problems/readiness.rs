//! Counts a workload's ready replicas, and finds the reasons for the others. The API's views show the same facts.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_api_types::pipelines::is_pipeline_job;
use optimus_common::Reason;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Kind;
use optimus_core::scheduler;
use optimus_core::standby;
use optimus_core::state::{Alloc, JobRun, Release, RunPhase, State, Workload, is_node_reachable};

/// Returns a workload's allocations that have not ended, ordered by slot.
pub(crate) fn live_allocs<'a>(state: &'a State, row: &'a Workload) -> Vec<&'a Arc<Alloc>> {
    state
        .allocs_of(&row.key)
        .filter(|a| !a.has_ended())
        .collect()
}

/// Returns a workload's desired replica count, and how many of its [`live_allocs`] are ready. `release` is the target
/// release.
pub(crate) fn wanted_and_ready(
    state: &State,
    row: &Workload,
    release: Option<&Arc<Release>>,
    live: &[&Arc<Alloc>],
) -> (u32, u32) {
    let down_slot = standby::down_primary_slot(state, &row.key);
    let ready = |a: &&&Arc<Alloc>| {
        a.run && a.is_ready() && is_node_reachable(state, a) && Some(a.index) != down_slot
    };
    // During a replacement, two allocations in one slot count once.
    let slots_ready = || {
        let mut slots: Vec<u32> = live
            .iter()
            .filter(|a| a.index < row.replicas)
            .filter(ready)
            .map(|a| a.index)
            .collect();
        slots.dedup();
        slots.len() as u32
    };
    match release.map(|r| r.spec.kind) {
        _ if row.stopped => (0, slots_ready()),
        Some(Kind::Daemon) => {
            let nodes = release.map_or(0, |release| {
                scheduler::daemon_nodes(state, row, release).count()
            });
            (
                nodes as u32,
                live.iter()
                    .filter(ready)
                    .map(|a| a.node)
                    .collect::<BTreeSet<_>>()
                    .len() as u32,
            )
        }
        Some(Kind::Job) => job_replica_counts(state, row),
        _ => (row.replicas, slots_ready()),
    }
}

/// Returns how many replicas a job currently needs, and how many are running.
fn job_replica_counts(state: &State, row: &Workload) -> (u32, u32) {
    let wanted = state
        .live_runs(&row.key)
        .filter(|r| r.phase == RunPhase::Active)
        .map(|r| r.open_slots().count() as u32)
        .sum();
    let runs = |a: &&Arc<Alloc>| a.run && a.is_ready();
    (
        wanted,
        state.allocs_of(&row.key).filter(runs).count() as u32,
    )
}

/// Returns why an allocation is not running and ready, or `None` if it is.
pub(crate) fn allocation_reason(state: &State, alloc: &Alloc) -> Option<Reason> {
    let node = state.nodes.get(&alloc.node);
    if let Some(node) = node.filter(|n| !n.up && !alloc.has_ended()) {
        return Some(Reason::NodeDown {
            node: node.facts.name.clone(),
            since: node.changed_at,
        });
    }
    match (&alloc.status, alloc.run) {
        (None, true) => Some(Reason::WaitingForNode {
            node: node.map_or_else(|| alloc.node.to_string(), |n| n.facts.name.clone()),
        }),
        (Some(status), true) => status.effective_reason(),
        // An allocation's own failure is more informative than the reason for stopping it.
        (status, false) => {
            let reported = status.as_ref().and_then(|s| s.reason.clone());
            reported
                .filter(|r| !r.is_benign())
                .or_else(|| alloc.stop_reason.clone())
        }
    }
}

/// Returns the failure of a workload's first deployment, if it failed before it could start, as with a failed build.
pub(crate) fn why_never_started<'a>(state: &'a State, row: &'a Workload) -> Option<&'a Reason> {
    if row.deployment.is_some()
        || row.removing
        || state
            .release(&row.key, row.newest)
            .is_some_and(|release| is_pipeline_job(&release.spec))
    {
        return None;
    }
    state
        .newest_deployment(row)
        .filter(|d| d.phase == DeploymentPhase::Failed)?
        .reason
        .as_ref()
}

/// Returns the runs of a job that have failed since its last success, newest first.
pub(crate) fn failed_runs<'a>(
    state: &'a State,
    row: &'a Workload,
) -> impl Iterator<Item = &'a Arc<JobRun>> {
    state
        .runs_of(&row.key)
        .rev()
        .take_while(|run| run.phase != RunPhase::Succeeded)
        .filter(|run| run.phase == RunPhase::Failed)
}
