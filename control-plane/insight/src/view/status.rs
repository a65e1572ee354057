//! Summarizes the status of the cluster.

use optimus_api_types::v1 as api;
use optimus_common::WorkloadKey;

use super::SummaryCache;
use super::problems::workload_problems;
use crate::problems::readiness::why_never_started;
use crate::problems::{Health, codes, is_pipeline_workload};

/// Summarizes the cluster's status. Returns `None` before the cluster is created.
pub fn status(
    health: &Health<'_>,
    leader: Option<u64>,
    term: u64,
    servers: u32,
    summaries: &SummaryCache,
    is_visible: impl Fn(&WorkloadKey) -> bool,
) -> Option<api::ClusterStatus> {
    let state = health.state;
    let cluster = state.cluster.as_ref()?;
    let nodes_up = state.nodes.values().filter(|n| n.up).count() as u32;
    let nodes_down = state.nodes.len() as u32 - nodes_up;
    let mut wanted = 0;
    let mut ready = 0;
    let mut first_degraded: Option<(String, u32, u32)> = None;
    let mut pending_action = None;
    let mut never_started = None;
    let mut workloads = 0;
    let mut troubled = 0;
    for (row, workload_summary) in summaries.all(state).filter(|(row, _)| is_visible(&row.key)) {
        let may_be_job = !workload_summary.is_steady || workload_summary.copies_wanted == 0;
        if may_be_job && is_pipeline_workload(state, row) {
            continue;
        }
        workloads += 1;
        let workload_wanted = workload_summary.copies_wanted;
        let workload_ready = workload_summary.copies_ready.min(workload_wanted);
        wanted += workload_wanted;
        ready += workload_ready;
        if workload_ready < workload_wanted && first_degraded.is_none() {
            first_degraded = Some((row.key.to_string(), workload_ready, workload_wanted));
        }
        never_started = never_started.or_else(|| why_never_started(state, row).map(|_| &row.key));
        let problems = workload_problems(health, row, workload_summary);
        troubled += u32::from(problems.iter().any(|problem| !problem.is_notice()));
        pending_action = pending_action.or_else(|| {
            let waiting = problems
                .iter()
                .find(|problem| problem.code == codes::DEPLOYMENT_WAITING)?;
            Some(format!("{} is waiting: {}", row.key, waiting.summary))
        });
    }
    let plural = |n: u32, one: &str, many: &str| {
        if n == 1 {
            format!("{n} {one}")
        } else {
            format!("{n} {many}")
        }
    };
    let mut summary = match first_degraded {
        None if workloads == 0 => "nothing is deployed yet".to_owned(),
        None if wanted == 1 || troubled > 0 => {
            format!(
                "{}, {ready}/{wanted} replicas ready",
                plural(workloads, "workload", "workloads")
            )
        }
        None => format!(
            "all {} of {} are ready",
            plural(wanted, "replica", "replicas"),
            plural(workloads, "workload", "workloads")
        ),
        Some((key, workload_ready, workload_wanted)) => {
            format!(
                "{ready} of {} ready; {key} has {workload_ready} of {workload_wanted}",
                plural(wanted, "replica", "replicas")
            )
        }
    };
    if troubled > 0 {
        summary.push_str(&format!(
            "; {}",
            plural(
                troubled,
                "workload has a problem",
                "workloads have problems"
            )
        ));
    }
    if let Some(key) = never_started {
        summary.push_str(&format!("; {key} has not started because its build failed"));
    }
    if let Some(pending_action) = pending_action {
        summary.push_str(&format!("; {pending_action}"));
    }
    if nodes_down > 0 {
        summary.push_str(&format!(
            "; {} down",
            plural(nodes_down, "node is", "nodes are")
        ));
    }
    if state.nodes.is_empty() {
        summary.push_str("; no node has joined");
    }
    if state.is_in_recovery_hold() {
        summary.push_str("; the cluster was restored and makes no changes until you run `optimus cluster resume`");
    }
    Some(api::ClusterStatus {
        cluster: cluster.id,
        index: state.index,
        leader,
        term,
        servers,
        nodes_up,
        nodes_down,
        workloads,
        replicas_desired: wanted,
        replicas_ready: ready,
        summary,
    })
}
